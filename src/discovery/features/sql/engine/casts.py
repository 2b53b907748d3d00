"""Conversions between types. Source: PostgreSQL 15, chapter 10, "Type Conversion"."""

from collections.abc import Sequence
from dataclasses import replace
from typing import Final

from ..errors import SqlError, State
from .constants import FALSE, INTEGER, NUMBER, TIME, TRUE, make_constant, read_constant
from .values import FREE_SCALE, INTEGERS, JSONS, NETWORKS, NUMBERS, TIMES, UNKNOWN, Digits, Value, make_value, quote, refuse
from .zones import is_utc, to_local, to_utc

_SIMPLE_INTERVAL: Final = r"(-?\d+ (year|month|week|day|hour|minute|second)s? ?)+"
_FROM_TEXT: Final = {
    **dict.fromkeys(INTEGERS, f"_require({{0}}, '{INTEGER}', '22P02 invalid input syntax for type integer')"),
    **dict.fromkeys(NUMBERS[3:], f"_require({{0}}, '{NUMBER}', '22P02 invalid input syntax for a number')"),
    **dict.fromkeys(JSONS, "_require_json({0})"),
    **dict.fromkeys(TIMES, f"_read_local_time(_require({{0}}, '{TIME}', '22007 invalid input syntax for a time'))"),
    "timestamptz": f"_read_time(_require({{0}}, '{TIME}', '22007 invalid input syntax for a time'))",
    "interval": f"_require({{0}}, '{_SIMPLE_INTERVAL}', '22007 invalid input syntax for type interval')",
    "bool": f"_require(lower(trim({{0}})), '{'|'.join(TRUE + FALSE)}', '22P02 invalid input syntax for type boolean') IN {TRUE}",
    "inet": "_read_inet({0})",
    "cidr": "_require(_read_inet({0}), '.*/0*', '22P02 invalid cidr value: it has bits after its prefix')",
    "bytea": r"encode(_require({0}, '[^\\]*', '0A000 a backslash in a cast to bytea is not supported: use convert_to()'))",
}
_TO_TEXT: Final = {
    **dict.fromkeys(("bool", "json", "date", "timestamp", "numeric", *INTEGERS), "{0}"),
    "timestamptz": "CAST({0} AS VARCHAR) || '+00'",
    "float8": "_format_float({0})",
    "interval": "_format_interval({0})",
    "bytea": r"'\x' || lower(hex({0}))",
    "jsonb": "_format_jsonb({0})",
    **dict.fromkeys(NETWORKS, "_format_inet({0})"),
}
_OTHERS: Final = {
    **{(source, target): "{0}" for group in (NUMBERS, TIMES, JSONS) for source in group for target in group},
    **{("jsonb", target): _FROM_TEXT["numeric"] for target in NUMBERS},
    ("jsonb", "bool"): "_require({0}, 'true|false', '22023 cannot cast this jsonb to type boolean')",
    ("jsonb", "json"): _TO_TEXT["jsonb"],
    ("float8", "numeric"): "printf('%.15g', {0})",
    ("float4", "numeric"): "printf('%.6g', {0})",
    ("cidr", "inet"): "{0}",
    ("bool", "int4"): "{0}",
    ("int4", "bool"): "{0}",
}


def cast(value: Value, target: str) -> Value:
    """Return `value::target`. Raise `SqlError`."""
    source = value.type
    if source == target:
        return value
    if value.on_type:
        value.on_type(target)
    if source == UNKNOWN or (source == "text" and value.is_constant):
        return make_constant(None, target) if value.constant is None else read_constant(str(value.constant), target)
    if source.endswith("[]") and target.endswith("[]"):
        item = cast(Value("item", source[:-2], value.scale, value.digits), target[:-2])
        array = make_value(f"list_transform({value.sql}, lambda item: {item.sql})", target, item.scale, item.digits)
        # `<< ANY (…)` needs the listed elements.
        is_listed = item.type in NETWORKS and value.items
        return replace(array, items=tuple(cast(each, item.type) for each in value.items or ())) if is_listed else array
    if target == "text":
        return make_value(_format(value), target)
    template = _FROM_TEXT.get(target) if source == "text" else _OTHERS.get((source, target))
    if template is None:
        raise refuse(f"a cast from {source} to {target}")
    # DuckDB's direct conversion of a long decimal is not the nearest float.
    is_long = source == "numeric" and target.startswith("float") and value.scale > 6
    sql = f"CAST({value.sql} AS VARCHAR)" if is_long else template.replace("{0}", value.sql)
    if "timestamptz" in (source, target) and not is_utc():
        sql = _convert_in_zone(value, sql)
    if source == "jsonb" and target in INTEGERS:
        return cast(cast(value, "numeric"), target)
    if target == "numeric" and source not in INTEGERS:
        return make_value(sql, target, FREE_SCALE, Digits.TRIMMED)
    result = make_value(sql, target)
    if source in ("text", "jsonb") and target.startswith("float"):
        return make_value(f"_finite({result.sql})", target)
    is_same_number = source in INTEGERS and target in NUMBERS
    return replace(result, is_constant=value.is_constant, constant=value.constant) if is_same_number else result


