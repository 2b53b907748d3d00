"""Durations in Go's text format, such as `1h30m`, `1.5s` or `300ms`.

The format is an optional sign and a sequence of numbers with the units ns, us, µs, ms, s, m and h. Source: Consul's documentation
of the configuration and the API.

The format allows any number of parts, and each costs time. So the parser rejects long texts. Stored data may be older than
this limit or come from Consul, so code that reads a stored text must decide what a longer one means.
"""

import re
from collections.abc import Callable
from functools import lru_cache
from typing import Any, Final, NewType

Nanoseconds = NewType("Nanoseconds", int)
"""Duration that requests may give as text, but that responses always show as a number."""

MAX_DURATION_LENGTH: Final = 64
"""Maximum number of characters in a duration. The longest duration that Go prints has 25."""

_UNITS: Final = {"ns": 1, "us": 10**3, "µs": 10**3, "μs": 10**3, "ms": 10**6, "s": 10**9, "m": 60 * 10**9, "h": 3600 * 10**9}
_UNITS_WITH_DAYS: Final = {**_UNITS, "d": 24 * _UNITS["h"]}
_PART: Final = re.compile(r"(\d+\.?\d*|\.\d+)([^\d.]*)", re.ASCII)
_MIN: Final = -(2**63)
_MAX: Final = 2**63 - 1
_DURATION: Final = re.compile(r"(?:(?:\d++\.?\d*+|\.\d++)[^\d.]*+)++", re.ASCII)
"""Pattern for a sequence of numbers with units.

The quantifiers must be possessive. Otherwise the time to reject an invalid text doubles with each digit, and a client could use
that to block the agent.
"""
_MAX_DIGITS: Final = 19
"""Number of decimal digits in the largest possible duration in nanoseconds."""


class InvalidDuration(ValueError):
    """Text that is not a duration. The message is the one of Go's parser, because clients match it."""


class DurationTooLong(InvalidDuration):
    """Error for a duration with more than `MAX_DURATION_LENGTH` characters. Do not copy such a text into an error or the log."""


class Duration(int):
    """Duration in nanoseconds. JSON contains it as text, RPC as an integer."""

    __slots__ = ()

    @classmethod
    @lru_cache(maxsize=256)
    def parse(cls, text: str, *, with_days: bool = False) -> Duration:
        """Return the duration that `text` describes. `with_days` adds the unit `d`. Raises `InvalidDuration`."""
        if len(text) > MAX_DURATION_LENGTH:
            raise DurationTooLong(f"the duration has {len(text)} characters, and the limit is {MAX_DURATION_LENGTH}")
        units = _UNITS_WITH_DAYS if with_days else _UNITS
        body = text[1:] if text[:1] in ("+", "-") else text
        sign = -1 if text.startswith("-") else 1
        if body == "0":
            return cls(0)
        if not _DURATION.fullmatch(body):
            raise InvalidDuration(f'time: invalid duration "{text}"')
        total = 0
        for number, unit in _PART.findall(body):
            if not unit:
                raise InvalidDuration(f'time: missing unit in duration "{text}"')
            if unit not in units:
                raise InvalidDuration(f'time: unknown unit "{unit}" in duration "{text}"')
            whole, _, fraction = number.partition(".")
            if len(whole.lstrip("0")) > _MAX_DIGITS:
                raise InvalidDuration(f'time: invalid duration "{text}"')
            total += _to_nanoseconds(whole, fraction[:_MAX_DIGITS], units[unit])
        if not _MIN <= sign * total <= _MAX:
            raise InvalidDuration(f'time: invalid duration "{text}"')
        return cls(sign * total)

    @classmethod
    def from_seconds(cls, seconds: float) -> Duration:
        return cls(round(seconds * 10**9))

    @property
    def seconds(self) -> float:
        return int(self) / 10**9

    def __str__(self) -> str:
        value = abs(int(self))
        sign = "-" if self < 0 else ""
        if value == 0:
            return "0s"
        if value < 10**3:
            return sign + _format_decimal(value, 1) + "ns"
        if value < 10**6:
            return sign + _format_decimal(value, 10**3) + "µs"
        if value < 10**9:
            return sign + _format_decimal(value, 10**6) + "ms"
        hours, rest = divmod(value, 3600 * 10**9)
        minutes, rest = divmod(rest, 60 * 10**9)
        text = _format_decimal(rest, 10**9) + "s"
        if hours:
            return f"{sign}{hours}h{minutes}m{text}"
        return f"{sign}{minutes}m{text}" if minutes else sign + text

    __repr__ = __str__


def decode_duration(value_type: Callable[[Any], Any], value: Any) -> Any:
    """Convert durations given as text. Use this as `dec_hook` of msgspec. Raises `InvalidDuration`."""
    return Duration.parse(value) if value_type is Duration and isinstance(value, str) else value_type(value)


def _to_nanoseconds(whole: str, fraction: str, unit: int) -> int:
    """Multiply the decimal number `whole.fraction` by `unit`, rounding down. Floats would lose digits."""
    return int(whole.lstrip("0") or 0) * unit + (int(fraction) * unit // 10 ** len(fraction) if fraction else 0)


def _format_decimal(value: int, size: int) -> str:
    """Return `value / size` as exact decimal text. `size` is a power of ten."""
    whole, rest = divmod(value, size)
    if not rest:
        return str(whole)
    digits = len(str(size)) - 1
    return f"{whole}.{str(rest).zfill(digits).rstrip('0')}"
