"""Integers, floating-point numbers and `numeric`."""

import math
import re
import struct
from array import array
from collections.abc import Callable
from decimal import Decimal
from typing import Final

from .codec import Codec

_INTEGER: Final = re.compile(r"[+-]?[0-9]+")
_NUMBER: Final = re.compile(r"[+-]?(?:(?:[0-9]+(?:\.[0-9]*)?|\.[0-9]+)(?:e[+-]?[0-9]+)?|inf|infinity)|nan", re.I | re.ASCII)
_NEGATIVE: Final = 0x4000
_SPECIAL_SIGNS: Final = {"NaN": 0xC000, "Infinity": 0xD000, "-Infinity": 0xF000}
_SPECIAL_NAMES: Final = {sign: name for name, sign in _SPECIAL_SIGNS.items()}
_MAX_INTEGER_DIGITS: Final = 1000
_MAX_SCALE: Final = 1000
"""PostgreSQL allows more digits, but the engine computes with 38. A few bytes of input must not stand for a long number."""


def _create_integer(name: str, layout: str) -> Codec:
    binary = struct.Struct(layout)

    def parse(text: str) -> int:
        if not _INTEGER.fullmatch(text.strip()):
            raise ValueError
        value = int(text)
        value.to_bytes(binary.size, signed=layout.islower())  # Raises OverflowError.
        return value

    return Codec(name, str, parse, binary.pack, lambda data: binary.unpack(data)[0])


def _parse_decimal(text: str) -> Decimal:
    if not _NUMBER.fullmatch(text.strip()):
        raise ValueError
    return Decimal(text)


def _create_float(name: str, layout: str, find_digits: Callable[[float], str], max_fixed_digits: int) -> Codec:
    binary = struct.Struct(layout)

    def format_float(value: float) -> str:
        if not math.isfinite(value):
            return str(Decimal(value))
        number = Decimal(find_digits(value)).normalize()
        if -4 <= number.adjusted() < max_fixed_digits:
            return f"{number:f}"
        return f"{number.scaleb(-number.adjusted()):f}e{number.adjusted():+03d}"

    def parse(text: str) -> float:
        number = _parse_decimal(text)
        value: float = binary.unpack(binary.pack(float(number)))[0]
        if math.isinf(value) != number.is_infinite() or (value == 0) != number.is_zero():
            raise OverflowError
        return value

    return Codec(name, format_float, parse, binary.pack, lambda data: binary.unpack(data)[0])


def _find_single_digits(value: float) -> str:
    """Return the shortest text that stands for the same number of 32 bits."""
    # A candidate can be too large. `array` rounds it to infinity, whereas `struct` raises an error.
    single = array("f", [value])
    return next(text for digits in range(1, 18) if array("f", [float(text := f"{value:.{digits}g}")]) == single)


def _format_numeric(value: Decimal | int) -> str:
    number = Decimal(value)
    return f"{number.copy_abs() if number.is_zero() else number:f}"


def _parse_numeric(text: str) -> Decimal:
    number = _parse_decimal(text)
    exponent = number.as_tuple().exponent
    if isinstance(exponent, int) and (exponent < -_MAX_SCALE or number.adjusted() >= _MAX_INTEGER_DIGITS):
        raise OverflowError
    return Decimal(_format_numeric(number))


def _pack_numeric(value: Decimal | int) -> bytes:
    """Return the number of digits to the base 10,000, the power of the first one, the sign, the scale, and these digits."""
    text = _format_numeric(value)
    if text in _SPECIAL_SIGNS:
        # PostgreSQL sends the scale 32 for infinite numbers.
        return struct.pack("!HhHH", 0, 0, _SPECIAL_SIGNS[text], 0 if text == "NaN" else 32)
    whole, _, fraction = text.removeprefix("-").partition(".")
    padded = "0" * (-len(whole) % 4) + whole + fraction + "0" * (-len(fraction) % 4)
    digits = [int(padded[start : start + 4]) for start in range(0, len(padded), 4)]
    used = [position for position, digit in enumerate(digits) if digit]
    digits = digits[used[0] : used[-1] + 1] if used else []
    weight = (len(whole) - 1) // 4 - used[0] if used else 0
    sign = _NEGATIVE if text.startswith("-") else 0
    return struct.pack(f"!HhHH{len(digits)}H", len(digits), weight, sign, len(fraction), *digits)


def _unpack_numeric(data: bytes) -> Decimal:
    count, weight, sign, scale = struct.unpack_from("!HhHH", data)
    digits = struct.unpack(f"!{count}H", data[8:])
    if sign in _SPECIAL_NAMES:
        return Decimal(_SPECIAL_NAMES[sign])
    if sign not in (0, _NEGATIVE) or max(digits, default=0) > 9999:
        raise ValueError
    if scale > _MAX_SCALE:
        raise OverflowError
    text = "".join(f"{digit:04d}" for digit in digits)
    number = _parse_numeric(f"{'-' if sign else ''}0{text}e{4 * (weight + 1 - count)}")
    whole, _, fraction = f"{number:f}".partition(".")
    return Decimal(f"{whole}.{fraction.ljust(scale, '0')[:scale]}")


INT2: Final = _create_integer("smallint", "!h")
INT4: Final = _create_integer("integer", "!i")
INT8: Final = _create_integer("bigint", "!q")
OID: Final = _create_integer("oid", "!I")
FLOAT4: Final = _create_float("real", "!f", _find_single_digits, 6)
FLOAT8: Final = _create_float("double precision", "!d", repr, 15)
NUMERIC: Final = Codec("numeric", _format_numeric, _parse_numeric, _pack_numeric, _unpack_numeric)
