"""Calls of functions, with the clauses of aggregates and windows."""

from collections.abc import Callable, Sequence
from typing import Final

from sqlglot import exp

from ..errors import SqlError, State
from .aggregates import AGGREGATES, ORDERED_AGGREGATES, WINDOW_FUNCTIONS
from .casts import cast, coerce, resolve_unknown
from .constants import make_constant
from .functions import SET_FUNCTIONS
from .names import get_function_name
from .overloads import Overloads, apply, choose
from .scope import Scope, require_only
from .values import TIMES, Value, refuse, require_order
from .zones import depends_on_zone

type Translate = Callable[[exp.Expr, Scope], Value]

_INTERVAL_PARTS: Final = ("years", "months", "weeks", "days", "hours", "mins", "secs")
_FRAME_LIMITS: Final = ("UNBOUNDED", "CURRENT ROW")


def call(overloads: Overloads, name: str, arguments: Sequence[Value], **clauses: str) -> Value:
    overload, converted = choose(overloads, name, arguments)
    return apply(overload, converted, **clauses)


def remove_schema(node: exp.Expr) -> exp.Expr:
    return node.expression if isinstance(node, exp.Dot) and node.this.name == "pg_catalog" else node


def get_direction(ordered: exp.Expr) -> str:
    require_only(ordered, "this", "desc", "nulls_first")
    return f"{' DESC' if ordered.args.get('desc') else ''} NULLS {'FIRST' if ordered.args.get('nulls_first') else 'LAST'}"


def translate_call(node: exp.Expr, scope: Scope, translate: Translate) -> Value:
    """Translate a call, which may be inside the nodes for `OVER`, `FILTER` and `WITHIN GROUP`."""
    window = condition = ""
    if isinstance(node, exp.Window):
        window = f" OVER ({_translate_window(node, scope, translate)})"
        node = node.this
    if isinstance(node, exp.Filter):
        condition = f" FILTER (WHERE {coerce(translate(node.expression.this, scope), 'bool', 'FILTER').sql})"
        node = node.this
    if isinstance(node, exp.WithinGroup):
        keys = node.expression.expressions
        arguments = [translate(each, scope) for each in (*node.this.expressions, *(key.this for key in keys))]
        name = get_function_name(node.this) or node.this.key
        return call(ORDERED_AGGREGATES, name, arguments, order=get_direction(keys[0]), over=condition + window)
    node = remove_schema(node)
    if not isinstance(node, exp.Anonymous | exp.Unnest) or not (name := get_function_name(node)):
        raise refuse(f"{node.key.upper()} in this place")
    if name in AGGREGATES:
        return _translate_aggregate(name, node.expressions, condition + window, scope, translate)
    if condition or bool(window) != (name in WINDOW_FUNCTIONS):
        raise SqlError(State.SYNTAX_ERROR, f"OVER is missing, or {name} is not a supported aggregate or window function")
    if name == "make_interval":
        return call(scope.context.functions, name, _order_interval_parts(node.expressions, scope, translate))
    arguments = [translate(each, scope) for each in node.expressions]
    if window:
        return call(WINDOW_FUNCTIONS, name, arguments, over=window)
    if name == "date" and len(arguments) == 1 and arguments[0].on_type is None:
        # This is a cast. A conversion to `timestamptz` before it could change the day.
        return cast(arguments[0], "date")
    if name in SET_FUNCTIONS:
        if "_each" in name:
            raise refuse(f"{name} outside FROM")
        return scope.expanded.get(node) or unnest(call(SET_FUNCTIONS, name, arguments))
    result = call(scope.context.functions, name, arguments)
    if name == "nullif" and arguments[0].type in TIMES:
        # PostgreSQL compares different types of times without converting the first.
        return arguments[0].refer(f"(CASE WHEN {result.sql} IS NOT NULL THEN {arguments[0].sql} END)")
    return result


def unnest(items: Value) -> Value:
    return Value(f"unnest({items.sql})", items.type[:-2], items.scale, items.digits)


def _order_interval_parts(nodes: Sequence[exp.Expr], scope: Scope, translate: Translate) -> list[Value]:
    parts = dict.fromkeys(_INTERVAL_PARTS, make_constant(0, "int4"))
    for index, node in enumerate(nodes):
        if isinstance(node, exp.Kwarg):
            parts[node.this.name.lower()] = translate(node.expression, scope)
        else:
            parts[_INTERVAL_PARTS[index] if index < len(_INTERVAL_PARTS) else ""] = translate(node, scope)
    return list(parts.values())


