"""Records and RPC methods of the service mesh.

They cover the CA, intentions, config entries, discovery chains and the topology.

Field order and omitted fields are those of Consul's HTTP API. Messages that Consul 1.8.7 also has follow its observed format.
"""

from ipaddress import IPv4Network
from typing import Any, ClassVar, Final

import msgspec

from discovery.features.mesh.chains.records import Chain
from discovery.model.authors import Author
from discovery.model.capabilities import Capability
from discovery.model.commands import Command
from discovery.model.mesh.config_entries import SERVICE_INTENTIONS
from discovery.model.mesh.gateway_services import CATALOG_GATEWAY_SERVICES, Named
from discovery.model.mesh.peers import INTERNAL_MESH_PEERS, MeshPeer
from discovery.model.mesh.virtual_ips import INTERNAL_VIRTUAL_IP, IndexedVirtualIps, VirtualIp
from discovery.model.records import (
    PASSING,
    AccessLogs,
    EnvoyExtension,
    Expose,
    HealthCheck,
    MeshGateway,
    Record,
    TransparentProxy,
)
from discovery.model.rpc.methods import Method
from discovery.model.rpc.requests import (
    ConfigEntryQuery,
    ConfigEntryRequest,
    DCSpecificRequest,
    Empty,
    IndexedConfigEntries,
    QueryMeta,
    QueryOptions,
    Request,
)
from discovery.syntax.field_names import always, new_dict, new_list, null
from discovery.syntax.timestamp import Timestamp


class CaRoot(Record, frozen=True, kw_only=True):
    """Root certificate. It contains no key, so that it can be returned to clients.

    `id` is the SHA-1 fingerprint of the certificate, `signing_key_id` the identifier of the key that signs. `rotated_out_at` is
    the time at which another root replaced this one, and None for the active root.
    """

    id: str = always(str)
    name: str = always(str)
    serial_number: int = always(int)
    signing_key_id: str = always(str)
    external_trust_domain: str = always(str)
    not_before: Timestamp = always(Timestamp)
    not_after: Timestamp = always(Timestamp)
    root_cert: str = always(str)
    intermediate_certs: list[str] | None = always(null)
    active: bool = always(bool)
    rotated_out_at: Timestamp | None = None
    private_key_type: str = always(str)
    private_key_bits: int = always(int)
    create_index: int = always(int)
    modify_index: int = always(int)


