"""Forwarding of requests to other datacenters, whose servers are known from the WAN pool.

If a server cannot be reached, the next one is tried. Each server is tried once, because the remote servers themselves wait for
their leader. Source: Consul's documented multi-datacenter behaviour.

The problem: a remote server that has no leader, or that is *silent* because it sends no data at all, would make every request
wait for a timeout. So the forwarder remembers such servers, and later requests skip them. It learns about them from *probes*,
which ask a server for its leader repeatedly until the server names one.

1. A read at server A of another datacenter is slow, so the forwarder starts to probe all servers there.
2. A sends nothing for `MAX_SILENCE_SECONDS`. The read moves to server B, and later calls skip A without waiting.
3. A answers a probe, and can get calls again.

A server that reports no leader is skipped only by the kinds of calls that have already failed for that reason. A plain short
timeout would not work: it would also end the calls to a server that is slowly sending a large reply.
"""

import asyncio
import random
from collections.abc import AsyncIterable, Awaitable, Callable, Coroutine, Mapping, Sequence
from contextlib import suppress
from typing import Any, Final

import msgspec

from discovery.base.error_kinds import ErrorKind
from discovery.base.errors import NoLeader, NoPathToDatacenter, OutcomeUnknown, RemoteError, RequestFailed
from discovery.model.blocking_waits import is_blocking
from discovery.model.rpc.delegate import ArchiveSink
from discovery.model.rpc.methods import STATUS_LEADER, Method
from discovery.model.rpc.requests import DCSpecificRequest
from discovery.tasks import cancel_task, runtime, start_task
from discovery.transport.dialer import Dialer

from .client import NoReply, RpcError, RpcPool
from .forwarder import compute_timeout, convert_error
from .server_selection import ServerList, watch_silent_servers
from .snapshots import restore_snapshot, save_snapshot

MAX_SILENCE_SECONDS: Final = 5.0
"""Default for the time after which calls skip a server that sends no data.

A caller that has an alternative may choose a shorter time.
"""
_SLOW_SECONDS: Final = 0.25
"""Time after which a read counts as slow. It is also the interval for checking whether the read's server is silent."""
_PROBE_PAUSE_SECONDS: Final = 1.0
_PROBE_TIMEOUT_SECONDS: Final = 10.0


