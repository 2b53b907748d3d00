"""Decoder for JSON request bodies. It follows the rules of Go's `encoding/json`, and creates the records of the model.

The rules: the case of field names does not matter, unknown fields are an error, `null` is the zero value, durations are text or
nanoseconds, bytes are base64, and data after the JSON value is ignored. The converter of each record type is built only once.

Most bodies are *plain*: they need none of these rules, so msgspec decodes them without a Python call for each value. The
converters get all other bodies, and word every error.
"""

import asyncio
import json
import math
from collections.abc import Callable, Collection, Iterator, Mapping
from functools import cache, cached_property
from itertools import accumulate
from operator import sub
from types import GenericAlias, NoneType, UnionType
from typing import Annotated, Any, Final, Union, get_args, get_origin

import msgspec

from discovery.base.limits import MAX_ELEMENTS, MAX_NESTING
from discovery.model.records import (
    AccessLogs,
    CheckDefinition,
    Connect,
    ExposePath,
    HealthCheck,
    NodeService,
    Proxy,
    TransparentProxy,
    Upstream,
    is_default_scope,
)
from discovery.syntax import base64_text
from discovery.syntax.duration import Duration, DurationTooLong, InvalidDuration, Nanoseconds
from discovery.syntax.go_text import clean_text, go_quote
from discovery.syntax.timestamp import Timestamp

Converter = Callable[[Any, str], Any]
"""Converts a JSON value to the value of a field. The second argument is the name of the field, for error texts."""

_GO_NAMES: Final = {bool: "bool", int: "number", float: "number", str: "string", list: "array", dict: "object"}
MAX_VALUES: Final = 131_072
"""Maximum number of a body's values, and also of its lists and objects, so that decoding does not delay other requests.

The limit is high enough for a node with thousands of checks.
"""
_BRACKETS: Final = bytes.maketrans(b"{}", b"[]")
_NO_BRACKETS: Final = bytes(set(range(256)).difference(b"[]{}"))
_STEPS: Final = {ord("["): 1, ord("]"): -1}
_PART_BYTES: Final = 64 * 1024
_LONG_BODY_BYTES: Final = 128 * 1024
"""Size from which a body is decoded in a thread."""
_WHITESPACE: Final = " \t\r\n"
_MAX_DIGITS: Final = 20
_MAX_INT: Final = 2**63 - 1
_SYNTAX_ERRORS: Final = {
    "Expecting value": "looking for beginning of value",
    "Expecting property name": "looking for beginning of object key string",
    "Expecting ':'": "after object key",
    "Expecting ','": "after object key:value pair",
}
"""Go's error texts, by the beginning of the corresponding message of Python's JSON module."""


class DecodeError(ValueError):
    """Invalid body. The message is Go's. The endpoint may add a prefix."""


class UnknownField(DecodeError):
    def __init__(self, field: str) -> None:
        super().__init__(f"json: unknown field {go_quote(field)}")
        self.field = field


class FieldRules(msgspec.Struct, frozen=True):
    """Rules for decoding the fields of one record type, at one endpoint.

    - `snake_case`: fields whose snake_case name is accepted too, as in configuration files.
    - `hidden`: fields that the endpoint treats as unknown.
    - `ignored`: lowercase names of fields that are accepted without effect.
    - `fallbacks`: maps an alternative lowercase name to a field. Its value is used if the field itself is not set.
    """

    snake_case: Collection[str] = ()
    hidden: Collection[str] = ()
    ignored: Collection[str] = ()
    ignore_unknown: bool = False
    fallbacks: Mapping[str, str] = {}


