"""Forwarding of requests to other datacenters, whose servers are known from the WAN pool.

If a server cannot be reached, the next one is tried. Each is tried once, because the remote servers themselves wait for their
leader. Source: Consul's documented multi-datacenter behaviour.
"""

import asyncio
import random
from collections.abc import AsyncIterable, Awaitable, Callable, Mapping, Sequence
from typing import TypeVar

from discovery.model.delegate import ArchiveSink
from discovery.model.errors import NoLeader, NoPathToDatacenter, OutcomeUnknown, RemoteError, RequestFailed
from discovery.model.methods import Method, Reply, Request
from discovery.transport.dialer import Dialer

from .client import NoReply, RpcError, RpcPool
from .forwarder import ServerList, compute_timeout, parse_error
from .snapshots import restore_snapshot, save_snapshot

T = TypeVar("T")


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
                route = self._routes[datacenter] = _Route(self._dialer.for_datacenter(datacenter), self._rng)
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

    async def call(self, datacenter: str, method: Method[Request, Reply], request: Request) -> Reply:
        """Execute a method in another datacenter. Raises `DiscoveryError`, for example `NoPathToDatacenter`."""
        self._on_call()
        route = self._get_route(datacenter)
        timeout = compute_timeout(request)

        def call(address: str) -> Awaitable[Reply]:
            return route.pool.call(address, method, request, timeout=timeout)

        return await self._try_servers(route, call, repeatable=not method.write)

    async def save_snapshot(self, sink: ArchiveSink, datacenter: str, *, token: str, stale: bool) -> None:
        """Write a snapshot archive to `sink`, like `model.delegate.Delegate.save_snapshot`."""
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
        await asyncio.gather(*(route.pool.close() for route in self._routes.values()))

    def _get_route(self, datacenter: str) -> "_Route":
        route = self._routes.get(datacenter)
        if route is None or not len(route.servers):
            raise NoPathToDatacenter
        return route

    async def _try_servers(self, route: "_Route", call: Callable[[str], Awaitable[T]], *, repeatable: bool) -> T:
        """Call the servers one by one until there is a reply. `repeatable`: the request may be executed more than once."""
        tried: set[str] = set()
        while True:
            address = route.servers.first()
            if address is None:
                raise NoPathToDatacenter
            try:
                return await call(address)
            except RpcError as error:
                parsed = parse_error(error.text, error.status)
                # `NoLeader` would make callers wait for a leader of the local datacenter.
                raise RemoteError(error.text) if isinstance(parsed, NoLeader) else parsed from None
            except NoReply as error:
                if error.sent and not repeatable:
                    raise OutcomeUnknown(f"rpc error making call: {error}") from None
                route.servers.demote(address)
                tried.add(address)
                if route.servers.first() in tried:
                    raise RequestFailed(f"rpc error getting client: {error}") from None


class _Route:
    """Servers of one datacenter, and the connections to them."""

    def __init__(self, dialer: Dialer, rng: random.Random) -> None:
        self.dialer = dialer
        self.pool = RpcPool(dialer)
        self.servers = ServerList(rng)

    def update(self, addresses: Sequence[str]) -> None:
        for address in self.servers.update(addresses):
            self.pool.disconnect(address)
