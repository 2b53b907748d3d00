"""The session's time zone. Source: PostgreSQL 15, section 8.5.3, "Time Zones".

A `timestamptz` is stored in UTC. Whatever needs its local time converts it with the functions here, so that one set of rules
applies to input, computation and output: that of DuckDB.
"""

import re
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Final

from ..types import Interval
from .values import Value, quote

UTC_NAME: Final = "UTC"
FIXED_OFFSET: Final = re.compile(r"(?:GMT|UTC)([-+])(0?\d|1[0-5])(?::([0-5]\d))?", re.ASCII)
"""Form in which JDBC sends a zone without a name. As in POSIX, a positive offset is west of Greenwich."""

_ZONE: Final = ContextVar("zone", default=UTC_NAME)


@contextmanager
def use_zone(name: str) -> Iterator[None]:
    """Translate the statements of this thread for a zone from `find_zone` during the block."""
    previous = _ZONE.set(name)
    try:
        yield
    finally:
        _ZONE.reset(previous)


def is_utc() -> bool:
    return _ZONE.get() == UTC_NAME


def to_local(sql: str) -> str:
    """Return the local time of an expression in UTC."""
    return _convert(sql, "-", "TIMESTAMPTZ")


def to_utc(sql: str) -> str:
    """Return a local time in UTC. One that occurs twice is the later one, and one that the clocks skip is moved forward."""
    return _convert(sql, "+", "TIMESTAMP")


def _convert(sql: str, operator: str, source: str) -> str:
    if is_utc():
        return sql
    if offset := FIXED_OFFSET.fullmatch(_ZONE.get()):
        minutes = int(offset[2]) * 60 + int(offset[3] or 0)
        return f"(CAST({sql} AS TIMESTAMP) {operator} to_minutes({offset[1]}{minutes}))"
    return f"CAST(timezone({quote(_ZONE.get())}, CAST({sql} AS {source})) AS TIMESTAMP)"


def localize(time: Value) -> Value:
    """Return a `timestamptz` as a `timestamp`, and other values as they are."""
    return Value(to_local(time.sql), "timestamp") if time.type == "timestamptz" else time


def depends_on_zone(interval: Value) -> bool:
    """Return whether adding an interval to a `timestamptz` can have another result than in UTC."""
    if is_utc() or not interval.is_constant:
        return not is_utc()
    return isinstance(interval.constant, Interval) and bool(interval.constant.months or interval.constant.days)
