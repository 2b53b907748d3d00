"""Agent in client mode: it stores no data and forwards requests to the servers of its datacenter."""

import asyncio
import random
from collections.abc import AsyncIterable, Awaitable, Callable, Coroutine, Iterable, Mapping, Sequence
from functools import partial
from itertools import takewhile
from typing import Any, Final

import msgspec

from discovery.acl.permissions import ACL, Access
from discovery.acl.settings import AccessOptions
from discovery.base.error_kinds import OUTAGE_KINDS
from discovery.base.errors import DiscoveryError, NoServers, RateExceeded, is_unknown_method
from discovery.base.rate_limit import TokenBucket
from discovery.client import consul_permissions
from discovery.client.features import ClientFeatures
from discovery.client.lost_services import LostServices
from discovery.client.reconnection import Recovery
from discovery.client.server_contact import ContactHooks, ServerContact
from discovery.client.service_views import Source, Views
from discovery.client.shared_queries import SharedQueries
from discovery.client.token_cache import ClientIdentityResolver
from discovery.config.options import Options
from discovery.model.acl import Permissions, PermissionsRequest
from discovery.model.feature import Feature
from discovery.model.rpc import methods
from discovery.model.rpc.delegate import ArchiveSink, Delegate, KeyOutcome, KeyRouter, WatchedReply
from discovery.model.rpc.methods import Method, Reply, Request
from discovery.model.rpc.requests import KeyRequest, KVSRequest, QueryOptions
from discovery.model.server_members import (
    ALIVE,
    CONFIRMATION_TIME,
    FAILED,
    LEFT,
    Member,
    ServerMember,
    find_servers,
    parse_server,
)
from discovery.tasks import keep_running, runtime, start_task
from discovery.telemetry import Metrics
from discovery.transport.dialer import Dialer
from discovery.transport.rpc.client import RpcPool
from discovery.transport.rpc.forwarder import Forwarder, as_discovery_errors
from discovery.transport.rpc.server_selection import ServerList
from discovery.transport.rpc.snapshots import restore_snapshot, save_snapshot
from discovery.transport.tls import Tls

from .dns_lookups import limit_silence, limit_wait, track_cluster

_REBALANCE_SECONDS: Final = (120.0, 180.0)
"""Minimum and maximum time until the agent switches to another server, to spread the load. The time is random."""
_LOOKUPS: Final = (methods.HEALTH_SERVICE_NODES, methods.PREPARED_QUERY_EXECUTE)


