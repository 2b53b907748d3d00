"""The router, which executes KV requests in the groups that own the keys.

The range table is only a hint. A group that does not serve a key replies `Moved`, and the router retries. It retries only after
`Moved` and `NoLeader`, because both guarantee that nothing was executed.

Each group has its own state index (its *counter*), but a client needs a single index for blocking queries. A list that spans
several groups therefore takes two rounds:

1. Query each group for the index of its last change under the prefix. The highest one becomes the index of the result.
2. Raise each group's counter to that index, and only then read from the group.

Any change that is missing from the result then has a higher index than the result. A stale read may fail to raise a counter, or
may reach a lagging replica. In that case the result's index is the lowest counter among the replicas that were read.

Change feeds for a prefix work the same way, so their readers also need only one index for all ranges.
"""

from bisect import bisect_left
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from functools import partial
from operator import attrgetter
from typing import Any, Final, Protocol

from msgspec.structs import astuple, replace

from discovery.base.backoff import Backoff
from discovery.base.errors import DiscoveryError, NoLeader, RequestFailed, is_moved
from discovery.features.ranges.schema import RangeTable
from discovery.features.ranges.schema import routing as s
from discovery.features.ranges.schema.spans import MAIN, Ownership, Span, join_spans
from discovery.model.authors import Author
from discovery.model.blocking_waits import reduce_wait, resume_query
from discovery.model.feature import KeyRead
from discovery.model.rpc import methods
from discovery.model.rpc.methods import Method
from discovery.model.rpc.requests import QueryOptions
from discovery.syntax.go_text import go_quote

from .routes import Routes, get_key

_LONG_ATTEMPT_SECONDS: Final = 1.0
"""A blocking query that ran longer than this is assumed to have waited for a change rather than for a leader."""
_STALE_WAIT_NS: Final = 10**9

Call = tuple[int, Method[Any, Any], Any]
"""Group id, method and request."""
Execute = Callable[[Method[Any, Any], Any], Awaitable[Any]]
Divide = Callable[[Execute, Method[Any, Any], Any, bool], Awaitable[Any]]
"""Checks a multi-group request's token and then runs it. The last argument says whether the check must wait for a main leader."""


class Groups(Protocol):
    """The router's interface to all groups and to the clock. Times are in seconds."""

    @property
    def table(self) -> RangeTable:
        """Latest table that this agent knows. It is the same object until it changes."""

    def now(self) -> float: ...
    async def pause(self, seconds: float) -> None: ...
    async def call(self, group: int, method: Method[Any, Any], request: Any) -> Any:
        """Execute a request in one group. Raises `DiscoveryError`. Only calls to the main group wait for a leader."""

    async def call_all(self, calls: Sequence[Call]) -> list[Any]:
        """Execute calls concurrently. Return the reply or the `DiscoveryError` of each."""

    async def call_first(self, calls: Sequence[Call]) -> None:
        """Execute calls concurrently, and return as soon as one of them finishes or fails."""


class _NotExecuted(NoLeader):
    """Failure that guarantees that the request was not executed, so the router can retry."""


