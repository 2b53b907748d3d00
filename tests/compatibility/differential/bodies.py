"""Bodies of requests, generated from our record types.

Each field of a type can occur, so a new field is compared without a change here. It then gets a plain value of its type. The
tables give better values to the fields that need them. They use few names, so that the objects of a sequence refer to each other.
A key of a table is the name of a field in JSON, such as `Port`, or a record type and a field, such as `Upstream.Config`.
"""

import random
import types
from collections.abc import Container, Iterator
from functools import cache
from typing import Any, Final, NamedTuple, Union, get_args, get_origin

import msgspec

from discovery.syntax.duration import Duration, Nanoseconds

_PATCH: Final = {"ResourceFilter": {"ResourceType": "cluster", "TrafficDirection": "outbound"}, "Op": "remove", "Path": "/name"}


class Choice(NamedTuple):
    """Values of a field. The `rare` ones are unusual or invalid."""

    usual: tuple[Any, ...]
    rare: tuple[Any, ...] = ()

    def draw(self, rng: random.Random) -> Any:
        return rng.choice(self.rare if self.rare and rng.random() < 0.05 else self.usual)


def words(text: str) -> Choice:
    """Return the choice of words such as `web db | WEB`. Those after the bar are rare."""
    usual, _, rare = text.partition("|")
    return Choice(tuple(usual.split()), tuple(rare.split()))


def _for_each(fields: str, choice: Choice) -> dict[str, Choice]:
    return dict.fromkeys(fields.split(), choice)


SERVICES: Final = words("web web web db db api")
SERVICES_OR_ALL: Final = words("web web db db api *")
SERVICE_IDS: Final = words("web db web1 web2")
GATEWAYS: Final = words("gate gate gate2")
NODES: Final = words("n1 n1 n1 n2 n2 n3")
CHECK_IDS: Final = words("c1 c1 c2 c3")
TAGS: Final = words("a b c | A a.b")
KEYS: Final = words("a a a/b a/b a/b/c a/ ab b | A")
DATACENTERS: Final = words("dc1 dc2 | dc3")
SESSIONS: Final = words("<session1> <session1> <session2>")
STATES: Final = words("passing passing passing warning critical | PASSING unknown")
PROTOCOLS: Final = words("http http http tcp grpc http2 | HTTP udp")
_PORTS: Final = Choice((80, 81, 8080), (0, -1, 70000))
# Agents dial the addresses of their services, so all are on the loopback interface.
_ADDRESSES: Final = words("127.0.7.1 127.0.7.2 127.0.7.3 ::1 | 0.0.0.0 localhost")
_CLOSED_PORT: Final = "127.0.0.1:1"
_KEY_SET: Final = "eyJrZXlzIjogW119"