class DatacenterForwarder:
    """Executes requests on the servers of other datacenters. `on_call` is called for each forwarded request."""

    def __init__(self, dialer: Dialer, rng: random.Random, *, on_call: Callable[[], None] = lambda: None) -> None:
        self._dialer = dialer
        self._rng = rng
        self._on_call = on_call
        self._routes: dict[str, _Route] = {}

    def update(self, servers: Mapping[str, Sequence[str]]) -> None:
        """Set the addresses (`ip:port`) of the live servers of all other datacenters. Calls to removed servers fail at once."""
        for datacenter, addresses in servers.items():
            route = self._routes.get(datacenter)
            if route is None:
                route = self._routes[datacenter] = _Route(datacenter, self._dialer.for_datacenter(datacenter), self._rng)
            route.update(addresses)
        for datacenter, route in self._routes.items():
            if datacenter not in servers:
                route.update([])

    def list_reachable(self) -> list[str]:
        """Return the datacenters with a known server, by name."""
        return sorted(datacenter for datacenter, route in self._routes.items() if len(route.servers))

    def rebalance(self) -> None:
        """Shuffle the servers of each datacenter, to spread the load."""
        for route in self._routes.values():
            route.servers.rebalance()

    async def call[Request: msgspec.Struct, Reply](
        self, datacenter: str, method: Method[Request, Reply], request: Request, max_silence_seconds: float = MAX_SILENCE_SECONDS
    ) -> Reply:
        """Execute a method in another datacenter. Raises `DiscoveryError`, for example `NoPathToDatacenter`."""
        self._on_call()
        route = self._get_route(datacenter)

        def call(address: str) -> Awaitable[Reply]:
            return route.call(address, method, request, max_silence_seconds)

        return await self._try_servers(route, call, repeatable=not method.write)

    async def save_snapshot(self, sink: ArchiveSink, datacenter: str, *, token: str, stale: bool) -> None:
        """Write a snapshot archive to `sink`, like `model.rpc.delegate.Delegate.save_snapshot`."""
        route = self._get_route(datacenter)

        def save(address: str) -> Awaitable[None]:
            return save_snapshot(route.dialer, address, sink, datacenter=datacenter, token=token, stale=stale)

        await self._try_servers(route, save, repeatable=True)

    async def restore_snapshot(self, archive: AsyncIterable[bytes], datacenter: str, *, token: str) -> None:
        """Replace the state of another datacenter by that of an archive."""
        route = self._get_route(datacenter)

        def restore(address: str) -> Awaitable[None]:
            return restore_snapshot(route.dialer, address, archive, datacenter=datacenter, token=token)

        await self._try_servers(route, restore, repeatable=False)

    async def close(self) -> None:
        await asyncio.gather(*(route.close() for route in self._routes.values()))

    def _get_route(self, datacenter: str) -> _Route:
        route = self._routes.get(datacenter)
        if route is None or not len(route.servers):
            raise NoPathToDatacenter
        return route

    async def _try_servers[T](self, route: _Route, call: Callable[[str], Awaitable[T]], *, repeatable: bool) -> T:
        """Call the servers one by one until one replies. Pass `repeatable` if the request may be executed more than once."""
        tried: set[str] = set()
        while True:
            address = route.servers.first()
            if address is None:
                raise NoPathToDatacenter
            try:
                return await call(address)
            except RpcError as error:
                if error.kind is ErrorKind.NO_LEADER:
                    # The class `NoLeader` would make this server wait for a leader of its own datacenter.
                    raise RemoteError(error.text, kind=error.kind) from None
                raise convert_error(error) from None
            except NoReply as error:
                if error.sent and not repeatable:
                    raise OutcomeUnknown(f"rpc error making call: {error}") from None
                route.servers.demote(address)
                tried.add(address)
                if route.servers.first() in tried:
                    kind = ErrorKind.NO_LEADER if isinstance(error, _Leaderless) else ErrorKind.SERVER_UNREACHABLE
                    raise RequestFailed(f"rpc error getting client: {error}", kind=kind) from None


class _Leaderless(NoReply):
    """Error for a call that was not sent, because the server is known to have no leader."""


