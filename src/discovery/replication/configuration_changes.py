"""Changes of the Raft configuration, one at a time (Raft thesis, section 4.1)."""

import asyncio
from collections.abc import Callable

import msgspec

from discovery.base.errors import DiscoveryError, NoLeader, RequestFailed
from discovery.base.identifiers import Address, ServerId
from discovery.raft.configuration import ChangeKind, ConfigurationChange
from discovery.raft.core import Raft
from discovery.raft.errors import NotLeader, RaftError

from .proposals import IsCommitted, fail_future


class _PendingChange(msgspec.Struct):
    """Change of the Raft configuration that is in the log but not applied yet."""

    index: int
    term: int
    done: asyncio.Future[None]


class ConfigurationChanges:
    """Queue of configuration changes. `schedule` requests an iteration of the replica.

    Each change returns when it is applied. It raises `RequestFailed`, or the errors of `Replica.propose`.
    """

    def __init__(self, raft: Raft, schedule: Callable[[], None]) -> None:
        self._raft = raft
        self._schedule = schedule
        self._lock = asyncio.Lock()
        self._pending: _PendingChange | None = None

    async def add_server(self, server_id: ServerId, address: Address, *, voter: bool) -> None:
        """Add a server, or change the address of a known one. A voter remains a voter."""
        kind = ChangeKind.ADD_VOTER if voter else ChangeKind.ADD_NONVOTER
        await self._change(ConfigurationChange(kind, server_id, address))

    async def demote_server(self, server_id: ServerId) -> None:
        await self._change(ConfigurationChange(ChangeKind.DEMOTE_VOTER, server_id))

    async def remove_server(self, server_id: ServerId) -> None:
        await self._change(ConfigurationChange(ChangeKind.REMOVE_SERVER, server_id))

    async def set_cluster_id(self, cluster_id: str) -> None:
        """Write the id of the cluster into the configuration. This has no effect if there is one already."""
        await self._change(ConfigurationChange(ChangeKind.SET_CLUSTER_ID, cluster_id=cluster_id))

    async def _change(self, change: ConfigurationChange) -> None:
        async with self._lock:
            try:
                index, term = self._raft.propose_configuration(change)
            except NotLeader:
                raise NoLeader from None
            except RaftError as error:
                raise RequestFailed(str(error)) from None
            if index <= self._raft.applied_index:
                return
            future: asyncio.Future[None] = asyncio.get_running_loop().create_future()
            self._pending = _PendingChange(index, term, future)
            self._schedule()
            await future

    def applied_to(self, applied_index: int) -> None:
        if self._pending is not None and self._pending.index <= applied_index:
            done = self._pending.done
            self._pending = None
            if not done.done():
                done.set_result(None)

    def fail(self, error: DiscoveryError, is_committed: IsCommitted) -> None:
        """Fail the pending change, unless it is committed and will still be applied."""
        if self._pending is not None and not is_committed(self._pending.index, self._pending.term):
            fail_future(self._pending.done, error)
            self._pending = None