class Router:
    """Router for `ROUTED_METHODS` and `key_reads`. It retries for up to `hold_seconds` while no group serves a key.

    If a request goes to a single group, that group checks the token. A request that spans several groups passes through `divide`,
    which must check the token. For the methods in `key_reads`, each group checks the token itself.
    """

    def __init__(
        self,
        groups: Groups,
        hold_seconds: float,
        divide: Divide,
        get_author: Callable[[], Author | None],
        key_reads: Sequence[KeyRead] = (),
    ) -> None:
        self._get_author = get_author
        """Returns the author of the write that `divide` is executing."""
        self._groups = groups
        self._hold_seconds = hold_seconds
        self._divide = divide
        self._key_reads = {read.method: read for read in key_reads}
        self._routes = Routes(groups.table)

    @property
    def routes(self) -> Routes:
        """Routes according to the latest table."""
        if self._routes.table is not self._groups.table:
            self._routes = Routes(self._groups.table)
        return self._routes

    def find_group(self, routes: Routes, method: Method[Any, Any], request: Any) -> int | None:
        """Return the group that executes a request, or None if it spans several groups. Raises `InvalidRequest`."""
        read = self._key_reads.get(method)
        return routes.find_group(method, request) if read is None else routes.find_reader(read, request)

    async def execute(self, method: Method[Any, Any], request: Any) -> Any:
        """Return the reply to a request. Raises `NoLeader` after the hold time, and any `DiscoveryError` of the method."""

        async def attempt(routes: Routes, request: Any) -> Any:
            group = self.find_group(routes, method, request)
            if group is None:
                read = self._key_reads.get(method)
                owners = routes.find_owners((read.get_prefix(request) or "") if read else get_key(method, request))
                if read and read.merge and not read.is_feed:
                    replies = await self._call_all(routes, method, dict.fromkeys(owners, request))
                    return read.merge(request, list(replies.values()))
                return await self._divide(self._execute_divided, method, request, method.write or MAIN in owners)
            try:
                return await self._groups.call(group, method, request)
            except DiscoveryError as error:
                raise _classify(routes, group, error) from None

        return await self._repeat(attempt, request)

    async def _execute_divided(self, method: Method[Any, Any], request: Any) -> Any:
        if method == methods.KVS_APPLY:
            return await self._delete_tree(request.dir_ent.key)
        read = self._follow if method in self._key_reads else self._list
        return await self._repeat(lambda routes, request: read(routes, method, request), request)

    async def _repeat(self, attempt: Callable[[Routes, Any], Awaitable[Any]], request: Any) -> Any:
        """Retry `attempt` until it is executed. Retries do not extend a blocking query's wait time."""
        clock = self._groups.now
        backoff = Backoff(first_seconds=0.01, max_seconds=0.2)
        after_moves = False
        deadline = clock() + self._hold_seconds
        is_repeated = False
        while True:
            started = clock()
            routes = Routes(self._groups.table, after_moves=True) if after_moves else self.routes
            try:
                return await (resume_query(partial(attempt, routes), request) if is_repeated else attempt(routes, request))
            except _NotExecuted as failure:
                if _has_time_to_wait(request) and clock() - started > _LONG_ATTEMPT_SECONDS:
                    deadline = clock() + self._hold_seconds
                if clock() >= deadline:
                    raise NoLeader(failure.reason) from None
                # A move's target serves the span before the table is updated, and that update needs a main leader. So try the
                # target on every other attempt.
                after_moves = not after_moves and bool(self._groups.table.moves)
            await self._groups.pause(backoff.advance())
            request = reduce_wait(request, clock() - started)
            is_repeated = True

    async def _call_all(self, routes: Routes, method: Method[Any, Any], requests: Mapping[int, Any]) -> dict[int, Any]:
        """Return the reply of each group to its request. Raises the first error."""
        outcomes = await self._groups.call_all([(group, method, request) for group, request in requests.items()])
        for group, outcome in zip(requests, outcomes, strict=True):
            if isinstance(outcome, DiscoveryError):
                raise _classify(routes, group, outcome)
        return dict(zip(requests, outcomes, strict=True))

    # --- Lists ---

    async def _list(self, routes: Routes, method: Method[Any, Any], request: Any) -> Any:
        prefix = get_key(method, request)
        common = s.PartRequest(
            prefix=prefix,
            separator=request.seperator if method == methods.KVS_LIST_KEYS else "",
            allow_stale=request.allow_stale,
            require_consistent=request.require_consistent,
        )
        parts = {group: replace(common, expected=owned) for group, owned in routes.find_owners(prefix).items()}
        indexes = await self._call_all(routes, s.PART_INDEX, parts)
        wait_ns = request.max_query_time
        if max(each.index for each in indexes.values()) > request.min_query_index:
            reply = await self._read(routes, method, parts, indexes)
            if reply.index > request.min_query_index:
                return reply
            # A stale read failed to raise a counter, so the index has not advanced. Wait briefly, or the client would busy-loop.
            wait_ns = min(wait_ns or _STALE_WAIT_NS, _STALE_WAIT_NS)
        return await self._read(routes, method, parts, await self._wait_for_change(routes, parts, indexes, wait_ns))

    async def _wait_for_change(
        self, routes: Routes, parts: Mapping[int, s.PartRequest], indexes: Mapping[int, s.PartIndex], wait_ns: int
    ) -> dict[int, s.PartIndex]:
        """Wait until any group has a change after `indexes`, and return the new indexes."""
        # Each group waits on its own index, because the client's index may be higher than the group's counter.
        await self._groups.call_first(
            [
                (group, s.PART_INDEX, replace(part, min_query_index=indexes[group].index, max_query_time=wait_ns))
                for group, part in parts.items()
            ]
        )
        return await self._call_all(routes, s.PART_INDEX, parts)

    async def _read(
        self, routes: Routes, method: Method[Any, Any], parts: Mapping[int, s.PartRequest], indexes: Mapping[int, s.PartIndex]
    ) -> Any:
        """Execute the second round, and return the reply."""
        index = max(each.index for each in indexes.values())
        await self._raise_counters(routes, indexes, index, is_optional=any(part.allow_stale for part in parts.values()))
        is_keys = method == methods.KVS_LIST_KEYS
        replies = await self._call_all(routes, s.PART_KEYS if is_keys else s.PART_ENTRIES, parts)
        field = "keys" if is_keys else "entries"
        lists = {group: getattr(reply, field) or [] for group, reply in replies.items()}
        return replace(
            next(iter(replies.values())),
            index=min(index, *(each.index for each in replies.values())),
            last_contact=max(each.last_contact for each in replies.values()),
            known_leader=all(each.known_leader for each in replies.values()),
            **{field: _merge(parts, lists, str if is_keys else attrgetter("key")) or None},
        )

    async def _raise_counters(self, routes: Routes, indexes: Mapping[int, s.PartIndex], index: int, *, is_optional: bool) -> None:
        request = s.RaiseRequest(index=index, is_optional=is_optional)
        behind = [group for group, each in indexes.items() if each.counter < index]
        if is_optional:
            await self._groups.call_all([(group, s.RAISE_INDEX, request) for group in behind if indexes[group].known_leader])
            return
        outcomes = await self._groups.call_all([(group, s.RAISE_INDEX, request) for group in behind])
        for group, outcome in zip(behind, outcomes, strict=True):
            if isinstance(outcome, DiscoveryError):
                # Raising an index is idempotent, so retry even if the outcome is unknown, rather than fail the read.
                raise _NotExecuted(f"{routes.describe(group)} did not raise its index: {outcome}")

    # --- Changes ---

    async def _follow(self, routes: Routes, method: Method[Any, Any], request: Any) -> Any:
        """Execute a change feed read (a `KeyRead` with `is_feed`) on the leaders of several groups."""
        read = self._key_reads[method]
        prefix = read.get_prefix(request)
        assert prefix is not None
        assert read.merge is not None
        common = s.PartRequest(prefix=prefix, require_consistent=request.require_consistent)
        parts = {group: replace(common, expected=owned) for group, owned in routes.find_owners(prefix).items()}
        indexes = await self._call_all(routes, s.PART_INDEX, parts)
        if max(each.index for each in indexes.values()) <= request.min_query_index:
            indexes = await self._wait_for_change(routes, parts, indexes, request.max_query_time)
        # Use the counter, not the index of the last change: a group may have discarded its feed up to a later index.
        index = max(each.counter for each in indexes.values())
        if any(each.counter < index for each in indexes.values()):
            await self._raise_counters(routes, indexes, index, is_optional=False)
            # Check ownership again. Keys that moved in the meantime could be in a group whose counter was not raised.
            await self._call_all(routes, s.PART_INDEX, parts)
        request = replace(request, max_index=index, max_query_time=1, allow_stale=False)
        return read.merge(request, list((await self._call_all(routes, method, dict.fromkeys(parts, request))).values()))

    # --- Tree deletion ---

    async def _delete_tree(self, prefix: str) -> bool:
        """Delete the keys under a prefix, group by group, without deleting any span twice.

        Raises `DiscoveryError`, whose message names the parts that may remain.
        """
        done: list[Span] = []
        author = self._get_author()
        request = s.DeletePartRequest(prefix=prefix, author=list(astuple(author)) if author else None)

        async def attempt(routes: Routes, _request: None) -> bool:
            # The main group comes last, so that a span that moves back to it in the meantime is deleted with its other keys.
            for group, owned in _list_remaining(routes, prefix, done).items():
                if any(owned.owns(span.start) or (group != MAIN and owned.spans[0].intersect(span)) for span in done):
                    raise RequestFailed(f"keys that were already deleted have moved to {routes.describe(group)}")
                await self._call_all(routes, s.DELETE_PART, {group: replace(request, expected=owned)})
                done.extend(() if group == MAIN else owned.spans)
            return True

        try:
            return bool(await self._repeat(attempt, None))
        except DiscoveryError as error:
            if not done:
                raise
            # The token may write all keys under the prefix, so it is safe to reveal the range boundaries there.
            remaining = ", ".join(
                self.routes.describe(group) + ("" if group == MAIN else f" with the keys {owned.spans[0]}")
                for group, owned in _list_remaining(self.routes, prefix, done).items()
            )
            # Avoid the `NoLeader` error text, because Consul agents retry any request that fails with it.
            cause = error.reason if isinstance(error, NoLeader) else error.text
            raise RequestFailed(
                f"The tree {go_quote(prefix)} was only partially deleted: {cause or 'the main group has no leader'}."
                f" Its keys may remain in {remaining}. Repeat the request."
            ) from None