class _Route:
    """Servers of one datacenter, and the connections to them."""

    def __init__(self, datacenter: str, dialer: Dialer, rng: random.Random) -> None:
        self.dialer = dialer
        self.pool = RpcPool(dialer)
        self.servers = ServerList(rng)
        watch_silent_servers(self.pool, self.servers, datacenter, self.servers.demote)
        self._round_trip_seconds = 0.0
        """Duration of the fastest call. 0 before the first reply."""
        self._probe_request = DCSpecificRequest(datacenter=datacenter, allow_stale=True)
        self._probes: dict[str, asyncio.Task[None]] = {}
        self._silences: dict[str, tuple[float, int]] = {}
        """For each server with an unanswered probe: the monotonic time at which its silence began.

        The second value is the number of bytes that had been received from the server by then.
        """
        self._leaderless: set[str] = set()
        self._failed_without_leader: set[tuple[str, bool]] = set()
        """Kinds of calls, as (method, `allow_stale`), that have failed because the datacenter has no leader.

        Only these calls skip a server without a leader. Other calls may need no leader, or may still succeed after an election.
        """

    def update(self, addresses: Sequence[str]) -> None:
        for address in self.servers.update(addresses):
            self.pool.disconnect(address)
            cancel_task(self._end_probe(address))

    async def close(self) -> None:
        probes = list(self._probes.values())
        self.update([])
        await asyncio.gather(self.pool.close(), *probes, return_exceptions=True)

    async def call[Request: msgspec.Struct, Reply](
        self, address: str, method: Method[Request, Reply], request: Request, max_silence_seconds: float
    ) -> Reply:
        """Call a server like `RpcPool.call`, unless the call is known to fail there.

        Raises `NoReply` at once if the server is silent, or if it has no leader and this kind of call has already failed for that
        reason. A read that is not a blocking query also fails if the server becomes silent during the call.
        """
        kind = str(method), getattr(request, "allow_stale", False)
        self._require_response(address, max_silence_seconds)
        if address in self._leaderless and kind in self._failed_without_leader:
            raise _Leaderless(address, sent=False, reason=NoLeader().text)
        call = self._send(address, method, request, compute_timeout(request))
        try:
            return await (call if method.write or is_blocking(request) else self._watch(address, call, max_silence_seconds))
        except RpcError as error:
            if error.kind is ErrorKind.NO_LEADER:
                self._failed_without_leader.add(kind)
                self._start_probes()
            raise

    async def _send[Request: msgspec.Struct, Reply](
        self, address: str, method: Method[Request, Reply], request: Request, timeout: float
    ) -> Reply:
        started = runtime.monotonic()
        reply = await self.pool.call(address, method, request, timeout)
        seconds = runtime.monotonic() - started
        self._round_trip_seconds = min(seconds, self._round_trip_seconds or seconds)
        return reply

    async def _watch[T](self, address: str, call: Coroutine[Any, Any, T], max_silence_seconds: float) -> T:
        attempt = start_task(call, expected=(RpcError, NoReply))
        try:
            while not (await asyncio.wait([attempt], timeout=_SLOW_SECONDS))[0]:
                self._start_probes()
                self._require_response(address, max_silence_seconds)
            return attempt.result()
        finally:
            cancel_task(attempt)
            # The traceback of its exception refers to this frame.
            del attempt

    def _require_response(self, address: str, max_silence_seconds: float) -> None:
        """Raise `NoReply` if a probed server has sent nothing for `max_silence_seconds` plus one round trip."""
        if address not in self._silences:
            return
        since, known_bytes = self._silences[address]
        now = runtime.monotonic()
        received_bytes = self.pool.count_received_bytes(address)
        if received_bytes > known_bytes:
            self._silences[address] = now, received_bytes
        elif now - since >= max_silence_seconds + self._round_trip_seconds:
            raise NoReply(address, sent=False, reason=f"no reply for {now - since:.0f} s")

    def _start_probes(self) -> None:
        # All at once, so that several silent servers cost one wait together.
        for address in self.servers.in_order():
            if address not in self._probes:
                self._probes[address] = start_task(self._probe(address))

    async def _probe(self, address: str) -> None:
        """Ask a server for its leader repeatedly until it has one. Record whether the server is silent or has no leader."""
        is_healthy = False
        while not is_healthy:
            self._silences.setdefault(address, (runtime.monotonic(), self.pool.count_received_bytes(address)))
            with suppress(NoReply):
                is_healthy = await self._has_leader(address)
                del self._silences[address]
                (self._leaderless.discard if is_healthy else self._leaderless.add)(address)
            await asyncio.sleep(_PROBE_PAUSE_SECONDS)
        self._end_probe(address)

    async def _has_leader(self, address: str) -> bool:
        """Ask a server for its leader, and return False only if it replies that it has none. Raises `NoReply`."""
        try:
            leader = await self._send(address, STATUS_LEADER, self._probe_request, _PROBE_TIMEOUT_SECONDS)
        except RpcError:
            return True
        return bool(leader)

    def _end_probe(self, address: str) -> asyncio.Task[None] | None:
        self._silences.pop(address, None)
        self._leaderless.discard(address)
        if not self._leaderless:
            self._failed_without_leader.clear()
        return self._probes.pop(address, None)
