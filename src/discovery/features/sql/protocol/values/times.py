"""Dates and timestamps. Those outside the years 1 to 9999, including infinite ones, are out of range."""

import re
import struct
from datetime import UTC, date, datetime, timedelta
from typing import Final

from .codec import Codec

_EPOCH: Final = datetime(2000, 1, 1)
_MICROSECOND: Final = timedelta(microseconds=1)
_TIME: Final = re.compile(
    r"""(?P<year>\d{4})-(?P<month>\d\d?)-(?P<day>\d\d?)
    (?:[ t](?P<hour>\d\d?):(?P<minute>\d\d)(?::(?P<second>\d\d)(?P<fraction>\.\d+)?)?)?
    [ ]?(?P<zone>z|utc|gmt|(?P<sign>[+-])(?P<hours>0?\d|1[0-5])(?::?(?P<minutes>[0-5]\d)(?::(?P<seconds>[0-5]\d))?)?)?""",
    re.VERBOSE | re.ASCII,
)


def _parse(text: str) -> tuple[datetime, timedelta | None]:
    """Return the local time and the offset of its zone. JDBC sends a zone even with a date, because it declares no type."""
    text = text.strip().lower()
    if text == "epoch":
        return datetime(1970, 1, 1), timedelta()
    if text.endswith(("infinity", " bc")):
        raise OverflowError
    if not (match := _TIME.fullmatch(text)):
        raise ValueError
    year, month, day, hour, minute, second = (
        int(match[name] or 0) for name in ("year", "month", "day", "hour", "minute", "second")
    )
    local = datetime(year, month, day, hour, minute, second) + round(float(match["fraction"] or 0) * 1e6) * _MICROSECOND
    offset = timedelta(**{unit: int(match[unit] or 0) for unit in ("hours", "minutes", "seconds")})
    if not match["zone"]:
        return local, None
    return local, -offset if match["sign"] == "-" else offset


def _parse_with_zone(text: str) -> datetime:
    local, offset = _parse(text)
    return local if offset is None else (local - offset).replace(tzinfo=UTC)


def _format_timestamp(value: datetime) -> str:
    return value.replace(tzinfo=None).isoformat(" ", "microseconds").rstrip("0").removesuffix(".")


def _format_with_zone(value: datetime) -> str:
    offset = value.isoformat(timespec="seconds")[len("YYYY-MM-DDTHH:MM:SS") :]
    return _format_timestamp(value) + (offset.removesuffix(":00") or "+00")


def _pack_timestamp(value: datetime) -> bytes:
    in_utc = value.replace(tzinfo=None) - (value.utcoffset() or timedelta())
    return struct.pack("!q", (in_utc - _EPOCH) // _MICROSECOND)


def _unpack_timestamp(data: bytes) -> datetime:
    microseconds: int = struct.unpack("!q", data)[0]
    return _EPOCH + microseconds * _MICROSECOND


def _pack_date(value: date) -> bytes:
    return struct.pack("!i", (value - _EPOCH.date()).days)


def _unpack_date(data: bytes) -> date:
    days: int = struct.unpack("!i", data)[0]
    return _EPOCH.date() + timedelta(days)


DATE: Final = Codec("date", date.isoformat, lambda text: _parse(text)[0].date(), _pack_date, _unpack_date)
TIMESTAMP: Final = Codec("timestamp", _format_timestamp, lambda text: _parse(text)[0], _pack_timestamp, _unpack_timestamp)
TIMESTAMPTZ: Final = Codec(
    "timestamp with time zone",
    _format_with_zone,
    _parse_with_zone,
    _pack_timestamp,
    lambda data: _unpack_timestamp(data).replace(tzinfo=UTC),
)