def _classify(routes: Routes, group: int, error: DiscoveryError) -> DiscoveryError:
    """Convert a group's error to `_NotExecuted` if the router should retry. Otherwise return it unchanged."""
    if is_moved(error):
        return _NotExecuted(f"a move of keys from or to {routes.describe(group)} has not finished; try again")
    if isinstance(error, NoLeader) and group != MAIN:
        return _NotExecuted(f"{routes.describe(group)} is unavailable: {error.reason or 'it has no leader'}")
    return error


def _has_time_to_wait(request: object) -> bool:
    """Return whether a request is a blocking query with wait time left. `reduce_wait` always leaves at least a millisecond."""
    return isinstance(request, QueryOptions) and request.min_query_index > 0 and not 0 < request.max_query_time <= 10**6


def _list_remaining(routes: Routes, prefix: str, done: Sequence[Span]) -> dict[int, Ownership]:
    deleted = Ownership(False, join_spans(done))
    owners = routes.find_owners(prefix).items()
    return {group: owned for group, owned in owners if group == MAIN or not all(map(deleted.owns_span, owned.spans))}


def _merge(parts: Mapping[int, s.PartRequest], lists: Mapping[int, list[Any]], key_of: Callable[[Any], str]) -> list[Any]:
    """Merge the entries or keys of all groups in order.

    A key truncated at a separator may come from several groups, but is listed only once.
    """

    def list_pieces() -> Iterator[list[Any]]:
        others = lists.get(MAIN, [])
        position = 0
        for group, part in parts.items():
            if group != MAIN:
                start = position
                position = bisect_left(others, part.expected.spans[0].start, key=key_of)
                yield others[start:position]
                yield lists[group]
        yield others[position:]

    merged: list[Any] = []
    for piece in list_pieces():
        merged += piece[1:] if merged and piece and merged[-1] == piece[0] else piece
    return merged
