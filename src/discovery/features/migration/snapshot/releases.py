"""What the releases of Consul can hold. Everything that is not listed here is reported as a loss, so new fields are too.

Two releases are described. Each other one gets the records of the described release before it, which Consul upgrades.
Source: snapshots of both releases, and the documentation of Consul's config entries.
"""

import re
from functools import cache
from typing import Final, NamedTuple

_FIRST: Final = (1, 8, 7)
_SECOND: Final = (1, 16, 4)

_INDEXES: Final = "CreateIndex ModifyIndex"
_ENTRY: Final = f"Kind Name Meta {_INDEXES}"
_IDENTITIES: Final = "Policies ServiceIdentities NodeIdentities"
_PATHS: Final = "PathExact PathPrefix PathRegex"
_HEADER_MATCH: Final = "Name Present Exact Prefix Suffix Regex Invert"
_HEADER_CHANGES: Final = "RequestHeaders ResponseHeaders"
_LIMITS: Final = "MaxConnections MaxPendingRequests MaxConcurrentRequests"
_TLS: Final = "TLSMinVersion TLSMaxVersion CipherSuites"
_PROXY_MODES: Final = "Mode TransparentProxy MutualTLSMode EnvoyExtensions"

FIELDS: Final = {
    # Catalog, keys, sessions and queries
    "Node": f"ID Node Address Datacenter TaggedAddresses Meta {_INDEXES} | Locality",
    "Locality": "| Region Zone",
    "NodeService": "Kind ID Service Tags Address TaggedAddresses Meta Port Weights EnableTagOverride Proxy Connect "
    f"LocallyRegisteredAsSidecar {_INDEXES} | SocketPath Locality",
    "ServiceAddress": "Address Port",
    "Weights": "Passing Warning",
    "Connect": "Native",
    "Proxy": "DestinationServiceName DestinationServiceID LocalServiceAddress LocalServicePort Config Upstreams MeshGateway "
    f"Expose | LocalServiceSocketPath AccessLogs {_PROXY_MODES}",
    "Upstream": "DestinationType DestinationNamespace DestinationName Datacenter LocalBindAddress LocalBindPort Config "
    "MeshGateway | DestinationPartition DestinationPeer LocalBindSocketPath LocalBindSocketMode CentrallyConfigured",
    "MeshGateway": "Mode",
    "Expose": "Checks Paths",
    "ExposePath": "ListenerPort Path LocalPathPort Protocol ParsedFromCheck",
    "TransparentProxy": "| OutboundListenerPort DialedDirectly",
    "AccessLogs": "| Enabled DisableListenerLogs Type Path JSONFormat TextFormat",
    "EnvoyExtension": "| Name Required Arguments ConsulVersion EnvoyVersion",
    "HealthCheck": f"Node CheckID Name Status Notes Output ServiceID ServiceName ServiceTags Type Definition {_INDEXES} "
    "| ExposedPort Interval Timeout",
    "CheckDefinition": "Interval OutputMaxSize Timeout DeregisterCriticalServiceAfter HTTP TLSSkipVerify Header Method Body TCP "
    "ScriptArgs DockerContainerID Shell GRPC GRPCUseTLS AliasNode AliasService TTL "
    "| UDP TLSServerName TCPUseTLS DisableRedirects H2PING H2PingUseTLS OSService",
    "NodeCoordinate": "Node Segment Coord",
    "Coordinate": "Vec Error Adjustment Height",
    "DirEntry": f"Key Value Flags Session LockIndex {_INDEXES}",
    "Session": f"ID Name Node LockDelay Behavior TTL NodeChecks ServiceChecks Checks {_INDEXES}",
    "ServiceCheckRef": "ID Namespace",
    "PreparedQuery": f"ID Name Session Token Template Service DNS {_INDEXES}",
    "QueryTemplate": "Type Regexp RemoveEmptyTags",
    "QueryService": "Service Failover OnlyPassing IgnoreCheckIDs Near Tags NodeMeta ServiceMeta Connect | Peer",
    "QueryFailover": "NearestN Datacenters | Targets",
    "QueryDNS": "TTL",
    # Access control
    "AclToken": f"AccessorID SecretID Description {_IDENTITIES} Roles Local AuthMethod ExpirationTime CreateTime Hash {_INDEXES}",
    "AclPolicy": f"ID Name Description Rules Datacenters Hash {_INDEXES}",
    "AclRole": f"ID Name Description {_IDENTITIES} Hash {_INDEXES}",
    "AclLink": "ID Name",
    "ServiceIdentity": "ServiceName Datacenters",
    "NodeIdentity": "NodeName Datacenter",
    "AuthMethod": f"Name Type DisplayName Description MaxTokenTTL TokenLocality Config {_INDEXES}",
    "BindingRule": f"ID Description AuthMethod Selector BindType BindName {_INDEXES}",
    # CA and intentions
    "CaRoot": "ID Name SerialNumber SigningKeyID ExternalTrustDomain NotBefore NotAfter RootCert IntermediateCerts Active "
    f"RotatedOutAt PrivateKeyType PrivateKeyBits {_INDEXES}",
    "CaConfiguration": f"ClusterID Provider Config State ForceWithoutCrossSigning {_INDEXES}",
    "Intention": "ID Description SourceNS SourceName DestinationNS DestinationName SourceType Action DefaultAddr DefaultPort "
    f"Meta Precedence CreatedAt UpdatedAt Hash {_INDEXES}",
    "ServiceIntentions": f"| {_ENTRY} Sources JWT",
    "SourceIntention": "| Name Peer SamenessGroup Action Permissions Precedence Type Description LegacyID LegacyMeta "
    "LegacyCreateTime LegacyUpdateTime",
    "IntentionPermission": "| Action HTTP JWT",
    "PermissionHTTP": f"| {_PATHS} Header Methods",
    "PermissionHeader": f"| {_HEADER_MATCH}",
    "JWTRequirement": "| Providers",
    "ProviderReference": "| Name VerifyClaims",
    "ClaimVerification": "| Path Value",
    # Defaults
    "ProxyDefaults": f"{_ENTRY} Config MeshGateway Expose | {_PROXY_MODES} AccessLogs FailoverPolicy PrioritizeByLocality",
    "ServiceDefaults": f"{_ENTRY} Protocol MeshGateway Expose ExternalSNI | {_PROXY_MODES} UpstreamConfig Destination "
    "MaxInboundConnections LocalConnectTimeoutMs LocalRequestTimeoutMs BalanceInboundConnections",
    "TransparentProxyDefaults": "| OutboundListenerPort DialedDirectly",
    "UpstreamConfiguration": "| Overrides Defaults",
    "UpstreamConfig": "| Name Peer EnvoyListenerJSON EnvoyClusterJSON Protocol ConnectTimeoutMs Limits PassiveHealthCheck "
    "MeshGateway BalanceOutboundConnections",
    "UpstreamLimits": f"| {_LIMITS}",
    "PassiveHealthCheck": "| Interval MaxFailures EnforcingConsecutive5xx MaxEjectionPercent BaseEjectionTime",
    "ExternalDestination": "| Addresses Port",
    # Routing
    "ServiceRouter": f"{_ENTRY} Routes",
    "ServiceRoute": "Match Destination",
    "RouteMatch": "HTTP",
    "RouteHTTP": f"{_PATHS} Header QueryParam Methods",
    "RouteHeader": _HEADER_MATCH,
    "RouteQueryParam": "Name Present Exact Regex",
    "RouteDestination": "Service ServiceSubset Namespace PrefixRewrite RequestTimeout NumRetries RetryOnConnectFailure "
    f"RetryOnStatusCodes | Partition IdleTimeout RetryOn {_HEADER_CHANGES}",
    "HeaderModifiers": "| Add Set Remove",
    "ServiceSplitter": f"{_ENTRY} Splits",
    "ServiceSplit": f"Weight Service ServiceSubset Namespace | Partition {_HEADER_CHANGES}",
    "ServiceResolver": f"{_ENTRY} DefaultSubset Subsets Redirect Failover ConnectTimeout "
    "| RequestTimeout PrioritizeByLocality LoadBalancer",
    "ResolverSubset": "Filter OnlyPassing",
    "ResolverRedirect": "Service ServiceSubset Namespace Datacenter | Partition Peer SamenessGroup",
    "ResolverFailover": "Service ServiceSubset Namespace Datacenters | Targets Policy SamenessGroup",
    "FailoverTarget": "| Service ServiceSubset Namespace Partition Datacenter Peer",
    "FailoverPolicy": "| Mode Regions",
    "LocalityPriority": "| Mode",
    "LoadBalancer": "| Policy RingHashConfig LeastRequestConfig HashPolicies",
    "RingHashConfig": "| MinimumRingSize MaximumRingSize",
    "LeastRequestConfig": "| ChoiceCount",
    "HashPolicy": "| Field FieldValue CookieConfig SourceIP Terminal",
    "CookieConfig": "| Session TTL Path",
    # Gateways
    "IngressGateway": f"{_ENTRY} TLS Listeners | Defaults",
    "IngressListener": "Port Protocol Services | TLS",
    "IngressService": f"Name Hosts | TLS {_HEADER_CHANGES} {_LIMITS} PassiveHealthCheck",
    "IngressDefaults": f"| {_LIMITS} PassiveHealthCheck",
    "GatewayTLS": f"Enabled | SDS {_TLS}",
    "ServiceTLS": "| SDS",
    "SecretDiscovery": "| ClusterName CertResource",
    "TerminatingGateway": f"{_ENTRY} Services",
    "LinkedService": "Name CAFile CertFile KeyFile SNI",
    "APIGateway": f"| {_ENTRY} Listeners Status",
    "APIGatewayListener": "| Name Hostname Port Protocol TLS",
    "ListenerTLS": "| Certificates MinVersion MaxVersion CipherSuites",
    "EntryReference": "| Kind Name SectionName",
    "EntryStatus": "| Conditions",
    "Condition": "| Type Status Reason Message Resource LastTransitionTime",
    "InlineCertificate": f"| {_ENTRY} Certificate PrivateKey",
    "TCPRoute": f"| {_ENTRY} Parents Services Status",
    "RouteService": "| Name",
    "HTTPRoute": f"| {_ENTRY} Parents Rules Hostnames Status",
    "HTTPRouteRule": "| Filters Matches Services",
    "HTTPRouteService": "| Name Weight Filters",
    "RequestFilters": "| Headers URLRewrite",
    "URLRewrite": "| Path",
    "RequestMatch": "| Headers Method Path Query",
    "HeaderMatch": "| Match Name Value",
    "PathMatch": "| Match Value",
    "QueryMatch": "| Match Name Value",
    # The whole cluster
    "Mesh": f"| {_ENTRY} TransparentProxy AllowEnablingPermissiveMutualTLS TLS HTTP Peering",
    "MeshTransparentProxy": "| MeshDestinationsOnly",
    "MeshTLS": "| Incoming Outgoing",
    "TLSParameters": f"| {_TLS}",
    "MeshHTTP": "| SanitizeXForwardedClientCert",
    "MeshPeering": "| PeerThroughMeshGateways",
    "ExportedServices": f"| {_ENTRY} Services",
    "ExportedService": "| Name Namespace Consumers",
    "ServiceConsumer": "| Partition Peer SamenessGroup",
    # JSON Web Tokens
    "JWTProvider": f"| {_ENTRY} JSONWebKeySet Issuer Audiences Locations Forwarding ClockSkewSeconds CacheConfig",
    "KeySet": "| Local Remote",
    "LocalKeySet": "| JWKS Filename",
    "RemoteKeySet": "| URI RequestTimeoutMs CacheDuration FetchAsynchronously RetryPolicy JWKSCluster",
    "KeySetRetryPolicy": "| NumRetries RetryPolicyBackOff",
    "RetryBackOff": "| BaseInterval MaxInterval",
    "KeySetCluster": "| DiscoveryType TLSCertificates ConnectTimeout",
    "KeySetCertificates": "| TrustedCA CaCertificateProviderInstance",
    "TrustedCA": "| Filename EnvironmentVariable InlineString InlineBytes",
    "CertificateProvider": "| InstanceName CertificateName",
    "JWTLocation": "| Header QueryParam Cookie",
    "HeaderLocation": "| Name ValuePrefix Forward",
    "NamedLocation": "| Name",
    "JWTForwarding": "| HeaderName PadForwardPayloadHeader",
    "JWTCache": "| Size",
}
"""Fields of Consul 1.8.7, and after the bar those that 1.16.4 adds, by the name of our struct.

A release has a kind of config entry if it has fields of its struct.
"""

