"""The client's side of the protocol, written without the code that it tests."""

import socket
import struct
from collections.abc import Sequence

Message = tuple[bytes, bytes]
"""Kind and body."""
FIVE = "SELECT n FROM generate_series(1, 5) AS n"
WRONG = "SELECT * FROM missing"


def encode(kind: bytes, body: bytes = b"") -> bytes:
    return kind + struct.pack("!i", len(body) + 4) + body


def _pack_list(layout: str, values: Sequence[int]) -> bytes:
    return struct.pack(f"!H{len(values)}{layout}", len(values), *values)


SYNC = encode(b"S")
FLUSH = encode(b"H")


def query(text: str) -> bytes:
    return encode(b"Q", f"{text}\0".encode())


def parse(text: str, name: str = "", types: Sequence[int] = ()) -> bytes:
    return encode(b"P", f"{name}\0{text}\0".encode() + _pack_list("I", types))


def bind(
    *values: bytes | None, statement: str = "", portal: str = "", formats: Sequence[int] = (), results: Sequence[int] = ()
) -> bytes:
    packed = b"".join(struct.pack("!i", -1) if value is None else struct.pack("!i", len(value)) + value for value in values)
    names = f"{portal}\0{statement}\0".encode()
    return encode(b"B", names + _pack_list("H", formats) + struct.pack("!H", len(values)) + packed + _pack_list("H", results))


def describe(target: str) -> bytes:
    """Return `Describe` for `S` or `P`, followed by a name."""
    return encode(b"D", f"{target}\0".encode())


def close(target: str) -> bytes:
    return encode(b"C", f"{target}\0".encode())


def execute(portal: str = "", max_rows: int = 0) -> bytes:
    return encode(b"E", f"{portal}\0".encode() + struct.pack("!i", max_rows))


def run(text: str) -> bytes:
    return parse(text) + bind() + execute()


def split(data: bytes) -> list[Message]:
    found = []
    offset = 0
    while offset < len(data):
        end = offset + 1 + struct.unpack_from("!i", data, offset + 1)[0]
        assert offset + 5 <= end <= len(data)
        found.append((data[offset : offset + 1], data[offset + 5 : end]))
        offset = end
    return found


def summarize(data: bytes) -> list[str]:
    """Return each message as text. Errors and notices are reduced to their severity and SQLSTATE."""
    summaries = []
    for kind, body in split(data):
        if kind in b"EN":
            fields = {field[:1]: field[1:].decode() for field in body.split(b"\0")}
            summaries.append(f"{fields[b'S']} {fields[b'C']}")
        else:
            summaries.append((kind + body).decode("latin-1").rstrip("\0"))
    return summaries


def converse(host: str, port: int, database: str, data: bytes) -> list[str]:
    """Log in, send `data`, and return the responses to it."""
    startup = b"\0\3\0\0user\0postgres\0database\0" + database.encode() + b"\0\0"
    with socket.create_connection((host, port)) as connection, connection.makefile("rb") as reader:
        connection.sendall(struct.pack("!i", len(startup) + 4) + startup + data + encode(b"X"))
        responses = summarize(reader.read())
    return responses[responses.index("ZI") + 1 :]
