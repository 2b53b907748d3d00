"""Functions of times that take a unit, a zone or a format. Source: PostgreSQL 15, sections 9.8 and 9.9."""

import re
from dataclasses import replace
from typing import Final

from .casts import cast
from .values import Value, get_constant, make_value, quote, refuse

_TRUNCATED: Final = ("microsecond", "millisecond", "second", "minute", "hour", "day", "week", "month", "quarter", "year")
_SHORT_UNITS: Final = {"sec": "second", "min": "minute", "hr": "hour", "mon": "month"}
_OF_INTERVALS: Final = ("minute", "hour", "day", "month", "year")
_OF_TIMES: Final = (*_OF_INTERVALS, "week", "quarter", "dow", "isodow", "doy", "isoyear")
_SECOND_SCALES: Final = {"second": 6, "millisecond": 3, "microsecond": 0}
_FORMATS: Final = {
    "YYYY": "strftime({0}, '%Y')",
    "IYYY": "strftime({0}, '%G')",
    "HH24": "strftime({0}, '%H')",
    "HH12": "strftime({0}, '%I')",
    "Month": "rpad(strftime({0}, '%B'), 9, ' ')",
    "FMMonth": "strftime({0}, '%B')",
    "FMDay": "strftime({0}, '%A')",
    "FMDD": "strftime({0}, '%-d')",
    "Day": "rpad(strftime({0}, '%A'), 9, ' ')",
    "Mon": "strftime({0}, '%b')",
    "MON": "upper(strftime({0}, '%b'))",
    "DDD": "strftime({0}, '%j')",
    "Dy": "strftime({0}, '%a')",
    "DY": "upper(strftime({0}, '%a'))",
    "YY": "strftime({0}, '%y')",
    "MM": "strftime({0}, '%m')",
    "DD": "strftime({0}, '%d')",
    "HH": "strftime({0}, '%I')",
    "MI": "strftime({0}, '%M')",
    "SS": "strftime({0}, '%S')",
    "MS": "strftime({0}, '%g')",
    "US": "strftime({0}, '%f')",
    "IW": "strftime({0}, '%V')",
    "AM": "strftime({0}, '%p')",
    "PM": "strftime({0}, '%p')",
}
_FORMATS_IN_LOWER_CASE: Final = {name.lower(): _FORMATS[name] for name in ("YYYY", "HH24", "MM", "DD", "MI", "SS")}
_INTERVAL_FORMATS: Final = {
    "DD": "printf('%02d', day({0}))",
    "HH24": "printf('%02d', hour({0}))",
    "MI": "printf('%02d', minute({0}))",
    "SS": "printf('%02d', second({0}))",
}
_FORMAT_PART: Final = re.compile(
    rf'(?!SSSS|ssss|YYY[^Y]|YYY$|MONTH)({"|".join(_FORMATS | _FORMATS_IN_LOWER_CASE)})|"([^"\\]*)"|([-+ :/,.0-9()_]|T(?=HH))'
)


def _get_unit(unit: Value) -> str | None:
    text = get_constant(unit, "a unit")
    return None if text is None else _SHORT_UNITS.get(name := text.lower().removesuffix("s"), name)


def truncate(unit: Value, time: Value) -> Value:
    name = _get_unit(unit)
    if name is None:
        return make_value("NULL", time.type)
    if time.type == "interval" and name in ("second", "minute", "hour"):
        size = {"second": 1, "minute": 60, "hour": 3600}[name] * 1_000_000
        return make_value(f"{time.sql} - to_microseconds(_microseconds({time.sql}) % {size})", time.type)
    if name not in _TRUNCATED or time.type == "interval":
        raise refuse(f'the unit "{name}" for the type {time.type}')
    return make_value(f"date_trunc('{name}', {time.sql})", time.type)


def truncate_in_zone(unit: Value, time: Value, zone: Value) -> Value:
    if _get_unit(unit) in _TRUNCATED[: _TRUNCATED.index("day")]:
        # When the clocks go back, the truncated local time would be ambiguous.
        raise refuse("a time zone with a unit below a day")
    return change_zone(zone, truncate(unit, change_zone(zone, time)))


def extract(unit: Value, time: Value) -> Value:
    name = _get_unit(unit)
    if name is None:
        return make_value("NULL", "numeric")
    if name == "epoch" and time.type == "date":
        return make_value(f"epoch({time.sql})", "numeric")
    if name == "epoch":
        microseconds = f"{'_interval_us' if time.type == 'interval' else 'epoch_us'}({time.sql})"
        return replace(_shift_point(microseconds, 6), estimate=f"({microseconds} / 1e6)")
    if name in _SECOND_SCALES:
        return _shift_point(f"microsecond({time.sql})", _SECOND_SCALES[name])
    if name not in (_OF_INTERVALS if time.type == "interval" else _OF_TIMES):
        raise refuse(f'the unit "{name}" for the type {time.type}')
    return make_value(f"date_part('{name}', {time.sql})", "numeric")


def _shift_point(integer: str, scale: int) -> Value:
    return make_value(f"CAST({integer} AS DECIMAL(38,0)) * {10**-scale:.{scale}f}", "numeric", scale)


def extract_float(unit: Value, time: Value) -> Value:
    return cast(extract(unit, time), "float8")


def change_zone(zone: Value, time: Value) -> Value:
    """Return `time AT TIME ZONE zone`. Offsets and abbreviations are refused, because ICU reads them differently."""
    name = get_constant(zone, "a time zone")
    result = "timestamp" if time.type == "timestamptz" else "timestamptz"
    if name is None:
        return make_value("NULL", result)
    if name.upper() in ("UTC", "GMT"):
        return make_value(time.sql, result)
    if not re.fullmatch(r"[A-Za-z_]+(/[A-Za-z_-]+)+", name):
        raise refuse(f'the time zone "{name}"', "Use a name such as Europe/Berlin.")
    return make_value(f"timezone({quote(name)}, CAST({time.sql} AS {time.type}))", result)


def format_interval(interval: Value, pattern: Value) -> Value:
    is_negative = f"least(day({interval.sql}), _microseconds({interval.sql})) < 0"
    checked = (
        f"CASE WHEN {is_negative} THEN _fail('0A000 to_char of a negative interval is not supported') ELSE {interval.sql} END"
    )
    return format_time(make_value(checked, "interval"), pattern)


def format_time(time: Value, pattern: Value) -> Value:
    """Return the result of `to_char`."""
    text = get_constant(pattern, "a format")
    formats = _INTERVAL_FORMATS if time.type == "interval" else _FORMATS | _FORMATS_IN_LOWER_CASE
    parts, position = [], 0
    while text and position < len(text):
        match = _FORMAT_PART.match(text, position)
        if not match or (match[1] and match[1] not in formats):
            raise refuse(f'"{text[position:]}" in the format of to_char')
        known = formats.get(match[1])
        parts.append(known.format(time.sql) if known else quote(match[2] or match[3] or ""))
        position = match.end()
    return make_value(f"CASE WHEN {time.sql} IS NOT NULL THEN {' || '.join(parts) or 'NULL'} END", "text")