VALUES: Final[dict[str, Choice]] = {
    # --- Nodes, services and checks ---
    **_for_each("Node NodeName AliasNode Near", NODES),
    **_for_each(
        "RegisterRequest.ID Node.ID ServiceNode.ID",
        Choice(tuple(f"5f1c0000-0000-4000-8000-00000000000{n}" for n in "123"), ("x",)),
    ),
    **_for_each("Address LocalServiceAddress LocalBindAddress RegisterRequest.TaggedAddresses Node.TaggedAddresses", _ADDRESSES),
    **_for_each("Service ServiceName DestinationName DestinationServiceName ServiceSpec.Name", SERVICES),
    **_for_each("ServiceSpec.ID NodeService.ID ServiceID DestinationServiceID AliasService", SERVICE_IDS),
    **_for_each("CheckID CheckSpec.ID ServiceCheckRef.ID IgnoreCheckIDs", CHECK_IDS),
    **_for_each("SessionBody.Checks NodeChecks", words("c1 c1 c2 | serfHealth")),
    **_for_each("Port LocalServicePort LocalBindPort ListenerPort LocalPathPort OutboundListenerPort", _PORTS),
    **_for_each("Tags ServiceTags", TAGS),
    **_for_each("Datacenter Datacenters", DATACENTERS),
    **_for_each("Passing Warning", Choice((1, 3, 10), (0, -1, 70000))),
    **_for_each("TCP UDP GRPC H2PING", words(_CLOSED_PORT)),
    **_for_each("SocketPath LocalServiceSocketPath LocalBindSocketPath", words("/nonexistent/a /nonexistent/b")),
    **_for_each("CheckSpec.HTTP CheckDefinition.HTTP", words(f"http://{_CLOSED_PORT}/a")),
    # Nothing may expire during a sequence.
    **_for_each("TTL Interval DeregisterCriticalServiceAfter ExpirationTTL MaxTokenTTL", words("1h 30m | -1h x")),
    "Status": STATES,
    "Kind": words("connect-proxy mesh-gateway terminating-gateway ingress-gateway | x"),
    "HealthCheck.Type": words("ttl http"),
    "DestinationType": words("service service prepared_query | x"),
    "LocalBindSocketMode": words("0600 | x"),
    "MeshGateway.Mode": words("local remote none | x"),
    "Mode": words("transparent direct | x"),
    "MutualTLSMode": words("strict strict permissive | x"),
    "Config": Choice(({"protocol": "http"}, {"protocol": "http"}, {"protocol": "tcp"}, {"protocol": "grpc"}, {"a": [1, "b"]})),
    "ExposePath.Protocol": words("http http2 | tcp"),
    "AccessLogs.Type": words("stdout stderr | file x"),
    "JSONFormat": Choice(('{"a": "b"}',), ("{",)),
    "EnvoyExtension.Name": words("builtin/property-override"),
    "Arguments": Choice(({"ProxyType": "connect-proxy", "Patches": [_PATCH]},)),
    **_for_each("ConsulVersion EnvoyVersion", Choice((">= 1.0.0",), ("x",))),
    # --- Keys, sessions and queries ---
    "Key": KEYS,
    "KVOperation.Value": words("YQ== Yg=="),
    "KVOperation.Verb": words(
        "set set cas lock unlock get get-tree delete delete-tree delete-cas check-index check-session check-not-exists | x"
    ),
    "Verb": words("set set set cas get delete delete-cas | x"),
    "Index": Choice((0, 999_999_999)),
    "KVOperation.Session": SESSIONS,
    "PreparedQuery.Session": SESSIONS,
    "Behavior": words("release delete | x"),
    "PreparedQuery.Name": Choice(("q", "q1", "q-web", "qa", "web"), ("Q", "")),
    "PreparedQuery.Token": words("<token1-secret>"),
    "QueryService.Service": words("web web db api | ${name.suffix} ${name.full} ${match(1)}"),
    "QueryService.Tags": words("a b !a !c | ${name.suffix}"),
    "QueryTemplate.Type": words("name_prefix_match | x"),
    "Regexp": words("^q-?(.*)$ | ("),
    # --- Access control ---
    **_for_each("AclPolicy.Name AclRole.Name AclLink.Name", words("p1 p1 p2 | P1 a.b")),
    "BindType": words("service role | node x"),
    "BindName": Choice(("web", "p1", "${value.a}"), ("A B", "WEB", "${x}")),
    "Selector": Choice(("value.a == b", "b in list.c"), ("x == 1", "(")),
    "TokenLocality": words("local global | x"),
    # --- Config entries ---
    "Protocol": PROTOCOLS,
    "IngressListener.Protocol": words("http http http http tcp | grpc http2 HTTP udp"),
    "Present": Choice((True,), (False,)),
    **_for_each("ServiceSubset DefaultSubset", words("v1 v1 v2")),
    **_for_each("SourceIntention.Name IngressService.Name LinkedService.Name", SERVICES_OR_ALL),
    **_for_each("UpstreamConfig.Name ExportedService.Name RouteService.Name HTTPRouteService.Name", SERVICES),
    **_for_each("Path PathExact PathPrefix PrefixRewrite PathMatch.Value", words("/a /b/ / | a")),
    **_for_each("PathRegex Regex", words("/a.* | (")),
    **_for_each("Method Methods", words("GET POST PUT | get X")),
    **_for_each("Hosts Hostname Hostnames Addresses", words("a.example.com b.example.com | *.example.com * 127.0.7.1 a:80")),
    **_for_each("TLSMinVersion TLSMaxVersion MinVersion MaxVersion", words("TLSv1_2 TLSv1_3 TLS_AUTO | x")),
    **_for_each("BalanceInboundConnections BalanceOutboundConnections", words("exact_balance | x")),
    "ResolverSubset.Filter": Choice(("Service.Meta.k == a", "a in Service.Tags"), ("Service.Meta.v ==", "X == 1")),
    "Action": words("allow deny | x"),
    "SourceIntention.Type": words("consul | x"),
    "RetryOn": words("5xx reset | x"),
    "RetryOnStatusCodes": Choice((500, 503), (0, 9999)),
    "CipherSuites": words("TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256 | x"),
    "LoadBalancer.Policy": words("ring_hash ring_hash maglev least_request random | x"),
    "HashPolicy.Field": words("header cookie query_parameter | x"),
    "FailoverPolicy.Mode": words("sequential | order-by-locality x"),
    "LocalityPriority.Mode": words("none | failover x"),
    "ClaimVerification.Path": words("a b"),
    "ProviderReference.Name": words("idp"),
    "JWKS": words(f"{_KEY_SET} | !"),
    "URI": words(f"http://{_CLOSED_PORT}/keys | x"),
    "DiscoveryType": words("STRICT_DNS STATIC | x"),
    "EntryReference.Name": GATEWAYS,
    "EntryReference.Kind": words("api-gateway | x"),
    "APIGatewayListener.Protocol": words("http tcp | grpc"),
    **_for_each("HeaderMatch.Match QueryMatch.Match", words("exact present regex | prefix x")),
    "PathMatch.Match": words("exact prefix regex | x"),
}
"""Values of a field, or of the items of a list or a map."""
MAP_KEYS: Final = {
    "TaggedAddresses": words("lan wan lan_ipv4 wan_ipv6 other"),
    "Subsets": words("v1 v1 v2 | V1 a.b"),
    "Failover": words("* * v1 | v2"),
}
_PLAIN_KEYS: Final = words("k k l | consul-k a.b")
_PLAIN_VALUES: Final[dict[Any, Choice]] = {
    bool: Choice((True, True, False)),
    int: Choice((1, 2, 5), (0, -1, 1000)),
    float: Choice((1, 2.5), (0, -1)),
    str: words("a b"),
    bytes: words("YQ== Yg=="),
    Duration: words("7s 2m | 0s -1s 1500us"),
    Nanoseconds: Choice(("7s", 2_000_000_000), (0, "-1s")),
}


