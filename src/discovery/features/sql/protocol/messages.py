"""Encoding and decoding of messages. Source: PostgreSQL 15, section 55.7, "Message Formats".

All functions and methods that decode raise `SqlError` for invalid data.
"""

import struct
from collections.abc import Mapping, Sequence
from typing import Final, NamedTuple

from ..errors import SqlError, State
from ..types import Column, SqlType

MAX_LOGIN_MESSAGE_BYTES: Final = 10_000
MAX_MESSAGE_BYTES: Final = 1 << 20
LENGTH_BYTES: Final = 4
HEADER_BYTES: Final = 5
"""Kind and length. Only the first messages of a connection, up to the startup message, have no kind."""

PASSWORD: Final = b"p"
TERMINATE: Final = b"X"

_CANCEL_CODE: Final = 80877102
_SSL_CODE: Final = 80877103
_GSS_CODE: Final = 80877104
_EXTENSION_PREFIX: Final = "_pq_."
_TYPE_BYTES: Final = {
    SqlType.BOOL: 1, SqlType.INT2: 2, SqlType.INT4: 4, SqlType.INT8: 8, SqlType.FLOAT4: 4, SqlType.FLOAT8: 8, SqlType.DATE: 4,
    SqlType.TIMESTAMP: 8, SqlType.TIMESTAMPTZ: 8, SqlType.INTERVAL: 16,
}  # fmt: skip


class BackendKey(NamedTuple):
    """Identity of a connection, which a cancel request must repeat."""

    process_id: int
    """Positive, and below 2**31."""
    secret: bytes
    """Four bytes."""


class SslRequest(NamedTuple):
    """Request for TLS. The response is the single byte `S` or `N`."""


class GssRequest(NamedTuple):
    """Request for encryption with GSSAPI. The response is the single byte `N`."""


class CancelRequest(NamedTuple):
    key: BackendKey


class Startup(NamedTuple):
    parameters: Mapping[str, str]
    """`user`, `database`, `options` and settings such as `application_name`."""
    negotiation: bytes
    """`NegotiateProtocolVersion`, which must be the first response. Empty if the client asked for plain 3.0."""


def violation(message: str) -> SqlError:
    return SqlError(State.PROTOCOL_VIOLATION, message)


def decode_text(data: bytes) -> str:
    try:
        return data.decode()
    except UnicodeDecodeError as error:
        raise SqlError(
            State.CHARACTER_NOT_IN_REPERTOIRE, f'invalid byte sequence for encoding "UTF8": 0x{data[error.start]:02x}'
        ) from None


def encode_text(text: str) -> bytes:
    """Return valid UTF-8 without NUL. PostgreSQL's texts have none, so clients in C would silently cut the text there."""
    return text.replace("\0", "\N{REPLACEMENT CHARACTER}").encode(errors="replace")


class Fields:
    """Reader of the fields of a message."""

    def __init__(self, body: bytes) -> None:
        self._body = body
        self._offset = 0

    def read_bytes(self, count: int) -> bytes:
        if not 0 <= count <= len(self._body) - self._offset:
            raise violation("insufficient data left in message")
        self._offset += count
        return self._body[self._offset - count : self._offset]

    def read_count(self) -> int:
        """Return an integer of 16 bits without a sign."""
        return int.from_bytes(self.read_bytes(2))

    def read_int32(self) -> int:
        return int.from_bytes(self.read_bytes(4), signed=True)

    def read_string(self) -> str:
        end = self._body.find(0, self._offset)
        if end < 0:
            raise violation("invalid string in message")
        return decode_text(self.read_bytes(end + 1 - self._offset)[:-1])

    def read_value(self) -> bytes | None:
        """Return the bytes after a length, or None for NULL."""
        length = self.read_int32()
        return None if length == -1 else self.read_bytes(length)

    def require_end(self) -> None:
        if self._offset != len(self._body):
            raise violation("invalid message format")


# Messages of the client


def decode_length(field: bytes, max_bytes: int) -> int:
    """Return the number of bytes that follow the four bytes of a length."""
    length = int.from_bytes(field) - LENGTH_BYTES
    if length < 0:
        raise violation("invalid message length")
    if length > max_bytes:
        raise SqlError(State.PROGRAM_LIMIT_EXCEEDED, f"the message has {length} bytes, and the limit is {max_bytes}")
    return length


def decode_startup(body: bytes) -> Startup | SslRequest | GssRequest | CancelRequest:
    """Decode a message without a kind. `body` follows the length."""
    fields = Fields(body)
    code = fields.read_int32()
    if code == _CANCEL_CODE:
        return CancelRequest(BackendKey(fields.read_int32(), body[8:]))
    if code in (_SSL_CODE, _GSS_CODE):
        fields.require_end()
        return SslRequest() if code == _SSL_CODE else GssRequest()
    major, minor = divmod(code, 1 << 16)
    if major != 3:
        raise SqlError(State.FEATURE_NOT_SUPPORTED, f"unsupported frontend protocol {major}.{minor}: server supports 3.0 to 3.0")
    parameters = {}
    while name := fields.read_string():
        parameters[name] = fields.read_string()
    fields.require_end()
    extensions = [name for name in parameters if name.startswith(_EXTENSION_PREFIX)]
    negotiation = _encode(b"v", struct.pack("!ii", 3 << 16, len(extensions)), *map(_encode_string, extensions))
    return Startup(
        {name: value for name, value in parameters.items() if not name.startswith(_EXTENSION_PREFIX)},
        negotiation if minor or extensions else b"",
    )


def decode_string(body: bytes) -> str:
    """Decode a message that consists of one text: a password or a simple query."""
    fields = Fields(body)
    text = fields.read_string()
    fields.require_end()
    return text