_NO_RULES: Final = FieldRules()
_UNSIGNED_FIELDS: Final = (
    "flags", "index", "create_index", "modify_index", "lock_index", "max_trailing_logs", "min_quorum", "output_max_size",
)  # fmt: skip
"""Fields that cannot be negative, in all record types."""
PROXY_RULES: Final[Mapping[type, FieldRules]] = {
    Connect: FieldRules(snake_case=("sidecar_service",), ignored=("proxy",)),
    ExposePath: FieldRules(snake_case=("listener_port", "local_path_port")),
    Proxy: FieldRules(
        snake_case=(
            "destination_service_name", "destination_service_id", "local_service_address", "local_service_port",
            "local_service_ports", "local_service_socket_path", "mesh_gateway", "mutual_tls_mode", "transparent_proxy",
            "access_logs", "envoy_extensions",
        )
    ),
    AccessLogs: FieldRules(snake_case=AccessLogs.__struct_fields__),
    TransparentProxy: FieldRules(snake_case=TransparentProxy.__struct_fields__),
    Upstream: FieldRules(
        snake_case=(
            "destination_type", "destination_namespace", "destination_name", "local_bind_address", "local_bind_port",
            "destination_partition", "destination_peer", "destination_port", "local_bind_socket_path", "local_bind_socket_mode",
            "mesh_gateway",
        )
    ),
}  # fmt: skip
"""Rules for the proxy of a service. They apply at all endpoints that register services."""
CATALOG_RULES: Final[Mapping[type, FieldRules]] = {
    # The Go client has these names for the durations.
    CheckDefinition: FieldRules(
        ignore_unknown=True,
        fallbacks={f"{name}duration": name for name in ("interval", "timeout", "deregistercriticalserviceafter")},
    ),
    HealthCheck: FieldRules(ignored=("interval", "timeout")),
    NodeService: FieldRules(ignored=("contenthash", "datacenter")),
    **PROXY_RULES,
}
"""Decoding rules for writes to the catalog. Some fields are ignored because clients copy them from an agent's responses."""
_DROPPED_FIELDS: Final = {
    **dict.fromkeys(("interval", "timeout"), "set it in the Definition of the check"),
    **dict.fromkeys(("switchedby", "receivedby", "isreturning"), "only agents set it"),
    "token": "send the token in the header X-Consul-Token",
}
_DROPPED_NAMES: Final = (*map(str.encode, _DROPPED_FIELDS), b"\\u")
"""Names of `_DROPPED_FIELDS` in a body in lower case. An escape sequence could hide any of them."""
_PLAIN_TYPES: Final[Mapping[Any, Any]] = {
    str: str,
    bool: bool,
    bytes: bytes,
    int: Annotated[int, msgspec.Meta(ge=-_MAX_INT, le=_MAX_INT)],
    # The converter rounds larger numbers, and treats an optional duration of zero as missing.
    Nanoseconds: Annotated[int, msgspec.Meta(ge=0, le=2**53)],
    Duration: Annotated[str, msgspec.Meta(pattern="^[1-9]")],
    Timestamp: str,
}
"""Plain values of the basic types."""


class Decoder[T]:
    """Decodes bodies to `record_type`. `rules` also apply to nested records."""

    def __init__(self, record_type: type[T], rules: Mapping[type, FieldRules] | None = None) -> None:
        self._rules = rules or {}
        self._record_type = record_type

    @cached_property
    def _convert(self) -> Converter:
        """Converter for the record type. It is built at the first use, so that the agent starts faster.

        Each call uses a new builder, because another thread could otherwise see a converter that is only half built.
        """
        return _ConverterBuilder(self._rules).build(self._record_type)

    @cached_property
    def _plain_decoders(self) -> tuple[msgspec.json.Decoder[Any], msgspec.json.Decoder[T]]:
        """Decoder that accepts only plain bodies, and decoder that creates the records."""
        return (
            msgspec.json.Decoder(_define_plain_type(self._record_type, self._rules, ())),
            msgspec.json.Decoder(self._record_type, dec_hook=lambda kind, value: _BASIC_CONVERTERS[kind](value, "")),
        )

    def decode_plain(self, body: bytes) -> T | None:
        """Return the result of `decode` if the body is plain, and otherwise None."""
        if len(body) > _LONG_BODY_BYTES:
            # It may have too many values, and msgspec would not let other threads run.
            return None
        check, create = self._plain_decoders
        try:
            check.decode(body)
            return create.decode(body)
        except msgspec.DecodeError, UnicodeDecodeError:
            return None

    def decode(self, body: bytes) -> T:
        """Decode a JSON body. Raises `DecodeError`."""
        result = self.decode_plain(body)
        return self.convert(parse_json(body)) if result is None else result

    def decode_for_catalog(self, body: bytes) -> tuple[T, list[str]]:
        """Decode a write to the catalog like `decode`. Also return the warnings of `find_dropped_fields`."""
        if not may_name_dropped_field(body) and (result := self.decode_plain(body)) is not None:
            return result, []
        return self.convert(value := parse_json(body)), list(find_dropped_fields(value))

    def convert(self, value: Any) -> T:
        """Convert a parsed JSON value. Raises `DecodeError`."""
        result: T = self._convert(value, "")
        return result


