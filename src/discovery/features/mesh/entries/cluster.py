"""Kinds that concern the whole cluster: `mesh`, `exported-services`, `sameness-group` and the rate limits."""

from discovery.syntax.field_names import always, null

from .base import NewerEntry, Part, require, require_at_most_one, require_choice, require_one, require_set, require_unique
from .tls import TLSParameters


class MeshTransparentProxy(Part, frozen=True, kw_only=True):
    mesh_destinations_only: bool = always(bool)


class MeshTLS(Part, frozen=True, kw_only=True):
    incoming: TLSParameters | None = None
    outgoing: TLSParameters | None = None


class RequestNormalization(Part, frozen=True, kw_only=True):
    insecure_disable_path_normalization: bool = False
    merge_slashes: bool = False
    path_with_escaped_slashes_action: str = ""
    headers_with_underscores_action: str = ""

    def validate(self) -> None:
        actions = ("KEEP_UNCHANGED", "REJECT_REQUEST", "UNESCAPE_AND_REDIRECT", "UNESCAPE_AND_FORWARD")
        require_choice(self, "path_with_escaped_slashes_action", "IMPLEMENTATION_SPECIFIC_DEFAULT", *actions)
        require_choice(self, "headers_with_underscores_action", "ALLOW", "REJECT_REQUEST", "DROP_HEADER")


class IncomingHTTP(Part, frozen=True, kw_only=True):
    request_normalization: RequestNormalization | None = None


class MeshHTTP(Part, frozen=True, kw_only=True):
    sanitize_x_forwarded_client_cert: bool = always(bool)
    incoming: IncomingHTTP | None = None


class MeshPeering(Part, frozen=True, kw_only=True):
    peer_through_mesh_gateways: bool = False


class Mesh(NewerEntry, frozen=True, kw_only=True):
    transparent_proxy: MeshTransparentProxy = always(MeshTransparentProxy)
    allow_enabling_permissive_mutual_tls: bool = False
    validate_clusters: bool = False
    tls: MeshTLS | None = None
    http: MeshHTTP | None = None
    peering: MeshPeering | None = None


class ServiceConsumer(Part, frozen=True, kw_only=True):
    partition: str = ""
    peer: str = ""
    sameness_group: str = ""

    def validate(self) -> None:
        require(self != ServiceConsumer(), "must define exactly one of Peer or Partition")
        require_at_most_one(self, "peer", "partition", "sameness_group")
        require("*" not in (self.peer, self.partition), "exporting to a wildcard is not supported, name each consumer")


class ExportedService(Part, frozen=True, kw_only=True):
    name: str = always(str)
    namespace: str = ""
    consumers: list[ServiceConsumer] | None = always(null)

    def validate(self) -> None:
        require(self.name, "service name cannot be empty")
        require(self.consumers, "must have at least one consumer")


class ExportedServices(NewerEntry, frozen=True, kw_only=True):
    services: list[ExportedService] | None = None

    def validate(self) -> None:
        require(self.name == "default", 'exported-services Name must be "default"')


class SamenessMember(Part, frozen=True, kw_only=True):
    partition: str = ""
    peer: str = ""

    def validate(self) -> None:
        require_one(self, "partition", "peer")


class SamenessGroup(NewerEntry, frozen=True, kw_only=True):
    default_for_failover: bool = False
    include_local: bool = False
    members: list[SamenessMember] | None = None

    def validate(self) -> None:
        require_set(self, "members")
        require_unique("Members", (member.peer or f"partition {member.partition}" for member in self.members or ()))


class Rates(Part, frozen=True, kw_only=True):
    read_rate: float = always(float)
    write_rate: float = always(float)


class ControlPlaneRequestLimit(NewerEntry, frozen=True, kw_only=True):
    mode: str = always(str)
    read_rate: float = always(float)
    write_rate: float = always(float)
    acl: Rates | None = None
    catalog: Rates | None = None
    config_entry: Rates | None = None
    connect_ca: Rates | None = None
    coordinate: Rates | None = None
    discovery_chain: Rates | None = None
    server_discovery: Rates | None = None
    health: Rates | None = None
    intention: Rates | None = None
    kv: Rates | None = None
    tenancy: Rates | None = None
    prepared_query: Rates | None = None
    session: Rates | None = None
    txn: Rates | None = None
    auto_config: Rates | None = None
    federation_state: Rates | None = None
    internal: Rates | None = None
    peer_stream: Rates | None = None
    peering: Rates | None = None
    data_plane: Rates | None = None
    dns: Rates | None = None
    subscribe: Rates | None = None
    resource: Rates | None = None

    def validate(self) -> None:
        require_choice(self, "mode", "permissive", "enforcing", "disabled")


class GlobalRates(Part, frozen=True, kw_only=True):
    read_rate: float | None = None
    write_rate: float | None = None
    priority: bool = False
    exclude_endpoints: list[str] | None = None

    def validate(self) -> None:
        require(min(self.read_rate or 0, self.write_rate or 0) >= 0, "a rate must not be negative, omit it to have no limit")


class GlobalRateLimit(NewerEntry, frozen=True, kw_only=True):
    config: GlobalRates | None = None

    def validate(self) -> None:
        require_choice(self, "name", "global")
