"""Conversion of responses from protobuf to JSON. Sources: the protobuf guides "ProtoJSON Format" and "Encoding"."""

import functools
from collections.abc import Callable, Iterator
from itertools import groupby
from operator import itemgetter
from typing import Any, Final, cast

import msgspec
from google.protobuf.descriptor import FieldDescriptor

from discovery.features.etcd.api import messages
from discovery.features.etcd.api.messages import Message
from discovery.wire.protobuf import split_fields

MAX_STEP_BYTES: Final = 8 * 1024
"""Size of a message up to which it is converted at once."""
_encode: Final = msgspec.json.Encoder().encode


def _encode_message(message_type: type[Message], data: bytes | memoryview) -> bytes:
    return _encode(_to_document(message_type.FromString(data)))


encode_response: Final = cast(Callable[[type[Message], bytes], bytes], functools.lru_cache(maxsize=64)(_encode_message))
"""Return the JSON for a short encoded message. Readers and watchers of the same key share the result."""


def _to_document(message: Message) -> dict[str, Any]:
    document = {}
    for field, value in message.ListFields():
        name, convert = _FIELDS[field]
        document[name] = convert(value) if convert else value
    return document


def _find_converter(field: FieldDescriptor) -> Callable[[Any], Any] | None:
    """Return the function that prepares the field's value for msgspec, if it needs one."""
    if field.message_type is not None:
        return (lambda items: [*map(_to_document, items[:])]) if field.is_repeated else _to_document
    if field.is_repeated:
        return list  # Responses have no lists of numbers.
    if field.enum_type is not None:
        names = {value.number: value.name for value in field.enum_type.values}
        return lambda number: names.get(number, number)
    return repr if field.type in (field.TYPE_INT64, field.TYPE_UINT64) else None


_FIELDS: Final = {
    field: (field.name, _find_converter(field))
    for message in messages.ResponseHeader.DESCRIPTOR.file.message_types_by_name.values()
    for field in message.fields
}


def encode_in_parts(message_type: type[Message], data: memoryview) -> Iterator[bytes]:
    """Yield the JSON for an encoded message of any size, without parsing it as a whole. The items of a list must be adjacent."""
    if len(data) <= MAX_STEP_BYTES:
        yield _encode_message(message_type, data)
        return
    yield b"{"
    separator = b""
    for number, records in groupby(_split_records(data), itemgetter(0)):
        field = message_type.DESCRIPTOR.fields_by_number[number]
        if field.message_type is not None or field.is_repeated:
            yield b'%b"%b":' % (separator, field.name.encode())
            yield from _encode_values(field, map(itemgetter(2), records))
        elif document := _to_document(message_type.FromString(b"".join(map(itemgetter(1), records)))):
            yield separator + _encode(document)[1:-1]
        else:
            continue
        separator = b","
    yield b"}"


def _encode_values(field: FieldDescriptor, payloads: Iterator[memoryview]) -> Iterator[bytes]:
    """Yield the JSON for a message, or for a list of messages, strings or bytes."""
    message_type = field.message_type and getattr(messages, field.message_type.name)
    separator, end = (b"[", b"]") if field.is_repeated else (b"", b"")
    for payload in payloads:
        yield separator
        separator = b","
        if message_type is not None:
            yield from encode_in_parts(message_type, payload)
        else:
            yield _encode(payload if field.type == field.TYPE_BYTES else str(payload, "utf-8"))
    yield end


def _split_records(data: memoryview) -> Iterator[tuple[int, memoryview, memoryview]]:
    """Yield the field number, all bytes, and the payload of each record."""
    start = 0
    for number, _, position, end in split_fields(data):
        yield number, data[start:end], data[position:end]
        start = end
