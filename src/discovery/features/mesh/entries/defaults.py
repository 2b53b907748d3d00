"""The kinds `service-defaults` and `proxy-defaults`."""

from typing import Any, Final

import msgspec

from discovery.base.errors import InvalidRequest
from discovery.model.records import Expose, MeshGateway
from discovery.syntax.duration import Nanoseconds
from discovery.syntax.field_names import always, null

from .base import (
    ConfigEntry,
    Part,
    Scoped,
    require,
    require_at_most_one,
    require_choice,
    require_one,
    require_port,
    require_set,
    require_unique,
)
from .routing import FailoverPolicy, LocalityPriority

_EXTENSIONS: Final = ("aws/lambda", "ext-authz", "ext-proc", "lua", "otel-access-logging", "property-override", "wasm")


class TransparentProxyDefaults(Part, frozen=True, kw_only=True):
    outbound_listener_port: int = 0
    dialed_directly: bool = False


class EnvoyExtension(Part, frozen=True, kw_only=True):
    name: str = always(str)
    required: bool = always(bool)
    arguments: dict[str, Any] | None = None
    consul_version: str = ""
    envoy_version: str = ""

    def validate(self) -> None:
        require_set(self, "name")
        require_choice(self, "name", *(f"builtin/{name}" for name in _EXTENSIONS))


class PassiveHealthCheck(Part, frozen=True, kw_only=True):
    interval: Nanoseconds | None = None
    max_failures: int = 0
    enforcing_consecutive_5xx: int | None = None
    enforcing_consecutive_gateway_failure: int | None = None
    consecutive_5xx: int | None = None
    consecutive_gateway_failure: int | None = None
    max_ejection_percent: int | None = None
    base_ejection_time: Nanoseconds | None = None

    def validate(self) -> None:
        for percent in (self.enforcing_consecutive_5xx, self.enforcing_consecutive_gateway_failure, self.max_ejection_percent):
            require((percent or 0) <= 100, f"a percentage is {percent}, expected 0 to 100")


class UpstreamLimits(Part, frozen=True, kw_only=True):
    max_connections: int | None = None
    max_pending_requests: int | None = None
    max_concurrent_requests: int | None = None
    passive_health_check: PassiveHealthCheck | None = None


class UpstreamConfig(Scoped, frozen=True, kw_only=True):
    name: str = ""
    peer: str = ""
    envoy_listener_json: str = ""
    envoy_cluster_json: str = ""
    protocol: str = ""
    connect_timeout_ms: int = 0
    limits: UpstreamLimits | None = None
    passive_health_check: PassiveHealthCheck | None = None
    mesh_gateway: MeshGateway | None = None
    balance_outbound_connections: str = ""

    def validate(self) -> None:
        require_choice(self, "balance_outbound_connections", "exact_balance")


class UpstreamConfiguration(Part, frozen=True, kw_only=True):
    overrides: list[UpstreamConfig] | None = None
    defaults: UpstreamConfig | None = None

    def validate(self) -> None:
        require(self.defaults is None or not self.defaults.name, "Defaults must not have a Name")
        for number, override in enumerate(self.overrides or ()):
            require(override.name not in ("", "*"), f"Overrides[{number}] requires the Name of one service")


class ExternalDestination(Part, frozen=True, kw_only=True):
    addresses: list[str] | None = None
    port: int = 0

    def validate(self) -> None:
        require_set(self, "addresses")
        require_unique("Addresses", self.addresses or ())
        for address in self.addresses or ():
            require(address and set(address).isdisjoint("*/ "), f'"{address}" is not an IP address or a host name')
        require_port(self.port)


class RouteRateLimit(Part, frozen=True, kw_only=True):
    path_exact: str = ""
    path_prefix: str = ""
    path_regex: str = ""
    requests_per_second: int = 0
    requests_max_burst: int = 0

    def validate(self) -> None:
        require_one(self, "path_exact", "path_prefix", "path_regex")
        require_set(self, "requests_per_second")


class InstanceRateLimit(Part, frozen=True, kw_only=True):
    requests_per_second: int = 0
    requests_max_burst: int = 0
    routes: list[RouteRateLimit] | None = None

    def validate(self) -> None:
        require(self.requests_per_second or not self.requests_max_burst, "RequestsMaxBurst requires RequestsPerSecond")


class ServiceRateLimits(Part, frozen=True, kw_only=True):
    instance_level: InstanceRateLimit | None = None


class ServiceDefaults(ConfigEntry, frozen=True, kw_only=True):
    protocol: str = always(str)
    mesh_gateway: MeshGateway = always(MeshGateway)
    expose: Expose = always(Expose)
    external_sni: str = msgspec.field(name="ExternalSNI", default="")
    mode: str = ""
    transparent_proxy: TransparentProxyDefaults | None = None
    mutual_tls_mode: str = ""
    upstream_config: UpstreamConfiguration | None = None
    destination: ExternalDestination | None = None
    max_inbound_connections: int = 0
    local_connect_timeout_ms: int = 0
    local_request_timeout_ms: int = 0
    balance_inbound_connections: str = ""
    rate_limits: ServiceRateLimits | None = None
    envoy_extensions: list[EnvoyExtension] | None = None
    max_request_headers_kb: int | None = None
    meta: dict[str, str] | None = None
    create_index: int = 0
    modify_index: int = 0

    def validate(self) -> None:
        _validate_modes(self)
        require_choice(self, "balance_inbound_connections", "exact_balance")


class AccessLogs(Part, frozen=True, kw_only=True):
    enabled: bool = False
    disable_listener_logs: bool = False
    type: str = ""
    path: str = ""
    json_format: str = ""
    text_format: str = ""

    def validate(self) -> None:
        require_choice(self, "type", "file", "stderr", "stdout")
        require(bool(self.path) == (self.type == "file"), 'Path and the Type "file" must be set together')
        require_at_most_one(self, "json_format", "text_format")
        try:
            msgspec.json.decode(self.json_format or "{}", type=dict)
        except (msgspec.DecodeError, RecursionError) as error:
            raise InvalidRequest(f"JSONFormat is not a JSON object: {error}") from None


class ProxyDefaults(ConfigEntry, frozen=True, kw_only=True):
    config: dict[str, Any] | None = always(null)
    mesh_gateway: MeshGateway = always(MeshGateway)
    expose: Expose = always(Expose)
    mode: str = ""
    transparent_proxy: TransparentProxyDefaults | None = None
    mutual_tls_mode: str = ""
    access_logs: AccessLogs | None = None
    envoy_extensions: list[EnvoyExtension] | None = None
    failover_policy: FailoverPolicy | None = None
    prioritize_by_locality: LocalityPriority | None = None
    meta: dict[str, str] | None = None
    create_index: int = 0
    modify_index: int = 0

    def validate(self) -> None:
        _validate_modes(self)


def _validate_modes(entry: ServiceDefaults | ProxyDefaults) -> None:
    require_choice(entry, "mode", "transparent", "direct")
    require_choice(entry, "mutual_tls_mode", "strict", "permissive")
