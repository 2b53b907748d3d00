"""Client of gRPC that can send what real ones do not, and that waits in virtual time."""

import gzip
import socket
from collections import defaultdict
from collections.abc import Iterator
from contextlib import suppress
from itertools import count
from typing import Final

import hpack

from discovery.wire.grpc import MESSAGE_PREFIX, Status
from discovery.wire.http2 import frames
from discovery.wire.http2.frames import DATA, END_HEADERS, HEAD_BYTES, HEADERS, MAX_31_BITS, encode_frame
from discovery.wire.http2.headers import encode_header
from tests.framework.agents import Agent, current_back_end

GRPC_PORT: Final = 8502
SERVER_PORT: Final = 8300
_GRPC_TYPE: Final = b"\x08"


class Connection:
    """HTTP/2 connection. It ignores the server's windows, so a request should compress well.

    `opened` is a socket to use instead of a new one, such as one with TLS.
    """

    def __init__(
        self, agent: Agent, port: int = GRPC_PORT, *, keeps_data: bool = False, opened: socket.socket | None = None
    ) -> None:
        self.is_closed = False
        self.results: dict[int, tuple[Status, str]] = {}
        self.received_bytes: dict[int, int] = defaultdict(int)
        self.data: dict[int, bytearray] = defaultdict(bytearray)
        """Messages of each stream, if `keeps_data` is set."""
        self._keeps_data = keeps_data
        self._socket = opened or socket.create_connection((agent.address, port), 10)
        self._ids = count(1, 2)
        self._input = b""
        self._decoder = hpack.Decoder()
        window = encode_frame(frames.SETTINGS, 0, 0, frames.SETTING.pack(frames.INITIAL_WINDOW_SIZE, MAX_31_BITS))
        window += encode_frame(frames.WINDOW_UPDATE, 0, 0, (2**30).to_bytes(4))
        self._write((_GRPC_TYPE if port == SERVER_PORT else b"") + frames.PREFACE + window)

    def close(self) -> None:
        self._socket.close()

    def open(self, path: str, headers: dict[str, str]) -> int:
        """Start a call, and return the number of its stream."""
        common = {":method": "POST", ":path": path, "content-type": "application/grpc", "grpc-encoding": "gzip"}
        block = b"".join(encode_header(name.encode(), value.encode()) for name, value in (common | headers).items())
        self._write(encode_frame(HEADERS, END_HEADERS, stream := next(self._ids), block))
        return stream

    def send(self, stream: int, data: bytes) -> None:
        """Send results of `pack`."""
        for start in range(0, len(data), frames.DEFAULT_FRAME_BYTES):
            if stream not in self.results:
                self._write(encode_frame(DATA, 0, stream, data[start : start + frames.DEFAULT_FRAME_BYTES]))
            if start % (2 * frames.DEFAULT_FRAME_BYTES):
                self.wait(0.001)

    def ping(self) -> None:
        self._write(encode_frame(frames.PING, 0, 0, bytes(8)))

    def wait(self, seconds: float = 0.1) -> None:
        """Let the agent work, and read what it has sent."""
        current_back_end().sleep(seconds)
        self._socket.settimeout(0.001)
        with suppress(TimeoutError):
            while not self.is_closed:
                try:
                    data = self._socket.recv(2**16)
                except ConnectionError:
                    data = b""
                self.is_closed = not data
                self._read_frames(data)
        self._socket.settimeout(10)

    def _read_frames(self, data: bytes) -> None:
        self._input += data
        while len(self._input) >= (end := HEAD_BYTES + int.from_bytes(self._input[:3])):
            kind, stream, payload = self._input[3], int.from_bytes(self._input[5:HEAD_BYTES]), self._input[HEAD_BYTES:end]
            self._input = self._input[end:]
            if kind == DATA:
                self.received_bytes[stream] += len(payload)
                if self._keeps_data:
                    self.data[stream] += payload
            elif kind == HEADERS and b"grpc-status" in (headers := dict(self._decoder.decode(payload, raw=True))):
                self.results[stream] = Status(int(headers[b"grpc-status"])), headers.get(b"grpc-message", b"").decode()

    def _write(self, data: bytes) -> None:
        try:
            self._socket.sendall(data)
        except ConnectionError:
            self.is_closed = True


def pack(message: bytes) -> bytes:
    """Return a message with its prefix, and compressed unless it fits into one frame."""
    is_long = len(message) + MESSAGE_PREFIX.size > frames.DEFAULT_FRAME_BYTES
    data = gzip.compress(message, 3) if is_long else message
    return MESSAGE_PREFIX.pack(is_long, len(data)) + data


def take_messages(data: bytearray) -> Iterator[bytes]:
    """Remove the complete messages from the data of a stream, and yield them."""
    while len(data) >= MESSAGE_PREFIX.size and len(data) >= (end := MESSAGE_PREFIX.size + MESSAGE_PREFIX.unpack_from(data)[1]):
        message = bytes(data[MESSAGE_PREFIX.size : end])
        del data[:end]
        yield message
