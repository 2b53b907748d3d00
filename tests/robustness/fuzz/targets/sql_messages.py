"""PostgreSQL's protocol after the login, and the startup message.

An input consists of messages between separators. Each is a kind and a body; its length is added, unless it begins with `!`.
An input that begins with `=` is one parameter: two bytes for its type, `b` for the binary format, and the value.

- No input causes an exception, and the responses are whole messages.
- The responses are the same however the data is divided into packets.
- An open connection answers `Sync` with `ReadyForQuery`.
- A parameter that is accepted keeps its value when it is written and read again.
"""

import struct
from contextlib import suppress
from typing import Final

from discovery.features.sql.errors import SqlError
from discovery.features.sql.protocol.backend import Backend
from discovery.features.sql.protocol.messages import decode_startup
from discovery.features.sql.protocol.values.registry import create_encoder, decode_parameter, find_declared_type
from tests.features.sql.protocol import wire
from tests.features.sql.protocol.model import KEY, ModelSession, exchange
from tests.features.sql.protocol.samples import DECLARED, VALID
from tests.robustness.fuzz.target import SEPARATOR, Target


def _respond(pieces: list[bytes]) -> tuple[bytes, bool]:
    backend = Backend(ModelSession())
    return backend.start(KEY) + exchange(backend, *pieces), backend.is_closed


def _check_value(number: int, data: bytes, is_binary: bool) -> None:
    try:
        sql_type = find_declared_type(number)
        if sql_type is None:
            return
        value = decode_parameter(number, data, is_binary)
    except SqlError:
        return
    for binary in (False, True):
        encode = create_encoder(sql_type, binary)
        assert encode(decode_parameter(sql_type, encode(value), binary)) == encode(value)


def _check(data: bytes) -> None:
    parts = [part for part in data.split(SEPARATOR) if part]
    for part in parts:
        with suppress(SqlError):
            decode_startup(part)
    if data[:1] == b"=":
        _check_value(int.from_bytes(data[1:3]), data[4:], data[3:4] == b"b")
        return
    stream = b"".join(part[1:] if part[:1] == b"!" else wire.encode(part[:1], part[1:]) for part in parts) + wire.SYNC
    output, is_closed = _respond([stream])
    assert _respond([stream[start : start + 13] for start in range(0, len(stream), 13)]) == (output, is_closed)
    responses = wire.split(output)
    assert is_closed or responses[-1][0] == b"Z" or any(part[:1] == b"!" for part in parts)


def _join(*messages: bytes) -> bytes:
    return SEPARATOR.join(kind + body for kind, body in wire.split(b"".join(messages)))


def _list_value_examples() -> dict[str, bytes]:
    examples = {}
    for number, texts in (VALID | DECLARED).items():
        text = max(texts, key=len).encode()
        examples[f"text_{number}"] = struct.pack("!cHc", b"=", number, b"t") + text
        if number in VALID and (sql_type := find_declared_type(number)):
            packed = create_encoder(sql_type, True)(decode_parameter(number, text, False))
            examples[f"binary_{number}"] = struct.pack("!cHc", b"=", number, b"b") + packed
    return examples


FLOWS: Final = {
    "simple": _join(*map(wire.query, ("begin; rows 3; notify a", "set b", "wrong", "rollback", ""))),
    "extended": _join(
        wire.parse("echo", "s", [23, 0, 1009, 1184]),
        wire.describe("Ss"),
        wire.bind(b"\0\0\0\1", None, b'{a,"b"}', b"2024-01-02 03:04:05+01", statement="s", formats=[1, 0, 0, 0], results=[1]),
        wire.describe("P"),
        wire.execute(),
        wire.SYNC,
        wire.query("deallocate s"),
    ),
    "cursor": _join(
        wire.run("begin"),
        wire.parse("rows 5"),
        wire.bind(portal="p"),
        wire.execute("p", 2),
        wire.FLUSH,
        wire.SYNC,
        wire.execute("p"),
        wire.close("Pp"),
        wire.run("commit"),
    ),
    "startup": b"\0\3\0\2user\0u\0_pq_.a\0b\0\0",
}
TARGET = Target(_check, FLOWS | _list_value_examples(), words=(SEPARATOR, b"\xff\xff\xff\xff", b"echo", b"NULL"), max_bytes=1024)
