"""Connections that transfer frames. A frame is its length in four bytes (big-endian), and as many bytes of data."""

import logging
import struct
from abc import ABC, abstractmethod
from typing import Final

from discovery.telemetry.rate_limited_log import RateLimitedLog
from discovery.transport.connection import WRITE_TIMEOUT_SECONDS, Connection

_limited_log = RateLimitedLog(logging.getLogger(__name__))

MAX_FRAME_BYTES: Final = 64 << 20

_LENGTH: Final = struct.Struct(">I")


class FrameConnection(Connection, ABC):
    """Base class for connections that transfer frames. A frame over the limit closes the connection.

    `max_first_frame` is the limit for the first frame in bytes. It may be lower, because the peer is not verified yet.
    """

    def __init__(self, max_first_frame: int = MAX_FRAME_BYTES, write_timeout: float = WRITE_TIMEOUT_SECONDS) -> None:
        super().__init__(write_timeout)
        self._max_frame = max_first_frame
        self._partial = bytearray()
        """Received part of an incomplete frame."""

    @abstractmethod
    def frames_received(self, frames: list[bytes]) -> None:
        """Handle the frames that one read from the socket has completed."""

    def send_frames(self, frames: list[bytes]) -> None:
        """Write frames with one system call, without copying them if the event loop supports it."""
        buffers: list[bytes] = []
        for frame in frames:
            buffers += (_LENGTH.pack(len(frame)), frame)
        self.transport.writelines(buffers)

    def data_received(self, data: bytes) -> None:
        frames: list[bytes] = []
        source: bytes | bytearray = data
        if self._partial:
            self._partial += data
            source = self._partial
        position = 0
        while len(source) - position >= _LENGTH.size:
            (length,) = _LENGTH.unpack_from(source, position)
            if length > self._max_frame:
                _limited_log.warning(
                    "closing connection, a frame exceeds the limit", peer=self.peer, bytes=length, limit_bytes=self._max_frame
                )
                self.transport.abort()
                return
            start = position + _LENGTH.size
            if len(source) - start < length:
                break
            position = start + length
            frames.append(data[start:position] if source is data else bytes(memoryview(source)[start:position]))
            self._max_frame = MAX_FRAME_BYTES
        if source is data:
            self._partial += data[position:]
        else:
            del self._partial[:position]
        if frames:
            self.frames_received(frames)
