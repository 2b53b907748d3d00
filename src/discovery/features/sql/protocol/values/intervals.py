"""Intervals. Source: PostgreSQL 15, section 8.5.4, "Interval Input"."""

import re
import struct
from collections.abc import Iterator
from decimal import Decimal
from typing import Final

from ...types import Interval
from .codec import Codec

_SECOND: Final = 1_000_000
_MINUTE: Final = 60 * _SECOND
_HOUR: Final = 60 * _MINUTE
_UNITS: Final = {
    name: unit
    for names, unit in {
        "y yr yrs year years": Interval(12, 0, 0),
        "mon mons month months": Interval(1, 0, 0),
        "w week weeks": Interval(0, 7, 0),
        "d day days": Interval(0, 1, 0),
        "h hr hrs hour hours": Interval(0, 0, _HOUR),
        "m min mins minute minutes": Interval(0, 0, _MINUTE),
        "s sec secs second seconds": Interval(0, 0, _SECOND),
        "ms msec msecs millisecond milliseconds": Interval(0, 0, 1000),
        "us usec usecs microsecond microseconds": Interval(0, 0, 1),
    }.items()
    for name in names.split()
}
_AMOUNT: Final = r"[+-]?(?:[0-9]{1,20}(?:\.[0-9]{0,20})?|\.[0-9]{1,20})"
_ISO_UNITS: Final = ("y", "mon", "w", "d", "h", "m", "s")
_ISO: Final = re.compile("p(?=.)(?:(N)y)?(?:(N)m)?(?:(N)w)?(?:(N)d)?(?:t(?:(N)h)?(?:(N)m)?(?:(N)s)?)?".replace("N", _AMOUNT))
_PART: Final = re.compile(
    r"(?:(?P<sign>[+-]?)(?P<h>[0-9]{1,20}):(?P<m>[0-5]?[0-9])(?::(?P<s>[0-5]?[0-9](?:\.[0-9]{1,20})?))?"
    rf"|(?P<amount>{_AMOUNT}) *(?P<unit>[a-z]+))[ ,]*"
)


def _format(value: Interval) -> str:
    sign = -1 if value.months < 0 else 1
    years, months = divmod(abs(value.months), 12)
    parts = []
    plus = ""  # A positive part has a sign if it follows a negative part.
    for amount, unit in ((sign * years, "year"), (sign * months, "mon"), (value.days, "day")):
        if amount:
            parts.append(f"{plus if amount > 0 else ''}{amount} {unit}{'' if amount == 1 else 's'}")
            plus = "+" if amount < 0 else ""
    if value.microseconds or not parts:
        hours, rest = divmod(abs(value.microseconds), _HOUR)
        minutes, rest = divmod(rest, _MINUTE)
        clock = f"{hours:02d}:{minutes:02d}:{rest // _SECOND:02d}.{rest % _SECOND:06d}".rstrip("0").removesuffix(".")
        parts.append(("-" if value.microseconds < 0 else plus) + clock)
    return " ".join(parts)


def _split(text: str) -> Iterator[tuple[str, str]]:
    """Yield each amount with the name of its unit."""
    if match := _ISO.fullmatch(text):
        yield from ((amount, unit) for amount, unit in zip(match.groups(), _ISO_UNITS, strict=True) if amount)
    elif re.fullmatch(_AMOUNT, text):
        yield text, "s"
    else:
        offset = 0
        while match := _PART.match(text, offset):
            offset = match.end()
            if match["unit"]:
                yield match["amount"], match["unit"]
            else:
                yield from ((match["sign"] + match[unit], unit) for unit in "hms" if match[unit])
        if not offset or offset < len(text):
            raise ValueError


def _parse(text: str) -> Interval:
    text = text.strip().lower().removeprefix("@").lstrip()
    sign = -1 if text.endswith(" ago") else 1
    months = days = microseconds = 0
    seen = set()
    for digits, name in _split(text.removesuffix(" ago")):
        unit = _UNITS.get(name)
        if unit is None or unit in seen:
            raise ValueError
        seen.add(unit)
        amount = sign * Decimal(digits)
        # Fractions of years are rounded to months. Other fractions are carried to the next field, at 30 days or 24 hours.
        whole_months, month_fraction = divmod(round(amount * 12) if unit.months == 12 else amount * unit.months, 1)
        whole_days, day_fraction = divmod(amount * unit.days + month_fraction * 30, 1)
        months += int(whole_months)
        days += int(whole_days)
        microseconds += round(amount * unit.microseconds + day_fraction * 24 * _HOUR)
    if not all(-limit <= part < limit for part, limit in ((months, 2**31), (days, 2**31), (microseconds, 2**63))):
        raise OverflowError
    return Interval(months, days, microseconds)


def _pack(value: Interval) -> bytes:
    return struct.pack("!qii", value.microseconds, value.days, value.months)


def _unpack(data: bytes) -> Interval:
    microseconds, days, months = struct.unpack("!qii", data)
    return Interval(months, days, microseconds)


INTERVAL: Final = Codec("interval", _format, _parse, _pack, _unpack)
