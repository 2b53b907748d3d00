"""The kinds `ingress-gateway` and `terminating-gateway`."""

import msgspec

from discovery.features.mesh.chains.records import HeaderModifiers
from discovery.model.records import Record, is_empty
from discovery.syntax.field_names import always, null

from .base import ConfigEntry, Part, require, require_choice
from .defaults import PassiveHealthCheck, UpstreamLimits
from .tls import GatewayTLS, ServiceTLS


class IngressService(UpstreamLimits, frozen=True, kw_only=True):
    name: str = always(str)
    hosts: list[str] | None = always(null)
    namespace: str = ""
    partition: str = ""
    tls: ServiceTLS | None = None
    request_headers: HeaderModifiers | None = None
    response_headers: HeaderModifiers | None = None

    def validate(self) -> None:
        require_choice(self, "partition", "default")
        require(self.hosts or is_empty(self.tls), "TLS.SDS requires Hosts")


class IngressListener(Record, frozen=True, kw_only=True):
    port: int = always(int)
    protocol: str = always(str)
    services: list[IngressService] | None = always(null)
    tls: GatewayTLS | None = None


class IngressDefaults(Part, frozen=True, kw_only=True):
    max_connections: int = always(int)
    max_pending_requests: int = always(int)
    max_concurrent_requests: int = always(int)
    passive_health_check: PassiveHealthCheck | None = None


class IngressGateway(ConfigEntry, frozen=True, kw_only=True):
    tls: GatewayTLS = always(GatewayTLS)
    listeners: list[IngressListener] | None = always(null)
    defaults: IngressDefaults | None = None
    meta: dict[str, str] | None = None
    create_index: int = 0
    modify_index: int = 0


class LinkedService(Record, frozen=True, kw_only=True):
    name: str = always(str)
    namespace: str = ""
    ca_file: str = msgspec.field(name="CAFile", default="")
    cert_file: str = ""
    key_file: str = ""
    sni: str = msgspec.field(name="SNI", default="")
    disable_auto_host_rewrite: bool = False


class TerminatingGateway(ConfigEntry, frozen=True, kw_only=True):
    services: list[LinkedService] | None = always(null)
    meta: dict[str, str] | None = None
    create_index: int = 0
    modify_index: int = 0
