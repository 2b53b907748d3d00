"""Delegate of a client agent. It answers a request from a view or a shared query, or forwards it to a server."""

import asyncio
import random
from collections.abc import AsyncIterable, Awaitable, Callable, Coroutine, Iterable, Sequence
from functools import partial
from itertools import takewhile

import msgspec

from discovery.acl.permissions import ACL, Access
from discovery.acl.settings import AccessOptions
from discovery.base.error_kinds import OUTAGE_KINDS
from discovery.base.errors import DiscoveryError, NoServers, RateExceeded, is_unknown_method
from discovery.base.rate_limit import TokenBucket
from discovery.config.options import Options
from discovery.model.acl import Permissions, PermissionsRequest
from discovery.model.rpc import methods
from discovery.model.rpc.delegate import ArchiveSink, KeyOutcome, KeyRouter, WatchedReply
from discovery.model.rpc.methods import Method
from discovery.model.rpc.requests import (
    KeyRequest,
    KVSRequest,
    QueryMeta,
    QueryOptions,
)
from discovery.model.server_members import Member
from discovery.reads.new_cluster import CONTENTS, LostReads
from discovery.reads.reconnection import Recovery
from discovery.reads.records import Records
from discovery.reads.subscriptions import Source, Subscriptions
from discovery.reads.timeouts import limit_wait, track_cluster
from discovery.reads.views import ViewOptions, Views
from discovery.tasks import runtime, start_task
from discovery.telemetry import Metrics
from discovery.transport.dialer import Dialer
from discovery.transport.rpc.forwarder import as_discovery_errors
from discovery.transport.rpc.lookup_forwarder import LookupForwarder
from discovery.transport.rpc.server_selection import ServerList
from discovery.transport.rpc.snapshots import restore_snapshot, save_snapshot

from . import consul_permissions
from .server_contact import ContactHooks
from .shared_queries import SharedQueries
from .token_cache import ClientIdentityResolver

type _Forward[Request: msgspec.Struct, Reply] = Callable[[Method[Request, Reply], Request], Awaitable[Reply]]