def _define_plain_type(kind: Any, rules: Mapping[type, FieldRules], outer: tuple[type, ...], min_length: int = 0) -> Any:
    """Return a type that allows only those values of `kind` for which msgspec and the converters have the same result.

    `outer` lists the enclosing record types. `min_length` applies to a list or map.
    """
    origin = get_origin(kind)
    if (inner := unwrap_optional(kind)) is not kind:
        return _define_plain_type(inner, rules, outer, min_length) | None
    if origin is list:
        element = _define_plain_type(get_args(kind)[0], rules, outer)
        return Annotated[GenericAlias(list, element), msgspec.Meta(min_length=min_length, max_length=MAX_ELEMENTS)]
    if origin is dict:
        element = _define_plain_type(get_args(kind)[1], rules, outer)
        return Annotated[GenericAlias(dict, (str, element)), msgspec.Meta(min_length=min_length)]
    if not isinstance(kind, type) or not issubclass(kind, msgspec.Struct) or kind in outer:
        # A value of any other type, such as one that may be nested without a limit, is plain only if it is null.
        return _PLAIN_TYPES.get(kind, NoneType)
    fields = []
    for field in msgspec.structs.fields(kind):
        if field.name in _UNSIGNED_FIELDS and field.type is int:
            plain: Any = Annotated[int, msgspec.Meta(ge=0, le=_MAX_INT)]
        else:
            plain = _define_plain_type(field.type, rules, (*outer, kind), int(field.default is None))
        if field.name not in rules.get(kind, _NO_RULES).hidden:
            fields.append((field.name, plain, msgspec.field(default=None, name=field.encode_name)))
    return msgspec.defstruct(kind.__name__, fields, forbid_unknown_fields=True, gc=False)


class _ConverterBuilder:
    def __init__(self, rules: Mapping[type, FieldRules]) -> None:
        self._rules = rules
        self._record_converters: dict[type, Converter] = {}

    def build(self, kind: Any) -> Converter:
        converter = _BASIC_CONVERTERS.get(kind)
        if converter is not None:
            return converter
        origin = get_origin(kind)
        if kind == int | float:
            return _int_or_float
        if origin in (Union, UnionType):
            (inner,) = (arg for arg in get_args(kind) if arg not in (NoneType, msgspec.UnsetType))
            return _optional_converter(self.build(inner), zero_is_absent=inner is Duration)
        if origin is list:
            (element,) = get_args(kind)
            return _list_converter(self.build(element), f"[]{_go_type(element)}")
        if origin is dict:
            element = get_args(kind)[1]
            return _dict_converter(self.build(element), f"map[string]{_go_type(element)}")
        if isinstance(kind, type) and issubclass(kind, msgspec.Struct):
            return self._build_record_converter(kind)
        raise AssertionError(f"cannot decode {kind!r}")

    def _build_record_converter(self, kind: type[msgspec.Struct]) -> Converter:
        if kind not in self._record_converters:
            rules = self._rules.get(kind, _NO_RULES)
            fields: dict[str, tuple[str, str, Converter]] = {}
            # `fields` is filled after the converter is stored, because records can be recursive.
            self._record_converters[kind] = _record_converter(kind, fields, rules)
            for field in msgspec.structs.fields(kind):
                if field.name in rules.hidden:
                    continue
                is_unsigned = field.name in _UNSIGNED_FIELDS and field.type is int
                converter = _unsigned if is_unsigned else self.build(field.type)
                if field.default is None and get_origin(unwrap_optional(field.type)) in (dict, list):
                    converter = _optional_converter(converter, zero_is_absent=True)
                fields[field.encode_name.lower()] = entry = (field.name, field.encode_name, converter)
                if field.name in rules.snake_case:
                    fields[field.name] = entry
        return self._record_converters[kind]


@cache
def find_field_types(kind: Any, snake_case: tuple[str, ...]) -> Mapping[str, Any]:
    """Return the types of a record's fields, by their accepted names in lower case. Cached, because msgspec recomputes them."""
    fields = msgspec.structs.fields(kind)
    types = {field.encode_name.lower(): field.type for field in fields}
    return types | {field.name: field.type for field in fields if field.name in snake_case}


