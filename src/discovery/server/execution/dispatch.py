"""Dispatch of RPC methods on a server: decides where a request is executed, and how recent the data of a read must be.

A request can arrive at any server. But only the leader can write, and the state of any server may be outdated without the server
knowing it. So each request takes this path, after `sizes` has checked its fields, and `filter_and_sort` has set aside its filter
and its sorting by distance:

1. A request for a different datacenter is forwarded there.
2. A request for keys that another Raft group stores goes to `Dispatcher.key_router`.
3. A follower forwards the request to the leader, unless the method or the consistency mode lets a follower execute it.
4. With ACLs, `access.guard` checks the token on the server that executes the request.
5. A read queries the state store. All other methods have a handler. `server.context.ServerContext` adds both kinds.

The leader's *lease* is a short time after a quorum has answered its heartbeats, during which no other leader can be elected. The
*hold time* is how long a request waits for a leader before it fails with `NoLeader`.

The consistency mode of a read decides which server may answer it (`Dispatcher.may_read`):

- stale: any server replies at once from its own state, if its condition allows that (`replication.condition`).
- default ("leader" in the code): the leader replies from its state while it holds the lease. Without a lease, a quorum must first
  confirm its leadership. So a deposed leader returns no old data, as long as the clocks are as accurate as the lease assumes. A
  follower executes a blocking query itself after it has caught up with the leader, so that identical queries share their results
  there. If the server loses its leader or its leadership, such a query moves to the next leader, or fails.
- consistent: the leader replies after a quorum has confirmed its leadership (ReadIndex). A follower replies itself after it has
  caught up with such a confirmation (`follower_reads`), but it forwards consistent blocking queries.

For example, a read in the default mode arrives at follower B just as leader A is cut off:

1. B forwards the read to A, and gets no reply.
2. B's known leader changes, so B cancels the call, and waits for a new leader within the hold time.
3. C is elected. B forwards the read to C, which checks the token and replies.

A write is sent again only after `NoLeader`, which means that it was certainly not executed. Repeating it after any other failure
could execute it twice.

It would not be enough to let every server that believes it leads answer reads. In the example, A believes that for a while, and
could return data that C has already changed.
"""

import asyncio
import random
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Literal, Protocol

import msgspec
from msgspec.structs import replace

from discovery.base.error_kinds import ErrorKind
from discovery.base.errors import DiscoveryError, NoLeader, RequestFailed, is_moved
from discovery.base.identifiers import Address
from discovery.model.blocking_waits import is_blocking, reduce_wait, resume_query
from discovery.model.query_results import QueryResult
from discovery.model.rpc import methods
from discovery.model.rpc.delegate import KeyRouter, LeaderContact, WatchedReply
from discovery.model.rpc.methods import Method
from discovery.model.selection.narrowing import add_missing_decision, is_narrowed, narrow_reply
from discovery.replication.condition import Condition
from discovery.replication.replica import Replica
from discovery.replication.store_reader import Reader
from discovery.server.access.call import Rule
from discovery.server.access.guard import Guard
from discovery.state.containers.chunks import Chunks
from discovery.state.containers.tables import Steps
from discovery.state.store import StateStore
from discovery.tasks import interrupted_by, runtime
from discovery.tasks.authors import track_author
from discovery.tasks.response_memory import LimitReached, response_share
from discovery.telemetry import Metrics
from discovery.validation.sizes import is_small

from .blocking_queries import BlockingQueries
from .datacenters import ForwardToDatacenter
from .filter_and_sort import needs_filter_or_sort, read_filtered_and_sorted
from .follower_reads import FollowerReads
from .narrowing import narrow
from .shared_results import Reading, SharedQuery, SharedResults
from .sizes import check_sizes
from .store_reads import LongRead, LongReadLimit, StoreRead, join_rows

RPC_HOLD_TIME = 7.0
"""Seconds for which a request waits for a leader (Consul's `rpc_hold_timeout`)."""

Consistency = Literal["stale", "leader", "consistent"]