def _set(text: str) -> frozenset[str]:
    return frozenset(text.split())


NEEDED: Final = _set("""
    RegisterRequest.Node RegisterRequest.Address DeregisterRequest.Node Node.Node Node.Address NodeService.Service
    HealthCheck.CheckID HealthCheck.Name HealthCheck.Status ServiceSpec.Name ServiceSpec.Port NodeService.Port CheckSpec.Name
    ServiceAddress.Address Weights.Passing Upstream.DestinationName Upstream.LocalBindPort ExposePath.Path ExposePath.ListenerPort
    ExposePath.LocalPathPort EnvoyExtension.Name EnvoyExtension.Arguments MeshGateway.Mode ServiceCheckRef.ID Verb Key
    NodeOperation.Node ServiceOperation.Node ServiceOperation.Service CheckOperation.Check PreparedQuery.Name
    PreparedQuery.Service QueryService.Service QueryTemplate.Type AclPolicy.Name AclRole.Name AclLink.Name
    ServiceIdentity.ServiceName NodeName NodeIdentity.Datacenter BindType BindName Routes ServiceRoute.Match
    ServiceRoute.Destination RouteMatch.HTTP RouteHeader.Name RouteQueryParam.Name Splits ResolverRedirect.Service
    LoadBalancer.Policy HashPolicy.Field HashPolicy.FieldValue Listeners IngressListener.Port IngressListener.Protocol
    IngressListener.Services IngressService.Name TerminatingGateway.Services LinkedService.Name ExternalDestination.Addresses
    ExternalDestination.Port Sources SourceIntention.Name IntentionPermission.Action IntentionPermission.HTTP
    PermissionHeader.Name Providers ProviderReference.Name JSONWebKeySet URI NamedLocation.Name HeaderLocation.Name HeaderName
    ExportedServices.Services ExportedService.Name Consumers ServiceConsumer.Peer APIGatewayListener.Name APIGatewayListener.Port
    APIGatewayListener.Protocol Parents EntryReference.Name RouteService.Name HTTPRouteService.Name HTTPRoute.Rules
    HeaderMatch.Match HeaderMatch.Name QueryMatch.Match QueryMatch.Name PathMatch.Match PathMatch.Value
""")
"""Fields that nearly every request has, because most requests are invalid without them."""
FREQUENT: Final = _set("""
    RegisterRequest.Service RegisterRequest.Check ServiceSpec.ID NodeService.ID Tags ServiceSpec.Address NodeService.Address
    ServiceSpec.Check ServiceSpec.Connect SidecarService HealthCheck.ServiceID CheckSpec.Status DeregisterRequest.ServiceID
    SessionBody.Checks NodeChecks KVOperation.Value KVOperation.Session Policies Protocol ProxyDefaults.Config
    Subsets ResolverSubset.Filter RouteDestination.Service ServiceSplit.Service TCPRoute.Services HTTPRouteRule.Services
""")
"""Fields that half of the requests have."""
ALTERNATIVES: Final = {
    "CheckSpec": "TTL TTL TTL TTL TTL TTL HTTP TCP GRPC UDP H2PING AliasService",
    "Operation": "KV KV KV Node Service Check",
    "RouteHTTP": "PathExact PathPrefix PathRegex",
    "PermissionHTTP": "PathExact PathPrefix PathRegex",
    "RouteHeader": "Present Exact Prefix Suffix Regex",
    "PermissionHeader": "Present Exact Prefix Suffix Regex",
    "RouteQueryParam": "Present Exact Regex",
    "SourceIntention": "Action Action Permissions",
    "ResolverFailover": "Service ServiceSubset Datacenters Targets",
    "KeySet": "Local Remote",
    "LocalKeySet": "JWKS Filename",
    "JWTLocation": "Header QueryParam Cookie",
}
"""Fields of a type that exclude each other. Nearly every request has exactly one of them."""

