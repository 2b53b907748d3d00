"""Literals and parameters. They are read here, because DuckDB accepts other texts and gives some another meaning.

Source: PostgreSQL 15, chapter 8, "Data Types".
"""

import json
import math
import re
from collections.abc import Callable
from dataclasses import replace
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from typing import Final, NoReturn

from ..addresses import parse_address
from ..errors import SqlError, State
from ..types import Interval
from .values import INTEGERS, MAX_DIGITS, NETWORKS, TIMES, UNKNOWN, Value, make_value, quote, refuse
from .zones import to_local, to_utc

INTEGER: Final = r"\s*[-+]?[0-9]+\s*"
NUMBER: Final = r"\s*[-+]?([0-9]+(\.[0-9]*)?|\.[0-9]+)([eE][-+]?[0-9]{1,3})?\s*"
TRUE: Final = ("t", "tr", "tru", "true", "y", "ye", "yes", "on", "1")
FALSE: Final = ("f", "fa", "fal", "fals", "false", "n", "no", "of", "off", "0")
TIME: Final = r"\d{4}-\d\d-\d\d([T ]([01]\d|2[0-3]):\d\d(:\d\d(\.\d+)?)?( ?(Z|UTC|[-+]\d\d(:?\d\d)?))?)?"

_DAY_MICROSECONDS: Final = 86_400_000_000
_UNITS: Final = {
    name: size
    for names, size in {
        "microsecond microseconds us usec usecs": Interval(0, 0, 1),
        "millisecond milliseconds ms msec msecs": Interval(0, 0, 1000),
        "second seconds s sec secs": Interval(0, 0, 1_000_000),
        "minute minutes m min mins": Interval(0, 0, 60_000_000),
        "hour hours h hr hrs": Interval(0, 0, 3_600_000_000),
        "day days d": Interval(0, 1, 0),
        "week weeks w": Interval(0, 7, 0),
        "month months mon mons": Interval(1, 0, 0),
        "year years y yr yrs": Interval(12, 0, 0),
    }.items()
    for name in names.split()
}
_INTERVAL_PART: Final = re.compile(r"\s*(?:([-+]?)(\d+):([0-5]\d)(?::([0-5]\d(?:\.\d+)?))?|([-+]?\d+(?:\.\d+)?)\s*([a-z]+|$))")
_ARRAY_ITEM: Final = re.compile(r'\s*+(?:"((?:[^"\\]++|\\.)*+)"|([^"\\{},]++))\s*(?:,(?!$)|$)', re.DOTALL)
_RELATIVE_DAYS: Final = {"yesterday": -1, "today": 0, "tomorrow": 1}


def make_constant(constant: object, type_name: str) -> Value:
    """Return the expression for a value of `SqlType`. Raise `SqlError`."""
    if isinstance(constant, list):
        if type_name == "numeric[]":
            raise refuse("a literal of the type numeric[]")
        items = tuple(make_constant(item, type_name[:-2]) for item in constant)
        value = replace(make_value(f"[{', '.join(item.sql for item in items)}]", type_name), items=items)
    elif constant is None:
        value = make_value("NULL", type_name)
    elif type_name == "numeric":
        number = Decimal(str(constant))
        if not number.is_finite() or abs(number.adjusted()) >= MAX_DIGITS:
            raise SqlError(State.NUMERIC_VALUE_OUT_OF_RANGE, f"numeric has at most {MAX_DIGITS} digits")
        text = f"{number:f}"
        value = make_value(quote(text), type_name, len(text.partition(".")[2]))
    elif type_name in NETWORKS:
        value = make_value(quote(parse_address(str(constant), is_network=type_name == "cidr").sort_key), type_name)
    elif isinstance(constant, Interval):
        value = make_value("_interval({:d}, {:d}, {:d})".format(*constant), type_name)
    elif isinstance(constant, bytes):
        value = make_value(f"unhex('{constant.hex()}')", type_name)
    elif isinstance(constant, datetime) and constant.tzinfo:
        value = make_value(quote(str(constant.astimezone(UTC).replace(tzinfo=None))), type_name)
    elif type_name == "timestamptz":
        value = make_value(to_utc(quote(str(constant))), type_name)
    else:
        value = make_value(quote(str(constant)), type_name)
    return replace(value, is_constant=True, constant=constant)


def make_number(text: str) -> Value:
    """Return a literal without quotes, with the smallest of the types that PostgreSQL uses for it."""
    if re.fullmatch(INTEGER, text) and len(text) < MAX_DIGITS:
        for type_name, bits in (("int4", 31), ("int8", 63)):
            if -(1 << bits) <= int(text) < 1 << bits:
                return make_constant(int(text), type_name)
    return read_constant(text, "numeric")