class StoredCa(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """Settings of the CA, and the private key that signs. The key is a secret, so no reply may contain this record.

    - `config` has the names and values of the HTTP API, without `PrivateKey`.
    - `private_key` is empty until the first root is created, and with Vault. `has_configured_key` says whether the operator has
      supplied it.
    - `modify_index` is the state index of the last change of the settings. `version` is that of the last change of the settings,
      the key or the roots.
    """

    cluster_id: str
    provider: str
    config: dict[str, Any]
    private_key: str = ""
    has_configured_key: bool = False
    force_without_cross_signing: bool = False
    create_index: int = 0
    modify_index: int = 0
    version: int = 0

    def __repr__(self) -> str:
        """Return a text without the key, for logs and errors."""
        return f"StoredCa(cluster_id={self.cluster_id!r}, version={self.version})"


class CaRoots(QueryMeta, frozen=True, kw_only=True):
    """All root certificates that clients must trust."""

    active_root_id: str = always(str)
    trust_domain: str = always(str)
    roots: list[CaRoot] | None = always(null)


class CaConfiguration(Record, frozen=True, kw_only=True):
    """Settings of the CA, as clients see and change them."""

    cluster_id: str = ""
    provider: str = always(str)
    config: dict[str, Any] | None = always(null)
    state: dict[str, str] | None = always(null)
    force_without_cross_signing: bool = always(bool)
    create_index: int = always(int)
    modify_index: int = always(int)


class CaConfigurationRequest(Request, frozen=True, kw_only=True):
    """Change of the settings."""

    op: str = always(str)
    config: CaConfiguration | None = always(null)


class CaSignRequest(Request, frozen=True, kw_only=True):
    """Request to sign a certificate. `csr` is a PKCS #10 request in PEM."""

    csr: str = msgspec.field(name="CSR", default_factory=str)


class IssuedCertificate(Record, frozen=True, kw_only=True):
    """Signed certificate of a service or an agent. Only the agent that created the key adds `private_key_pem`."""

    serial_number: str = always(str)
    cert_pem: str = msgspec.field(name="CertPEM", default_factory=str)
    private_key_pem: str = msgspec.field(name="PrivateKeyPEM", default="")
    service: str = ""
    service_uri: str = ""
    agent: str = ""
    agent_uri: str = ""
    valid_after: Timestamp = always(Timestamp)
    valid_before: Timestamp = always(Timestamp)
    create_index: int = always(int)
    modify_index: int = always(int)


class AgentCertificate(Record, frozen=True, kw_only=True):
    """Reply to a client agent that requests its certificate (`auto_encrypt`).

    `manual_ca_roots` are the CAs in the files of the servers.
    """

    issued_cert: IssuedCertificate = always(IssuedCertificate)
    connect_ca_roots: CaRoots = msgspec.field(name="ConnectCARoots", default_factory=CaRoots)
    manual_ca_roots: list[str] | None = msgspec.field(name="ManualCARoots", default_factory=null)
    verify_server_hostname: bool = always(bool)


class Intention(Record, frozen=True):
    """Rule that allows or denies connections between two services. Times are RFC 3339 text."""

    id: str = always(str)
    description: str = always(str)
    source_ns: str = always(str)
    source_name: str = always(str)
    destination_ns: str = always(str)
    destination_name: str = always(str)
    source_type: str = always(str)
    action: str = always(str)
    default_addr: str = always(str)
    default_port: int = always(int)
    meta: dict[str, str] = always(new_dict)
    precedence: int = always(int)
    created_at: str = always(str)
    updated_at: str = always(str)
    hash: bytes = always(bytes)
    create_index: int = always(int)
    modify_index: int = always(int)
    source_peer: str = ""
    source_sameness_group: str = ""
    permissions: list[dict[str, Any]] | None = None
    """Rules for HTTP requests, instead of `action`. Decisions about a whole connection treat them as a denial."""
    jwt: dict[str, Any] | None = msgspec.field(name="JWT", default=None)
    """Requirement of the destination's entry. Only reads have it: it is never in a row or a command."""

    @property
    def has_local_source(self) -> bool:
        """Whether the source is a service of this cluster."""
        return self.has_source_in("")

    def has_source_in(self, peer: str) -> bool:
        """Return whether the source is a service of this cluster peer, or for an empty name a local one."""
        return self.source_peer == peer and not self.source_sameness_group


_DEFAULT_NAMESPACE: Final = "default"


class MeshConfiguration(QueryMeta, frozen=True, kw_only=True):
    """All stored entries and all intentions at one moment. Intentions without an ID are also sources in the entries."""

    entries: list[dict[str, Any]] = always(new_list)
    intentions: list[Intention] = always(new_list)
    is_from_consul: bool = False
    """Set by the RPC client, never sent: the entries are Consul's, and `intentions` has only those that are in no entry."""


class ConfigEntryLocation(Record, frozen=True, kw_only=True):
    """The entry that a write would change, read from the datacenter that would execute the write.

    A check-and-set must use this entry's index, because the copies in other datacenters have different indexes.
    """

    kind: str = always(str)
    name: str = always(str)
    datacenter: str = always(str)


class DiscoveryChainRequest(QueryOptions, frozen=True, kw_only=True):
    """Query for a compiled discovery chain. The overrides are those of `ChainOverrides`."""

    name: str = always(str)
    evaluate_in_datacenter: str = always(str)
    evaluate_in_namespace: str = always(str)
    override_mesh_gateway: MeshGateway = always(MeshGateway)
    override_protocol: str = always(str)
    override_connect_timeout: int = always(int)


class DiscoveryChainResponse(QueryMeta, frozen=True, kw_only=True):
    chain: Chain | None = always(null)


class UpstreamName(Record, frozen=True, kw_only=True):
    service_name: Named = always(lambda: Named(""))
    peer: str = always(str)


class ServiceConfigRequest(QueryOptions, frozen=True, kw_only=True):
    """Query for the central configuration of a proxy of the service `name`. `mesh_gateway` is that of its registration."""

    name: str = always(str)
    mesh_gateway: MeshGateway = always(MeshGateway)
    upstream_service_names: list[UpstreamName] = always(new_list)


class ResolvedUpstream(Record, frozen=True, kw_only=True):
    upstream: UpstreamName = always(UpstreamName)
    config: dict[str, Any] = always(new_dict)


class ServiceConfig(QueryMeta, frozen=True, kw_only=True):
    """Central configuration of a proxy. `PROXY_FIELDS` have the values of the fields of `Proxy` with the same names."""

    PROXY_FIELDS: ClassVar = (
        "mesh_gateway", "expose", "mode", "mutual_tls_mode", "transparent_proxy", "access_logs", "envoy_extensions",
    )  # fmt: skip

    proxy_config: dict[str, Any] | None = always(null)
    upstream_configs: list[ResolvedUpstream] = always(new_list)
    mesh_gateway: MeshGateway = always(MeshGateway)
    expose: Expose = always(Expose)
    mode: str = always(str)
    mutual_tls_mode: str = always(str)
    transparent_proxy: TransparentProxy | None = always(null)
    access_logs: AccessLogs | None = always(null)
    envoy_extensions: list[EnvoyExtension] | None = always(null)
    meta: dict[str, str] | None = always(null)


class TopologyRequest(QueryOptions, frozen=True, kw_only=True):
    name: str = always(str)


class Decision(Record, frozen=True, kw_only=True):
    """Result of the intentions for a connection.

    `action` is `allow` or `deny`. It is empty if the intention has HTTP rules, which decide about each request. `rules` is their
    number. `source` and `destination` are those of the deciding intention, and are empty if the default policy decides.
    """

    action: str = ""
    source: str = ""
    destination: str = ""
    rules: int = 0


class EndpointHealth(Record, frozen=True, kw_only=True):
    """Number of instances in each status that accept mesh connections for a service. `problem` is their worst check."""

    passing: int = always(int)
    warning: int = always(int)
    critical: int = always(int)
    problem: HealthCheck | None = None


class Neighbour(Record, frozen=True, kw_only=True):
    """Caller or upstream of a service. The name `*` stands for all other services.

    - `kind` is empty for a plain service, or `ingress-gateway`, `api-gateway`, `destination` or `prepared_query`.
    - `is_used` is true if a proxy or gateway is configured for the connection, and false if only an intention names it.
    - `via` is the upstream whose discovery chain leads to the destination, if the two have different names.
    - `gateway` is the terminating gateway through which an upstream is reached.
    - `status` is the status of the connection. `decision` and `health` are missing if they are unknown, or hidden from the token.
    - `mesh_gateway` is the mode of a connection that passes mesh gateways. `healthy_gateways` then has the number of gateways
      that are not critical, for each datacenter on the way for which it is known.
    """

    name: str
    kind: str = ""
    datacenter: str = ""
    peer: str = ""
    is_used: bool = False
    via: str = ""
    gateway: str = ""
    status: str = always(lambda: PASSING)
    decision: Decision | None = None
    health: EndpointHealth | None = None
    mesh_gateway: str = ""
    healthy_gateways: dict[str, int] | None = None


class Topology(Record, frozen=True, kw_only=True):
    """Neighbours of a service, those with problems first. The totals also count the neighbours that did not fit into the reply.

    - `is_enabled` says whether the mesh is enabled, and `is_filtered` whether the token's rules could hide a neighbour.
    - `kind` is the kind of gateway, `destination` for an address outside the catalog, or empty for a plain service.
    - `proxies` is the number of the service's proxies, including the instances that speak mTLS themselves.
    - `gateway` is the service's terminating gateway.
    """

    is_enabled: bool = always(bool)
    is_filtered: bool = False
    is_transparent: bool = False
    kind: str = ""
    proxies: int = always(int)
    gateway: str = ""
    callers: list[Neighbour] = always(new_list)
    upstreams: list[Neighbour] = always(new_list)
    total_callers: int = always(int)
    total_upstreams: int = always(int)


class IndexedTopology(QueryMeta, frozen=True, kw_only=True):
    topology: Topology = always(Topology)


class ClosedProxy(Record, frozen=True, kw_only=True):
    """Instances of a proxy or gateway that reject all traffic for one reason."""

    name: str
    reason: str
    instances: int


class IndexedClosedProxies(QueryMeta, frozen=True, kw_only=True):
    proxies: list[ClosedProxy] = always(new_list)


class IntentionRequest(Request, frozen=True, kw_only=True):
    """Change of an intention. `op` is create, update, upsert or delete. The reply is the intention ID."""

    op: str = always(str)
    intention: Intention | None = always(null)

    @property
    def is_by_name(self) -> bool:
        """Whether source and destination select the intention, and not its ID."""
        has_only_names = self.intention is not None and not self.intention.id and bool(self.intention.destination_name)
        return self.op == "upsert" or (self.op == "delete" and has_only_names)


class IntentionMatchEntry(Record, frozen=True):
    namespace: str = always(str)
    name: str = always(str)

    @property
    def service(self) -> tuple[str, str]:
        """Namespace and name."""
        return self.namespace or _DEFAULT_NAMESPACE, self.name


class IntentionQueryMatch(Record, frozen=True):
    type: str = always(str)
    entries: list[IntentionMatchEntry] = always(new_list)


class IntentionQueryCheck(Record, frozen=True):
    source_ns: str = always(str)
    source_name: str = always(str)
    destination_ns: str = always(str)
    destination_name: str = always(str)
    source_type: str = always(str)

    @property
    def source(self) -> tuple[str, str]:
        """Namespace and name of the source."""
        return self.source_ns or _DEFAULT_NAMESPACE, self.source_name

    @property
    def destination(self) -> tuple[str, str]:
        """Namespace and name of the destination."""
        return self.destination_ns or _DEFAULT_NAMESPACE, self.destination_name


class IntentionQueryRequest(QueryOptions, frozen=True, kw_only=True):
    intention_id: str = always(str)
    match: IntentionQueryMatch | None = always(null)
    check: IntentionQueryCheck | None = always(null)
    peers_for: str = ""
    """Service for which a match also returns the result of `Internal.MeshPeers`, so that its proxy needs no further query."""


class IndexedIntentions(QueryMeta, frozen=True, kw_only=True):
    intentions: list[Intention] = always(new_list)


class IndexedIntentionMatches(QueryMeta, frozen=True, kw_only=True):
    matches: list[list[Intention]] = always(new_list)
    denies_by_default: bool = False
    """Whether the server denies connections without an intention. Consul does not say."""
    peers: list[MeshPeer] | None = None


class IntentionCheckResponse(QueryMeta, frozen=True, kw_only=True):
    allowed: bool = always(bool)


VIRTUAL_NETWORK: Final = IPv4Network("240.0.0.0/4")
MAX_MANUAL_IPS: Final = 1024
"""Maximum number of manual addresses of one service."""


class ManualVirtualIpsRequest(Request, frozen=True, kw_only=True):
    service: str = always(str)
    addresses: list[str] = always(new_list)


class ManualVirtualIpsResponse(Record, frozen=True, kw_only=True):
    """Result of setting a service's manual addresses.

    `Found` says whether the service has a virtual IP. `UnassignedFrom` lists the other services that had one of the addresses.
    """

    found: bool = always(bool)
    unassigned_from: list[UpstreamName] | None = always(null)


class VirtualIpCursor(msgspec.Struct, frozen=True):
    """Progress of the assignment of virtual IPs.

    `issued` counts the addresses that were ever assigned or skipped. `version` is the state index of the table's last change, or
    0.
    """

    issued: int = 0
    version: int = 0


class VirtualIpChange(Command[bool], tag=133, frozen=True):
    """Log command that stores `rows`, and removes the virtual IPs of the services in `released`, which are keys of the table.

    It applies only if the table still has `version`. With version 0, `rows` replaces the whole table, whatever its version is.
    """

    version: int
    issued: int
    rows: list[VirtualIp]
    released: list[str]


class ConfigEntryChange(Command[bool], tag=7, frozen=True):
    request: ConfigEntryRequest
    author: Author | None = None
    is_admitted: bool = False

    @property
    def is_essential(self) -> bool:
        return self.request.kind == SERVICE_INTENTIONS


class IntentionChange(Command[str], tag=8, frozen=True):
    request: IntentionRequest
    author: Author | None = None
    is_admitted: bool = False

    @property
    def is_essential(self) -> bool:
        # An intention may take access away.
        return True


class CaChange(Command[None], tag=17, frozen=True):
    """Log command that replaces the settings and all roots of the CA.

    It applies only if the stored CA still has `expected_version`, which is 0 if there is no CA yet.
    """

    ca: StoredCa
    roots: list[CaRoot]
    expected_version: int


class VaultCaChange(CaChange, tag=20, frozen=True):
    """Change to a CA whose keys are in Vault. It differs from `CaChange` only in needing a capability."""


class CaSerial(Command[int], tag=18, frozen=True):
    """Log command that changes nothing, and returns its state index as the serial number for a new certificate."""


class ReplicationStart(Command[None], tag=131, frozen=True):
    """Record that the config entries and intentions are copies of those in `datacenter` from now on."""

    datacenter: str


def needs_space(command: object) -> bool:
    """Return whether a command may add data to the state."""
    if isinstance(command, ConfigEntryChange):
        return command.request.op not in ("delete", "delete-cas")
    return isinstance(command, IntentionChange) and command.request.op != "delete"


CONFIG_ENTRY_APPLY: Final = Method("ConfigEntry.Apply", ConfigEntryRequest, bool, write=True)
CONFIG_ENTRY_LIST: Final = Method("ConfigEntry.List", ConfigEntryQuery, IndexedConfigEntries)
CONFIG_ENTRY_NAMES: Final = Method("ConfigEntry.Names", ConfigEntryQuery, IndexedConfigEntries)
CONFIG_ENTRY_VALIDATE: Final = Method("ConfigEntry.Validate", ConfigEntryRequest, ConfigEntryLocation)
CONFIG_ENTRY_RESOLVE: Final = Method("ConfigEntry.ResolveServiceConfig", ServiceConfigRequest, ServiceConfig)
DISCOVERY_CHAIN_GET: Final = Method("DiscoveryChain.Get", DiscoveryChainRequest, DiscoveryChainResponse)
INTERNAL_MESH_CONFIGURATION: Final = Method("Internal.MeshConfiguration", DCSpecificRequest, MeshConfiguration)
INTERNAL_API_GATEWAY: Final = Method("Internal.APIGateway", ConfigEntryQuery, IndexedConfigEntries)
INTERNAL_TOPOLOGY: Final = Method("Internal.Topology", TopologyRequest, IndexedTopology)
INTERNAL_CLOSED_PROXIES: Final = Method("Internal.ClosedProxies", DCSpecificRequest, IndexedClosedProxies)
INTERNAL_VIRTUAL_IPS: Final = Method("Internal.VirtualIPs", DCSpecificRequest, IndexedVirtualIps)
INTERNAL_SET_VIRTUAL_IPS: Final = Method("Internal.SetVirtualIPs", ManualVirtualIpsRequest, ManualVirtualIpsResponse, write=True)
INTERNAL_REPEAT_VIRTUAL_IPS: Final = Method("Internal.RepeatVirtualIPs", Request, Empty, write=True, servers_only=True)
INTENTION_APPLY: Final = Method("Intention.Apply", IntentionRequest, str, write=True)
INTENTION_GET: Final = Method("Intention.Get", IntentionQueryRequest, IndexedIntentions)
INTENTION_LIST: Final = Method("Intention.List", DCSpecificRequest, IndexedIntentions)
INTENTION_MATCH: Final = Method("Intention.Match", IntentionQueryRequest, IndexedIntentionMatches)
INTENTION_CHECK: Final = Method("Intention.Check", IntentionQueryRequest, IntentionCheckResponse)
CONNECT_CA_ROOTS: Final = Method("ConnectCA.Roots", DCSpecificRequest, CaRoots)
CONNECT_CA_SIGN: Final = Method("ConnectCA.Sign", CaSignRequest, IssuedCertificate, write=True)
CONNECT_CA_SIGN_INTERMEDIATE: Final = Method("ConnectCA.SignIntermediate", CaSignRequest, str, write=True)
CONNECT_CA_CONFIGURATION_GET: Final = Method("ConnectCA.ConfigurationGet", DCSpecificRequest, CaConfiguration)
CONNECT_CA_CONFIGURATION_SET: Final = Method("ConnectCA.ConfigurationSet", CaConfigurationRequest, Empty, write=True)
AUTO_ENCRYPT_SIGN: Final = Method("AutoEncrypt.Sign", CaSignRequest, AgentCertificate)
"""Method by which a client agent requests its own certificate.

It is not in the feature's list of methods, because it arrives on a separate type of connection, which needs no certificate.
"""


INTERMEDIATES: Final = Capability("subca", methods=(CONNECT_CA_SIGN_INTERMEDIATE,), disposable=True)
VAULT_CA: Final = Capability("vault", commands=(VaultCaChange,))
PROXY_READS: Final = Capability(
    "proxies", methods=(CONFIG_ENTRY_RESOLVE, CATALOG_GATEWAY_SERVICES, INTERNAL_TOPOLOGY), disposable=True
)
API_GATEWAYS: Final = Capability("apigw", methods=(INTERNAL_API_GATEWAY,), disposable=True)
CLOSED_PROXIES: Final = Capability("closed", methods=(INTERNAL_CLOSED_PROXIES,), disposable=True)
PEER_TRUST: Final = Capability("trust", methods=(INTERNAL_MESH_PEERS,), disposable=True)
ENTRY_EDITING: Final = Capability("edit", methods=(CONFIG_ENTRY_NAMES, CONFIG_ENTRY_VALIDATE), disposable=True)
ENTRY_REPLICATION: Final = Capability(
    "entries",
    commands=(ReplicationStart,),
    methods=(INTERNAL_MESH_CONFIGURATION,),
    sections=("replication_source",),
    disposable=True,
)
VIRTUAL_IP_METHODS: Final = (INTERNAL_VIRTUAL_IP, INTERNAL_VIRTUAL_IPS, INTERNAL_SET_VIRTUAL_IPS, INTERNAL_REPEAT_VIRTUAL_IPS)
VIRTUAL_IPS: Final = Capability(
    "vip",
    commands=(VirtualIpChange,),
    methods=VIRTUAL_IP_METHODS,
    sections=("virtual_ips", "virtual_ip_cursor"),
    disposable=True,
)

SECTIONS: Final[dict[int, tuple[str, Any]]] = {
    11: ("config_entries", dict[str, Any]),
    12: ("intentions", Intention),
    22: ("ca_roots", CaRoot),
    23: ("ca_authority", StoredCa),
    131: ("replication_source", str),
    133: ("virtual_ips", VirtualIp),
    134: ("virtual_ip_cursor", VirtualIpCursor),
}
