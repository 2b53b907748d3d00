"""Evaluation of filter expressions on records. Their syntax is in `syntax`.

An expression is compiled for a record type. Selectors can name text, numbers, booleans, lists, maps, and the fields of nested
records. A selector that leads through a list of records matches if any of the records matches. A missing
key or part is empty, and satisfies no other positive operator.

Source: Consul's documentation of filtering. The error texts are those of Consul 1.8.7.
"""

import re
from collections.abc import Callable
from functools import cache
from types import NoneType, UnionType
from typing import Any, Final, Union, get_args, get_origin

import msgspec

from discovery.syntax.go_text import go_quote, parse_bool
from discovery.syntax.regular_expressions import InvalidPattern, PatternBudget

from .expressions import And, Comparison, Expression, Not, Or
from .syntax import FilterError, parse_filter

Predicate = Callable[[Any], bool]
Adapter = Callable[[Comparison, Predicate], Predicate]
"""Function that gets each comparison of an expression with its predicate, and returns the predicate to use for it."""

_MAX_DIGITS: Final = 19
_NOT_SELECTABLE: Final = frozenset(
    {
        "CreateIndex", "ModifyIndex", "Definition", "Config", "Expose", "LocallyRegisteredAsSidecar", "ContentHash",
        "SidecarService", "DefaultAddr", "DefaultPort", "CreatedAt", "UpdatedAt", "Hash", "StatusChangedAt", "PeerMeta",
    }
)  # fmt: skip

_list_fields: Final = cache(msgspec.structs.fields)
"""Cached version of `msgspec.structs.fields`, which evaluates the annotations in each call and leaves a reference cycle."""


def compile_filter(expression: str, record_type: type, adapt: Adapter = lambda _comparison, holds: holds) -> Predicate:
    """Compile an expression to a predicate for records of `record_type`. Raises `FilterError`."""
    return _compile(parse_filter(expression), record_type, PatternBudget(), adapt)


def _compile(expression: Expression, record_type: type, patterns: PatternBudget, adapt: Adapter) -> Predicate:
    if isinstance(expression, Comparison):
        matches = _compile_selector(record_type, expression.selector, expression, patterns)
        return adapt(expression, _negate(matches) if _is_negative(expression) else matches)
    if isinstance(expression, Not):
        return _negate(_compile(expression.part, record_type, patterns, adapt))
    parts = [_compile(part, record_type, patterns, adapt) for part in expression.parts]
    if isinstance(expression, And):
        return lambda item: all(part(item) for part in parts)
    assert isinstance(expression, Or)
    return lambda item: any(part(item) for part in parts)


def _negate(predicate: Predicate) -> Predicate:
    return lambda item: not predicate(item)


# --- Selectors -------------------------------------------------------------------------------------------------------


def _is_negative(comparison: Comparison) -> bool:
    return "Not " in comparison.operator


def _compile_selector(kind: Any, path: tuple[str, ...], comparison: Comparison, patterns: PatternBudget) -> Predicate:
    """Compile `comparison` without its negation (`!=` as `==`) for values of the type `kind`.

    `path` leads from such a value to the field that is compared. The predicate also accepts None, which stands for a missing key
    or field.
    """
    kind = _without_none(kind)
    matches = _compile_present(kind, path, comparison, patterns)
    if path and get_origin(kind) is list:
        return matches
    result_if_missing = comparison.operator.endswith("Empty")
    return lambda value: result_if_missing if value is None else matches(value)


def _compile_present(kind: Any, path: tuple[str, ...], comparison: Comparison, patterns: PatternBudget) -> Predicate:
    if path and (step := _compile_step(kind, path, comparison, patterns)):
        return step
    selector = ".".join(comparison.selector)
    if path:
        raise FilterError(f"Selector {go_quote(selector)} is not valid")
    operator = comparison.operator.split()[-1]
    if kind is str and operator == "Matches":
        return _matches(comparison.value, patterns)
    compile_operator = _OPERATORS.get((_kind_name(kind), operator))
    if compile_operator is None:
        raise FilterError(f"Invalid match operator {go_quote(comparison.operator)} for selector {go_quote(selector)}")
    return compile_operator(comparison.value, selector)


