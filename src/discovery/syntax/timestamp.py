"""Times in Go's formats: RFC 3339 text in JSON, and the binary format of `time.Time` in RPC."""

import re
import struct
from datetime import UTC, datetime, timedelta
from typing import Final, Self

_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)
_SECONDS_BEFORE_EPOCH: Final = 62_135_596_800
"""Seconds from the year 1, where Go's time begins, to 1970."""
_BINARY: Final = struct.Struct(">BqiH")
_BINARY_VERSION: Final = 1
_UTC_OFFSET: Final = 0xFFFF
_FRACTION: Final = re.compile(r"\.(\d+)")
_ZERO_TEXT: Final = "0001-01-01T00:00:00Z"


class Timestamp(int):
    """Time in nanoseconds since 1970. 0 stands for Go's zero time, the beginning of the year 1.

    The log and snapshots store 64 bits, which cover the years 1677 to 2554. Other times, such as the year 9999 in a certificate
    without expiry, become the nearest of these.
    """

    __slots__ = ()

    def __new__(cls, nanoseconds: int = 0) -> Self:
        return super().__new__(cls, min(max(nanoseconds, -(2**63)), 2**64 - 1))

    @classmethod
    def parse(cls, text: str) -> Timestamp:
        """Return the time that RFC 3339 text describes. Raises `ValueError`."""
        if text == _ZERO_TEXT:
            return cls(0)
        fraction = _FRACTION.search(text)
        whole = datetime.fromisoformat(_FRACTION.sub("", text, count=1).upper())
        if whole.tzinfo is None:
            raise ValueError(f"time {text!r:.60} has no time zone")
        nanoseconds = int(fraction[1][:9].ljust(9, "0")) if fraction is not None else 0
        return cls((whole - _EPOCH) // timedelta(seconds=1) * 10**9 + nanoseconds)

    @classmethod
    def from_go(cls, data: bytes) -> Timestamp:
        """Return the time in Go's binary format. Raises `ValueError`."""
        if len(data) != _BINARY.size or data[0] != _BINARY_VERSION:
            raise ValueError("invalid time")
        _, seconds, nanoseconds, _ = _BINARY.unpack(data)
        return cls((seconds - _SECONDS_BEFORE_EPOCH) * 10**9 + nanoseconds) if seconds else cls(0)

    def to_go(self) -> bytes:
        """Return the time in Go's binary format."""
        seconds, nanoseconds = divmod(int(self), 10**9)
        return _BINARY.pack(_BINARY_VERSION, seconds + _SECONDS_BEFORE_EPOCH if self else 0, nanoseconds, _UTC_OFFSET)

    def __str__(self) -> str:
        if not self:
            return _ZERO_TEXT
        seconds, nanoseconds = divmod(int(self), 10**9)
        whole = (_EPOCH + timedelta(seconds=seconds)).strftime("%Y-%m-%dT%H:%M:%S")
        return f"{whole}{f'.{nanoseconds:09}'.rstrip('0') if nanoseconds else ''}Z"

    __repr__ = __str__