def _translate_aggregate(name: str, nodes: Sequence[exp.Expr], over: str, scope: Scope, translate: Translate) -> Value:
    order = distinct = ""
    if nodes and isinstance(last := nodes[-1], exp.Order):
        order = _translate_order(last, scope, translate)
        nodes = [*nodes[:-1], last.this]
    if len(nodes) == 1 and isinstance(nodes[0], exp.Distinct):
        require_only(nodes[0], "expressions")
        distinct = "DISTINCT "
        nodes = nodes[0].expressions
    if len(nodes) == 1 and isinstance(nodes[0], exp.Star):
        require_only(nodes[0])
        nodes = []
    overload, arguments = choose(AGGREGATES, name, [translate(each, scope) for each in nodes])
    if distinct and arguments and arguments[0].type != "record":
        require_order(arguments[0])
        # PostgreSQL sorts to find the distinct values, and people rely on that order.
        if name.endswith("_agg") and not order:
            order = f" ORDER BY {arguments[0].sql} NULLS LAST"
    return apply(overload, arguments, distinct=distinct, order=order, over=over)


def _translate_key(node: exp.Expr, scope: Scope, translate: Translate) -> str:
    return require_order(resolve_unknown(translate(node, scope))).sql


def _translate_order(order: exp.Expr, scope: Scope, translate: Translate) -> str:
    return " ORDER BY " + ", ".join(_translate_key(key.this, scope, translate) + get_direction(key) for key in order.expressions)


def _translate_window(node: exp.Expr, scope: Scope, translate: Translate) -> str:
    clauses = _collect_window_clauses(node, scope)
    keys = [_translate_key(key, scope, translate) for key in clauses.get("partition_by") or ()]
    sql = f"PARTITION BY {', '.join(keys)}" if keys else ""
    for order in clauses.get("order", ()):
        sql += _translate_order(order, scope, translate)
    for frame in clauses.get("spec", ()):
        require_only(frame, "kind", "start", "start_side", "end", "end_side")
        kind = frame.text("kind").upper()
        if kind not in ("ROWS", "RANGE", "GROUPS"):
            raise refuse("this window frame")
        types = [translate(key.this, scope).type for order in clauses.get("order", ()) for key in order.expressions]
        start, end = (_translate_frame_limit(frame, side, types, scope, translate) for side in ("start", "end"))
        sql += f" {kind} BETWEEN {start} AND {end}"
    return sql


def _collect_window_clauses(node: exp.Expr, scope: Scope) -> dict[str, list[exp.Expr]]:
    """Return the clauses of a window, with those of the named window that it refers to."""
    require_only(node, "this", "alias", "over", "partition_by", "order", "spec")
    clauses = {}
    if node.alias:
        if node.alias not in scope.windows:
            raise SqlError(State.UNDEFINED_OBJECT, f'window "{node.alias}" does not exist')
        clauses = _collect_window_clauses(scope.windows[node.alias], scope)
    for name in ("partition_by", "order", "spec"):
        if content := node.args.get(name):
            clauses[name] = content if isinstance(content, list) else [content]
    return clauses


def _translate_frame_limit(frame: exp.Expr, side: str, key_types: Sequence[str], scope: Scope, translate: Translate) -> str:
    limit = frame.args.get(side) or "CURRENT ROW"
    direction = {"PRECEDING": " PRECEDING", "FOLLOWING": " FOLLOWING"}.get(frame.text(f"{side}_side").upper(), "")
    if isinstance(limit, str):
        return next(known for known in _FRAME_LIMITS if known == limit.upper()) + direction
    offset = translate(limit, scope)
    if frame.text("kind").upper() != "RANGE":
        offset = coerce(offset, "int8", "ROWS")
    elif offset.type == "unknown":
        offset = coerce(offset, "interval", "RANGE")
    if offset.type == "interval" and "timestamptz" in key_types and depends_on_zone(offset):
        raise refuse("in this time zone, a RANGE that has days or months or is not constant", "Use hours, such as '24 hours'.")
    return offset.sql + direction