def _compile_step(kind: Any, path: tuple[str, ...], comparison: Comparison, patterns: PatternBudget) -> Predicate | None:
    """Return a predicate that selects the field or map key `path[0]` of a value, and applies the rest of `path` to it.

    `kind` is the type of the value. Return None if that type has no such field.
    """
    name = path[0]
    rest = path[1:]
    origin = get_origin(kind)
    if origin is list:
        element = _without_none(get_args(kind)[0])
        if _is_record(element):
            return _match_any_element(_compile_selector(element, path, comparison, patterns), comparison)
    if origin is dict and get_args(kind)[1] not in (object, Any):
        return _match_map_value(name, _compile_selector(get_args(kind)[1], rest, comparison, patterns))
    if not _is_record(kind) or name in _NOT_SELECTABLE:
        return None
    for field in _list_fields(kind):
        if field.encode_name == name:
            return _match_field(field.name, _compile_selector(field.type, rest, comparison, patterns))
    return None


def _match_any_element(matches: Predicate, comparison: Comparison) -> Predicate:
    """Return a predicate for a list, so that the comparison holds if any element satisfies it.

    `matches` tests one element without the negation (`==` for `!=`). The caller negates the result for a negative operator. So
    for such an operator, the predicate returns whether all elements match.
    """
    if _is_negative(comparison):
        return lambda items: all(matches(item) for item in items or ())
    return lambda items: any(matches(item) for item in items or ())


def _match_map_value(key: str, matches: Predicate) -> Predicate:
    return lambda mapping: matches(mapping.get(key))


def _match_field(name: str, matches: Predicate) -> Predicate:
    return lambda record: matches(getattr(record, name))


def _without_none(kind: Any) -> Any:
    if get_origin(kind) in (Union, UnionType):
        (kind,) = (arg for arg in get_args(kind) if arg is not NoneType)
    return kind


def _is_record(kind: Any) -> bool:
    return isinstance(kind, type) and issubclass(kind, msgspec.Struct)


def _kind_name(kind: Any) -> str:
    origin = get_origin(kind)
    if origin is list:
        return "records" if _is_record(get_args(kind)[0]) else "list"
    if origin is dict:
        return "map"
    return {str: "text", bool: "bool", int: "int", float: "float"}.get(kind, "record")


# --- Operators -------------------------------------------------------------------------------------------------------


def _equals_text(value: str, _selector: str) -> Predicate:
    return lambda text: text == value


def _contains_text(value: str, _selector: str) -> Predicate:
    return lambda text: value in text


def _contains_item(value: str, _selector: str) -> Predicate:
    return lambda items: value in items


def _is_empty(_value: str, _selector: str) -> Predicate:
    return lambda items: not items


def _matches(value: str, patterns: PatternBudget) -> Predicate:
    try:
        search = patterns.compile(value).search
    except InvalidPattern as error:
        raise FilterError(f"Failed to compile regular expression {go_quote(value)}: {error}") from None
    return lambda text: search(text) is not None


def _equals_int(value: str, selector: str) -> Predicate:
    if not re.fullmatch(r"[+-]?[0-9]+", value):
        raise _coercion_error(value, selector, "ParseInt")
    if len(value) > _MAX_DIGITS:
        raise _coercion_error(value, selector, "ParseInt", "value out of range")
    number = int(value)
    return lambda item: item == number


def _equals_float(value: str, selector: str) -> Predicate:
    try:
        number = float(value)
    except ValueError:
        raise _coercion_error(value, selector, "ParseFloat") from None
    return lambda item: item == number


def _equals_bool(value: str, selector: str) -> Predicate:
    try:
        expected = parse_bool(value)
    except ValueError:
        raise _coercion_error(value, selector, "ParseBool") from None
    return lambda item: item is expected


def _coercion_error(value: str, selector: str, parser: str, reason: str = "invalid syntax") -> FilterError:
    quoted = go_quote(value)
    return FilterError(
        f"Failed to coerce value {quoted} for selector {go_quote(selector)}: strconv.{parser}: parsing {quoted}: {reason}"
    )


_OPERATORS: Final[dict[tuple[str, str], Callable[[str, str], Predicate]]] = {
    ("text", "Equal"): _equals_text,
    ("text", "In"): _contains_text,
    ("int", "Equal"): _equals_int,
    ("float", "Equal"): _equals_float,
    ("bool", "Equal"): _equals_bool,
    ("list", "In"): _contains_item,
    ("list", "Empty"): _is_empty,
    ("map", "In"): _contains_item,
    ("map", "Empty"): _is_empty,
    ("records", "Empty"): _is_empty,
}
