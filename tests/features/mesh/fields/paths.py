"""Paths of all fields of config entries, and of `Proxy` and `Connect` in a registration, such as `mesh/TLS.Incoming`."""

from collections.abc import Iterator
from typing import Any, Final

from msgspec import inspect

from discovery.features.mesh.entries.kinds import KINDS
from discovery.model.records import Connect, Proxy
from discovery.validation.unsupported_fields import GAPS

SERVICE: Final = "service"
"""Stands for a registration where other paths have the kind of their entry."""

_KNOWN_KEYS: Final = {gap.path: gap.known_keys for gap in GAPS}
_UNREAD_KEYS: Final = (
    "xds_fetch_timeout_ms", "envoy_listener_tracing_json", "envoy_dns_discovery_type",
    "envoy_telemetry_collector_bind_socket_dir", "envoy_gateway_remote_tcp_enable_keepalive",
    "envoy_gateway_remote_tcp_keepalive_time", "envoy_gateway_remote_tcp_keepalive_interval",
    "envoy_gateway_remote_tcp_keepalive_probes", "telemetry",
)  # fmt: skip
"""Keys of a proxy that only Consul 1.16 reads."""
_NESTED_KEYS: Final = {
    "limits": ("max_connections", "max_pending_requests", "max_concurrent_requests"),
    "passive_health_check": (
        "interval",
        "max_failures",
        "enforcing_consecutive_5xx",
        "max_ejection_percent",
        "base_ejection_time",
    ),
}
_CONFIG_KEYS: Final = {
    "proxy-defaults/Config": (*_KNOWN_KEYS["Config.*"], *_UNREAD_KEYS),
    "service/Proxy.Config": (*_KNOWN_KEYS["Config.*"], *_UNREAD_KEYS),
    "service/Proxy.Upstreams.Config": _KNOWN_KEYS["Proxy.Upstreams.Config.*"],
}
"""Keys of the free-form maps, which no type lists."""


def _walk(path: str, info: inspect.Type, container: type | None = None) -> Iterator[tuple[str, type | None, bool]]:
    """Yield a path, whether its value is in a list or a dict, and whether it has no further fields. Continue with those."""
    if isinstance(info, inspect.UnionType):
        yield from _walk(path, next(each for each in info.types if not isinstance(each, inspect.NoneType)), container)
    elif path in _CONFIG_KEYS:
        yield from (
            (join(f"{path}.{key}", rest), None, True) for key in _CONFIG_KEYS[path] for rest in _NESTED_KEYS.get(key, [""])
        )
    elif isinstance(info, inspect.ListType):
        yield from _walk(path, info.item_type, list)
    elif isinstance(info, inspect.DictType):
        yield from _walk(path, info.value_type, dict)
    else:
        yield path, container, not isinstance(info, inspect.StructType)
        for field in info.fields if isinstance(info, inspect.StructType) else ():
            yield from _walk(join(path, field.encode_name), field.type)


def join(path: str, rest: str) -> str:
    return f"{path}.{rest}" if rest and path and not path.endswith("/") else path + rest


_ROOTS: Final = {f"{kind}/": record for kind, record in KINDS.items()} | {"service/Proxy": Proxy, "service/Connect": Connect}
_PARTS: Final = [
    part
    for path, record in _ROOTS.items()
    for part in _walk(path, inspect.type_info(record))
    # Only imported instances have this field.
    if not part[0].startswith("service/Connect.PeerMeta")
]
_CONTAINERS: Final = {path: container for path, container, _ in _PARTS}
FIELDS: Final = [path for path, _, is_last in _PARTS if is_last]


def list_marks(*paths: str) -> list[str]:
    """Return the arguments of `effect_of` for the fields at or below these paths. `service/Proxy.Mode` has `proxy/Mode`."""
    prefixes = tuple(path if path.endswith("/") else f"{path}." for path in paths if path not in FIELDS)
    fields = [path for path in paths if path in FIELDS] + (
        [each for each in FIELDS if each.startswith(prefixes)] if prefixes else []
    )
    return [field.replace("service/Proxy.", "proxy/").replace("service/Connect.", "connect/") for field in fields]


def set_field(document: dict[str, Any], path: str, value: object) -> None:
    """Set a field, and create the objects that lead to it. Of several objects in a list or a dict, change the first."""
    kind, _, rest = path.partition("/")
    *steps, last = rest.split(".")
    reached = f"{kind}/"
    for step in steps:
        reached = join(reached, step)
        if _CONTAINERS.get(reached) is list:
            document = document.setdefault(step, [{}])[0]
        elif _CONTAINERS.get(reached) is dict:
            document = next(iter(document[step].values()))
        else:
            document = document.setdefault(step, {})
    document[last] = value
