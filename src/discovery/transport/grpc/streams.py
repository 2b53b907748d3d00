"""Calls in which client and server both send any number of messages. Source: the gRPC document "gRPC over HTTP2"."""

import asyncio
import struct
from collections.abc import Awaitable, Callable, Mapping
from enum import IntEnum
from typing import Final, TypeAlias
from urllib.parse import quote

MESSAGE_PREFIX: Final = struct.Struct(">?I")
"""Whether a message is compressed, and its length."""
_UNESCAPED: Final = " !\"'()*,/:;=[]{}"
"""Punctuation that needs no escaping in the text of a status."""
_HEADER_OVERHEAD_BYTES: Final = 128
"""Approximate size of the objects that hold one header."""


class Status(IntEnum):
    OK = 0
    CANCELLED = 1
    UNKNOWN = 2
    INVALID_ARGUMENT = 3
    DEADLINE_EXCEEDED = 4
    NOT_FOUND = 5
    ALREADY_EXISTS = 6
    PERMISSION_DENIED = 7
    RESOURCE_EXHAUSTED = 8
    FAILED_PRECONDITION = 9
    ABORTED = 10
    OUT_OF_RANGE = 11
    UNIMPLEMENTED = 12
    INTERNAL = 13
    UNAVAILABLE = 14
    DATA_LOSS = 15
    UNAUTHENTICATED = 16


class GrpcError(Exception):
    """Failure of a call. The client receives the status and the text."""

    def __init__(self, status: Status, text: str) -> None:
        super().__init__(text)
        self.status = status


def escape_status_text(text: str) -> str:
    """Return the value of `grpc-message`, shortened so that it fits in one frame."""
    return quote(text[:1000], safe=_UNESCAPED, errors="replace")


class Stream:
    """One call. `metadata` has the headers of the request. `flush` sends as much of `unsent` as flow control allows."""

    def __init__(self, metadata: Mapping[str, str], flush: Callable[[], None]) -> None:
        self.metadata = metadata
        self._metadata_bytes = sum(len(name) + len(value) + _HEADER_OVERHEAD_BYTES for name, value in metadata.items())
        self.unread = bytearray()
        self.unsent = bytearray()
        self._flush = flush
        self._has_ended = False
        self._arrived = asyncio.Event()

    @property
    def request_bytes(self) -> int:
        """Memory for the headers and the unread messages."""
        return self._metadata_bytes + len(self.unread)

    async def receive(self) -> bytes | None:
        """Return the next message, or None if the client has sent its last one. Raises `GrpcError`."""
        while (message := self._take_message()) is None and not self._has_ended:
            self._arrived.clear()
            await self._arrived.wait()
        return message

    def send(self, message: bytes) -> None:
        self.unsent += MESSAGE_PREFIX.pack(False, len(message)) + message
        self._flush()

    def feed(self, data: bytes, *, is_last: bool = False) -> None:
        """Add data that the connection has received."""
        self.unread += data
        self._has_ended = is_last
        self._arrived.set()

    def _take_message(self) -> bytes | None:
        if len(self.unread) < MESSAGE_PREFIX.size:
            return None
        is_compressed, length = MESSAGE_PREFIX.unpack_from(self.unread)
        if is_compressed:
            raise GrpcError(Status.UNIMPLEMENTED, "compressed messages are not supported, disable compression")
        end = MESSAGE_PREFIX.size + length
        if len(self.unread) < end:
            return None
        message = bytes(self.unread[MESSAGE_PREFIX.size : end])
        del self.unread[:end]
        return message


StreamHandler: TypeAlias = Callable[[Stream], Awaitable[None]]
"""Function that serves a call until it ends. It may raise `GrpcError`, and is cancelled when the client disconnects."""