NOT_SENT: Final = _set("""
    CreateIndex ModifyIndex Hash CreateTime LegacyID LegacyMeta LegacyCreateTime LegacyUpdateTime APIGateway.Status
    HTTPRoute.Status TCPRoute.Status ParsedFromCheck LocallyRegisteredAsSidecar CentrallyConfigured
    AclLink.ID AclPolicy.ID AclRole.ID BindingRule.ID PreparedQuery.ID AccessorID SecretID AclToken.AuthMethod ExpirationTime
    RegisterRequest.Token DeregisterRequest.Token ServiceSpec.Token CheckSpec.Token RegisterRequest.Datacenter
    DeregisterRequest.Datacenter LockDelay ReceivedBy PeerName PeerMeta
    ScriptArgs Args DockerContainerID Shell OSService
    Namespace Partition DestinationNamespace DestinationPartition SamenessGroup
    EnvoyExtension.Required EnvoyListenerJSON EnvoyClusterJSON JWT SDS
""")
"""Fields that the programs fill in, that the sequences set themselves, that run programs, that only Consul Enterprise has, or
that ask for a protection which we refuse to add."""
_AFTER_1_16: Final = _set("""
    Proxy.MutualTLSMode HealthCheck.Interval HealthCheck.Timeout InitialDelay StartupGrace HoldDown PanicThreshold SwitchedBy
    IsReturning QueryService.Splits CheckServiceNode.Exclusive
    StatusChangedAt Ports LocalServicePorts DestinationPort AI SessionName ServiceSpec.Locality TemplatedPolicies AclToken.Name
    AclToken.Rules TokenNameFormat BindVars RateLimits MaxRequestHeadersKB EnforcingConsecutiveGatewayFailure Consecutive5xx
    ConsecutiveGatewayFailure UpstreamLimits.PassiveHealthCheck CaseInsensitive DisableAutoHostRewrite Contains IgnoreCase
    MeshHTTP.Incoming ValidateClusters UseSNI APIGateway.TLS APIGateway.Defaults ExtAuthz ExtProc ListenerTLS.SDS
    APIGatewayListener.Override APIGatewayListener.Default RouteService.TLS RouteService.Limits HTTPRouteService.TLS
    HTTPRouteService.Limits ResponseFilters RetryFilter TimeoutFilter RequestFilters.JWT HeaderMatch.Invert
""")
_AFTER_1_8: Final = _set("""
    Locality SocketPath LocalServiceSocketPath LocalBindSocketPath LocalBindSocketMode DestinationPeer Peer Targets Proxy.Mode
    ServiceDefaults.Mode ProxyDefaults.Mode MutualTLSMode TransparentProxy AccessLogs EnvoyExtensions DisableRedirects TCPUseTLS
    UDP H2PING H2PINGUseTLS H2PingUseTLS TLSServerName FailuresBeforeWarning ExposedPort CheckDefinition.GRPC
    CheckDefinition.GRPCUseTLS UpstreamConfig ServiceDefaults.Destination MaxInboundConnections LocalConnectTimeoutMs
    LocalRequestTimeoutMs BalanceInboundConnections FailoverPolicy PrioritizeByLocality ResolverFailover.Policy LoadBalancer
    ServiceResolver.RequestTimeout IdleTimeout RetryOn RequestHeaders ResponseHeaders IngressGateway.Defaults IngressListener.TLS
    IngressService.TLS MaxConnections MaxPendingRequests MaxConcurrentRequests PassiveHealthCheck SDS TLSMinVersion TLSMaxVersion
    CipherSuites
""")
UNKNOWN_FIELDS: Final = {"1.16": _AFTER_1_16, "1.8": _AFTER_1_16 | _AFTER_1_8}
"""Our fields that a release of Consul lacks."""
_NOT_IN_FILTERS: Final = _set("Locality ServiceLocality ServicePorts ServiceSocketPath Definition Config SidecarService")
"""Fields that only our filters can select."""
_SET_IF_EMPTY: Final = _set("SidecarService SessionBody.Checks NodeChecks RegisterRequest.Service")
"""Fields whose empty value has an effect in Consul. The sequences decide on them, and variants do not add them."""
_NEVER_NULL: Final = _set("NodeService.Proxy HealthCheck.Definition")
"""Fields for whose `null` Consul closes the connection."""


