"""Known datacenters, and calls to the other ones.

The WAN pool provides the servers of all datacenters and their coordinates. Datacenters are sorted by distance, which is the
median of the distances to their servers. Source: Consul documentation (`catalog/datacenters`, `coordinate/datacenters`).
"""

import math
from collections.abc import Callable, Iterable
from typing import Protocol
lazy import statistics

import msgspec

from discovery.model.records import Coordinate, NodeCoordinate
from discovery.model.rpc.methods import Method
from discovery.model.rpc.requests import DatacenterMap
from discovery.model.selection.distance import distance
from discovery.model.server_members import ALIVE, LEFT, Member, ServerMember, parse_server
from discovery.transport.rpc.datacenters import MAX_SILENCE_SECONDS, DatacenterForwarder


class ForwardToDatacenter(Protocol):
    async def __call__[Request: msgspec.Struct, Reply](
        self, datacenter: str, method: Method[Request, Reply], request: Request
    ) -> Reply:
        """Call `method` in another datacenter. Raises `DiscoveryError`."""


class WanPool(msgspec.Struct, frozen=True):
    """Functions of the WAN pool that a server uses. The defaults are for a server without a WAN pool."""

    members: Callable[[], Iterable[Member]] = tuple
    coordinate_of: Callable[[str], Coordinate | None] = lambda name: None
    """Returns the network coordinate of a member, by its name in the WAN pool."""


class Datacenters:
    """Datacenters of the WAN pool. `own` is the local datacenter, and `own_name` the name of this server in the WAN pool."""

    def __init__(self, own: str, own_name: str, pool: WanPool, forwarder: DatacenterForwarder) -> None:
        self._own = own
        self._own_name = own_name
        self._pool = pool
        self._forwarder = forwarder

    def update(self) -> None:
        """Pass the current servers of the WAN pool to the forwarder. Call it after every change of the pool."""
        addresses: dict[str, list[str]] = {}
        for _, server in self._servers():
            if server.datacenter != self._own and server.status == ALIVE:
                addresses.setdefault(server.datacenter, []).append(server.rpc_address)
        self._forwarder.update(addresses)

    async def call[Request: msgspec.Struct, Reply](
        self, datacenter: str, method: Method[Request, Reply], request: Request, max_silence_seconds: float = MAX_SILENCE_SECONDS
    ) -> Reply:
        """Call a method in another datacenter. Raises `DiscoveryError`, for example `NoPathToDatacenter`."""
        return await self._forwarder.call(datacenter, method, request, max_silence_seconds)

    def list_reachable(self) -> list[str]:
        """Return the other datacenters with a known live server, by name."""
        return self._forwarder.list_reachable()

    def list_reachable_by_distance(self) -> list[str]:
        """Return the other datacenters with a known live server, nearest first."""
        reachable = set(self.list_reachable())
        return [name for name in self.list_by_distance() if name in reachable]

    def list_by_distance(self) -> list[str]:
        """Return all known datacenters, nearest first."""
        origin = self._pool.coordinate_of(self._own_name)
        distances: dict[str, list[float]] = {self._own: [0.0]}
        for name, server in self._servers():
            if server.datacenter != self._own:
                distances.setdefault(server.datacenter, []).append(_distance(origin, self._pool.coordinate_of(name)))
        return sorted(distances, key=lambda datacenter: (statistics.median(distances[datacenter]), datacenter))

    def has_tag_on_all_servers(self, tag: str, servers: Iterable[ServerMember]) -> bool:
        """Return whether all `servers` of this datacenter have `tag` in the WAN pool, not counting those that have left it."""
        names = {f"{server.name}.{self._own}" for server in servers}
        return all(tag in member.tags for member in self._pool.members() if member.name in names and member.status != LEFT)

    def list_coordinates(self) -> list[DatacenterMap]:
        """Return the coordinates of the servers of each datacenter."""
        nodes: dict[str, list[NodeCoordinate]] = {self._own: []}
        for name, server in self._servers():
            coordinates = nodes.setdefault(server.datacenter, [])
            coordinate = self._pool.coordinate_of(name)
            if coordinate is not None:
                coordinates.append(NodeCoordinate(node=name.removesuffix(f".{server.datacenter}"), coord=coordinate))
        return [DatacenterMap(datacenter=name, area_id="wan", coordinates=nodes[name]) for name in sorted(nodes)]

    def _servers(self) -> Iterable[tuple[str, ServerMember]]:
        """Yield the servers that have not left, with their names in the WAN pool. A failed server is expected to return."""
        for member in self._pool.members():
            server = parse_server(member)
            if server is not None and server.status != LEFT:
                yield member.name, server


def _distance(origin: Coordinate | None, target: Coordinate | None) -> float:
    if origin is None or target is None or len(origin.vec) != len(target.vec):
        return math.inf
    return distance(origin, target)
