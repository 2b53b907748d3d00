"""Conversion of DuckDB's results to the values of `SqlType`."""

import json
from collections.abc import Callable
from datetime import UTC, timezone
from decimal import Decimal
from typing import Any

from ..types import Interval, SqlType
from .casts import format_output
from .values import NETWORKS, SQL_TYPES, Digits, Value, refuse
from .zones import is_utc, to_local


def get_sql_type(type_name: str) -> SqlType:
    """Return the type of a result column or a parameter. Raise `SqlError` if the protocol has none."""
    if type_name not in SQL_TYPES:
        raise refuse(f"a result or a parameter of the type {type_name}", "Cast it to text or text[].")
    return SQL_TYPES[type_name]


def select_output(value: Value, column: str) -> str:
    """Return the expression to fetch. As a `timedelta`, an interval would lose its months."""
    if value.type == "interval":
        return f"CASE WHEN {column} IS NOT NULL THEN [_months({column}), day({column}), _microseconds({column})] END"
    if value.type in NETWORKS:
        return format_output(value.refer(column))
    if value.type == "timestamptz" and not is_utc():
        return f"CASE WHEN {column} IS NOT NULL THEN [{_limit_year(column)}, {_limit_year(to_local(column))}] END"
    return _limit_year(column) if value.type.startswith(("date", "timestamp")) else column


def _limit_year(time: str) -> str:
    # DuckDB returns a text for a year that Python cannot represent.
    return f"CASE WHEN year({time}) NOT BETWEEN 1 AND 9999 THEN _fail('22008 the year is out of range') ELSE {time} END"


def find_converter(value: Value) -> Callable[[Any], object] | None:
    """Return the function for fetched values other than NULL, if they need one."""
    if value.type == "numeric" and value.digits is not Digits.FIXED:
        return _show_quotient if value.digits is Digits.QUOTIENT else _trim
    if value.type == "timestamptz" and not is_utc():
        return lambda times: times[1].replace(tzinfo=timezone(times[1] - times[0]))
    converters: dict[str, Callable[[Any], object]] = {
        "interval": lambda parts: Interval(*parts),
        "timestamptz": lambda time: time.replace(tzinfo=UTC),
        "jsonb": lambda text: _format_jsonb(json.loads(text, parse_float=Decimal)),
    }
    return converters.get(value.type)


def _trim(number: Decimal, min_scale: int = 0) -> Decimal:
    whole, _, fraction = f"{number:f}".partition(".")
    return Decimal(f"{whole}.{fraction.rstrip('0').ljust(min(min_scale, len(fraction)), '0')}")


def _show_quotient(number: Decimal) -> Decimal:
    """Show at least 16 significant digits, counted in groups of four, as PostgreSQL does for most quotients."""
    return _trim(number, 20 if number in (0, 1) else 16 - 4 * (number.adjusted() // 4))


def _format_jsonb(tree: object) -> str:
    if isinstance(tree, dict):
        keys = sorted(tree, key=lambda key: (len(key.encode()), key.encode()))
        return "{" + ", ".join(f"{_format_jsonb(key)}: {_format_jsonb(tree[key])}" for key in keys) + "}"
    if isinstance(tree, list):
        return "[" + ", ".join(map(_format_jsonb, tree)) + "]"
    return (
        f"{tree:f}"
        if isinstance(tree, Decimal) and abs(tree.adjusted()) < 1000
        else json.dumps(tree, ensure_ascii=False, default=str)
    )