class Parse(NamedTuple):
    name: str
    text: str
    type_numbers: Sequence[int]
    """Declared types of the first parameters. 0 leaves the choice to the server."""


def decode_parse(body: bytes) -> Parse:
    fields = Fields(body)
    message = Parse(fields.read_string(), fields.read_string(), [fields.read_int32() for _ in range(fields.read_count())])
    fields.require_end()
    return message


class Bind(NamedTuple):
    portal: str
    statement: str
    parameter_formats: Sequence[int]
    parameters: Sequence[bytes | None]
    result_formats: Sequence[int]


def decode_bind(body: bytes) -> Bind:
    fields = Fields(body)
    message = Bind(
        fields.read_string(),
        fields.read_string(),
        [fields.read_count() for _ in range(fields.read_count())],
        [fields.read_value() for _ in range(fields.read_count())],
        [fields.read_count() for _ in range(fields.read_count())],
    )
    fields.require_end()
    return message


def expand_formats(codes: Sequence[int], count: int, subject: str) -> list[bool]:
    """Return for each of `count` values whether it is binary. No code means text, and one code applies to all values."""
    if unknown := set(codes) - {0, 1}:
        raise SqlError(State.INVALID_PARAMETER_VALUE, f"unsupported format code: {min(unknown)}")
    if len(codes) <= 1:
        return [any(codes)] * count
    if len(codes) != count:
        raise violation(f"bind message has {len(codes)} formats for {count} {subject}")
    return [bool(code) for code in codes]


class Target(NamedTuple):
    """Subject of `Describe` or `Close`."""

    is_portal: bool
    name: str


def decode_target(body: bytes) -> Target:
    if body[:1] not in (b"S", b"P"):
        raise violation("invalid message subtype: expected S for a statement or P for a portal")
    return Target(body[:1] == b"P", decode_string(body[1:]))


class Execute(NamedTuple):
    portal: str
    max_rows: int
    """0 means all."""


def decode_execute(body: bytes) -> Execute:
    fields = Fields(body)
    message = Execute(fields.read_string(), max(fields.read_int32(), 0))
    fields.require_end()
    return message


# Messages of the server


def _encode(kind: bytes, *fields: bytes) -> bytes:
    body = b"".join(fields)
    return kind + (len(body) + LENGTH_BYTES).to_bytes(4) + body


def _encode_string(text: str) -> bytes:
    return encode_text(text) + b"\0"


AUTHENTICATION_OK: Final = _encode(b"R", (0).to_bytes(4))
AUTHENTICATION_CLEARTEXT_PASSWORD: Final = _encode(b"R", (3).to_bytes(4))
PARSE_COMPLETE: Final = _encode(b"1")
BIND_COMPLETE: Final = _encode(b"2")
CLOSE_COMPLETE: Final = _encode(b"3")
NO_DATA: Final = _encode(b"n")
PORTAL_SUSPENDED: Final = _encode(b"s")
EMPTY_QUERY_RESPONSE: Final = _encode(b"I")
COPY_DONE: Final = _encode(b"c")


def _encode_report(kind: bytes, severity: str, state: State, message: str, hint: str = "") -> bytes:
    fields = {"S": severity, "V": severity, "C": state, "M": message, "H": hint}
    return _encode(kind, *(_encode_string(code + text) for code, text in fields.items() if text), b"\0")


def encode_error(error: SqlError, *, fatal: bool = False) -> bytes:
    """Return `ErrorResponse`. `fatal` announces that the server closes the connection."""
    return _encode_report(b"E", "FATAL" if fatal else "ERROR", error.state, error.message, error.hint)


def encode_warning(message: str) -> bytes:
    return _encode_report(b"N", "WARNING", State.WARNING, message)


def encode_backend_key(key: BackendKey) -> bytes:
    return _encode(b"K", key.process_id.to_bytes(4), key.secret)


def encode_parameter_status(name: str, value: str) -> bytes:
    return _encode(b"S", _encode_string(name), _encode_string(value))


def encode_ready(status: str) -> bytes:
    return _encode(b"Z", status.encode())


def encode_notification(channel: str, payload: str) -> bytes:
    """Return `NotificationResponse`. The sender is process 0, because clients may ignore what their own process sent."""
    return _encode(b"A", bytes(4), _encode_string(channel), _encode_string(payload))


def encode_parameter_description(type_numbers: Sequence[int]) -> bytes:
    return _encode(b"t", struct.pack(f"!H{len(type_numbers)}i", len(type_numbers), *type_numbers))


def encode_row_description(columns: Sequence[Column], is_binary: Sequence[bool]) -> bytes:
    fields = (
        _encode_string(column.name) + struct.pack("!ihihih", 0, 0, column.type, _TYPE_BYTES.get(column.type, -1), -1, binary)
        for column, binary in zip(columns, is_binary, strict=True)
    )
    return _encode(b"T", len(columns).to_bytes(2), *fields)


def encode_value(value: bytes | None) -> bytes:
    """Return a value with its length, as rows and binary arrays contain it."""
    return b"\xff\xff\xff\xff" if value is None else len(value).to_bytes(4) + value


def encode_row(values: Sequence[bytes | None]) -> bytes:
    return _encode(b"D", len(values).to_bytes(2), *map(encode_value, values))


def encode_copy_out_response(column_count: int, is_binary: bool) -> bytes:
    return _encode(b"H", bytes([is_binary]), column_count.to_bytes(2), is_binary.to_bytes(2) * column_count)


def encode_copy_data(*parts: bytes) -> bytes:
    return _encode(b"d", *parts)


def encode_command_complete(tag: str) -> bytes:
    return _encode(b"C", _encode_string(tag))