SERVICE_KINDS: Final = "connect-proxy mesh-gateway ingress-gateway terminating-gateway | api-gateway"
RESOURCES: Final = "acl agent event key keyring node operator query service session | mesh peering"
METHOD_TYPES: Final = "jwt kubernetes | aws-iam"
BIND_TYPES: Final = "service node role"
VAULT_SETTINGS: Final = (
    "Address Token RootPKIPath IntermediatePKIPath CAFile CAPath CertFile KeyFile TLSServerName TLSSkipVerify "
    "| AuthMethod Namespace RootPKINamespace IntermediatePKINamespace"
)
"""Values that Consul knows, in the form of `FIELDS`."""


class Release(NamedTuple):
    """Release of Consul for which a snapshot is written."""

    major: int
    minor: int
    patch: int

    @property
    def has_new_records(self) -> bool:
        """Whether it gets the records of 1.16.4, and not those of 1.8.7."""
        return self >= _SECOND

    @property
    def has_legacy_data(self) -> bool:
        """Whether it is certain to apply the rules in tokens, and intentions of other namespaces. Later releases drop them."""
        return self[:2] == _FIRST[:2]

    @property
    def format_name(self) -> str:
        """Number of the release whose records it gets."""
        return ".".join(map(str, _SECOND if self.has_new_records else _FIRST))

    def select(self, names: str) -> list[str]:
        """Return the part of a text like those in `FIELDS` that this release has."""
        first, _, second = names.partition("|")
        return first.split() + (second.split() if self.has_new_records else [])

    def list_fields(self, struct_type: type) -> frozenset[bytes]:
        return _list_fields(self, struct_type.__name__)


@cache
def _list_fields(release: Release, struct_name: str) -> frozenset[bytes]:
    return frozenset(name.encode() for name in release.select(FIELDS.get(struct_name, "")))


def parse_release(text: str) -> Release:
    """Return the release that `consul version` prints. Raises `ValueError`."""
    found = re.fullmatch(r"v?(\d{1,3})\.(\d{1,3})\.(\d{1,3})", text)
    if found is None:
        raise ValueError(f'found "{text}", expected three numbers as in 1.16.4. "consul version" prints them.')
    release = Release(*map(int, found.groups()))
    if release < _FIRST:
        raise ValueError(f"found {text}, expected 1.8.7 or later. Start the new servers with a later release of Consul.")
    return release
