"""Arrays with one dimension, whose first index is 1. Source: PostgreSQL 15, section 8.15.6, "Array Input and Output Syntax"."""

import re
import struct
from collections.abc import Sequence
from functools import partial
from typing import Final

from ...errors import SqlError, State
from ..messages import Fields, encode_value
from .codec import Codec

_SPACE: Final = " \t\n\r\v\f"
_NEEDS_QUOTES: Final = re.compile(r'[{},"\\\s]|\A(?:null)?\Z', re.IGNORECASE | re.ASCII)
_ELEMENT: Final = re.compile(
    r'\s*+(?:"(?P<quoted>(?:[^"\\]++|\\.)*+)"|(?P<plain>(?:\s*+(?:[^{},"\\\s]++|\\.))++))\s*+,', re.DOTALL | re.ASCII
)
_ESCAPE: Final = re.compile(r"\\(.)", re.DOTALL)


def _refuse_dimensions() -> SqlError:
    return SqlError(State.FEATURE_NOT_SUPPORTED, "only arrays with one dimension that begin at index 1 are supported")


def _quote(text: str) -> str:
    return '"' + text.replace("\\", "\\\\").replace('"', '\\"') + '"' if _NEEDS_QUOTES.search(text) else text


def _format(element: Codec, values: Sequence[object]) -> str:
    return "{" + ",".join("NULL" if value is None else _quote(element.format(value)) for value in values) + "}"


def _parse(element: Codec, text: str) -> list[object]:
    text = text.strip(_SPACE)
    if text.startswith(("[", "{{")):
        raise _refuse_dimensions()
    if not (text.startswith("{") and text.endswith("}")):
        raise ValueError
    content = f"{text[1:-1]}," if text[1:-1].strip(_SPACE) else ""
    values: list[object] = []
    offset = 0
    while offset < len(content):
        if not (match := _ELEMENT.match(content, offset)):
            raise ValueError
        offset = match.end()
        plain = match["plain"] or ""
        values.append(None if plain.lower() == "null" else element.parse(_ESCAPE.sub(r"\1", plain or match["quoted"])))
    return values


def _pack(element: Codec, element_number: int, values: Sequence[object]) -> bytes:
    if not values:
        return struct.pack("!iii", 0, 0, element_number)
    header = struct.pack("!iiiii", 1, None in values, element_number, len(values), 1)
    return header + b"".join(encode_value(None if value is None else element.pack(value)) for value in values)


def _unpack(element: Codec, element_number: int, data: bytes) -> list[object]:
    fields = Fields(data)
    dimensions = fields.read_int32()
    _has_nulls = fields.read_int32()
    number = fields.read_int32()
    if number != element_number:
        raise ValueError
    count, first_index = (fields.read_int32(), fields.read_int32()) if dimensions else (0, 1)
    if dimensions not in (0, 1) or (count and first_index != 1):
        raise _refuse_dimensions()
    values = [fields.read_value() for _ in range(count)]
    fields.require_end()
    return [None if value is None else element.unpack(value) for value in values]


def create_array(element: Codec, element_number: int) -> Codec:
    return Codec(
        f"{element.name}[]",
        partial(_format, element),
        partial(_parse, element),
        partial(_pack, element, element_number),
        partial(_unpack, element, element_number),
    )
