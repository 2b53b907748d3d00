"""Endpoints through which each group, including the main group, executes its part of a multi-group request."""

import asyncio
from functools import partial

from discovery.base.errors import DiscoveryError
from discovery.features.ranges.logic import parts
from discovery.features.ranges.schema import DeletePart, RaiseIndex
from discovery.features.ranges.schema import routing as s
from discovery.features.ranges.state import State
from discovery.model.authors import Author
from discovery.model.query_results import QueryResult
from discovery.model.rpc.requests import Empty
from discovery.server.access.call import SERVERS_ONLY
from discovery.server.context import GroupContext
from discovery.server.execution.store_reads import LongRead
from discovery.state.containers.chunks import Chunks
from discovery.state.store import StateStore


def install(group: GroupContext) -> None:
    long_index = LongRead(
        _read_index_in_chunks,
        prepare=lambda store, request: store.kv.compute_index(request.prefix),
        is_long=lambda store, request: store.kv_is_large(request.prefix),
        convert=lambda counters: counters[0],
    )
    group.add_read(s.PART_INDEX, lambda reply: reply.counter, parts.read_index, long=long_index, rule=SERVERS_ONLY)
    group.add_read(
        s.PART_ENTRIES, lambda reply: reply.entries, LongRead(parts.list_entries, long_index.prepare), rule=SERVERS_ONLY
    )
    group.add_read(s.PART_KEYS, lambda reply: reply.keys, LongRead(parts.list_keys, long_index.prepare), rule=SERVERS_ONLY)
    group.add_endpoint(s.RAISE_INDEX, _Counter(group).raise_index, rule=SERVERS_ONLY, is_write=True)
    group.add_endpoint(s.DELETE_PART, partial(_delete_part, group), rule=SERVERS_ONLY, is_write=True)


async def _delete_part(group: GroupContext, request: s.DeletePartRequest) -> bool:
    return await group.propose(await group.reader.read(_validate_deletion, request))


def _validate_deletion(store: StateStore, request: s.DeletePartRequest) -> DeletePart:
    """Return the delete command. Raises `Moved` before anything is written to the log; `require_writable` explains why."""
    store.feature(State).require_ownership(request.prefix, request.expected)
    return DeletePart(request.prefix, request.expected, Author(*request.author[:3]) if request.author else None)


def _read_index_in_chunks(store: StateStore, request: s.PartRequest) -> QueryResult[Chunks[int]]:
    result = parts.read_index(store, request)
    return QueryResult(result.index, iter([[result.value]]), result.topics)


class _Counter:
    """A group's state index. One change may wake thousands of reads, so they share a single `RaiseIndex` proposal."""

    def __init__(self, group: GroupContext) -> None:
        self._group = group
        self._proposal: asyncio.Task[int] | None = None
        self._proposed_index = 0

    async def raise_index(self, request: s.RaiseRequest) -> Empty:
        """Return when the state index is at least the requested one. Raises `NoLeader` and `OutcomeUnknown`."""
        group = self._group
        if await group.reader.read(lambda store: store.index) < request.index:
            if self._proposal is None or self._proposal.done() or self._proposed_index < request.index:
                self._proposal = group.tasks.spawn(group.propose(RaiseIndex(request.index)), expected=(DiscoveryError,))
                self._proposed_index = request.index
            await asyncio.shield(self._proposal)
        return Empty()
