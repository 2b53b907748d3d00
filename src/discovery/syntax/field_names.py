"""Field names and zero values of Consul's Go structs, as they appear in RPC and JSON."""

from collections.abc import Callable, Iterable, Mapping
from functools import cache
from typing import Any, Final

import msgspec

_ACRONYMS = {
    "acl": "ACL", "dns": "DNS", "grpc": "GRPC", "h2ping": "H2PING", "http": "HTTP", "id": "ID", "ids": "IDs", "ip": "Ip",
    "kv": "KV", "ns": "NS", "os": "OS", "tcp": "TCP", "tls": "TLS", "ttl": "TTL", "udp": "UDP", "uri": "URI",
    "ai": "AI", "hitl": "HITL", "mcp": "MCP",
}  # fmt: skip


@cache
def go_name(name: str) -> str:
    """Convert a Python name: `service_id` to `ServiceID`, `tls_skip_verify` to `TLSSkipVerify`."""
    return "".join(_ACRONYMS.get(part) or part.capitalize() for part in name.split("_"))


def match_names(values: Mapping[str, Any], names: Iterable[str]) -> dict[str, Any]:
    """Return a copy of `values` in which keys that match one of `names`, ignoring case, are spelled like that name.

    Other keys stay unchanged. This imitates Go's decoders, which ignore the letter case of keys.
    """
    spellings = {name.lower(): name for name in names}
    return {spellings.get(key.lower(), key): value for key, value in values.items()}


def fold_key(key: str) -> str:
    """Normalize a key of a proxy's `Config` for comparison: `bind_port` and `BindPort` both become `bindport`."""
    return key.replace("_", "").lower()


def get_key(config: Mapping[str, Any], name: str) -> Any:
    """Return the value of the key `name` in `config`, or None. Letter case and underscores are ignored when keys are compared."""
    folded = fold_key(name)
    return next((value for key, value in config.items() if fold_key(key) == folded), None)


def match_fields(value: Any, record: type[msgspec.Struct]) -> Any:
    """Return a JSON object with its keys spelled like the fields of `record`, for `msgspec.convert`.

    Return other values unchanged.
    """
    return match_names(value, record.__struct_encode_fields__) if isinstance(value, Mapping) else value


def always(zero: Callable[[], Any], name: str | None = None) -> Any:
    """Declare a field that is encoded even if it has its zero value, which `zero` returns.

    Structs omit fields that have their default value (`omit_defaults`), like Go's `omitempty`. msgspec does not omit values from
    a `default_factory`, with three exceptions: `list`, `dict` and `set`. Pass `new_list` and `new_dict` instead of these.
    """
    return msgspec.field(default_factory=zero, name=name)


def new_list() -> list[Any]:
    return []


def new_dict() -> dict[str, Any]:
    return {}


null: Final[Callable[[], None]] = type(None)
"""Factory of None, the zero value of Go's slices, maps and pointers. Unlike a function, msgspec calls it without Python code."""
