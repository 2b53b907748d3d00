"""Conversion between unpacked Go structs and our structs, with a list of the fields that the other side does not have."""

from collections.abc import Callable, Hashable
from functools import cache
from typing import Any, Final, cast

import msgpack
from msgspec import inspect

from discovery.syntax.timestamp import Timestamp
from discovery.wire.go_msgpack import encode, make_fallback_decoder, unpack

_ZERO_TIME: Final = Timestamp().to_go()

GoStruct = dict[bytes, Any]
"""Unpacked struct. Its names and texts are still bytes."""
KnownFields = Callable[[type], frozenset[bytes]]
"""Function that returns the names of the fields that Consul has for one of our structs."""

_DERIVED: Final = frozenset({b"Hash", b"TemplateID"})
"""Fields that Consul computes from the others."""
_TIME_SUFFIXES: Final = ("CreatedAt", "UpdatedAt", "CreateTime", "UpdateTime", "TransitionTime")
"""Ends of the names of times, which some of our structs store as text."""

_32_BITS: Final = frozenset({b"MaxConnections", b"MaxPendingRequests", b"MaxConcurrentRequests", b"MaxFailures"})
"""Numbers that our servers do not limit, and that Consul cannot load if they have more bits."""

_get_decoder: Final = cache(make_fallback_decoder)
_get_type_info: Final = cache(inspect.type_info)


def convert_struct[T](value: GoStruct, struct_type: type[T], unknown: list[str]) -> T:
    """Convert `value`, and append the paths of the fields that are set but unknown to `unknown`. Raises `ValueError`."""
    key = cast(Hashable, struct_type)
    known = _select(value, _get_type_info(key), struct_type.__name__, unknown)
    return cast(T, _get_decoder(key)(msgpack.packb(known)))


def to_go_struct(row: object, list_known: KnownFields, unknown: list[str]) -> GoStruct:
    """Return the fields of `row` that Consul knows, and append the paths of the others that are set to `unknown`."""
    return _restrict_fields(unpack(encode(row)), type(row), "", list_known, unknown)


def quote(text: bytes) -> str:
    """Return a name for a report, with escapes for everything but printable ASCII."""
    return repr(text[:200])[1:]


def _select(value: Any, info: inspect.Type, path: str, unknown: list[str]) -> Any:
    """Return the parts of `value` that are set and that the type has."""
    if isinstance(info, inspect.UnionType):
        info = info.types[0]
    if type(value) is dict:
        if isinstance(info, inspect.StructType):
            return _select_fields(value, info.cls, path, unknown)
        return {key: _select(item, getattr(info, "value_type", info), path, unknown) for key, item in value.items()}
    if type(value) is list:
        return [_select(item, getattr(info, "item_type", info), path, unknown) for item in value]
    if isinstance(info, inspect.StrType) and path.endswith(_TIME_SUFFIXES):
        return str(Timestamp.from_go(value))
    # Go stores all numbers of free-form settings as floats.
    return int(value) if type(value) is float and value.is_integer() and abs(value) < 2**53 else value


def _select_fields(value: GoStruct, struct_type: Hashable, path: str, unknown: list[str]) -> GoStruct:
    fields = _get_fields(struct_type)
    selected = {}
    for name, item in value.items():
        field = fields.get(name.lower())
        if field is None:
            if name not in _DERIVED and not _is_unset(name, item):
                unknown.append(f"{path}.{quote(name)[1:-1]}")
        elif item is not None:
            kept = _select(item, field.type, f"{path}.{field.encode_name}", unknown)
            has_kept_fields = type(kept) is dict and bool(kept)
            if has_kept_fields or not _is_unset(name, item) or _has_meaningful_zero(field.type):
                selected[field.encode_name.encode()] = kept
    return selected


def _restrict(value: Any, info: inspect.Type, path: str, list_known: KnownFields, unknown: list[str]) -> Any:
    if isinstance(info, inspect.UnionType):
        info = info.types[0]
    if isinstance(info, inspect.StructType):
        return _restrict_fields(value, info.cls, f"{path}.", list_known, unknown)
    if isinstance(info, inspect.ListType):
        return [_restrict(item, info.item_type, path, list_known, unknown) for item in value]
    if isinstance(info, inspect.DictType):
        return {key: _restrict(item, info.value_type, path, list_known, unknown) for key, item in value.items()}
    if isinstance(info, inspect.StrType) and path.endswith(_TIME_SUFFIXES):
        return Timestamp.parse(value.decode()).to_go() if value else None
    return value


def _restrict_fields(value: GoStruct, struct_type: type, prefix: str, list_known: KnownFields, unknown: list[str]) -> GoStruct:
    fields = _get_fields(cast(Hashable, struct_type))
    known = list_known(struct_type)
    selected = {}
    for name, item in value.items():
        if item is None:
            continue
        field = fields[name.lower()]
        if name in known and (name not in _32_BITS or 0 <= item < 2**32):
            selected[name] = _restrict(item, field.type, prefix + field.encode_name, list_known, unknown)
        elif not _is_unset(name, item) or (item == 0 and _has_meaningful_zero(field.type)):
            unknown.append(prefix + field.encode_name)
    return selected


@cache
def _get_fields(struct_type: Hashable) -> dict[bytes, inspect.Field]:
    info = cast(inspect.StructType, _get_type_info(struct_type))
    return {field.encode_name.lower().encode(): field for field in info.fields}


def _has_meaningful_zero(info: inspect.Type) -> bool:
    """Return whether zero differs from an absent value, as in a map, or in an optional number or value."""
    if isinstance(info, inspect.UnionType):
        return not isinstance(info.types[0], inspect.CustomType | inspect.StructType | inspect.StrType)
    return isinstance(info, inspect.DictType)


def _is_unset(name: bytes, value: Any) -> bool:
    if type(value) is dict:
        return all(_is_unset(*item) for item in value.items())
    return not value or value == _ZERO_TIME or (value == b"default" and name.endswith((b"Namespace", b"Partition")))
