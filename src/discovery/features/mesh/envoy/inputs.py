"""Data from which the resources of a proxy are built."""

from typing import Final, NamedTuple

import msgspec

from discovery.features.mesh.schema import CaRoots, Intention, IssuedCertificate
from discovery.model.discovery_chain import Chain
from discovery.model.records import NodeService, Proxy, Upstream

from .values import Json

SIDECAR: Final = "connect-proxy"
INGRESS: Final = "ingress-gateway"


class Endpoint(NamedTuple):
    host: str
    port: int
    is_healthy: bool
    weight: int


class Destination(msgspec.Struct, frozen=True):
    """Discovery chain of a service, and the endpoints by the ID of each target. None: they are not known yet."""

    chain: Chain
    endpoints: dict[str, list[Endpoint] | None]


class Intentions(msgspec.Struct, frozen=True):
    """Intentions whose destination is a service or `*`. `requires_jwt`: whether one of their entries has the field `JWT`."""

    matches: list[Intention]
    requires_jwt: bool = False


class Inputs(msgspec.Struct, frozen=True, kw_only=True):
    """Inputs of all kinds of proxies.

    `proxy` includes the central configuration. `mesh` is the entry of this kind. With `refusals`, no traffic may pass.
    """

    service: NodeService
    proxy: Proxy
    roots: CaRoots
    leaf: IssuedCertificate
    mesh: Json
    refusals: list[str]


class SidecarInputs(msgspec.Struct, frozen=True, kw_only=True):
    common: Inputs
    intentions: Intentions
    allows_by_default: bool
    upstreams: list[tuple[Upstream, Destination]]


class IngressInputs(msgspec.Struct, frozen=True, kw_only=True):
    """`entry` is the `ingress-gateway` entry, and `destinations` has its services by name."""

    common: Inputs
    entry: Json
    destinations: dict[str, Destination]


class Resources(msgspec.Struct):
    """Resources of a proxy by name, and the problems that its operator should know."""

    clusters: dict[str, Json] = msgspec.field(default_factory=dict)
    endpoints: dict[str, Json] = msgspec.field(default_factory=dict)
    secrets: dict[str, Json] = msgspec.field(default_factory=dict)
    listeners: dict[str, Json] = msgspec.field(default_factory=dict)
    routes: dict[str, Json] = msgspec.field(default_factory=dict)
    problems: list[str] = msgspec.field(default_factory=list)

    def add(self, other: "Resources") -> None:
        self.clusters |= other.clusters
        self.endpoints |= other.endpoints
        self.secrets |= other.secrets
        self.listeners |= other.listeners
        self.routes |= other.routes
        self.problems += other.problems
