"""Client that sends the messages of a login one by one, also in a wrong order."""

import socket
import ssl
import struct
from typing import Self

from tests.framework.features.sql.agents import SqlAgent

SSL_REQUEST = struct.pack("!ii", 8, 80877103)
GSS_REQUEST = struct.pack("!ii", 8, 80877104)
_PARAMETERS = b"user\0test\0database\0discovery\0\0"
STARTUP = struct.pack("!ii", 8 + len(_PARAMETERS), 3 << 16) + _PARAMETERS


def encode(kind: bytes, text: str) -> bytes:
    return encode_body(kind, text.encode() + b"\0")


def encode_body(kind: bytes, body: bytes) -> bytes:
    return kind + struct.pack("!i", 4 + len(body)) + body


def encode_execute(portal: str, max_rows: int) -> bytes:
    """Return `Execute` and `Sync`."""
    return encode_body(b"E", portal.encode() + b"\0" + struct.pack("!i", max_rows)) + encode_body(b"S", b"")


def find_state(messages: dict[bytes, bytes]) -> str:
    """Return the SQLSTATE of the error among `messages`, or an empty text."""
    return next((field[1:].decode() for field in messages.get(b"E", b"").split(b"\0") if field.startswith(b"C")), "")


class RawClient:
    def __init__(self, agent: SqlAgent, source: str = "127.0.0.1") -> None:
        self.socket = socket.create_connection((agent.address, agent.port), timeout=120, source_address=(source, 0))

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.socket.close()

    def start_tls(self) -> bytes:
        """Start TLS without any verification, and return the agent's certificate in DER."""
        self.socket.sendall(SSL_REQUEST)
        assert self.socket.recv(1) == b"S"
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
        self.socket = encrypted = context.wrap_socket(self.socket)
        return encrypted.getpeercert(binary_form=True) or b""

    def log_in(self, token: str) -> dict[bytes, bytes]:
        self.start_tls()
        return self.exchange(STARTUP + encode(b"p", token))

    def exchange(self, data: bytes) -> dict[bytes, bytes]:
        """Send bytes, and return the last body of each kind of message up to `ReadyForQuery` or a fatal error."""
        self.socket.sendall(data)
        found: dict[bytes, bytes] = {}
        while b"Z" not in found and b"FATAL" not in found.get(b"E", b"") and (kind := self._read(1)):
            found[kind] = self._read(int.from_bytes(self._read(4)) - 4)
        return found

    def _read(self, count: int) -> bytes:
        data = b""
        while len(data) < count and (received := self.socket.recv(count - len(data))):
            data += received
        return data
