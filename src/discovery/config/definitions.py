"""Fields of service and check definitions in configuration files.

The decoder converts them to the bodies of the HTTP API: `go_name` turns `deregister_critical_service_after` into
`DeregisterCriticalServiceAfter`. `daemon/preflight.py` validates the definitions.

Source: Consul documentation (service and check definitions).
"""

from collections.abc import Mapping
from enum import StrEnum
from typing import Final

import msgspec

from discovery.model.settings.value_types import ValueType


class Repetition(StrEnum):
    """Number of objects that a field contains."""

    ONE = "a block"
    MANY = "a list of blocks"
    BY_NAME = "a block of blocks"


class Nested(msgspec.Struct, frozen=True):
    """Type of a field that contains nested objects.

    `shape` is the kind of object, such as `check`. It determines which fields the objects may have.
    """

    shape: str
    repetition: Repetition = Repetition.ONE


type FieldType = ValueType | Nested
type Shape = Mapping[str, FieldType]


def _fields(names: str, value_type: ValueType) -> dict[str, FieldType]:
    return dict.fromkeys(names.split(), value_type)


_CHECK: Final[Shape] = {
    **_fields("token body", ValueType.SECRET),
    **_fields("http", ValueType.URL),
    **_fields("id name notes service_id status method tcp udp grpc h2ping os_service", ValueType.TEXT),
    **_fields("docker_container_id shell alias_node alias_service tls_server_name namespace partition", ValueType.TEXT),
    **_fields("interval timeout ttl deregister_critical_service_after", ValueType.DURATION_TEXT),
    **_fields("initial_delay startup_grace hold_down", ValueType.DURATION_TEXT),
    **_fields("success_before_passing failures_before_warning failures_before_critical output_max_size", ValueType.INT),
    **_fields("tls_skip_verify grpc_use_tls h2ping_use_tls tcp_use_tls disable_redirects", ValueType.BOOL),
    **_fields("args", ValueType.TEXTS),
    **_fields("header", ValueType.HEADERS),
}

SHAPES: Final[Mapping[str, Shape]] = {
    "service": {
        **_fields("token", ValueType.SECRET),
        **_fields("id name address kind socket_path namespace partition", ValueType.TEXT),
        **_fields("port", ValueType.INT),
        **_fields("enable_tag_override", ValueType.BOOL),
        **_fields("panic_threshold", ValueType.FLOAT),
        **_fields("tags", ValueType.TEXTS),
        **_fields("meta", ValueType.MAP),
        "tagged_addresses": Nested("address", Repetition.BY_NAME),
        "weights": Nested("weights"),
        "check": Nested("service_check"),
        "checks": Nested("service_check", Repetition.MANY),
        "connect": Nested("connect"),
        "proxy": Nested("proxy"),
        "locality": Nested("locality"),
        "ports": Nested("port", Repetition.MANY),
        "ai": Nested("ai"),
    },
    "check": _CHECK,
    "service_check": _CHECK,
    "address": {**_fields("address", ValueType.TEXT), **_fields("port", ValueType.INT)},
    "weights": _fields("passing warning", ValueType.INT),
    "connect": {**_fields("native", ValueType.BOOL), "sidecar_service": Nested("service")},
    "proxy": {
        **_fields("destination_service_name destination_service_id local_service_address", ValueType.TEXT),
        **_fields("local_service_port", ValueType.INT),
        **_fields("config", ValueType.OBJECT),
        "upstreams": Nested("upstream", Repetition.MANY),
        "mesh_gateway": Nested("mesh_gateway"),
        "expose": Nested("expose"),
        **_fields("local_service_socket_path mode mutual_tls_mode", ValueType.TEXT),
        "local_service_ports": Nested("port", Repetition.MANY),
        "transparent_proxy": Nested("transparent_proxy"),
        "access_logs": Nested("access_logs"),
        "envoy_extensions": Nested("envoy_extension", Repetition.MANY),
    },
    "upstream": {
        **_fields("destination_type destination_namespace destination_name datacenter local_bind_address", ValueType.TEXT),
        **_fields("destination_partition destination_peer destination_port", ValueType.TEXT),
        **_fields("local_bind_socket_path local_bind_socket_mode", ValueType.TEXT),
        **_fields("local_bind_port", ValueType.INT),
        **_fields("config", ValueType.OBJECT),
        "mesh_gateway": Nested("mesh_gateway"),
    },
    "mesh_gateway": _fields("mode", ValueType.TEXT),
    "expose": {**_fields("checks", ValueType.BOOL), "paths": Nested("expose_path", Repetition.MANY)},
    "expose_path": {**_fields("path protocol", ValueType.TEXT), **_fields("listener_port local_path_port", ValueType.INT)},
    "locality": _fields("region zone", ValueType.TEXT),
    "port": {"name": ValueType.TEXT, "port": ValueType.INT, "default": ValueType.BOOL},
    "transparent_proxy": {"outbound_listener_port": ValueType.INT, "dialed_directly": ValueType.BOOL},
    "access_logs": {
        **_fields("enabled disable_listener_logs", ValueType.BOOL),
        **_fields("type path json_format text_format", ValueType.TEXT),
    },
    "envoy_extension": {
        **_fields("name consul_version envoy_version", ValueType.TEXT),
        "required": ValueType.BOOL,
        "arguments": ValueType.OBJECT,
    },
    "ai": {
        "role": ValueType.TEXT,
        "inference_model": Nested("ai_model"),
        "mcp_server": Nested("ai_mcp_server"),
        "agent": Nested("ai_agent"),
    },
    "ai_model": {**_fields("protocol path", ValueType.TEXT), "defaults": Nested("ai_model_defaults")},
    "ai_model_defaults": {"max_tokens": ValueType.INT, "temperature": ValueType.FLOAT},
    "ai_mcp_server": _fields("transport path protocol_version", ValueType.TEXT),
    "ai_agent": {name: Nested(f"ai_{name}") for name in ("inference", "mcp", "rate_limits", "interceptor")},
    "ai_inference": {"specialization": ValueType.TEXTS, "vendor": ValueType.TEXT},
    "ai_mcp": {"port": ValueType.INT, "hitl": Nested("ai_approval")},
    "ai_approval": {"port": ValueType.INT, "approval_timeout": ValueType.DURATION_TEXT},
    "ai_rate_limits": _fields("tool_calls_per_minute tool_calls_per_hour", ValueType.INT),
    "ai_interceptor": {"port": ValueType.INT},
}

_CHECK_ALIASES: Final = {
    "serviceid": "service_id",
    "scriptargs": "args",
    "dockercontainerid": "docker_container_id",
    "tlsskipverify": "tls_skip_verify",
    "deregistercriticalserviceafter": "deregister_critical_service_after",
}
FIELD_ALIASES: Final[Mapping[str, Mapping[str, str]]] = {"check": _CHECK_ALIASES, "service_check": _CHECK_ALIASES}
"""Alternative spellings of fields, in lower case, for each kind of object, such as `service` or `check`."""

API_NAMES: Final[Mapping[tuple[str, str], str]] = {
    ("service_check", "id"): "CheckID",
    ("access_logs", "json_format"): "JSONFormat",
}
"""Names in the HTTP API that cannot be derived from a field's name. The key is (kind of object, name of the field)."""

NO_EFFECT_YET: Final[Mapping[str, frozenset[str]]] = dict.fromkeys(
    ("service", "check", "service_check"), frozenset({"namespace", "partition"})
)
"""Fields that are accepted but left out of the definition, for each kind of object, such as `service`."""
