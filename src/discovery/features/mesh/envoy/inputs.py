"""Data from which the resources of a proxy are built."""

from collections.abc import Mapping, Sequence
from typing import Final, NamedTuple

import msgspec

from discovery.features.mesh.entries.cluster import Mesh
from discovery.features.mesh.entries.defaults import ExternalDestination
from discovery.features.mesh.entries.gateways import IngressGateway
from discovery.features.mesh.entries.gateways import LinkedService as Link
from discovery.features.mesh.entries.replies import BoundGateway, ProxyChain, ProxyIntention
from discovery.features.mesh.entries.routing import ServiceResolver
from discovery.features.mesh.schema import CaRoots, IssuedCertificate
from discovery.model.mesh.peers import MeshPeer
from discovery.model.records import ExposePath, NodeService, Proxy, Upstream

from .values import Json

SIDECAR: Final = "connect-proxy"
INGRESS: Final = "ingress-gateway"
TERMINATING: Final = "terminating-gateway"
API_GATEWAY: Final = "api-gateway"
MESH_GATEWAY: Final = "mesh-gateway"


class Endpoint(NamedTuple):
    """Instance of a service, proxy or gateway. A transparent proxy also recognizes its service by `virtual_address`."""

    host: str
    port: int
    is_healthy: bool
    weight: int
    is_gateway: bool = False
    virtual_address: str = ""
    is_dialed_directly: bool = False
    is_last_resort: bool = False
    """Whether a proxy uses this endpoint only while no failover target has a healthy instance."""


class ImportedService(NamedTuple):
    """Mesh service of a cluster peer. `endpoints` are the peer's gateways, and `uris` the identities that may answer there."""

    name: str
    server_name: str
    uris: tuple[str, ...]
    protocol: str
    endpoints: list[Endpoint]


class Destination(msgspec.Struct, frozen=True):
    """Discovery chain of a service, with the endpoints of each target by its ID. None means that they are not known yet."""

    chain: ProxyChain
    endpoints: dict[str, list[Endpoint] | None]
    imported: Mapping[str, tuple[MeshPeer, ImportedService]] = {}
    """Targets in cluster peers, by ID. One that its peer does not export is missing."""


class Intentions(msgspec.Struct, frozen=True):
    """Intentions whose destination is one service or `*`. `requires_jwt` is true if one of their entries has the field `JWT`."""

    matches: list[ProxyIntention]
    requires_jwt: bool = False
    denies_by_default: bool = False
    """Whether the servers deny connections that match none of them."""
    problems: Sequence[str] = ()
    """Reasons why requests that the intentions allow are rejected."""
    peers: Sequence[MeshPeer] = ()
    """Cluster peers to which the service is exported."""
    has_peers: bool = False
    """Whether this cluster has any peers, so that a transparent proxy must ask for their services."""


class Inputs(msgspec.Struct, frozen=True, kw_only=True):
    """Inputs of all kinds of proxies.

    `proxy` includes the central configuration. `mesh` is the `mesh` entry. If there are `refusals`, no traffic may pass.
    """

    service: NodeService
    datacenter: str
    proxy: Proxy
    roots: CaRoots
    leaf: IssuedCertificate | None
    mesh: Mesh
    refusals: list[str]


class Inbound(NamedTuple):
    """Settings and intentions for the incoming connections of a service. `config` is its `Proxy.Config`."""

    config: Json | None
    intentions: Intentions
    allows_by_default: bool


class TransparentUpstream(NamedTuple):
    """Service that a transparent proxy may call. `addresses` are its virtual IPs, and `external` its `Destination`.

    `instances` are the service's instances in this datacenter, even if its chain leads to other targets.
    """

    upstream: Upstream
    destination: Destination
    addresses: list[str]
    external: ExternalDestination | None
    instances: list[Endpoint]


class CheckPaths(NamedTuple):
    """Listeners for `Expose.Checks`, and the address from which the agent runs the checks."""

    paths: Sequence[ExposePath] = ()
    agent_address: str = ""
    problem: str = ""
    """Why checks cannot be exposed, as the end of a warning that begins with the name of the setting."""


class SidecarInputs(msgspec.Struct, frozen=True, kw_only=True):
    """Inputs of a sidecar. `transparent` is None if the proxy is not transparent, or if its upstreams are not known yet."""

    common: Inputs
    inbound: Inbound
    upstreams: list[tuple[Upstream, Destination]]
    transparent: list[TransparentUpstream] | None = None
    checks: CheckPaths = CheckPaths()


class LinkedService(NamedTuple):
    """Service of a terminating gateway. `link` is its part of the gateway's entry, and `endpoints` are by server name."""

    name: str
    link: Link
    leaf: IssuedCertificate
    inbound: Inbound
    resolver: ServiceResolver
    endpoints: dict[str, list[Endpoint]]
    is_destination: bool


class TerminatingInputs(msgspec.Struct, frozen=True, kw_only=True):
    common: Inputs
    services: list[LinkedService]


class ExportedService(NamedTuple):
    """Service that a mesh gateway offers to cluster peers."""

    name: str
    destination: Destination
    peers: list[MeshPeer]


class MeshGatewayInputs(msgspec.Struct, frozen=True, kw_only=True):
    """Inputs of a mesh gateway.

    The keys of `endpoints` are server names (SNI). That of another datacenter begins with a wildcard. A value is None while the
    endpoints are not known. The services that are imported from cluster peers are among them.
    """

    common: Inputs
    endpoints: dict[str, list[Endpoint] | None]
    resolvers: dict[str, ServiceResolver]
    """Resolvers of the services in this datacenter, by server name."""
    exports: Sequence[ExportedService] = ()


class IngressInputs[G: (IngressGateway, BoundGateway)](msgspec.Struct, frozen=True, kw_only=True):
    """Inputs of an ingress or API gateway. `destinations` has the services of its entry, by name."""

    common: Inputs
    entry: G
    destinations: dict[str, Destination]


class Resources(msgspec.Struct):
    """Resources of a proxy by name, and the problems that its operator should know."""

    clusters: dict[str, Json] = msgspec.field(default_factory=dict)
    endpoints: dict[str, Json] = msgspec.field(default_factory=dict)
    secrets: dict[str, Json] = msgspec.field(default_factory=dict)
    listeners: dict[str, Json] = msgspec.field(default_factory=dict)
    fallback_listeners: dict[str, Json] = msgspec.field(default_factory=dict)
    """Listeners without their access logs, for a proxy that rejects those."""
    routes: dict[str, Json] = msgspec.field(default_factory=dict)
    problems: list[str] = msgspec.field(default_factory=list)

    def add(self, other: Resources) -> None:
        self.clusters |= other.clusters
        self.endpoints |= other.endpoints
        self.secrets |= other.secrets
        self.listeners |= other.listeners
        self.routes |= other.routes
        self.problems += other.problems