class ClientDelegate:
    """Implementation of `Delegate`, `DirectKeys`, `ForwardedKeys` and `ClientContext` for client agents.

    The caller keeps `servers` up to date and closes `forwarder`. `is_responding` returns whether any server sends data.
    """

    def __init__(
        self,
        options: Options,
        members: Callable[[], Iterable[Member]],
        *,
        access: AccessOptions,
        dialer: Dialer,
        servers: ServerList,
        forwarder: LookupForwarder,
        is_responding: Callable[[], bool],
        hooks: ContactHooks,
        metrics: Metrics,
        rng: random.Random,
    ) -> None:
        self.options = options
        self.members = members
        self.access = access
        self.dialer = dialer
        self.key_router: KeyRouter | None = None
        self._datacenter = options.datacenter
        self._servers = servers
        self._forwarder = forwarder
        self._is_responding = is_responding
        self._metrics = metrics
        self._rate_limit = TokenBucket(options.limits.rpc_rate, options.limits.rpc_max_burst, runtime.monotonic())
        self._shared_queries = SharedQueries(
            partial(self._execute, self._send),
            default_query_time=options.default_query_time,
            max_query_time=options.max_query_time,
        )
        self.identities = ClientIdentityResolver(
            access,
            datacenter=options.datacenter,
            read=self._read_permissions,
            wait=self._wait_for_permissions,
            get_server=servers.first,
            clock=runtime.monotonic,
            duration=metrics.acl_resolve_token,
        )
        self._questions: dict[tuple[str, bool], asyncio.Task[Permissions]] = {}
        cluster = track_cluster(self, lambda: dialer.connection_count, hooks.count_members)
        self.records = Records(self.identities, options.datacenter, cluster)
        self._lost_reads = LostReads(cluster, options.datacenter, self.records.is_lost)
        read_health = partial(forwarder.look_up, methods.HEALTH_SERVICE_NODES)
        self.recovery = Recovery(options.datacenter, read_health, cluster, hooks.may_be_alive)
        source = Source(forwarder.subscribe, is_responding, lambda: forwarder.connection_error)
        self.subscriptions = Subscriptions(source, self.records, self.recovery, self._admit_one, metrics, rng)
        forwarder.on_attempt = self.subscriptions.on_contact_changed
        probe = partial(self._execute, forwarder.look_up, methods.HEALTH_SERVICE_NODES)
        times = (options.default_query_time, options.max_query_time, options.performance.rpc_hold_timeout)
        self._views = Views(
            ViewOptions(options.use_streaming_backend, *times), self.subscriptions, self.records, probe, metrics, rng
        )

    @property
    def connect_seconds(self) -> float:
        return self.dialer.connect_seconds

    def reconfigure(self, options: Options) -> None:
        self._rate_limit.configure(options.limits.rpc_rate, options.limits.rpc_max_burst)

    async def close(self) -> None:
        await self.subscriptions.close()
        await self.identities.close()
        for question in self._questions.values():
            question.cancel()

    async def call[Request: msgspec.Struct, Reply](self, method: Method[Request, Reply], request: Request) -> Reply:
        return (await self.call_watched(method, request)).reply

    def call_watched[Request: msgspec.Struct, Reply](
        self, method: Method[Request, Reply], request: Request
    ) -> Coroutine[object, None, WatchedReply[Reply]]:
        return self._call(self._forward, method, request)

    async def _call[Request: msgspec.Struct, Reply](
        self, forward: _Forward[Request, Reply], method: Method[Request, Reply], request: Request, *, is_dns: bool = False
    ) -> WatchedReply[Reply]:
        """Execute a method on a view or a server, and reject a reply that may omit what exists."""
        # The method determines the types, which mypy cannot infer. A `cast` would add a call to every lookup.
        watched: WatchedReply[Reply]
        if method == methods.HEALTH_SERVICE_NODES:
            watched = await self._views.read(request, partial(forward, method), is_dns=is_dns)  # type: ignore[arg-type, assignment]
        else:
            watched = WatchedReply(await forward(method, request))
        reply = watched.reply
        if method in (methods.HEALTH_SERVICE_NODES, methods.PREPARED_QUERY_EXECUTE):
            await self.recovery.check(request, reply)  # type: ignore[arg-type]
            if method == methods.HEALTH_SERVICE_NODES and watched.watch is None:
                await self.records.observe(request, reply)  # type: ignore[arg-type]
        # DNS distrusts all empty replies of a new cluster, and adds the inherited instances.
        if method in CONTENTS and not is_dns:
            await self._check_lost(method, request, reply)  # type: ignore[arg-type]
        elif reply is True and isinstance(request, KVSRequest):
            self._lost_reads.note_write(request)
        return watched

    async def _check_lost(self, method: str, request: QueryOptions, reply: QueryMeta) -> None:
        try:
            await self._lost_reads.check(method, request, reply)
        except DiscoveryError:
            self._metrics.client_rpc_unavailable.inc()
            raise

    async def _forward[Request: msgspec.Struct, Reply](self, method: Method[Request, Reply], request: Request) -> Reply:
        if isinstance(request, QueryOptions) and request.min_query_index and not method.write:
            # mypy narrows the type of the request, but not that of its method.
            return await self._shared_queries.call(method, request)  # type: ignore[type-var]
        try:
            return await self._execute(self._send, method, request)
        finally:
            if method.write:
                self._shared_queries.on_write()

    def _send[Request: msgspec.Struct, Reply](self, method: Method[Request, Reply], request: Request) -> Awaitable[Reply]:
        """Send a request to a server.

        A request for keys that a separate Raft group (a range) stores goes straight to that group.
        """
        router = self.key_router
        is_local = getattr(request, "datacenter", "") in ("", self._datacenter)
        if router is not None and is_local and method in router.methods and router.takes(method, request):
            return router.call(method, request)
        return self._forwarder.call(method, request)

    async def call_unmetered[Request: msgspec.Struct, Reply](self, method: Method[Request, Reply], request: Request) -> Reply:
        """Execute an RPC method like `call`, but bypass the rate limit and the metrics for RPC calls."""
        try:
            return await self._forwarder.call(method, request)
        finally:
            if method.write:
                self._shared_queries.on_write()

    async def look_up[Request: msgspec.Struct, Reply](
        self, method: Method[Request, Reply], request: Request
    ) -> WatchedReply[Reply]:
        """Execute a read like `call_watched`, but do not wait for servers that cannot be reached."""
        if method == methods.STATUS_RAFT_STATS:
            # DNS identifies the cluster right after a read, which may have used up the rate limit.
            return WatchedReply(await self._forwarder.look_up(method, request))
        return await self._call(partial(self._execute, self._forwarder.look_up), method, request, is_dns=True)

    async def _read_permissions(self, request: PermissionsRequest) -> Permissions:
        """Fetch a token's permissions from a server. Fail soon if none replies, because a caller is waiting.

        The request to a slow server continues for later callers. Each of them would otherwise send a new one.
        """
        key = (request.token, request.allow_stale)
        if (question := self._questions.get(key)) is None:
            question = self._questions[key] = start_task(self._fetch_permissions(request), expected=(DiscoveryError,))
            question.add_done_callback(lambda _: self._questions.pop(key))
        try:
            await limit_wait(self, asyncio.wait([question]))
            return question.result()
        finally:
            if not self._is_responding():
                question.cancel()
            # The traceback of its exception refers to this frame.
            del question

    async def _fetch_permissions(self, request: PermissionsRequest) -> Permissions:
        try:
            return (await self.look_up(methods.ACL_PERMISSIONS, request)).reply
        except DiscoveryError as error:
            if not is_unknown_method(error):
                raise
            return await consul_permissions.read_permissions(self._forwarder.look_up, request)

    async def _wait_for_permissions(self, request: PermissionsRequest) -> Permissions:
        try:
            return await self._forwarder.call(methods.ACL_PERMISSIONS, request)
        except DiscoveryError as error:
            if not is_unknown_method(error):
                raise
        if request.min_query_index:
            await asyncio.sleep(min(request.max_query_time / 1e9, self.identities.poll_seconds))
        return await consul_permissions.read_permissions(self._forwarder.call, request)

    async def _execute[Request: msgspec.Struct, Reply](
        self, forward: _Forward[Request, Reply], method: Method[Request, Reply], request: Request
    ) -> Reply:
        if not self._admit_one():
            raise RateExceeded
        try:
            return await forward(method, request)
        except DiscoveryError as error:
            self._metrics.client_rpc_failed.inc()
            if error.kind in OUTAGE_KINDS:
                self._metrics.client_rpc_unavailable.inc()
            raise

    def _admit_one(self) -> bool:
        """Count a call to a server, and return whether the rate limit allows it."""
        self._metrics.client_rpc.inc()
        is_allowed = self._rate_limit.try_acquire(runtime.monotonic())
        if not is_allowed:
            self._metrics.client_rpc_exceeded.inc()
        return is_allowed

    def _find_router(self, key: str) -> KeyRouter | None:
        """Return the router that sends requests to the Raft group of `key`, or None if the main Raft group stores the key."""
        return self.key_router if self.key_router is not None and self.key_router.find_group(key) else None

    def read_keys(self, keys: Sequence[str], token: str, *, needs_lease: bool) -> tuple[()]:
        """Return nothing: a client has no data."""
        return ()

    def _admit[Request: msgspec.Struct](self, requests: Sequence[Request]) -> tuple[list[Request], list[Exception]]:
        """Apply the rate limit to a batch. Return the leading requests that it allows, and an error for each later one."""
        now = runtime.monotonic()
        admitted = list(takewhile(lambda _: self._rate_limit.try_acquire(now), requests))
        self._metrics.client_rpc.inc_many(1.0, len(requests))
        self._metrics.client_rpc_exceeded.inc_many(1.0, len(requests) - len(admitted))
        return admitted, [RateExceeded() for _ in requests[len(admitted) :]]

    async def forward_reads(self, requests: Sequence[KeyRequest]) -> Sequence[KeyOutcome | Awaitable[KeyOutcome]]:
        admitted, refusals = self._admit(requests)
        unfinished: dict[int, Awaitable[KeyOutcome]] = {}
        if admitted and (router := self._find_router(admitted[0].key)):
            outcomes = self._count_failures(await router.call_many(methods.KVS_GET, admitted))
        else:
            outcomes, unfinished = await self._forwarder.try_many(methods.KVS_GET, admitted) if admitted else ([], {})
        for position, request in enumerate(admitted):
            if position in unfinished:
                outcomes[position] = self._finish_read(request, unfinished[position])
            else:
                outcomes[position] = await self._check_key(request, outcomes[position])
        return outcomes + refusals

    async def _finish_read(self, request: KeyRequest, rest: Awaitable[KeyOutcome]) -> KeyOutcome:
        try:
            outcome = await rest
        except Exception as error:
            outcome = error.with_traceback(None)
        if isinstance(outcome, Exception):
            self._metrics.client_rpc_failed.inc()
        return await self._check_key(request, outcome)

    async def _check_key(self, request: KeyRequest, outcome: KeyOutcome) -> KeyOutcome:
        try:
            if not isinstance(outcome, Exception):
                await self._check_lost(methods.KVS_GET, request, outcome)
        except DiscoveryError as error:
            return error.with_traceback(None)
        return outcome

    async def write_keys(self, requests: Sequence[KVSRequest]) -> list[bool | Exception]:
        admitted, refusals = self._admit(requests)
        router = self._find_router(admitted[0].dir_ent.key) if admitted else None
        outcomes = await (router or self._forwarder).call_many(methods.KVS_APPLY, admitted) if admitted else []
        self._shared_queries.on_write()
        for request, outcome in zip(admitted, outcomes, strict=True):
            if outcome is True and request.op != "set":
                self._lost_reads.note_write(request)
        return self._count_failures(outcomes) + refusals

    def _count_failures[Reply](self, outcomes: list[Reply | Exception]) -> list[Reply | Exception]:
        self._metrics.client_rpc_failed.inc_many(1.0, sum(isinstance(outcome, Exception) for outcome in outcomes))
        return outcomes

    def read_now[Request: msgspec.Struct, Reply](
        self, method: Method[Request, Reply], request: Request, *, watched: bool
    ) -> None:
        """Return None: a client has no data."""

    def holds_lease(self) -> bool:
        return False

    def leader_contact(self) -> None:
        """Return None, because only servers track their contact with the leader."""

    async def confirm_consistency(self) -> bool:
        return False

    async def save_snapshot(
        self, sink: ArchiveSink, *, datacenter: str, token: str, stale: bool, via_socket_file: bool = False
    ) -> None:
        datacenter = datacenter or self._datacenter
        await as_discovery_errors(
            save_snapshot(self.dialer, self._preferred_server(), sink, datacenter=datacenter, token=token, stale=stale)
        )

    async def restore_snapshot(
        self, archive: AsyncIterable[bytes], *, datacenter: str, token: str, via_socket_file: bool = False
    ) -> None:
        datacenter = datacenter or self._datacenter
        server = self._preferred_server()
        if datacenter == self._datacenter:
            (await self.identities.resolve(token)).require(ACL, Access.WRITE)
        await as_discovery_errors(restore_snapshot(self.dialer, server, archive, datacenter=datacenter, token=token))

    def _preferred_server(self) -> str:
        address = self._servers.first()
        if address is None:
            raise NoServers
        return address
