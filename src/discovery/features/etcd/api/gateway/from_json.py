"""Conversion of requests from JSON to protobuf. Source: the protobuf guide "ProtoJSON Format".

`google.protobuf.json_format` drops invalid characters from base64, so it would write or delete other keys than the client means.
It also needs four times as long.
"""

import functools
import json
import re
from binascii import a2b_base64
from collections.abc import Callable, Iterator
from decimal import Decimal
from typing import Any, Final

import msgspec
from google.protobuf.descriptor import Descriptor, FieldDescriptor

from discovery.features.etcd.api.messages import Message
from discovery.wire.grpc import GrpcError, Status

type _Converter = Callable[[Any], Any]
"""Function from a JSON value to a field's value. It raises `TypeError` or `ValueError`."""

_MAX_DEPTH: Final = 100
"""Nesting of messages that protobuf's parser accepts."""
_NUMBER: Final = re.compile(r"-?[0-9]{1,32}(\.[0-9]{1,32})?([eE][+-]?[0-9]{1,2})?")
_TO_STANDARD_BASE64: Final = bytes.maketrans(b"-_", b"+/")
_DELIMITERS: Final = re.compile(rb'["{}]|\\.?', re.DOTALL)


def decode_request(message_type: type[Message], data: bytes, max_values: int) -> bytes:
    """Return the encoded message for the first JSON value in `data`. No value means an empty message. Raises `GrpcError`."""
    # The limit bounds the time for which the conversion blocks the event loop.
    if len(data) > max_values and data.count(b",") + data.count(b"{") + data.count(b"[") > max_values:
        raise _invalid("etcdserver: request is too large")
    return message_type(**_convert_message(message_type.DESCRIPTOR, _parse(data), 1)).SerializeToString()


def _invalid(text: str) -> GrpcError:
    return GrpcError(Status.INVALID_ARGUMENT, text)


def _parse(data: bytes) -> object:
    try:
        try:
            return msgspec.json.decode(data)
        except msgspec.DecodeError:
            # Unlike msgspec, etcd ignores what follows the first value.
            return json.JSONDecoder().raw_decode(data.decode().strip() or "{}")[0]
    except (ValueError, RecursionError) as error:
        raise _invalid(f"the request is not valid JSON: {error}") from None


def _convert_message(descriptor: Descriptor, document: object, depth: int) -> dict[str, Any]:
    """Return the arguments for the constructor of a message. Unknown fields and nulls are ignored."""
    if not isinstance(document, dict):
        raise _invalid(f"invalid value for {descriptor.name}, expected a JSON object")
    if depth > _MAX_DEPTH:
        raise _invalid(f"the request has more than {_MAX_DEPTH} levels")
    fields, oneofs = _describe(descriptor)
    arguments = {}
    for key, value in document.items():
        field = fields.get(key)
        if field is None or value is None:
            continue
        convert = field.convert or functools.partial(_convert_message, field.message, depth=depth + 1)
        try:
            arguments[field.name] = [*map(convert, _require(list, value))] if field.is_repeated else convert(value)
        except TypeError, ValueError:
            raise _invalid(f"invalid value for field {key}, expected {field.expected}") from None
    for names in oneofs:
        if len(present := names.intersection(arguments)) > 1:
            raise _invalid(f"{descriptor.name} has the fields {' and '.join(sorted(present))}, expected only one of them")
    return arguments


class _Field(msgspec.Struct, frozen=True):
    """Rules for one field. It has either `convert` or the descriptor of its `message`."""

    name: str
    is_repeated: bool
    convert: _Converter | None
    message: Descriptor
    expected: str


@functools.cache
def _describe(descriptor: Descriptor) -> tuple[dict[str, _Field], list[set[str]]]:
    """Return the fields by both of their names, and the groups of fields that exclude each other."""
    fields = {name: _describe_field(field) for field in descriptor.fields for name in (field.name, field.json_name)}
    return fields, [{field.name for field in oneof.fields} for oneof in descriptor.oneofs]


def _describe_field(field: FieldDescriptor) -> _Field:
    convert, expected = _TYPES[field.type]
    if field.enum_type is not None:
        convert = functools.partial(_to_enum, {value.name: value.number for value in field.enum_type.values})
    if field.is_repeated:
        expected = f"a list in which each item is {expected}"
    return _Field(field.name, field.is_repeated, convert, field.message_type, expected)


def _require(expected: type, value: object) -> Any:
    if type(value) is not expected:
        raise TypeError
    return value


def _to_bytes(value: str) -> bytes:
    """Decode base64 in either alphabet, with or without padding and line breaks."""
    try:
        return a2b_base64(value, strict_mode=True)
    except ValueError:
        data = value.encode().translate(_TO_STANDARD_BASE64, b"\r\n")
        return a2b_base64(data + b"=" * (-len(data) % 4), strict_mode=True)


def _to_integer(allowed: range, value: object) -> int:
    if type(value) is not int:
        if not isinstance(value, str | float) or not _NUMBER.fullmatch(str(value)):
            raise ValueError
        value, denominator = Decimal(str(value)).as_integer_ratio()
        if denominator != 1:
            raise ValueError
    if value not in allowed:
        raise ValueError
    return value


def _to_enum(numbers: dict[str, int], value: object) -> int:
    """Return the number for a name or a number. As in etcd, an unknown name means the default."""
    return numbers.get(value, 0) if isinstance(value, str) else _to_integer(range(-(2**31), 2**31), value)


_TYPES: Final[dict[int, tuple[_Converter | None, str]]] = {
    FieldDescriptor.TYPE_BYTES: (_to_bytes, "a string in base64"),
    FieldDescriptor.TYPE_STRING: (str.encode, "a string"),
    FieldDescriptor.TYPE_BOOL: (functools.partial(_require, bool), "true or false"),
    FieldDescriptor.TYPE_INT64: (functools.partial(_to_integer, range(-(2**63), 2**63)), "a 64-bit integer"),
    FieldDescriptor.TYPE_UINT64: (functools.partial(_to_integer, range(2**64)), "an unsigned 64-bit integer"),
    FieldDescriptor.TYPE_ENUM: (None, "a name or a number"),
    FieldDescriptor.TYPE_MESSAGE: (None, "an object"),
}


class ObjectSplitter:
    """Splitter of a stream into JSON objects, which it does not validate. `rest` is the data after the last one."""

    def __init__(self) -> None:
        self.rest = bytearray()
        self._position = 0
        self._depth = 0
        self._in_string = False

    def split(self, data: bytes) -> Iterator[bytes]:
        """Yield the objects that `data` completes."""
        self.rest += data
        while match := _DELIMITERS.search(self.rest, self._position):
            delimiter = match[0]
            if delimiter == b"\\":
                return  # The escaped character has not arrived yet.
            self._position = match.end()
            if delimiter == b'"':
                self._in_string = not self._in_string
            elif not self._in_string:
                self._depth += 1 if delimiter == b"{" else -1
                if self._depth <= 0:
                    yield bytes(self.rest[: self._position])
                    del self.rest[: self._position]
                    self._position = self._depth = 0
        self._position = len(self.rest)
