"""Arithmetic of the type `numeric`, whose results have PostgreSQL's scale."""

from dataclasses import replace

from .casts import align
from .values import FREE_SCALE, Digits, Value, get_constant, make_value


def add(operator: str, left: Value, right: Value) -> Value:
    """Return a sum, a difference or a remainder."""
    a, b = align([left, right])
    return make_value(f"{a.sql} {operator} {b.sql}", "numeric", a.scale, _combine_digits(left, right))


def multiply(left: Value, right: Value) -> Value:
    return make_value(f"{left.sql} * {right.sql}", "numeric", left.scale + right.scale, _combine_digits(left, right))


def _combine_digits(left: Value, right: Value) -> Digits:
    return Digits.FIXED if left.digits is right.digits is Digits.FIXED else Digits.QUOTIENT


def divide(left: Value, right: Value, macro: str = "_divide") -> Value:
    texts = (
        f"CAST({each.sql} AS VARCHAR)" if each.digits is Digits.FIXED else f"_trim_zeros({each.sql})" for each in (left, right)
    )
    quotient = make_value(f"{macro}({', '.join(texts)})", "numeric", FREE_SCALE, Digits.QUOTIENT)
    # Grafana groups by `floor(extract(epoch from time) / 300)`, and the exact division is slow.
    if left.estimate and left.digits is Digits.FIXED and isinstance(right.constant, int):
        return replace(quotient, estimate=f"({left.estimate} / {right.constant})")
    return quotient


def floor(value: Value) -> Value:
    return make_value(f"CAST(floor({value.estimate}) AS BIGINT)" if value.estimate else f"floor({value.sql})", "numeric")


def shorten(function: str, value: Value, places: Value | None = None) -> Value:
    """Return the result of `round` or `trunc`."""
    count = int(get_constant(places, "a number of digits") or 0) if places else 0
    if places and places.constant is None:
        return make_value("NULL", "numeric")
    return make_value(f"{function}({value.sql}, {count})", "numeric", max(count, 0))
