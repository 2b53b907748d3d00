"""Data from which the resources of a proxy are built."""

from collections.abc import Sequence
from typing import Final, NamedTuple

import msgspec

from discovery.features.mesh.chain_records import Chain
from discovery.features.mesh.schema import CaRoots, Intention, IssuedCertificate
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
    """Whether a proxy uses it only while no failover target has a healthy instance."""


class Destination(msgspec.Struct, frozen=True):
    """Discovery chain of a service, and the endpoints by the ID of each target. None: they are not known yet."""

    chain: Chain
    endpoints: dict[str, list[Endpoint] | None]


class Intentions(msgspec.Struct, frozen=True):
    """Intentions whose destination is a service or `*`. `requires_jwt`: whether one of their entries has the field `JWT`."""

    matches: list[Intention]
    requires_jwt: bool = False
    denies_by_default: bool = False
    """Whether the servers deny connections that match none of them."""


class Inputs(msgspec.Struct, frozen=True, kw_only=True):
    """Inputs of all kinds of proxies.

    `proxy` includes the central configuration. `mesh` is the entry of this kind. With `refusals`, no traffic may pass.
    """

    service: NodeService
    datacenter: str
    proxy: Proxy
    roots: CaRoots
    leaf: IssuedCertificate | None
    mesh: Json
    refusals: list[str]


class Inbound(NamedTuple):
    """What decides about the connections to a service. `config` is its `Proxy.Config`."""

    config: Json | None
    intentions: Intentions
    allows_by_default: bool


class TransparentUpstream(NamedTuple):
    """Service that a transparent proxy may call. `addresses` are its virtual IPs, and `external` its `Destination`.

    `instances` are its own in this datacenter, to which its chain need not lead.
    """

    upstream: Upstream
    destination: Destination
    addresses: list[str]
    external: Json | None
    instances: list[Endpoint]


class CheckPaths(NamedTuple):
    """Listeners for `Expose.Checks`, and the address from which the agent runs the checks."""

    paths: Sequence[ExposePath] = ()
    agent_address: str = ""


class SidecarInputs(msgspec.Struct, frozen=True, kw_only=True):
    """`transparent` is None if the proxy is not transparent, or if its upstreams are not known yet."""

    common: Inputs
    inbound: Inbound
    upstreams: list[tuple[Upstream, Destination]]
    transparent: list[TransparentUpstream] | None = None
    checks: CheckPaths = CheckPaths()


class LinkedService(NamedTuple):
    """Service of a terminating gateway. `link` is its part of the gateway's entry, and `endpoints` are by server name."""

    name: str
    link: Json
    leaf: IssuedCertificate
    inbound: Inbound
    resolver: Json
    endpoints: dict[str, list[Endpoint]]
    is_destination: bool


class TerminatingInputs(msgspec.Struct, frozen=True, kw_only=True):
    common: Inputs
    services: list[LinkedService]


class MeshGatewayInputs(msgspec.Struct, frozen=True, kw_only=True):
    """`endpoints` are by server name, which for another datacenter begins with a wildcard. None: they are not known."""

    common: Inputs
    endpoints: dict[str, list[Endpoint] | None]
    resolvers: dict[str, Json]
    """Entries of the services in this datacenter, also by server name."""


class IngressInputs(msgspec.Struct, frozen=True, kw_only=True):
    """`entry` is that of an ingress or API gateway, and `destinations` has its services by name."""

    common: Inputs
    entry: Json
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

    def add(self, other: "Resources") -> None:
        self.clusters |= other.clusters
        self.endpoints |= other.endpoints
        self.secrets |= other.secrets
        self.listeners |= other.listeners
        self.routes |= other.routes
        self.problems += other.problems
