"""HTTP and DNS clients. Sending and receiving are separate steps, so that one thread can keep many requests in flight."""

import json
import socket
import struct
from typing import Any, Self

from tests.framework.agents import DNS_PORT, HTTP_PORT

from .data import APPLICATION_TOKEN

A, PTR, SRV = 1, 12, 33
_NXDOMAIN, _POINTER = 3, 0xC0


class WrongAnswer(ValueError):
    """Response with an unexpected status or content."""


def expect(found: object, wanted: object) -> None:
    """Raise `WrongAnswer` if the values differ."""
    if found != wanted:
        raise WrongAnswer(f"got {found!r:.300}, expected {wanted!r:.300}")


class Connection:
    """HTTP connection that stays open. `headers` are those of the last response, in lowercase."""

    def __init__(self, host: str) -> None:
        self.headers: dict[str, str] = {}
        self._socket = socket.create_connection((host, HTTP_PORT), timeout=60)
        self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._file = self._socket.makefile("rb")
        self._request = ""
        self._expected_status = 0

    def send(self, method: str, path: str, body: object = None, token: str = APPLICATION_TOKEN, status: int = 200) -> Self:
        """Send a request whose response must have `status`."""
        data = body if isinstance(body, bytes | None) else json.dumps(body).encode()
        length = f"Content-Length: {len(data or b'')}\r\n" if method != "GET" else ""
        self._request = f"{method} {path}"
        self._expected_status = status
        head = f"{self._request} HTTP/1.1\r\nHost: agent\r\nX-Consul-Token: {token}\r\n{length}\r\n"
        self._socket.sendall(head.encode() + (data or b""))
        return self

    def receive(self) -> Any:
        """Return the body, decoded if it is JSON. Raises `WrongAnswer` and `OSError`."""
        status = self._file.readline()
        if not status:
            raise ConnectionError(f"{self._request}: the connection was closed")
        self.headers = {}
        while line := self._file.readline().strip():
            name, _, value = line.decode().lower().partition(":")
            self.headers[name] = value.strip()
        data = self._file.read(int(self.headers.get("content-length", 0)))
        while "transfer-encoding" in self.headers and (chunk := self._file.read(int(self._file.readline(), 16) + 2)[:-2]):
            data += chunk
        if int(status.split()[1]) != self._expected_status:
            raise WrongAnswer(f"{self._request}: {status.decode().strip()} {data[:200]!r}")
        return json.loads(data) if data and "json" in self.headers.get("content-type", "") else data

    def close(self) -> None:
        self._file.close()
        self._socket.close()


class Resolver:
    """DNS client over UDP. It does not use dnslib, whose CPU time would slow the agents on a small machine."""

    def __init__(self, host: str) -> None:
        self._socket = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
        self._socket.settimeout(10)
        self._socket.connect((host, DNS_PORT))
        self._query = b""

    def send(self, name: str, kind: int) -> Self:
        labels = b"".join(bytes([len(label)]) + label.encode() for label in name.split("."))
        self._query = struct.pack(">6H", 7, 0x0100, 1, 0, 0, 0) + labels + struct.pack(">BHH", 0, kind, 1)
        self._socket.send(self._query)
        return self

    def receive(self) -> str | list[Any]:
        """Return "NXDOMAIN", or the sorted answers: the address of an A record, the port of SRV, the first label of PTR."""
        data = self._socket.recv(65535)
        _, flags, _, count = struct.unpack_from(">4H", data)
        if code := flags & 15:
            return "NXDOMAIN" if code == _NXDOMAIN else f"response code {code}"
        answers = []
        position = len(self._query)
        for _ in range(count):
            while 0 < data[position] < _POINTER:
                position += data[position] + 1
            position += 2 if data[position] else 1
            kind, _, _, length = struct.unpack_from(">HHIH", data, position)
            position += 10 + length
            answers.append(_decode_answer(kind, data[position - length : position]))
        return sorted(answers)

    def close(self) -> None:
        self._socket.close()


def _decode_answer(kind: int, data: bytes) -> Any:
    if kind == A:
        return socket.inet_ntoa(data)
    return int.from_bytes(data[4:6]) if kind == SRV else data[1 : data[0] + 1]