def find_unknown_fields(value: Any, kind: Any, rules: Mapping[type, FieldRules], path: str = "") -> Iterator[str]:
    """Yield the paths of all fields in `value` that the type `kind` does not have, such as `Routes[0].Mach`."""
    kind = unwrap_optional(kind)
    if isinstance(kind, type) and issubclass(kind, msgspec.Struct) and type(value) is dict:
        known = find_field_types(kind, tuple(rules.get(kind, _NO_RULES).snake_case))
        for key, item in value.items():
            item_path = f"{path}.{key}" if path else key
            if key.lower() not in known:
                yield item_path
            else:
                yield from find_unknown_fields(item, known[key.lower()], rules, item_path)
    elif get_origin(kind) is list and type(value) is list:
        for position, item in enumerate(value):
            yield from find_unknown_fields(item, get_args(kind)[0], rules, f"{path}[{position}]")
    elif get_origin(kind) is dict and type(value) is dict:
        for key, item in value.items():
            yield from find_unknown_fields(item, get_args(kind)[1], rules, f"{path}[{key}]")


def may_name_dropped_field(body: bytes) -> bool:
    """Return whether `find_dropped_fields` could find anything in this body, provided that it is plain."""
    return len(body) > _LONG_BODY_BYTES or any(map(body.lower().__contains__, _DROPPED_NAMES))


def find_dropped_fields(value: Any) -> Iterator[str]:
    """Yield a warning for each value in a valid write to the catalog that is accepted, but not stored."""
    for item in value if type(value) is list else ():
        yield from find_dropped_fields(item)
    fields = {key.lower(): (key, item) for key, item in value.items() if item and item != "0s"} if type(value) is dict else {}
    if fields.get("verb", ("", "set"))[1] not in ("set", "cas"):
        return
    for name, (key, item) in fields.items():
        if name in ("check", "checks"):
            yield from find_dropped_fields(item)
        elif name in _DROPPED_FIELDS:
            yield f"{key} has no effect: {_DROPPED_FIELDS[name]}"
        elif name == "definition":
            known = {*find_field_types(CheckDefinition, ()), *CATALOG_RULES[CheckDefinition].fallbacks}
            unknown = (each for each in item if item[each] and each.lower() not in known)
            yield from (f"Definition.{each[:80]} has no effect: the catalog has no such field" for each in unknown)


def unwrap_optional(kind: Any) -> Any:
    """Return `T` for the type `T | None`, and other types unchanged."""
    if get_origin(kind) not in (Union, UnionType):
        return kind
    parts = [part for part in get_args(kind) if part not in (NoneType, msgspec.UnsetType)]
    return parts[0] if len(parts) == 1 else kind


def _record_converter(
    kind: type[msgspec.Struct], fields: Mapping[str, tuple[str, str, Converter]], rules: FieldRules
) -> Converter:
    """Return a function that converts a JSON object to a record of the type `kind`.

    `fields` maps each accepted lowercase name to the field's attribute name, JSON name and converter.
    """

    def convert(value: Any, name: str) -> Any:
        if value is None:
            return kind()
        if type(value) is not dict:
            raise _type_error(value, name, kind.__name__)
        values: dict[str, Any] = {}
        fallbacks: dict[str, Any] = {}
        for key, item in value.items():
            entry = fields.get(key.lower())
            if entry is not None:
                attribute, json_name, converter = entry
                values[attribute] = converter(item, json_name)
            elif key.lower() in rules.fallbacks:
                attribute, _, converter = fields[rules.fallbacks[key.lower()]]
                fallbacks[attribute] = converter(item, key)
            elif not (rules.ignore_unknown or key.lower() in rules.ignored or is_default_scope(kind, key.lower(), item)):
                raise UnknownField(key)
        for attribute, item in fallbacks.items():
            values[attribute] = values.get(attribute) or item
        return kind(**values)

    return convert


def _optional_converter(inner: Converter, *, zero_is_absent: bool) -> Converter:
    def convert(value: Any, name: str) -> Any:
        if value is None:
            return None
        result = inner(value, name)
        return None if zero_is_absent and not result else result

    return convert


def _go_type(kind: Any) -> str:
    return {str: "string", object: "interface {}"}.get(kind, getattr(kind, "__name__", str(kind)))


