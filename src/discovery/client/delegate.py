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
from discovery.dns.lookup_limits import limit_silence, limit_wait, track_cluster
from discovery.model.acl import Permissions, PermissionsRequest
from discovery.model.rpc import methods
from discovery.model.rpc.delegate import ArchiveSink, KeyOutcome, KeyRouter, WatchedReply
from discovery.model.rpc.methods import Method
from discovery.model.rpc.requests import (
    IndexedCheckServiceNodes,
    KeyRequest,
    KVSRequest,
    QueryOptions,
    ServiceSpecificRequest,
)
from discovery.model.server_members import Member
from discovery.tasks import runtime, start_task
from discovery.telemetry import Metrics
from discovery.transport.dialer import Dialer
from discovery.transport.rpc.forwarder import as_discovery_errors
from discovery.transport.rpc.lookup_forwarder import LookupForwarder
from discovery.transport.rpc.server_selection import ServerList
from discovery.transport.rpc.snapshots import restore_snapshot, save_snapshot

from . import consul_permissions
from .lost_services import LostServices
from .reconnection import Recovery
from .server_contact import ContactHooks
from .service_views import Source, Views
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
            clock=runtime.monotonic,
            duration=metrics.acl_resolve_token,
        )
        self._questions: dict[tuple[str, bool], asyncio.Task[Permissions]] = {}
        source = Source(forwarder.subscribe, is_responding, lambda: forwarder.connection_error)
        self.views = Views(options, source, self.identities, admit=self._admit_one, metrics=metrics, rng=rng)
        self.cluster = track_cluster(self, lambda: dialer.connection_count, hooks.count_members)
        self._lost_services = LostServices(self.cluster, options.datacenter)
        read_health = partial(forwarder.look_up, methods.HEALTH_SERVICE_NODES)
        self.recovery = Recovery(options.datacenter, read_health, self.cluster, hooks.may_be_alive)

    @property
    def connect_seconds(self) -> float:
        return self.dialer.connect_seconds

    def reconfigure(self, options: Options) -> None:
        self._rate_limit.configure(options.limits.rpc_rate, options.limits.rpc_max_burst)

    async def close(self) -> None:
        await self.views.close()
        await self.identities.close()
        for question in self._questions.values():
            question.cancel()

    async def call[Request: msgspec.Struct, Reply](self, method: Method[Request, Reply], request: Request) -> Reply:
        return (await self.call_watched(method, request)).reply

    def call_watched[Request: msgspec.Struct, Reply](
        self, method: Method[Request, Reply], request: Request
    ) -> Coroutine[object, None, WatchedReply[Reply]]:
        if method == methods.HEALTH_SERVICE_NODES:
            # The method determines both types, which mypy cannot infer. A `cast` would add a call to every lookup.
            return self._read_health(request)  # type: ignore[arg-type, return-value]
        return self._call_server(self._forward, method, request)

    async def _read_health(self, request: ServiceSpecificRequest) -> WatchedReply[IndexedCheckServiceNodes]:
        watched = await self._use_views(self._forward, request)
        try:
            await self._lost_services.check(request, watched.reply)
        except DiscoveryError:
            self._metrics.client_rpc_unavailable.inc()
            raise
        return watched

    async def _use_views(
        self,
        forward: _Forward[ServiceSpecificRequest, IndexedCheckServiceNodes],
        request: ServiceSpecificRequest,
        *,
        is_urgent: bool = False,
    ) -> WatchedReply[IndexedCheckServiceNodes]:
        probe = partial(self._execute, self._forwarder.look_up, methods.HEALTH_SERVICE_NODES)
        watched = await self.views.read(request, partial(forward, methods.HEALTH_SERVICE_NODES), is_urgent=is_urgent, probe=probe)
        await self.recovery.check(request, watched.reply)
        return watched

    async def _call_server[Request: msgspec.Struct, Reply](
        self, forward: _Forward[Request, Reply], method: Method[Request, Reply], request: Request
    ) -> WatchedReply[Reply]:
        reply = await forward(method, request)
        if method == methods.PREPARED_QUERY_EXECUTE:
            # The method determines both types, as in `call_watched`.
            await self.recovery.check(request, reply)  # type: ignore[arg-type]
        return WatchedReply(reply)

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
        forward = partial(self._execute, self._forwarder.look_up)
        if method == methods.HEALTH_SERVICE_NODES:
            # The method determines both types, as in `call_watched`.
            return limit_silence(await self._use_views(forward, request, is_urgent=True))  # type: ignore[arg-type]
        return await self._call_server(forward, method, request)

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
            await asyncio.sleep(request.max_query_time / 1e9)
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
        if admitted and (router := self._find_router(admitted[0].key)):
            return self._count_failures(await router.call_many(methods.KVS_GET, admitted)) + refusals
        outcomes, unfinished = await self._forwarder.try_many(methods.KVS_GET, admitted) if admitted else ([], {})
        for position, rest in unfinished.items():
            outcomes[position] = self._finish_read(rest)
        return outcomes + refusals

    async def _finish_read(self, rest: Awaitable[KeyOutcome]) -> KeyOutcome:
        try:
            outcome = await rest
        except Exception as error:
            outcome = error.with_traceback(None)
        if isinstance(outcome, Exception):
            self._metrics.client_rpc_failed.inc()
        return outcome

    async def write_keys(self, requests: Sequence[KVSRequest]) -> list[bool | Exception]:
        admitted, refusals = self._admit(requests)
        router = self._find_router(admitted[0].dir_ent.key) if admitted else None
        outcomes = await (router or self._forwarder).call_many(methods.KVS_APPLY, admitted) if admitted else []
        self._shared_queries.on_write()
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
