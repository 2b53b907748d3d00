"""Texts, bytes, JSON, UUIDs and truth values."""

import re
import struct
from typing import Final

import msgspec

from ...errors import SqlError, State
from ..messages import decode_text, encode_text
from .codec import Codec

_TRUTH: Final = {
    **dict.fromkeys(("t", "tr", "tru", "true", "y", "ye", "yes", "on", "1"), True),
    **dict.fromkeys(("f", "fa", "fal", "fals", "false", "n", "no", "of", "off", "0"), False),
}
_BYTE_ESCAPE: Final = re.compile(rb"\\(\\|[0-3][0-7][0-7])?")
_JSONB_VERSION: Final = b"\x01"


def unpack_text(data: bytes) -> str:
    """Decode a parameter. Raise `SqlError` if it is not UTF-8, or contains NUL."""
    if 0 in data:
        raise SqlError(State.CHARACTER_NOT_IN_REPERTOIRE, 'invalid byte sequence for encoding "UTF8": 0x00')
    return decode_text(data)


def _parse_bool(text: str) -> bool:
    if (value := _TRUTH.get(text.strip().lower())) is None:
        raise ValueError
    return value


def _unescape_byte(match: re.Match[bytes]) -> bytes:
    if not match[1]:
        raise ValueError
    return b"\\" if match[1] == b"\\" else bytes([int(match[1], 8)])


def _parse_bytea(text: str) -> bytes:
    return bytes.fromhex(text[2:]) if text.startswith("\\x") else _BYTE_ESCAPE.sub(_unescape_byte, text.encode())


def _parse_json(text: str) -> str:
    try:
        msgspec.json.decode(text, type=msgspec.Raw)
    except msgspec.DecodeError:
        raise ValueError from None
    return text


def _unpack_jsonb(data: bytes) -> str:
    if not data.startswith(_JSONB_VERSION):
        raise ValueError
    return _parse_json(unpack_text(data[1:]))


def _pack_uuid(text: str) -> bytes:
    return bytes.fromhex(text.strip("{}").replace("-", ""))


def _unpack_uuid(data: bytes) -> str:
    if len(data) != 16:
        raise ValueError
    return "-".join(part.hex() for part in struct.unpack("4s2s2s2s6s", data))


BOOL: Final = Codec(
    "boolean", lambda value: "t" if value else "f", _parse_bool, struct.Struct("?").pack, lambda data: struct.unpack("?", data)[0]
)
BYTEA: Final = Codec("bytea", lambda value: f"\\x{value.hex()}", _parse_bytea, bytes, bytes)
TEXT: Final = Codec("text", str, str, encode_text, unpack_text)
JSON: Final = Codec("json", str, _parse_json, encode_text, lambda data: _parse_json(unpack_text(data)))
JSONB: Final = Codec("jsonb", str, _parse_json, lambda text: _JSONB_VERSION + encode_text(text), _unpack_jsonb)
UUID: Final = Codec("uuid", str, lambda text: _unpack_uuid(_pack_uuid(text)), _pack_uuid, _unpack_uuid)
