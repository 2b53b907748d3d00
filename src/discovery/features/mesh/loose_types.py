"""Type conversions that Consul applies to config entries: `"5"` is accepted for 5, and a single item for a list.

Source: the documented weak conversions of mapstructure, the Go library with which Consul decodes config entries, and the
behaviour of Consul 1.8.7.
"""

from collections.abc import Mapping
from decimal import Decimal
from functools import reduce
from typing import Any, Final, get_args, get_origin

import msgspec

from discovery.http.request.json_body import DecodeError, FieldRules, find_field_types, unwrap_optional
from discovery.syntax.duration import Duration
from discovery.syntax.go_text import parse_bool, parse_int

_ALIASES: Final = {"peer_name": "peer", "tls_min_version": "min_version", "tls_max_version": "max_version"}
"""Other names that Consul accepts for a field."""


def coerce(value: Any, kind: Any, rules: Mapping[type, FieldRules]) -> Any:
    """Convert the parts of `value` to the types that `kind` has for them.

    Parts that cannot be converted remain unchanged. The decoder reports them.
    """
    kind = unwrap_optional(kind)
    if value is None or kind in (Any, object):
        return value
    if get_origin(kind) is list:
        return [coerce(item, get_args(kind)[0], rules) for item in _as_list(value)]
    if type(value) is list:
        value = {} if get_origin(kind) is dict and not value else _unwrap_list(value)
    if type(value) is dict:
        return _coerce_values(value, kind, rules)
    convert = _CONVERSIONS.get(kind)
    return value if convert is None else convert(value)


def _as_list(value: Any) -> list[Any]:
    if type(value) is list:
        return value
    return [] if value in ({}, "") else [value]


def _unwrap_list(items: list[Any]) -> Any:
    """Convert a list for a field that is not a list: merge its objects, or take its only item."""
    if items and all(type(item) is dict for item in items):
        return reduce(lambda merged, item: merged | item, items, {})
    return items[0] if len(items) == 1 else items


def _coerce_values(value: dict[str, Any], kind: Any, rules: Mapping[type, FieldRules]) -> dict[str, Any]:
    if get_origin(kind) is dict:
        return {key: coerce(item, get_args(kind)[1], rules) for key, item in value.items()}
    if not (isinstance(kind, type) and issubclass(kind, msgspec.Struct)):
        return value
    snake_case = rules[kind].snake_case if kind in rules else ()
    types = find_field_types(kind, tuple(snake_case))
    value = {_ALIASES[key.lower()] if _ALIASES.get(key.lower()) in types else key: item for key, item in value.items()}
    return {key: coerce(item, types.get(key.lower(), Any), rules) for key, item in value.items()}


def _to_text(value: Any) -> Any:
    if type(value) is bool:
        return "1" if value else "0"
    if type(value) is float:
        return format(Decimal(repr(value)).normalize(), "f")
    return str(value) if type(value) is int else value


def _to_boolean(value: Any) -> Any:
    if type(value) in (int, float):
        return value != 0
    if type(value) is not str:
        return value
    try:
        return bool(value) and parse_bool(value)
    except ValueError:
        return value


def _to_integer(value: Any) -> Any:
    if type(value) in (bool, float):
        return int(value)
    if type(value) is not str:
        return value
    try:
        return parse_int(value)
    except ValueError:
        return value


def _to_float(value: Any) -> Any:
    if type(value) is bool:
        return int(value)
    if type(value) is not str:
        return value
    try:
        return float(value)
    except ValueError:
        return value


def _to_duration(value: Any) -> Any:
    if value == "":
        raise DecodeError('time: invalid duration ""')
    return int(value) if type(value) is bool else value


_CONVERSIONS: Final[dict[Any, Any]] = {
    str: _to_text,
    bool: _to_boolean,
    int: _to_integer,
    float: _to_float,
    int | float: _to_float,
    Duration: _to_duration,
}