def _convert_in_zone(value: Value, in_utc: str) -> str:
    """Return a cast from or to `timestamptz`. `in_utc` is that cast in a session with the zone UTC."""
    if value.type == "timestamptz":
        return to_local(in_utc)
    if value.type == "text":
        return f"CASE WHEN regexp_matches({value.sql}, '^.{{16}}.*[-+ZU]') THEN {in_utc} ELSE {to_utc(in_utc)} END"
    return to_utc(in_utc)


def _format(value: Value) -> str:
    if value.type.endswith("[]"):
        item = format_output(Value("item", value.type[:-2], value.scale, value.digits))
        return f"_format_array(list_transform({value.sql}, lambda item: {item}))"
    if value.digits is Digits.QUOTIENT:
        raise refuse("text from a numeric whose scale varies", "Use round(value, digits).")
    if value.digits is Digits.TRIMMED:
        return f"_trim_zeros({value.sql})"
    if value.type == "timestamptz" and not is_utc():
        return f"_format_in_zone({value.sql}, {to_local(value.sql)})"
    if value.type not in _TO_TEXT:
        raise refuse(f"a cast from {value.type} to text")
    return _TO_TEXT[value.type].format(value.sql)


def format_output(value: Value) -> str:
    """Return the text that a client would get. It differs from a cast only for `bool` and `inet`."""
    text = cast(value, "text").sql
    if value.type == "inet":
        return f"_shorten_inet({text})"
    return f"left({text}, 1)" if value.type == "bool" else text


def is_implicit(source: str, target: str) -> bool:
    """Return whether an argument is converted without a cast. `json` becomes `jsonb`, so that columns have its operators."""
    if source in (target, UNKNOWN) or (source, target) in (JSONS, NETWORKS):
        return True
    groups = (group for group in (NUMBERS, TIMES) if source in group and target in group)
    return target != "float4" and any(group.index(source) < group.index(target) for group in groups)


def find_common_type(types: Sequence[str]) -> str | None:
    known = set(types) - {UNKNOWN}
    if len(known) <= 1:
        return known.pop() if known else "text"
    if all(each.endswith("[]") for each in known):
        item = find_common_type([each[:-2] for each in known])
        return item and item + "[]"
    return next((max(known, key=group.index) for group in (NUMBERS, TIMES, JSONS, NETWORKS) if known <= set(group)), None)


def unify(values: Sequence[Value], what: str) -> list[Value]:
    """Convert values to their common type, as for the branches of `CASE`. Raise `SqlError`."""
    target = find_common_type([value.type for value in values])
    if target is None:
        types = " and ".join(sorted({value.type for value in values} - {UNKNOWN}))
        raise SqlError(State.DATATYPE_MISMATCH, f"{what} types {types} cannot be matched")
    return align([cast(value, target) for value in values])


def align(values: Sequence[Value]) -> list[Value]:
    """Give all values of the type `numeric` the same scale."""
    numbers = [value for value in values if value.type.startswith("numeric")]
    forms = {(value.scale, value.digits) for value in numbers if not (value.is_constant and value.constant is None)}
    if not forms or all({(value.scale, value.digits)} == forms for value in numbers):
        return list(values)
    scale = max(scale for scale, _ in forms)
    digits = forms.pop()[1] if len(forms) == 1 else Digits.QUOTIENT
    return [make_value(each.sql, each.type, scale, digits) if each.type.startswith("numeric") else each for each in values]


def coerce(value: Value, target: str, what: str) -> Value:
    """Convert the argument of a clause. Raise `SqlError` if that needs a cast."""
    if not is_implicit(value.type, target):
        raise SqlError(State.DATATYPE_MISMATCH, f"argument of {what} must be type {target}, not type {value.type}")
    return cast(value, target)


def resolve_unknown(value: Value) -> Value:
    return cast(value, "text") if value.type == UNKNOWN else value


def make_text(text: str) -> Value:
    return Value(quote(text), "text", is_constant=True, constant=text)