def _list_converter(inner: Converter, go_type: str) -> Converter:
    def convert(value: Any, name: str) -> Any:
        if value is None:
            return []
        if type(value) is not list:
            raise _type_error(value, name, go_type)
        if len(value) > MAX_ELEMENTS:
            raise DecodeError(f"the list {name} has more than {MAX_ELEMENTS} elements")
        return [inner(item, name) for item in value]

    return convert


def _dict_converter(inner: Converter, go_type: str) -> Converter:
    def convert(value: Any, name: str) -> Any:
        if value is None:
            return {}
        if type(value) is not dict:
            raise _type_error(value, name, go_type)
        return {clean_text(key): inner(item, name) for key, item in value.items()}

    return convert


def _text(value: Any, name: str) -> str:
    if value is None:
        return ""
    if type(value) is not str:
        raise _type_error(value, name, "string")
    return clean_text(value)


def _integer(value: Any, name: str) -> int:
    if value is None:
        return 0
    if type(value) is int and value <= _MAX_INT:
        return value
    raise _number_error(value, name, "int")


def _unsigned(value: Any, name: str) -> int:
    if value is None:
        return 0
    if type(value) is int and value >= 0:
        return value
    raise _number_error(value, name, "uint64")


def _number_error(value: Any, name: str, expected: str) -> DecodeError:
    if type(value) in (int, float):
        return DecodeError(f"json: cannot unmarshal number {value} into Go struct field .{name} of type {expected}")
    return _type_error(value, name, expected)


def _float(value: Any, name: str) -> float:
    if value is None:
        return 0.0
    if type(value) not in (int, float):
        raise _type_error(value, name, "float64")
    return float(value)


def _int_or_float(value: Any, name: str) -> int | float:
    return _integer(value, name) if type(value) is int else _float(value, name)


def _boolean(value: Any, name: str) -> bool:
    if value is None:
        return False
    if type(value) is not bool:
        raise _type_error(value, name, "bool")
    return value


def _bytes(value: Any, name: str) -> bytes:
    try:
        return base64_text.decode(_text(value, name))
    except base64_text.InvalidBase64 as error:
        raise DecodeError(str(error)) from None


def decode_duration(value: Any, name: str) -> Duration:
    """Convert text such as `10s`, or a number of nanoseconds. Raises `DecodeError`."""
    if value is None:
        return Duration(0)
    if type(value) is str:
        try:
            return Duration.parse(value or "0")
        except DurationTooLong as error:
            raise DecodeError(f"{name}: {error}") from None
        except InvalidDuration as error:
            raise DecodeError(str(error)) from None
    nanoseconds = _float(value, name)
    if abs(nanoseconds) > _MAX_INT:
        raise _number_error(value, name, "int64")
    return Duration(nanoseconds)


def _timestamp(value: Any, name: str) -> Timestamp:
    """Convert text in the format of RFC 3339."""
    text = _text(value, name)
    try:
        return Timestamp.parse(text) if text else Timestamp(0)
    except ValueError:
        quoted = go_quote(text)
        raise DecodeError(f'parsing time {quoted} as "2006-01-02T15:04:05Z07:00": cannot parse {quoted}') from None


def _any_value(value: Any, name: str) -> Any:
    if type(value) is str:
        return clean_text(value)
    if type(value) is dict:
        return {clean_text(key): _any_value(item, name) for key, item in value.items()}
    if type(value) is list:
        return [_any_value(item, name) for item in value]
    return value


_BASIC_CONVERTERS: Final[dict[Any, Converter]] = {
    str: _text,
    int: _integer,
    float: _float,
    bool: _boolean,
    bytes: _bytes,
    Duration: decode_duration,
    Nanoseconds: lambda value, name: int(decode_duration(value, name)),
    Timestamp: _timestamp,
    object: _any_value,
    Any: _any_value,
}


def _type_error(value: Any, name: str, expected: str) -> DecodeError:
    target = f"Go struct field .{name}" if name else "Go value"
    return DecodeError(f"json: cannot unmarshal {_GO_NAMES[type(value)]} into {target} of type {expected}")


# --- JSON syntax -----------------------------------------------------------------------------------------------------


def _refuse_constant(text: str) -> Any:
    """Reject `NaN` and `Infinity`, which only Python's JSON module accepts."""
    raise DecodeError(f"invalid character '{text[0]}' looking for beginning of value")