def _is_in(table: Container[str], record: type, field: str) -> bool:
    return f"{record.__name__}.{field}" in table or field in table


def _without_none(annotation: Any) -> Any:
    if get_origin(annotation) in (Union, types.UnionType):
        return next(part for part in get_args(annotation) if part not in (type(None), msgspec.UnsetType))
    return annotation


def _is_record(annotation: Any) -> bool:
    return isinstance(annotation, type) and issubclass(annotation, msgspec.Struct)


@cache
def list_fields(record: type[msgspec.Struct], release: str) -> dict[str, Any]:
    """Return the type of each field that is sent to a release of Consul, by the name of the field in JSON."""
    fields = {field.encode_name: _without_none(field.type) for field in msgspec.structs.fields(record)}
    left_out = NOT_SENT | UNKNOWN_FIELDS[release]
    return {name: annotation for name, annotation in fields.items() if not _is_in(left_out, record, name)}


@cache
def list_empty_values(record: type[msgspec.Struct], release: str) -> dict[str, tuple[Any, ...]]:
    """Return what a client can send for each field that its caller has not set, by the name of the field in JSON."""
    empty: dict[str, tuple[Any, ...]] = {}
    for name, annotation in list_fields(record, release).items():
        kind = dict if _is_record(annotation) else get_origin(annotation) or annotation
        if _is_in(_SET_IF_EMPTY, record, name):
            continue
        if kind in (dict, list, str, bool, int):
            empty[name] = (kind(), kind(), kind() if _is_in(_NEVER_NULL, record, name) else None)
        else:
            empty[name] = ("", None) if kind is Duration else (None,)
    return empty


