"""Functions of times that take a unit, a zone or a format. Source: PostgreSQL 15, sections 9.8 and 9.9."""

import re
from dataclasses import replace
from typing import Final

from ..types import Interval
from .casts import cast
from .constants import read_constant
from .values import Value, get_constant, make_value, quote, refuse
from .zones import depends_on_zone, is_utc, localize, to_local, to_utc

SERIES: Final = "generate_series({0}, {1}, _step({2}, INTERVAL 0 DAY))"
_TRUNCATED: Final = ("microsecond", "millisecond", "second", "minute", "hour", "day", "week", "month", "quarter", "year")
_BELOW_A_DAY: Final = _TRUNCATED[: _TRUNCATED.index("day")]
_SHORT_UNITS: Final = {"sec": "second", "min": "minute", "hr": "hour", "mon": "month"}
_ZONE_HINT: Final = "Use hours, or convert the times to the type timestamp."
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
    if time.type != "timestamptz" or is_utc():
        return make_value(f"date_trunc('{name}', {time.sql})", time.type)
    local = to_local(time.sql)
    if name in _BELOW_A_DAY:
        # The offset stays the same, because the truncated local time is ambiguous when the clocks go back.
        return make_value(f"{time.sql} - ({local} - date_trunc('{name}', {local}))", time.type)
    return make_value(to_utc(f"date_trunc('{name}', {local})"), time.type)


def truncate_in_zone(unit: Value, time: Value, zone: Value) -> Value:
    if _get_unit(unit) in _BELOW_A_DAY:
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
        return _shift_point(f"microsecond({localize(time).sql})", _SECOND_SCALES[name])
    if name not in (_OF_INTERVALS if time.type == "interval" else _OF_TIMES):
        raise refuse(f'the unit "{name}" for the type {time.type}')
    return make_value(f"date_part('{name}', {localize(time).sql})", "numeric")


def _shift_point(integer: str, scale: int) -> Value:
    return make_value(f"CAST({integer} AS DECIMAL(38,0)) * {10**-scale:.{scale}f}", "numeric", scale)


def extract_float(unit: Value, time: Value) -> Value:
    return cast(extract(unit, cast(time, "timestamp") if time.type == "date" else time), "float8")


def shift(operator: str, time: Value, interval: Value) -> Value:
    """Add an interval to a `timestamptz`, or subtract it. First the months, then the days change the local time."""
    if not depends_on_zone(interval):
        return make_value(f"{time.sql} {operator} {interval.sql}", time.type)
    sql = time.sql
    for unit, count in (("months", f"_months({interval.sql})"), ("days", f"day({interval.sql})")):
        moved = to_utc(f"{to_local(sql)} {operator} to_{unit}(CAST({count} AS INTEGER))")
        # Without a change, a local time that occurs twice must not be converted.
        if not interval.is_constant:
            sql = f"CASE WHEN {count} = 0 THEN {sql} ELSE {moved} END"
        elif getattr(interval.constant, unit):
            sql = moved
    return make_value(f"{sql} {operator} to_microseconds(_microseconds({interval.sql}))", time.type)


def list_series(start: Value, end: Value, step: Value) -> Value:
    """Return the rows of `generate_series` for `timestamptz`. PostgreSQL adds each step to the previous row."""
    plain = SERIES.format(start.sql, end.sql, step.sql)
    if not depends_on_zone(step):
        return make_value(plain, "timestamptz[]")
    parts = step.constant
    if not isinstance(parts, Interval) or sum(map(bool, parts)) > 1:
        raise refuse("in this time zone, a step that is not constant or that mixes months, days and hours", _ZONE_HINT)
    # The series in local time has one more step, because its order differs from that in UTC when the clocks go back.
    local = SERIES.format(to_local("ends[1]"), f"{to_local('ends[2]')} + {step.sql}", step.sql)
    moment = f"CASE WHEN place = 1 THEN ends[1] ELSE {to_utc('shown')} END"
    rows = f"list_transform({local}, lambda shown, place: {{'shown': shown, 'moment': {moment}}})"
    rows = f"list_filter({rows}, lambda step: step.moment {'<=' if sum(parts) > 0 else '>='} ends[2])"
    failure = "_fail('0A000 a series through a local time that the clocks skip is not supported')"
    checked = f"CASE WHEN {to_local('step.moment')} = step.shown THEN step.moment ELSE {failure} END"
    rows = f"list_transform({rows}, lambda step: {checked})"
    # DuckDB allows no subquery in a lambda.
    return make_value(f"list_transform([[{start.sql}, {end.sql}]], lambda ends: {rows})[1]", "timestamptz[]")


def measure_age(later: Value, earlier: Value) -> Value:
    """Return the result of `age`, which compares local times."""
    first = localize(later).sql
    second = localize(earlier).sql
    sql = f"age({first}, {second})"
    if first != later.sql:
        failure = "_fail('0A000 age within the hour that the clocks repeat is not supported')"
        is_reversed = f"{first} <> {second} AND ({first} < {second}) <> ({later.sql} < {earlier.sql})"
        sql = f"CASE WHEN {is_reversed} THEN {failure} ELSE {sql} END"
    return make_value(sql, "interval")


def measure_age_today(time: Value) -> Value:
    return measure_age(read_constant("today", time.type), time)


def change_zone(zone: Value, time: Value) -> Value:
    """Return `time AT TIME ZONE zone`. Offsets and abbreviations are rejected, because ICU reads them differently."""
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
    parts = []
    position = 0
    while text and position < len(text):
        match = _FORMAT_PART.match(text, position)
        if not match or (match[1] and match[1] not in formats):
            raise refuse(f'"{text[position:]}" in the format of to_char')
        known = formats.get(match[1])
        parts.append(known.format(localize(time).sql) if known else quote(match[2] or match[3] or ""))
        position = match.end()
    return make_value(f"CASE WHEN {time.sql} IS NOT NULL THEN {' || '.join(parts) or 'NULL'} END", "text")
