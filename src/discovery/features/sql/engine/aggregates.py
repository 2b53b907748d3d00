"""The aggregate and window functions that statements may use. Source: PostgreSQL 15, sections 9.21 and 9.22.

Templates place the clauses of a call with `{distinct}`, `{order}` and `{over}`, which includes `FILTER`.
"""

from functools import partial
from typing import Final

from . import documents, numbers
from .casts import cast
from .overloads import index_overloads
from .values import INTEGERS, JSONS, Value, get_constant, make_value, refuse, require_order

_SPREADS: Final = ("stddev", "stddev_samp", "stddev_pop", "variance", "var_samp", "var_pop")


def _call(function: str, argument: str = "{0}") -> str:
    return f"{function}({{distinct}}{argument}{{order}}){{over}}"


def _count(value: Value, *, distinct: str, order: str, over: str) -> Value:
    fields = ", ".join(require_order(item).sql for item in value.items or ()) if distinct else "1"
    sql = f"CASE WHEN {value.sql or 'true'} THEN row({fields}) END" if value.type == "record" else value.sql
    return Value(f"count({distinct}{sql}{order}){over}", "int8")


def _find_extreme(function: str, value: Value, **clauses: str) -> Value:
    return value.refer(_call(function).format(require_order(value).sql, **clauses))


def _sum_intervals(value: Value, **clauses: str) -> Value:
    if clauses["distinct"]:
        raise refuse("DISTINCT in a sum of intervals")
    sums = (_call("sum").format(f"{part}({value.sql})", **clauses) for part in ("_months", "day", "_microseconds"))
    return make_value(f"_interval({', '.join(sums)})", "interval")


def _average(value: Value, **clauses: str) -> Value:
    count = Value(f"nullif({_count(value, **clauses).sql}, 0)", "int8")
    if value.type == "interval":
        return make_value(f"_divide_interval({_sum_intervals(value, **clauses).sql}, {count.sql})", "interval")
    total = make_value(_call("sum").format(value.sql, **clauses), "numeric", value.scale, value.digits)
    return numbers.divide(total, cast(count, "numeric"))


def _measure_spread(name: str, value: Value, **clauses: str) -> Value:
    """Return a variance or a standard deviation, computed from exact sums as PostgreSQL does."""
    if clauses["distinct"]:
        raise refuse(f"DISTINCT in {name}")
    value = cast(value, "numeric")
    count, total, squares = (
        make_value(_call(function).format(each.sql, **clauses), "numeric", scale)
        for function, each, scale in (
            ("count", value, 0),
            ("sum", value, value.scale),
            ("sum", numbers.multiply(value, value), 2 * value.scale),
        )
    )
    dividend = numbers.add("-", numbers.multiply(count, squares), numbers.multiply(total, total))
    divisor = make_value(f"nullif({count.sql} * ({count.sql} - {0 if name.endswith('_pop') else 1}), 0)", "numeric")
    return numbers.divide(dividend, divisor, "_root_of_quotient" if name.startswith("stddev") else "_divide")


def _join_texts(value: Value, separator: Value, **clauses: str) -> Value:
    between = separator.sql if get_constant(separator, "a separator") else "''"
    return make_value(_call("string_agg").format(f"{value.sql}, {between}", **clauses), "text")


def _collect_array(type_name: str, value: Value, **clauses: str) -> Value:
    items = Value(
        _call("list").format(documents.encode_or_null(value) if value.type == "record" else value.sql, **clauses), "text[]"
    )
    item = "item" if value.type == "record" else documents.encode_or_null(value.refer("item"))
    separator = ", \n " if value.type == "record" or value.type.endswith("[]") else ", "
    return make_value(f"'[' || _join(list_transform({items.sql}, lambda item: {item}), '{separator}') || ']'", type_name)


def _collect_object(type_name: str, key: Value, value: Value, **clauses: str) -> Value:
    pairs = _call("string_agg").format(f"{documents.encode_pair(key, value)}, ', '", **clauses)
    return make_value(f"'{{ ' || {pairs} || ' }}'", type_name)


AGGREGATES: Final = index_overloads(
    {
        "count() int8": "count(*){over}",
        "count(any) int8": _count,
        **{f"{name}(T) T": partial(_find_extreme, name) for name in ("min", "max")},
        **{f"sum({each}) int8": _call("sum") for each in ("int2", "int4")},
        **{f"sum({each}) numeric": _call("sum") for each in ("int8", "numeric")},
        "sum(float4) float4": None,
        "sum(float8) float8": _call("sum"),
        "sum(interval) interval": _sum_intervals,
        **{f"avg({each}) numeric": _average for each in (*INTEGERS, "numeric")},
        "avg(float8) float8": _call("avg"),
        "avg(interval) interval": _average,
        **{f"{name}(float8) float8": _call(name) for name in _SPREADS},
        **{f"{name}({each}) numeric": partial(_measure_spread, name) for name in _SPREADS for each in (*INTEGERS, "numeric")},
        "bool_and|every(bool) bool": _call("bool_and"),
        "bool_or(bool) bool": _call("bool_or"),
        "string_agg(text,text) text": _join_texts,
        "array_agg(T) T[]": _call("list"),
        **{f"{each}_agg(any) {each}": partial(_collect_array, each) for each in JSONS},
        **{f"{each}_object_agg(any,any) {each}": partial(_collect_object, each) for each in JSONS},
    }
)

ORDERED_AGGREGATES: Final = index_overloads(
    {
        "percentile_cont(float8,float8) float8": "percentile_cont({0}) WITHIN GROUP (ORDER BY {1}{order}){over}",
        "mode(T) T": "list_mode(list({0} ORDER BY {0}{order}){over})",
        "percentile_disc(float8,T) T": "percentile_disc({0}) WITHIN GROUP (ORDER BY {1}{order}){over}",
    }
)
"""Functions with `WITHIN GROUP`. The last argument is the sorted expression, and `{order}` is its direction."""

WINDOW_FUNCTIONS: Final = index_overloads(
    {
        **{f"{name}() int8": f"{name}(){{over}}" for name in ("row_number", "rank", "dense_rank")},
        **{f"{name}() float8": f"{name}(){{over}}" for name in ("percent_rank", "cume_dist")},
        "ntile(int4) int4": "ntile({0}){over}",
        **{f"{name}(T) T": f"{name}({{0}}){{over}}" for name in ("lag", "lead", "first_value", "last_value")},
        **{f"{name}(T,int4) T": f"{name}({{0}}, {{1}}){{over}}" for name in ("lag", "lead", "nth_value")},
        **{f"{name}(T,int4,T) T": f"{name}({{0}}, {{1}}, {{2}}){{over}}" for name in ("lag", "lead")},
    }
)