class Body(dict[str, Any]):
    """JSON object that knows its record type, and so the fields that it lacks."""

    def __init__(self, record: type[msgspec.Struct], fields: dict[str, Any]) -> None:
        super().__init__(fields)
        self.record = record


class Bodies:
    """Generator of JSON values."""

    def __init__(self, rng: random.Random, release: str) -> None:
        self._rng = rng
        self._release = release
        # Plain objects work together more often, and objects with many fields show more of their rules.
        self._optional_fields = rng.choice((0.3, 1.0, 2.5))

    def create(self, record: type[msgspec.Struct], **given: Any) -> dict[str, Any]:
        """Return an object of a record type. The fields in `given` have that value, or are left out if it is None."""
        fields = list_fields(record, self._release)
        alternatives = [name for name in ALTERNATIVES.get(record.__name__, "").split() if name in fields]
        chosen = self._rng.choice(alternatives) if alternatives else ""
        body = {}
        for name, annotation in fields.items():
            if name == chosen or _is_in(NEEDED, record, name):
                chance = 0.99
            elif name in alternatives:
                chance = 0.005
            else:
                chance = 0.5 if _is_in(FREQUENT, record, name) else min(0.4, self._optional_fields / len(fields))
            if name not in given and self._rng.random() < chance:
                body[name] = self._create_value(record, name, annotation)
        return Body(record, {name: value for name, value in (given | body).items() if value is not None})

    def _create_value(self, record: type, field: str, annotation: Any) -> Any:
        rng, origin, count = self._rng, get_origin(annotation), Choice((1, 1, 2), (0,)).draw(self._rng)
        if _is_record(annotation):
            return self.create(annotation)
        if origin is list:
            return [self._create_value(record, field, get_args(annotation)[0]) for _ in range(count)]
        if origin is dict and get_args(annotation)[1] is not Any:
            keys = MAP_KEYS.get(field, _PLAIN_KEYS)
            return {keys.draw(rng): self._create_value(record, field, get_args(annotation)[1]) for _ in range(count)}
        choice = VALUES.get(f"{record.__name__}.{field}") or VALUES.get(field) or _PLAIN_VALUES.get(annotation)
        return choice.draw(rng) if choice else {}

    def create_filter(self, record: type[msgspec.Struct]) -> str:
        """Return an expression for `?filter` on rows of a record type."""
        selector, owner, field, annotation = self._rng.choice(list(self._list_selectors(record, "")))
        if get_origin(annotation) in (list, dict):
            value = MAP_KEYS.get(field, _PLAIN_KEYS) if get_origin(annotation) is dict else VALUES.get(field, TAGS)
            form = self._rng.choice(("`{1}` in {0}", "`{1}` not in {0}", "{0} is empty", "{0} is not empty"))
            return form.format(selector, value.draw(self._rng))
        operator = self._rng.choice(("==", "!=", "matches", "contains") if annotation is str else ("==", "!="))
        return f"{selector} {operator} `{self._create_value(owner, field, annotation)}`"

    def _list_selectors(self, record: type[msgspec.Struct], prefix: str) -> Iterator[tuple[str, type, str, Any]]:
        for name, annotation in list_fields(record, self._release).items():
            item = get_args(annotation)[0] if get_origin(annotation) is list else annotation
            if name in _NOT_IN_FILTERS:
                continue
            if not _is_record(item):
                yield prefix + name, record, name, annotation
            elif prefix.count(".") < 1:
                yield from self._list_selectors(item, f"{prefix}{name}.")
