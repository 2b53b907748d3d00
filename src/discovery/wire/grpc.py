"""Statuses, request headers and message framing of gRPC. Source: the gRPC document "gRPC over HTTP2"."""

import struct
from collections.abc import Mapping
from enum import IntEnum
from typing import Final
from urllib.parse import quote, unquote

MESSAGE_PREFIX: Final = struct.Struct(">?I")
"""Layout of the five bytes before each gRPC message: whether the message is compressed, and its length."""
_UNESCAPED: Final = " !\"'()*,/:;=[]{}"
"""Punctuation that needs no escaping in the text of a status."""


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


_STATUSES: Final = {str(status.value): status for status in Status}


class GrpcError(Exception):
    """Failure of a call. The client receives the status and the text."""

    def __init__(self, status: Status, text: str) -> None:
        super().__init__(text)
        self.status = status


def escape_status_text(text: str) -> str:
    """Return the value of `grpc-message`, shortened so that it fits in one frame."""
    return quote(text[:1000], safe=_UNESCAPED, errors="replace")


def read_status(headers: Mapping[str, str]) -> tuple[Status | None, str]:
    """Return the status and its text from a response's headers and trailers. The status is None if they have none."""
    code = headers.get("grpc-status")
    status = None if code is None else _STATUSES.get(code, Status.UNKNOWN)
    return status, unquote(headers.get("grpc-message", ""))


def build_request_headers(authority: str, path: str, *, has_tls: bool) -> dict[str, str]:
    target = {":method": "POST", ":scheme": "https" if has_tls else "http", ":path": path, ":authority": authority}
    return target | {"content-type": "application/grpc", "te": "trailers"}


def frame_message(message: bytes) -> bytes:
    return MESSAGE_PREFIX.pack(False, len(message)) + message


def take_message(received: bytearray, max_bytes: int = 2**32) -> bytes | None:
    """Remove the first message from a response's data and return it, or None if it is incomplete. Raises `GrpcError`."""
    if len(received) < MESSAGE_PREFIX.size:
        return None
    is_compressed, size = MESSAGE_PREFIX.unpack_from(received)
    if is_compressed:
        raise GrpcError(Status.INTERNAL, "the response is compressed, expected no compression")
    if size > max_bytes:
        raise GrpcError(Status.RESOURCE_EXHAUSTED, f"the response has {size} bytes, expected at most {max_bytes}")
    end = MESSAGE_PREFIX.size + size
    if len(received) < end:
        return None
    message = bytes(received[MESSAGE_PREFIX.size : end])
    del received[:end]
    return message