class ClientMode:
    """Implementation of `AgentMode` for clients, and at the same time their `Delegate`.

    `members` returns the members of the LAN pool. `on_new_server` is called when a server joins.
    """

    server = None
    blocking_queries = 0

    def __init__(
        self,
        options: Options,
        members: Callable[[], Iterable[Member]],
        *,
        access: AccessOptions,
        tls: Tls,
        metrics: Metrics,
        rng: random.Random,
        on_new_server: Callable[[], object],
        contact_hooks: ContactHooks | None = None,
        features: Iterable[Feature] = (),
    ) -> None:
        self.delegate: Delegate = self
        self.client_delegate = self.direct_keys = self
        self.request_limit = None
        self._datacenter = options.datacenter
        self._acl = "enabled" if options.acl.enabled else "disabled"
        self.options = options
        self.access = access
        self.members = members
        self.key_router: KeyRouter | None = None
        self._features = ClientFeatures(features, self)
        self._metrics = metrics
        self._rng = rng
        self._on_new_server = on_new_server
        limits = options.limits
        self._rate_limit = TokenBucket(limits.rpc_rate, limits.rpc_max_burst, runtime.monotonic())
        self.dialer = Dialer(tls, back_off=rng)
        self._pool = RpcPool(self.dialer)
        self._servers = ServerList(rng)
        self._forwarder = Forwarder(
            self._pool, self._servers, rng, datacenter=options.datacenter, hold_time=options.performance.rpc_hold_timeout
        )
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
        source = Source(self._forwarder.subscribe, self._is_responding, lambda: self._forwarder.connection_error)
        self._views = Views(options, source, self.identities, admit=self._admit_one, metrics=metrics, rng=rng)
        hooks = contact_hooks or ContactHooks()
        self._forwarder.get_extra_seconds = hooks.extra_suspicion_seconds
        self.cluster = track_cluster(self, lambda: self.dialer.connection_count, hooks.count_members)
        self._lost_services = LostServices(self.cluster, options.datacenter)
        read_health = partial(self._forwarder.look_up, methods.HEALTH_SERVICE_NODES)
        self._recovery = Recovery(options.datacenter, read_health, self.cluster, hooks.may_be_alive)
        self._contact = ServerContact(self._pool, hooks, self._disconnect_if_unusable, self._recovery.set_cut_off)
        self._rebalancing: asyncio.Task[None] | None = None
        self._known_servers: dict[str, ServerMember] = {}
        """Servers that are alive in gossip, by name."""
        self._unconfirmed: dict[str, asyncio.TimerHandle] = {}
        """Servers that gossip has just reported as failed or left, by name. They are still used until the timer ends."""

    @property
    def connect_seconds(self) -> float:
        return self.dialer.connect_seconds

    def stats(self) -> Mapping[str, Mapping[str, str]]:
        servers = find_servers(self.members(), self._datacenter)
        return {"consul": {"acl": self._acl, "known_servers": str(len(servers)), "server": "false"}}

    def reconfigure(self, options: Options) -> None:
        self._rate_limit.configure(options.limits.rpc_rate, options.limits.rpc_max_burst)

    # --- Start and stop ----------------------------------------------------------------------------------------------

    async def start(self) -> None:
        self._rebalancing = start_task(keep_running(self._rebalance_forever))
        self._contact.tasks.spawn(keep_running(self._contact.run))

    async def _rebalance_forever(self) -> None:
        while True:
            await asyncio.sleep(self._rng.uniform(*_REBALANCE_SECONDS))
            self._servers.rebalance()

    async def stop(self) -> None:
        if self._rebalancing is not None:
            self._rebalancing.cancel()
        for timer in self._unconfirmed.values():
            timer.cancel()
        await self._contact.tasks.cancel_all()
        await self._features.close()
        await self._views.close()
        await self.identities.close()
        for question in self._questions.values():
            question.cancel()
        await self._forwarder.close()
        await self._pool.close()

    async def prepare_leave(self) -> None:
        """Do nothing: a client stores no data of the cluster."""

    async def hand_over_leadership(self) -> None:
        """Do nothing: a client never leads."""

    async def drain(self) -> None:
        """Do nothing: no other agent sends requests to a client."""

    # --- Gossip events -----------------------------------------------------------------------------------------------

    def find_missing_servers(self) -> str:
        alive = self._known_servers.keys() - self._unconfirmed.keys()
        return "" if alive else "no live server is known"

    def has_found_servers(self) -> bool:
        return bool(self._servers)

    def on_gossip_started(self) -> None:
        """Do nothing: `on_member_changed` reports each server."""

    def on_member_changed(self, member: Member) -> None:
        server = parse_server(member)
        if server is None and member.name in self._known_servers:
            # It has returned as a client, possibly before gossip noticed its failure.
            server = msgspec.structs.replace(self._known_servers[member.name], status=LEFT)
        if server is None or server.datacenter != self._datacenter:
            return
        self._features.on_server_changed(member)
        self._contact.update(server)
        timer = self._unconfirmed.pop(server.name, None)
        if timer is not None:
            timer.cancel()
        if server.status == ALIVE:
            previous = self._known_servers.get(server.name)
            self._known_servers[server.name] = server
            if previous is not None and previous.rpc_address != server.rpc_address:
                self._forwarder.on_server_failed(previous.rpc_address)
            self._update_servers()
            self._views.on_server_changed()
            # A restarted server may have an empty or older catalog. One that has moved may have missed this node.
            if previous is None or _identify(previous) != _identify(server):
                self._on_new_server()
        else:
            loop = asyncio.get_running_loop()
            self._unconfirmed[server.name] = loop.call_later(CONFIRMATION_TIME, self._on_server_gone, server)

    def _on_server_gone(self, server: ServerMember) -> None:
        del self._unconfirmed[server.name]
        self._known_servers.pop(server.name, None)
        self._disconnect_if_unusable(server)

    def _disconnect_if_unusable(self, server: ServerMember) -> None:
        """Update the list of servers, and fail the calls to `server` if neither gossip nor RPC reaches it."""
        is_failed = server.status == FAILED and server.name not in self._known_servers
        if is_failed and server.rpc_address not in self._contact.list_reachable():
            self._forwarder.on_server_failed(server.rpc_address)
        self._update_servers()

    def _update_servers(self) -> None:
        self._servers.update([server.rpc_address for server in self._known_servers.values()] or self._contact.list_reachable())

    def on_member_reaped(self, member: Member) -> None:
        self.on_member_changed(member)
        self._contact.forget_unless_reachable(member.name)

    def on_wan_changed(self) -> None:
        """Do nothing: clients are not in the WAN pool."""

    # --- Delegate ----------------------------------------------------------------------------------------------------

    async def call(self, method: Method[Request, Reply], request: Request) -> Reply:
        return (await self.call_watched(method, request)).reply

    def call_watched(self, method: Method[Request, Reply], request: Request) -> Coroutine[Any, Any, WatchedReply[Reply]]:
        if method == methods.HEALTH_SERVICE_NODES:
            return self._read_health(request)
        return self._use_views(self._forward, method, request)

    async def _read_health(self, request: Any) -> WatchedReply[Any]:
        watched = await self._use_views(self._forward, methods.HEALTH_SERVICE_NODES, request)
        try:
            await self._lost_services.check(request, watched.reply)
        except DiscoveryError:
            self._metrics.client_rpc_unavailable.inc()
            raise
        return watched

    async def _use_views(
        self,
        forward: Callable[[Method[Any, Any], Any], Awaitable[Any]],
        method: Method[Any, Any],
        request: Any,
        *,
        is_urgent: bool = False,
    ) -> WatchedReply[Any]:
        if method == methods.HEALTH_SERVICE_NODES:
            watched = await self._views.read(request, partial(forward, method), is_urgent=is_urgent)
        else:
            watched = WatchedReply(await forward(method, request))
        if method in _LOOKUPS:
            await self._recovery.check(request, watched.reply)
        return watched

    async def _forward(self, method: Method[Request, Reply], request: Request) -> Reply:
        if isinstance(request, QueryOptions) and request.min_query_index and not method.write:
            reply: Reply = await self._shared_queries.call(method, request)
            return reply
        try:
            return await self._execute(self._send, method, request)
        finally:
            if method.write:
                self._shared_queries.on_write()

    def _send(self, method: Method[Request, Reply], request: Request) -> Awaitable[Reply]:
        """Send a request to a server.

        A request for keys that a separate Raft group (a range) stores goes straight to that group.
        """
        router = self.key_router
        is_local = getattr(request, "datacenter", "") in ("", self._datacenter)
        if router is not None and is_local and method in router.methods and router.takes(method, request):
            return router.call(method, request)
        return self._forwarder.call(method, request)

    async def call_unmetered(self, method: Method[Request, Reply], request: Request) -> Reply:
        try:
            return await self._forwarder.call(method, request)
        finally:
            if method.write:
                self._shared_queries.on_write()

    async def look_up(self, method: Method[Request, Reply], request: Request) -> WatchedReply[Reply]:
        if method == methods.STATUS_RAFT_STATS:
            # DNS identifies the cluster right after a read, which may have used up the rate limit.
            return WatchedReply(await self._forwarder.look_up(method, request))
        forward = partial(self._execute, self._forwarder.look_up)
        return limit_silence(await self._use_views(forward, method, request, is_urgent=True))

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

    def _is_responding(self) -> bool:
        return self._forwarder.is_responding(self._contact.is_trusted)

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

    async def _execute(
        self,
        forward: Callable[[Method[Request, Reply], Request], Awaitable[Reply]],
        method: Method[Request, Reply],
        request: Request,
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

    def _admit(self, requests: Sequence[Request]) -> tuple[list[Request], list[Exception]]:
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

    def _count_failures(self, outcomes: list[Any]) -> list[Any]:
        self._metrics.client_rpc_failed.inc_many(1.0, sum(isinstance(outcome, Exception) for outcome in outcomes))
        return outcomes

    def read_now(self, method: Method[Request, Reply], request: Request, *, watched: bool) -> None:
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


def _identify(server: ServerMember) -> tuple[str, str, str]:
    return server.id, server.rpc_address, server.start_id
