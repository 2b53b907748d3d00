"""Statuses of gRPC, and the prefix of its messages. Source: the gRPC document "gRPC over HTTP2"."""

import struct
from enum import IntEnum
from typing import Final
from urllib.parse import quote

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


class GrpcError(Exception):
    """Failure of a call. The client receives the status and the text."""

    def __init__(self, status: Status, text: str) -> None:
        super().__init__(text)
        self.status = status


def escape_status_text(text: str) -> str:
    """Return the value of `grpc-message`, shortened so that it fits in one frame."""
    return quote(text[:1000], safe=_UNESCAPED, errors="replace")
