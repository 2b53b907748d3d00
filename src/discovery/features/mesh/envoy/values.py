"""Small values of Envoy's API, and typed access to the free-form `Config` of proxies and upstreams."""

from collections.abc import Mapping
from ipaddress import ip_address
from typing import Any, Final

from discovery.syntax.field_names import get_key

type Json = dict[str, Any]

LOOPBACK: Final = "127.0.0.1"
ALL_ADDRESSES: Final = "0.0.0.0"
HTTP2_PROTOCOLS: Final = ("http2", "grpc")
HTTP_PROTOCOLS: Final = ("http", *HTTP2_PROTOCOLS)
FROM_AGENT: Final[Json] = {"ads": {}, "resource_api_version": "V3"}
"""Source of resources that arrive on the xDS stream."""
MAX_NUMBER: Final = 2**32 - 1
_MAX_NANOSECONDS: Final = 10**18
"""About 30 years. Envoy rejects the longest durations that an entry can contain."""
_OLDER_NAMES: Final = {
    f"envoy_gateway_{name}": f"envoy_mesh_gateway_{name}"
    for name in ("bind_addresses", "bind_tagged_addresses", "no_default_bind")
}


def pack(message: str, **fields: Any) -> Json:
    """Return a `google.protobuf.Any`. `message` is the name of its type after `envoy.`."""
    return {"@type": f"type.googleapis.com/envoy.{message}", **omit_unset(**fields)}


def build_extension(name: str, message: str, /, **fields: Any) -> Json:
    """Return a filter or another extension. `name` follows `envoy.`, and `message` follows `envoy.extensions.`."""
    return {"name": f"envoy.{name}", "typed_config": pack(f"extensions.{message}", **fields)}


def omit_unset(**fields: Any) -> Json:
    return {name: value for name, value in fields.items() if value is not None}


def is_ip_address(host: str) -> bool:
    try:
        ip_address(host)
    except ValueError:
        return False
    # A zone names an interface of the other machine.
    return "%" not in host


def build_address(host: str, port: int) -> Json:
    return {"socket_address": {"address": host, "port_value": port}}


def format_duration(nanoseconds: int | None) -> str | None:
    """Return a protobuf duration. A negative one becomes zero, which disables a timeout."""
    return None if nanoseconds is None else f"{min(max(0, int(nanoseconds)), _MAX_NANOSECONDS) / 1e9:.9f}s"


def get_setting(config: object, name: str) -> Any:
    """Return a setting or None. As in Consul, `max_failures` and `MaxFailures` are equal, and an HCL block may be a list."""
    if isinstance(config, list) and config:
        config = config[0]
    if not isinstance(config, Mapping):
        return None
    found = get_key(config, name)
    return get_setting(config, _OLDER_NAMES[name]) if found is None and name in _OLDER_NAMES else found


def get_number(config: object, name: str) -> int | None:
    """Return a setting that is a number, also in quotes. Raises `ValueError`."""
    value = get_setting(config, name)
    if value is None:
        return None
    text = str(value).removesuffix(".0")
    if not text.isdecimal() or int(text) > MAX_NUMBER:
        raise ValueError(f"{name} is {value!r:.50}, expected a whole number from 0 to {MAX_NUMBER}")
    return int(text)


def get_number_or_warn(config: object, name: str, problems: list[str]) -> int:
    """Return a number whose default 0 is safe. An invalid one is added to `problems`, so that it stops no traffic."""
    try:
        return get_number(config, name) or 0
    except ValueError as error:
        problems.append(f"a setting is ignored: {error}")
        return 0


def get_flag(config: object, name: str) -> bool:
    """Return a setting that is true or false, also in quotes."""
    return str(get_setting(config, name) or "").lower() not in ("", "0", "f", "false")


def get_timeout(config: object, name: str) -> str | None:
    """Return a setting in milliseconds as a protobuf duration. Raises `ValueError`."""
    milliseconds = get_number(config, name)
    return None if milliseconds is None else format_duration(milliseconds * 10**6)


def get_protocol(config: object) -> str:
    return str(get_setting(config, "protocol") or "").lower()