class Endpoint(msgspec.Struct, frozen=True):
    """RPC method of this server, with a `handler` or a `read`. `GroupContext.add_endpoint` describes the flags."""

    rule: Rule[Any, Any]
    handler: Callable[[Any], Awaitable[Any]] | None = None
    read: StoreRead[Any] | None = None
    any_server: bool = False
    allow_stale: bool = False
    is_write: bool = False
    for_catalog: bool = False


class LeaderLink(Protocol):
    """Connection of a follower to its leader."""

    async def call[Request: msgspec.Struct, Reply](
        self, address: Address, method: Method[Request, Reply], request: Request
    ) -> Reply:
        """Execute a request on the server at `address`.

        Raises `DiscoveryError`. `NoLeader` means that the request was certainly not executed: the server does not lead, or could
        not be reached.
        """


class Dispatcher:
    """Executes RPC methods on this server, or forwards them.

    `hold_time` is the time in seconds for which a request waits for a leader. `no_leader_reason` explains why there is none.
    `load_method` installs the features that a method needs: its own, and the one that sets `key_router`.
    `guard` checks the tokens of requests. None: there are no ACLs.
    """

    def __init__(
        self,
        *,
        datacenter: str,
        replica: Replica,
        store: StateStore,
        load_method: Callable[[str], Awaitable[None]],
        blocking_queries: BlockingQueries,
        leader_link: LeaderLink,
        follower_reads: FollowerReads,
        forward_to_datacenter: ForwardToDatacenter,
        hold_time: float,
        no_leader_reason: Callable[[], str],
        rng: random.Random,
        metrics: Metrics,
        guard: Guard | None,
    ) -> None:
        self.datacenter = datacenter
        self._replica = replica
        self._store = store
        self._catalog = store.catalog_state
        self._load_method = load_method
        self._blocking_queries = blocking_queries
        self._leader_link = leader_link
        self._follower_reads = follower_reads
        self._forward_to_datacenter = forward_to_datacenter
        self._hold_time = hold_time
        self._no_leader_reason = no_leader_reason
        self._rng = rng
        self._metrics = metrics
        self._guard = guard
        self._lookups = {
            methods.CATALOG_SERVICE_NODES: (metrics.catalog_service_query, metrics.catalog_service_not_found),
            methods.HEALTH_SERVICE_NODES: (metrics.health_service_query, metrics.health_service_not_found),
        }
        self._long_reads = LongReadLimit()
        self._shared = SharedResults()
        self._partial_reads = {read.method for read in store.schema.key_reads if read.merge and not read.is_feed}
        """Read methods that can cover keys of several Raft groups, such as a list by prefix.

        The store answers them with only this group's keys, and does not raise `Moved`. So the dispatcher must ask the router
        whether the reply is complete.
        """
        self.endpoints: dict[str, Endpoint] = {}
        self.key_router: KeyRouter | None = None

    def add(self, method: Method[Any, Any], endpoint: Endpoint) -> None:
        """Add a method. Raises `ValueError` if it has an endpoint already, whose rule would be replaced."""
        if self.endpoints.setdefault(method, endpoint) is not endpoint:
            raise ValueError(f"RPC method {method} is added twice")

    def may_read(self, consistency: Consistency, *, for_catalog: bool = False) -> bool:
        """Return whether this server may answer a read with this consistency from its own state now.

        All code that reads the store for clients decides by this method. A consistent read also needs `confirm_consistency`,
        which must be called after the read has arrived. With `for_catalog`, the result holds only for a `CatalogState`.
        """
        if consistency == "leader":
            return self._replica.barriers.has_valid_lease(for_catalog=for_catalog)
        condition = self._replica.freshness.condition
        return condition.stale_reads == "own" if consistency == "stale" else condition is not Condition.STOPPED

    async def wait_until_readable(self, *, for_catalog: bool = False) -> None:
        """Wait until the leader may read in the default mode. Raises `NoLeader`."""
        if not self.may_read("leader", for_catalog=for_catalog):
            await self._replica.barriers.confirm_leadership(for_catalog=for_catalog)

    # --- Delegate (`model.rpc.delegate.Delegate`) ---

    async def call[Request: msgspec.Struct, Reply](self, method: Method[Request, Reply], request: Request) -> Reply:
        return (await self.call_watched(method, request)).reply

    async def call_watched[Request: msgspec.Struct, Reply](
        self, method: Method[Request, Reply], request: Request
    ) -> WatchedReply[Reply]:
        """Execute a request on this server, or forward it to the leader, Raft group or datacenter that is responsible.

        Raises `NoLeader` if no leader is found within the hold time, and any `DiscoveryError` of the method.
        """
        datacenter = getattr(request, "datacenter", "")
        if not (method.servers_only or is_small(request)) and datacenter in ("", self.datacenter):
            await check_sizes(self._replica.reader, request)
        if needs_filter_or_sort(request, self.datacenter):
            await self._load_method(method)
            read = self.endpoints[method].read if method in self.endpoints else None
            if read is not None and read.filter_and_sort is not None:
                return await read_filtered_and_sorted(
                    self.call_watched,
                    method,
                    request,
                    filter_and_sort=read.filter_and_sort,
                    field=read.field,
                    datacenter=self.datacenter,
                    reader=self._replica.reader,
                )
        if datacenter and datacenter != self.datacenter:
            if method.servers_only:
                # The receiver would check the address of this server instead of that of the caller.
                raise RequestFailed(f"{method} is not forwarded to datacenter {datacenter!r}, expected {self.datacenter!r}")
            return await self._complete(method, request, WatchedReply(await self.call_datacenter(datacenter, method, request)))
        router = self.key_router
        started = runtime.monotonic()
        if router is not None and method in router.methods and router.takes(method, request):
            return WatchedReply(await router.call(method, request))
        try:
            reply = await self.execute_in_group(method, request)
            router = await self._load_router(method) if method in self._partial_reads else None
            if router is None or not router.takes(method, request):
                return reply if reply.watch is not None or method.write else await self._complete(method, request, reply)
        except DiscoveryError as error:
            router = await self._load_router(method) if is_moved(error) else None
            if router is None:
                raise
        return WatchedReply(await resume_query(partial(router.call, method), reduce_wait(request, runtime.monotonic() - started)))

    async def _complete[Reply](self, method: Method[Any, Reply], request: Any, watched: WatchedReply[Any]) -> WatchedReply[Reply]:
        """Add what the reply of another server may be missing."""
        if method == methods.HEALTH_SERVICE_NODES:
            watched.reply = await add_missing_decision(watched.reply, request, partial(self.call, methods.HEALTH_SERVICE_NODES))
        return watched

    async def call_datacenter[Reply](self, datacenter: str, method: Method[Any, Reply], request: Any) -> Reply:
        """Forward a client's request to another datacenter. Raises `DiscoveryError`.

        That datacenter cannot know a local token, so the request continues without one, as in Consul (`agent/consul/rpc.go`).
        """
        secret = getattr(request, "token", "") if self._guard is not None else ""
        # A snapshot can take minutes to install, and replaces all tokens in one step.
        if secret and not self._replica.installing:
            await self._replica.applier.catalog.finish_entry()
        if secret and (token := self._catalog.acl.find_token(secret)) is not None and token.local:
            request = replace(request, token="")
        return await self._forward_to_datacenter(datacenter, method, request)

    async def _load_router(self, method: Method[Any, Any]) -> KeyRouter | None:
        """Return the router that sends a method's requests to other Raft groups, or None. Install its feature if necessary.

        The state may have begun to need a router while the request waited, for example during a restart.
        """
        await self._load_method(method)
        return self.key_router if self.key_router is not None and method in self.key_router.methods else None

    async def check_access[Reply](
        self,
        run: Callable[[Method[Any, Reply], Any], Awaitable[Reply]],
        method: Method[Any, Reply],
        request: Any,
        needs_leader: bool,
    ) -> Reply:
        """Check a request with its endpoint's access rule, but execute it by calling `run`. Raises `DiscoveryError`.

        If this server may have missed changes of tokens, it forwards the request to the leader. There are two exceptions: stale
        reads, and requests for which `needs_leader` is False. They are checked with this server's tokens, as long as it may
        answer stale reads.
        """

        async def run_unwatched(method: Method[Any, Reply], request: Any) -> WatchedReply[Reply]:
            return WatchedReply(await run(method, request))

        if method not in self.endpoints:
            await self._load_method(method)
        if self._guard is not None:
            is_stale = getattr(request, "allow_stale", False)
            is_current = not is_stale and self._replica.known_leader and await self.confirm_consistency()
            if not is_current and not ((is_stale or not needs_leader) and self.may_read("stale")):
                deadline = asyncio.get_running_loop().time() + self._hold_time
                if (forwarded := await self._forward_to_leader(method, request, deadline)) is not None:
                    return forwarded.reply
            # The reply has the indexes of other Raft groups.
            rule = replace(self.endpoints[method].rule, keeps_index=True)
            checked = self._guard.execute(rule, run_unwatched, method, request)
            reply: Reply = (await track_author(checked, request, self.datacenter)).reply
            return reply
        return await track_author(run(method, request), request, self.datacenter)

    async def execute_in_group[Request: msgspec.Struct, Reply](
        self, method: Method[Request, Reply], request: Request
    ) -> WatchedReply[Reply]:
        """Execute a request in the Raft group of this dispatcher. Raises what `call_watched` does, and `Moved`."""
        if capability := self._store.schema.capability_of.get(method):
            # A read leaves no data behind. The exact check parses the servers' tags, which is too slow for each read.
            self._replica.hooks.require_capability(capability if method.write else capability._replace(disposable=True))
        if method not in self.endpoints:
            await self._load_method(method)
            if method not in self.endpoints:
                raise RequestFailed(f"rpc: can't find method {method}", kind=ErrorKind.UNKNOWN_METHOD)
        endpoint = self.endpoints[method]
        if endpoint.any_server:
            return await self._execute(self._execute_locally, method, request)
        if self._replica.freshness.condition is Condition.STOPPED:
            raise NoLeader("this server has stopped")
        if getattr(request, "allow_stale", False) and endpoint.allow_stale:
            return await self._execute_stale(method, request)
        if _waits_in_default_mode(request) and self._is_query(method):
            return await self._execute_blocking(method, request)
        if self._replica.leader_ready:
            try:
                return await self._execute(self._execute_as_leader, method, request)
            except NoLeader:
                # Leadership was lost before the request was executed. The next leader can execute it.
                pass
        elif endpoint.read and _is_follower_read(request) and await self._follower_reads.catch_up():
            return await self._execute(self._read, method, request, "consistent")
        return await self._execute_on_next_leader(method, request)

    def read_now[Request: msgspec.Struct, Reply](
        self, method: Method[Request, Reply], request: Any, *, watched: bool
    ) -> WatchedReply[Reply] | None:
        """Execute a read of the store if this server may do so at once, else return None. See `model.rpc.delegate.Delegate`."""
        replica = self._replica
        endpoint = self.endpoints.get(method)
        read = None if endpoint is None else endpoint.read
        if read is None or self._guard is not None or request.datacenter not in ("", self.datacenter):
            return None
        if (
            request.min_query_index
            or request.require_consistent
            or replica.applier.is_applying
            or needs_filter_or_sort(request, self.datacenter)
        ):
            return None
        if read.long is not None and read.long.is_long(self._store, request):
            return None
        consistency: Consistency = "stale" if request.allow_stale else "leader"
        if not self.may_read(consistency):
            return None
        if self.key_router is not None and method in self.key_router.methods:
            return None
        reply: WatchedReply[Any] = self._read_store(read, method, request, consistency, watched=watched)
        if method == methods.HEALTH_SERVICE_NODES:
            reply.reply = narrow_reply(reply.reply, request)
        if not (request.allow_stale or self.may_read(consistency)):
            # The lease expired during the read, as in `_execute_as_leader`, which reads again.
            return None
        self._metrics.rpc_query.inc()
        self._metrics.client_rpc.inc()
        return reply

    async def read_many[Reply](self, method: Method[Any, Reply], requests: Sequence[Any], consistency: Consistency) -> list[Any]:
        """Execute several short reads of the local store with a single check of the consistency.

        The method's access rule must have no filter. Return the reply or the error for each request, or None for a request that
        the caller must execute with `call` instead.
        """
        endpoint = self.endpoints[method]
        guard = self._guard
        assert endpoint.read is not None
        outcomes: list[Any] = [None] * len(requests)
        if consistency == "consistent" and not await self.confirm_consistency():
            return outcomes
        await self._replica.applier.finish_entry()
        if self._replica.applier.is_applying or not self.may_read(consistency):
            return outcomes
        for position, request in enumerate(requests):
            try:
                if guard is None or guard.check_now(self._store, endpoint.rule, request):
                    outcomes[position] = self._read_store(endpoint.read, method, request, consistency, watched=False).reply
                    self._metrics.rpc_query.inc()
            except DiscoveryError as error:
                outcomes[position] = error.with_traceback(None)
        # The lease may have expired during the reads, as in `_execute_as_leader`.
        return outcomes if self.may_read(consistency) else [None] * len(requests)

    def leader_contact(self) -> LeaderContact | None:
        replica = self._replica
        if not self.may_read("stale"):
            return None
        return LeaderContact(replica.known_leader, int(replica.freshness.last_contact() * 1e9))

    async def confirm_consistency(self) -> bool:
        if not self._replica.leader_ready:
            return await self._follower_reads.catch_up()
        try:
            await self._confirm_leadership()
        except NoLeader:
            return False
        return True

    def _execute[Reply](
        self, run: Callable[..., Awaitable[WatchedReply[Reply]]], method: Method[Any, Reply], request: Any, *details: Any
    ) -> Awaitable[WatchedReply[Reply]]:
        """Execute a request on this server by calling `run(method, request, *details)`, if the request's token permits it."""
        if self._guard is None:
            execution = run(method, request, *details)
        else:
            execution = self._guard.execute(self.endpoints[method].rule, run, method, request, *details)
        if method == methods.HEALTH_SERVICE_NODES and is_narrowed(request):
            execution = narrow(execution, request)
        return track_author(execution, request, self.datacenter) if method.write else execution

    async def _execute_locally[Reply](self, method: Method[Any, Reply], request: Any) -> WatchedReply[Reply]:
        handler = self.endpoints[method].handler
        assert handler is not None
        return WatchedReply(await handler(request))

    # --- Choice of the server ---

    def _is_query(self, method: Method[Any, Any]) -> bool:
        """Return whether a method only reads, so that it may move to another server while it waits."""
        # Each client agent waits for the permissions of its tokens, which would be too many queries for the leader alone.
        return self.endpoints[method].read is not None or method == methods.ACL_PERMISSIONS

    async def _execute_on_next_leader[Reply](self, method: Method[Any, Reply], request: Any) -> WatchedReply[Reply]:
        """Wait for a leader, and execute the request there. It may be this server. Raises `NoLeader` after the hold time."""
        deadline = asyncio.get_running_loop().time() + self._hold_time
        while True:
            forwarded = await self._forward_to_leader(method, request, deadline)
            if forwarded is not None:
                return forwarded
            try:
                return await self._execute(self._execute_as_leader, method, request)
            except NoLeader:
                await self._wait_for_leader(deadline)

    async def _execute_blocking[Reply](self, method: Method[Any, Reply], request: Any) -> WatchedReply[Reply]:
        """Execute a blocking query in the default consistency mode. Raises `NoLeader` after the hold time.

        The query runs on this server while it leads or keeps up with the leader. Otherwise it is forwarded to the leader.
        """
        replica = self._replica
        watches = self._store.watches
        clock = asyncio.get_running_loop().time
        restores = watches.restores
        hold_until = clock() + self._hold_time
        deadline = clock() + self._blocking_queries.limit_wait(request.max_query_time / 1e9)

        def limit_request() -> Any:
            # A restore ends the wait, and a query that starts again would not notice it. A wait of 0 would be the default time.
            seconds = deadline - clock() if watches.restores == restores else 0
            return replace(request, max_query_time=max(1, int(seconds * 1e9)))

        while replica.freshness.condition is not Condition.STOPPED:
            with suppress(NoLeader):
                if is_leader := replica.leader_ready:
                    await self.wait_until_readable(for_catalog=self.endpoints[method].for_catalog)
                if is_leader or await self._follower_reads.catch_up():
                    async with interrupted_by(self._follower_reads.on_behind):
                        return await self._execute(self._read, method, limit_request(), "leader")
                    hold_until = clock() + self._hold_time
                    continue
                if replica.leader_address and not replica.is_leader:
                    async with interrupted_by(watches.on_restore):
                        return WatchedReply(await self._leader_link.call(replica.leader_address, method, limit_request()))
                    continue
            await self._wait_for_leader(hold_until)
        raise NoLeader("this server has stopped")

    async def _forward_to_leader[Reply](
        self, method: Method[Any, Reply], request: Any, deadline: float
    ) -> WatchedReply[Reply] | None:
        """Forward a request to the leader, waiting until `deadline` if there is none.

        Return None if this server becomes leader.
        """
        # A suspended leader returns no error. The read would wait until gossip reports its failure, long after the election.
        # A write must not be repeated at the next leader. `transport.rpc.silent_servers` ends its wait.
        may_move = self._is_query(method) and not is_blocking(request)
        while not self._replica.leader_ready:
            address = self._replica.leader_address
            if address and not self._replica.is_leader:
                try:
                    call = self._leader_link.call(address, method, request)
                    return WatchedReply(await (self._replica.leadership.wait_for_leader_reply(call) if may_move else call))
                except NoLeader:
                    pass
            await self._wait_for_leader(deadline)
        return None

    async def _wait_for_leader(self, deadline: float) -> None:
        """Wait for a change of leadership, but at most a sixteenth of the hold time. Raises `NoLeader` after `deadline`."""
        remaining = deadline - asyncio.get_running_loop().time()
        if remaining <= 0:
            raise NoLeader(self._no_leader_reason())
        await self._replica.leadership.wait_for_change(min(remaining, self._hold_time / 16 * self._rng.uniform(0.1, 1)))

    # --- Consistency ---

    async def _execute_stale[Reply](self, method: Method[Any, Reply], request: Any) -> WatchedReply[Reply]:
        replica = self._replica
        if replica.freshness.condition.stale_reads != "own" and (forwarded := await self._forward_stale(method, request)):
            return forwarded
        reply = await self._execute(self._read, method, request, "stale")
        # A watch of a frozen state would not fire, so a cache would keep the reply after a leader has returned.
        return WatchedReply(reply.reply) if replica.freshness.condition.is_frozen else reply

    async def _forward_stale[Reply](self, method: Method[Any, Reply], request: Any) -> WatchedReply[Reply] | None:
        """Forward a stale read because of this server's condition. Return None if its own state may answer after all."""
        replica = self._replica
        if replica.freshness.condition.stale_reads == "leader":
            # DNS would otherwise deny services that have existed for a long time, and resolvers would cache that.
            try:
                return await self._execute_on_next_leader(method, request)
            except NoLeader:
                if replica.freshness.condition.stale_reads in ("leader", "refused"):
                    raise
        if replica.freshness.condition.stale_reads == "leader, or own":
            with suppress(NoLeader):
                if (forwarded := await self._forward_while_frozen(method, request)) is not None:
                    return forwarded
            # Only this server's state is left, but a client that has seen newer data must not get older data.
            is_older = getattr(request, "min_query_index", 0) > self._catalog.index
            # A rejection of the token would make client agents drop the permissions and replies that they keep for an outage.
            if is_older or (self._guard is not None and replica.freshness.find_token_source() == "leader"):
                raise NoLeader(self._no_leader_reason())
        if replica.freshness.condition.stale_reads in ("leader", "refused"):
            raise NoLeader(self._no_leader_reason())
        return None

    async def _forward_while_frozen[Reply](self, method: Method[Any, Reply], request: Any) -> WatchedReply[Reply] | None:
        """Forward a stale read to the leader, because this server's state has stopped following the log.

        Return None or raise `NoLeader` if there is no leader. The read waits for an election only if the last leader continued to
        work after this server's state had stopped. Otherwise the state has missed no write, and can answer the read.
        """
        replica = self._replica
        if replica.freshness.condition is Condition.DISK_HANGS and not replica.freshness.is_left_behind:
            return None
        seconds = min(replica.freshness.last_contact(), self._hold_time) - replica.freshness.measure_silence()
        if seconds <= 0 and not replica.known_leader:
            return None
        return await self._forward_to_leader(method, request, asyncio.get_running_loop().time() + seconds)

    async def _execute_as_leader[Reply](self, method: Method[Any, Reply], request: Any) -> WatchedReply[Reply]:
        endpoint = self.endpoints[method]
        if endpoint.is_write:
            if self._replica.applier.is_applying:
                await self._replica.applier.finish_entry()
            return await self._execute_locally(method, request)
        for_catalog = endpoint.for_catalog
        if getattr(request, "require_consistent", False):
            await self._confirm_leadership(for_catalog=for_catalog)
            return await self._read(method, request, "consistent")
        if not self.may_read("leader", for_catalog=for_catalog):
            await self._replica.barriers.confirm_leadership(for_catalog=for_catalog)
            return await self._read(method, request, "leader")
        reply = await self._read(method, request, "leader")
        if self.may_read("leader", for_catalog=for_catalog) or endpoint.read is None or request.min_query_index:
            return reply
        # The lease expired during the read, because the process was suspended. There may be a new leader with newer data.
        await self._replica.barriers.confirm_leadership(for_catalog=for_catalog)
        return await self._read(method, request, "leader")

    async def _confirm_leadership(self, *, for_catalog: bool = False) -> None:
        """Wait until a quorum confirms that this server leads. Raises `NoLeader`."""
        started = runtime.monotonic()
        await self._replica.barriers.confirm_leadership(for_catalog=for_catalog)
        self._metrics.rpc_consistent_read.observe(runtime.monotonic() - started)

    # --- Reads ---

    async def _read[Reply](self, method: Method[Any, Reply], request: Any, consistency_level: Consistency) -> WatchedReply[Reply]:
        endpoint = self.endpoints[method]
        read = endpoint.read
        for_catalog = endpoint.for_catalog
        progress = self._replica.applier.catalog if for_catalog else self._replica.applier
        if progress.is_applying:
            await progress.finish_entry()
        if read is None:
            return await self._execute_locally(method, request)
        self._metrics.rpc_query.inc()
        confirm = partial(self._confirm_leadership, for_catalog=for_catalog) if consistency_level == "consistent" else None
        store: Any = self._catalog if for_catalog else self._store
        shared = SharedQuery(self._shared, method, read.field, request) if request.min_query_index > 0 else None
        if read.long is not None and read.long.is_long(store, request):
            reading = await self._read_long(read.long, request, confirm, shared, for_catalog=for_catalog)
        elif shared is not None:
            reading = await self._read_blocking(read, request, confirm, shared, for_catalog=for_catalog)
        else:
            return self._read_store(read, method, request, consistency_level)
        reading = reading.copy()
        if method in methods.PEER_READS and request.peer_name:
            # The reply includes the stored time of the last contact with the peer.
            await self._replica.applier.catalog.finish_entry()
        return WatchedReply(self._reply(read, method, request, reading.result, consistency_level), reading.watch, reading.shared)

    async def _read_blocking(
        self,
        read: StoreRead[Any],
        request: Any,
        confirm: Callable[[], Awaitable[None]] | None,
        shared: SharedQuery,
        *,
        for_catalog: bool,
    ) -> Reading:
        reader: Reader[Any] = self._replica.reader.catalog if for_catalog else self._replica.reader

        def query(store: StateStore) -> QueryResult[Reading]:
            reading = shared.find()
            if reading is None:
                result = read.query(store, request)
                reading = shared.add(result, store.watches.watch(result.topics), self._shared.count())
            return QueryResult(reading.result.index, reading, reading.result.topics)

        result = await self._blocking_queries.run_long(
            partial(reader.read, query), request.min_query_index, request.max_query_time / 1e9, confirm, for_catalog=for_catalog
        )
        return result.value

    def _read_store[Reply](
        self,
        read: StoreRead[Any],
        method: Method[Any, Reply],
        request: Any,
        consistency_level: Consistency,
        *,
        watched: bool = True,
    ) -> WatchedReply[Reply]:
        """Read from the store as it is. The part that the method reads must not be half applied."""
        store: Any = self._catalog if self.endpoints[method].for_catalog else self._store
        result = read.query(store, request)
        if method in self._lookups:
            self._count_lookup(method, request.service_name, found=bool(result.value))
        watch = self._store.watches.watch(result.topics) if watched else None
        return WatchedReply(self._reply(read, method, request, result, consistency_level), watch)

    async def _read_long(
        self,
        read: LongRead[Any],
        request: Any,
        confirm: Callable[[], Awaitable[None]] | None,
        shared: SharedQuery | None,
        *,
        for_catalog: bool,
    ) -> Reading:
        """Read a long list in steps, so that other tasks can run. The list shows the state at one moment.

        Writes after that moment fire the watch of the result.
        """
        reader: Reader[Any] = self._replica.reader.catalog if for_catalog else self._replica.reader

        def query(store: StateStore) -> Steps[QueryResult[Chunks[Any]]]:
            yield from read.prepare(store, request)
            return read.query(store, request)

        async def find_shared() -> Reading | None:
            return await reader.read(lambda _: None if shared is None else shared.find())

        async def query_within_limit() -> QueryResult[Any]:
            if (reading := await find_shared()) is not None:
                return reading.result
            async with self._long_reads.acquire():
                return await reader.read_in_steps(query)

        async def read_list() -> Reading:
            async with self._long_reads.acquire():
                if (reading := await find_shared()) is not None:
                    return reading
                result = await reader.read_in_steps(query)
                watch = reader.watches.watch(result.topics)
                read_at = self._shared.count()
                joined = QueryResult(result.index, read.convert(await join_rows(result.value)), result.topics)
                return Reading(joined, watch) if shared is None else shared.add(joined, watch, read_at)

        if request.min_query_index:
            # The result is dropped: thousands of reads may wait for the limit, and each result holds a view of the store.
            await self._blocking_queries.run_long(
                query_within_limit, request.min_query_index, request.max_query_time / 1e9, confirm, for_catalog=for_catalog
            )
        share = response_share.get()
        while True:
            with suppress(LimitReached):
                reading = await read_list()
                if reading.shared is not None:
                    # The query may wait for the encoding of an identical one, which needs the memory.
                    share.release()
                return reading
            await share.acquire()

    def _count_lookup(self, method: str, service: str, *, found: bool) -> None:
        queries, not_found = self._lookups[method]
        queries.of(service).inc()
        if not found:
            not_found.of(service).inc()

    def _reply(
        self,
        read: StoreRead[Any],
        method: Method[Any, Any],
        request: Any,
        result: QueryResult[Any],
        consistency_level: Consistency,
    ) -> Any:
        replica = self._replica
        is_confirmed = consistency_level == "consistent"
        is_imported = method in methods.PEER_READS and request.peer_name
        return method.reply_type(
            index=result.index or 1,
            last_contact=int(replica.freshness.last_contact() * 1e9) if consistency_level == "stale" else 0,
            known_leader=is_confirmed or replica.known_leader,
            consistency_level=consistency_level,
            peer_last_contact=self._catalog.find_last_contact(request.peer_name) if is_imported else "",
            **{read.field: result.value},
        )


def _is_follower_read(request: Any) -> bool:
    """Return whether a request is a consistent read that does not block. A follower executes such reads itself."""
    return bool(request.require_consistent and not request.min_query_index)


def _waits_in_default_mode(request: Any) -> bool:
    return bool(getattr(request, "min_query_index", 0) > 0 and not getattr(request, "require_consistent", False))