def read_constant(text: str, type_name: str) -> Value:
    """Return a quoted literal as a value of a type. Raise `SqlError`."""
    if type_name in TIMES and (word := text.strip().lower()) in ("now", *_RELATIVE_DAYS):
        return _read_relative_time(word, type_name)
    try:
        return make_constant(_read(text, type_name), type_name)
    except ValueError, OverflowError:
        is_time = type_name.startswith(("date", "time", "interval"))
        state = State.INVALID_DATETIME_FORMAT if is_time else State.INVALID_TEXT_REPRESENTATION
        raise SqlError(state, f'invalid input syntax for type {type_name}: "{text}"') from None


def _read_relative_time(word: str, type_name: str) -> Value:
    if (word, type_name) == ("now", "timestamptz"):
        return make_value("now()", type_name)
    local = to_local("now()")
    if word in _RELATIVE_DAYS:
        local = f"CAST({local} AS DATE) + {_RELATIVE_DAYS[word]}"
    return make_value(to_utc(local) if type_name == "timestamptz" else local, type_name)


def _read(text: str, type_name: str) -> object:
    if type_name.endswith("[]"):
        return [None if item is None else _read(item, type_name[:-2]) for item in _split_array(text)]
    if type_name in INTEGERS:
        return int(_require(INTEGER, text))
    if type_name not in _READERS:
        raise refuse(f"a literal of the type {type_name}")
    return _READERS[type_name](text)


def _require(pattern: str, text: str) -> str:
    if not re.fullmatch(pattern, text, re.ASCII):
        raise ValueError(text)
    return text


def _split_array(text: str) -> list[str | None]:
    inner = _require(r"(?s)\{.*\}", text.strip())[1:-1].strip()
    items: list[str | None] = []
    position = 0
    while position < len(inner):
        if not (match := _ARRAY_ITEM.match(inner, position)):
            raise ValueError(text)
        if match[2] is None:
            items.append(re.sub(r"(?s)\\(.)", r"\1", match[1]))
        else:
            items.append(None if match[2].strip().lower() == "null" else match[2].strip())
        position = match.end()
    return items


def _read_bool(text: str) -> bool:
    return _require("|".join(TRUE + FALSE), text.strip().lower()) in TRUE


def _read_float(text: str) -> float:
    if math.isinf(number := float(_require(NUMBER, text))):
        raise ValueError(text)
    return number


def _read_bytes(text: str) -> bytes:
    return bytes.fromhex(text[2:]) if text.startswith("\\x") else _require(r"[^\\]*", text).encode()


def _read_json(text: str) -> str:
    def reject(word: str) -> NoReturn:
        raise ValueError(word)

    json.loads(text, parse_constant=reject)
    return text


def _read_time(text: str) -> datetime:
    """Return a time with the offset that it was written with, if any."""
    text = text.strip()
    if text.lower() == "epoch":
        return datetime.fromtimestamp(0, UTC)
    time = datetime.fromisoformat(re.sub(r" (?=[-+Z])", "", _require(TIME, text).replace("UTC", "Z")))
    # Python drops the digits after the microseconds, and PostgreSQL rounds.
    if fraction := re.search(r"\.\d+", text):
        time = time.replace(microsecond=0) + timedelta(microseconds=round(float(fraction[0]) * 1e6))
    return time


def _read_date(text: str) -> date:
    return _read_time(text).date()


def _read_interval(text: str) -> Interval:
    rest = text.lower().strip().removeprefix("@")
    if iso := re.fullmatch(r"p(\d+d)?(?:t((?:[\d.]+[hms])+))?", rest):
        rest = (iso[1] or "") + (iso[2] or "")
    sign = -1 if rest.endswith(" ago") else 1
    rest = _require(r".{1,200}", rest.removesuffix(" ago"))
    months = 0
    days = 0
    microseconds = Decimal(0)
    while rest:
        if not (part := _INTERVAL_PART.match(rest)):
            raise ValueError(text)
        rest = rest[part.end() :]
        if part[2]:
            seconds = int(part[2]) * 3600 + int(part[3]) * 60 + Decimal(part[4] or 0)
            microseconds += seconds * (-1_000_000 if part[1] == "-" else 1_000_000)
            continue
        count = Decimal(part[5])
        unit = _UNITS.get(part[6] or "s")
        if unit is None or (unit.months and count % 1):
            raise ValueError(text)
        months += int(count * unit.months)
        days += int(count * unit.days)
        microseconds += count * unit.microseconds + count * unit.days % 1 * _DAY_MICROSECONDS
    return Interval(sign * months, sign * days, sign * round(microseconds))


_READERS: Final[dict[str, Callable[[str], object]]] = {
    UNKNOWN: str,
    "text": str,
    **dict.fromkeys(NETWORKS, str),
    "bool": _read_bool,
    "bytea": _read_bytes,
    "numeric": lambda text: Decimal(_require(NUMBER, text)),
    "float4": _read_float,
    "float8": _read_float,
    "json": _read_json,
    "jsonb": _read_json,
    "date": _read_date,
    "timestamp": lambda text: _read_time(text).replace(tzinfo=None),
    "timestamptz": _read_time,
    "interval": _read_interval,
}