def _parse_int(text: str) -> int | float:
    """Parse an integer. Return a float if it does not fit into 64 bits.

    Longer texts are not converted to `int`, because that takes quadratic time.
    """
    number = int(text) if len(text) <= _MAX_DIGITS else 2**64
    return number if -(2**63) <= number < 2**64 else _parse_float(text)


def _parse_float(text: str) -> float:
    number = float(text)
    if math.isinf(number):
        raise DecodeError(f"json: cannot unmarshal number {text[:_MAX_DIGITS]} into Go value of type float64")
    return number


def _keep_object(value: dict[str, Any]) -> dict[str, Any]:
    """Return `value` unchanged. The JSON parser calls this hook for each object, which lets Python switch to other threads.

    Without the hook, the parser's C code would hold the global interpreter lock until a long body is parsed.
    """
    return value


_json: Final = json.JSONDecoder(
    parse_constant=_refuse_constant, parse_int=_parse_int, parse_float=_parse_float, object_hook=_keep_object
)


async def run_decoder[T](decode: Callable[[bytes], T], body: bytes) -> T:
    """Call `decode` in a thread if the body is long, so that it does not block the event loop."""
    return decode(body) if len(body) <= _LONG_BODY_BYTES else await asyncio.to_thread(decode, body)


def parse_json(body: bytes, max_values: int = MAX_VALUES) -> Any:
    """Parse the first JSON value in `body`. Raise `DecodeError` if it is invalid, or has too many values or nested levels."""
    text = body.decode("utf-8", "replace").lstrip(_WHITESPACE)
    if not text:
        raise DecodeError("EOF")
    containers = text.count("{") + text.count("[")
    # The quick counts include the content of strings, such as a log in the output of a check.
    if text.count(",") >= max_values or containers > max_values:
        _check_count(body, max_values)
    if containers > MAX_NESTING:
        _check_depth(body)
    try:
        value, _ = _json.raw_decode(text)
    except json.JSONDecodeError as error:
        raise DecodeError(_go_syntax_error(text, error)) from None
    except RecursionError:
        raise DecodeError("exceeded max depth") from None
    return value


def _strip_strings(body: bytes) -> Iterator[bytes]:
    """Yield a body without its strings, in parts. Even in a thread, a single call for a long body would stop the event loop."""
    in_string = is_escaped = False
    for start in range(0, len(body), _PART_BYTES):
        part = body[start + is_escaped : start + _PART_BYTES].replace(b"\\\\", b"")
        is_escaped = part.endswith(b"\\")
        texts = part.replace(b'\\"', b"").split(b'"')
        yield b"".join(texts[in_string::2])
        in_string ^= len(texts) % 2 == 0


def _check_count(body: bytes, max_values: int) -> None:
    """Reject a body with too many values before any object is created."""
    commas = containers = 0
    for part in _strip_strings(body):
        commas += part.count(b",")
        containers += part.count(b"{") + part.count(b"[")
        if commas >= max_values or containers > max_values:
            raise DecodeError(f"the body has more than {max_values} values")


def _check_depth(body: bytes) -> None:
    """Reject a body with too many nested levels before any object is created. Malformed bodies are left to the parser."""
    depth = deepest = 0
    for part in _strip_strings(body):
        brackets = part.translate(_BRACKETS, _NO_BRACKETS)
        depths = list(accumulate(map(_STEPS.__getitem__, brackets), initial=depth))
        deepest_before = list(accumulate(depths, max, initial=deepest))
        # A value that is closed has as many levels as its closing brackets go up from the deepest one.
        if max(map(sub, deepest_before, depths)) > MAX_NESTING:
            raise DecodeError(f"exceeded max depth: the body has more than {MAX_NESTING} nested levels")
        depth = depths[-1]
        deepest = deepest_before[-1]


def _go_syntax_error(text: str, error: json.JSONDecodeError) -> str:
    if error.pos >= len(text):
        return "unexpected EOF"
    if error.msg.startswith("Illegal trailing comma"):
        # Python reports the comma, and Go the bracket after it.
        closing = text[error.pos + 1 :].lstrip(_WHITESPACE)[0]
        return f"invalid character '{closing}' looking for beginning of {'object key string' if closing == '}' else 'value'}"
    context = next((go_text for start, go_text in _SYNTAX_ERRORS.items() if error.msg.startswith(start)), "in JSON")
    return f"invalid character {_go_rune(text[error.pos])} {context}"


def _go_rune(character: str) -> str:
    return "'\\''" if character == "'" else f"'{character}'"
