"""Translation of `SELECT`, `VALUES`, `WITH` and set operations. Source: PostgreSQL 15, "SELECT"."""

from collections.abc import Sequence
from itertools import islice
from typing import Final

from sqlglot import exp

from ..errors import SqlError, State
from .calls import get_direction
from .casts import coerce, resolve_unknown, unify
from .checkpoints import checkpoint
from .expressions import translate, translate_condition
from .functions import SET_FUNCTIONS
from .names import get_column_name, get_function_name
from .parsing import find_cte
from .scope import Field, Query, Scope, find_field, require_only
from .sources import make_query, rename, translate_from
from .values import UNKNOWN, Value, refuse, require_order

_MAX_COLUMNS: Final = 1664
"""PostgreSQL's limit, also for subqueries. Each level of `SELECT *, *` doubles their number."""
_COMMON_PARTS: Final = ("with_", "order", "limit", "offset")
_SELECT_PARTS: Final = ("expressions", "distinct", "from_", "joins", "where", "group", "having", "windows")
_GROUPINGS: Final[dict[type[exp.Expr], str]] = {
    exp.Rollup: "ROLLUP",
    exp.Cube: "CUBE",
    exp.GroupingSets: "GROUPING SETS",
    exp.Tuple: "",
}


def translate_query(node: exp.Expr, outer: Scope) -> Query:
    """Return a query in DuckDB's SQL. Raise `SqlError`."""
    checkpoint()
    prefix = _translate_with(node.args["with_"], outer) if node.args.get("with_") else ""
    scope = Scope(outer.context, outer)
    if isinstance(node, exp.Select):
        query = _translate_select(node, scope)
    else:
        query = _translate_compound(node, outer)
        if prefix or any(node.args.get(part) for part in _COMMON_PARTS):
            scope.fields, source = _select_from(query, scope)
            query = make_query(scope.fields, source + _translate_order(node, scope.fields, scope))
    return Query(prefix + query.sql + _translate_limits(node, outer), query.fields)


def _select_from(query: Query, scope: Scope) -> tuple[list[Field], str]:
    """Return the columns of a subquery, and its `FROM` clause. A literal without a type stays one, for `UNION`."""
    alias = scope.context.make_alias()
    fields = [
        each if each.value.type == UNKNOWN else Field(each.name, each.value.refer(f"{alias}.c{index}"))
        for index, each in enumerate(query.fields)
    ]
    return fields, f"FROM ({query.sql}) {alias}"


def _translate_compound(node: exp.Expr, outer: Scope) -> Query:
    if isinstance(node, exp.Subquery):
        require_only(node, "this", "alias", "joins", *_COMMON_PARTS)
        return translate_query(node.this, outer)
    if isinstance(node, exp.Values):
        require_only(node, "expressions", "alias", "joins", *_COMMON_PARTS)
        return _translate_values(node, outer)
    if not isinstance(node, exp.SetOperation):
        raise refuse(f"{node.key.upper()} as a query")
    require_only(node, "this", "expression", "distinct", *_COMMON_PARTS)
    sides = [_select_from(translate_query(each, outer), outer) for each in (node.this, node.expression)]
    columns = _unify_columns([[each.value for each in fields] for fields, _ in sides], node.key.upper())
    is_distinct = bool(node.args.get("distinct"))
    if is_distinct or not isinstance(node, exp.Union):
        for value in columns[0]:
            require_order(value)
    left, right = (
        make_query([Field("", each) for each in row], source).sql for row, (_, source) in zip(columns, sides, strict=True)
    )
    fields = [Field(each.name, value.refer("")) for each, value in zip(sides[0][0], columns[0], strict=True)]
    return Query(f"({left}) {node.key.upper()}{'' if is_distinct else ' ALL'} ({right})", fields)


def _unify_columns(rows: Sequence[Sequence[Value]], what: str) -> list[tuple[Value, ...]]:
    if len({len(row) for row in rows}) != 1 or not rows[0]:
        raise SqlError(State.SYNTAX_ERROR, f"each part of {what} must have the same number of columns")
    return list(zip(*(unify(column, what) for column in zip(*rows, strict=True)), strict=True))


def _translate_values(node: exp.Values, outer: Scope) -> Query:
    rows = _unify_columns([[translate(each, outer) for each in row.expressions] for row in node.expressions], "VALUES")
    lists = ", ".join(f"({', '.join(each.sql for each in row)})" for row in rows)
    names = ", ".join(f"c{index}" for index in range(len(rows[0])))
    fields = [Field(f"column{index + 1}", value.refer("")) for index, value in enumerate(rows[0])]
    return Query(f"SELECT * FROM (VALUES {lists}) {outer.context.make_alias()}({names})", fields)


def _translate_with(clause: exp.With, outer: Scope) -> str:
    require_only(clause, "expressions", "recursive")
    entries = []
    for cte in clause.expressions:
        require_only(cte, "this", "alias", "materialized")
        alias = outer.context.make_alias()
        first = None
        is_recursive = clause.recursive and any(find_cte(table) is cte for table in cte.find_all(exp.Table))
        if is_recursive and isinstance(cte.this, exp.Union):
            first = _name_columns(translate_query(cte.this.this, outer), cte)
            outer.context.ctes[id(cte)] = Query(f"SELECT * FROM {alias}", first)
        query = translate_query(cte.this, outer)
        fields = _name_columns(query, cte)
        if first and first != fields:
            raise SqlError(State.DATATYPE_MISMATCH, f'both parts of the recursive query "{cte.alias}" must have the same types')
        outer.context.ctes[id(cte)] = Query(f"SELECT * FROM {alias}", fields)
        entries.append(f"{alias} AS ({query.sql})")
    return f"WITH {'RECURSIVE ' if clause.recursive else ''}{', '.join(entries)} "


def _name_columns(query: Query, cte: exp.Expr) -> list[Field]:
    return rename([Field(each.name, resolve_unknown(each.value).refer("")) for each in query.fields], cte)


def _translate_select(node: exp.Select, scope: Scope) -> Query:
    if node.args.get("locks"):
        raise refuse("FOR UPDATE or FOR SHARE", "Omit it: the commit fails if another client has changed a written key.")
    require_only(node, *_SELECT_PARTS, *_COMMON_PARTS)
    scope.windows = {window.name: window for window in node.args.get("windows") or ()}
    sources = [translate_from(node.args["from_"].this, node.args.get("joins") or (), scope)] if node.args.get("from_") else []
    sources += _expand_grouped_sets(node, scope)
    fields = list(islice((field for each in node.expressions for field in _translate_output(each, scope)), _MAX_COLUMNS + 1))
    if len(fields) > _MAX_COLUMNS:
        raise SqlError(State.PROGRAM_LIMIT_EXCEEDED, f"a query can have at most {_MAX_COLUMNS} columns")
    rest = f"FROM {', '.join(sources)}" if sources else ""
    if where := node.args.get("where"):
        rest += f" WHERE {translate_condition(where.this, scope, 'WHERE')}"
    if group := node.args.get("group"):
        require_only(group, "expressions")
        rest += f" GROUP BY {', '.join(_translate_grouping(each, fields, scope) for each in group.expressions)}"
    if having := node.args.get("having"):
        rest += f" HAVING {translate_condition(having.this, scope, 'HAVING')}"
    return make_query(fields, rest + _translate_order(node, fields, scope), _translate_distinct(node, fields, scope))


def _expand_grouped_sets(node: exp.Select, scope: Scope) -> list[str]:
    """Move calls such as `unnest` to `FROM` if the query groups by them, which DuckDB does not allow."""
    group = node.args.get("group")
    calls = {}
    for key in group.expressions if group else ():
        if key.is_int:
            outputs = [each for number, each in enumerate(node.expressions, 1) if key.name == str(number)]
        else:
            outputs = [
                each for each in node.expressions if not find_field(scope.fields, key.name) and key.name == get_column_name(each)
            ]
        for root in (key, *outputs):
            for each in root.walk(prune=lambda inner: isinstance(inner, exp.Query)):
                if get_function_name(each) in SET_FUNCTIONS:
                    calls[each] = translate(each, scope)
    if not calls:
        return []
    fields, source = _select_from(make_query([Field("", value) for value in calls.values()]), scope)
    scope.expanded = {key: each.value for key, each in zip(calls, fields, strict=True)}
    return [source.removeprefix("FROM ")]


def _translate_output(node: exp.Expr, scope: Scope) -> Sequence[Field]:
    if isinstance(node, exp.Star):
        require_only(node)
        if not scope.relations:
            raise SqlError(State.SYNTAX_ERROR, "SELECT * with no tables specified is not valid")
        return scope.fields
    if isinstance(node, exp.Column) and isinstance(node.this, exp.Star):
        require_only(node.this)
        return scope.find_relation(node.table).fields
    value = translate(node.this if isinstance(node, exp.Alias) else node, scope)
    if value.type == "record":
        raise refuse("a row as a column", "Use to_json().")
    return [Field(get_column_name(node), value)]


def _translate_key(node: exp.Expr, fields: Sequence[Field], scope: Scope, *, prefers_input: bool = False) -> str:
    """Translate a key of `ORDER BY`, `GROUP BY` or `DISTINCT ON`. A key that is a result column becomes its number."""
    while isinstance(node, exp.Paren):
        node = node.this
    if isinstance(node, exp.Literal):
        if not node.is_int or not 1 <= int(node.name) <= len(fields):
            raise SqlError(State.INVALID_COLUMN_REFERENCE, f"position {node.name} is not in select list")
        require_order(fields[int(node.name) - 1].value)
        return str(int(node.name))
    value = None
    if isinstance(node, exp.Column) and not node.table and not (prefers_input and find_field(scope.fields, node.name)):
        value = find_field(fields, node.name)
    sql = require_order(value or translate(node, scope)).sql
    return next((str(number) for number, each in enumerate(fields, 1) if each.value.sql == sql), f"({sql})")


def _translate_grouping(node: exp.Expr, fields: Sequence[Field], scope: Scope) -> str:
    if type(node) in _GROUPINGS:
        return f"{_GROUPINGS[type(node)]}({', '.join(_translate_grouping(each, fields, scope) for each in node.expressions)})"
    return _translate_key(node, fields, scope, prefers_input=True)


def _translate_order(node: exp.Expr, fields: Sequence[Field], scope: Scope) -> str:
    if not (order := node.args.get("order")):
        return ""
    require_only(order, "expressions")
    keys = [_translate_key(key.this, fields, scope) for key in order.expressions]
    distinct = node.args.get("distinct")
    if isinstance(distinct, exp.Distinct) and not distinct.args.get("on") and not all(key.isdecimal() for key in keys):
        raise SqlError(State.INVALID_COLUMN_REFERENCE, "for SELECT DISTINCT, ORDER BY expressions must appear in select list")
    return " ORDER BY " + ", ".join(key + get_direction(each) for key, each in zip(keys, order.expressions, strict=True))


def _translate_distinct(node: exp.Select, fields: Sequence[Field], scope: Scope) -> str:
    if not (distinct := node.args.get("distinct")):
        return ""
    if keys := distinct.args.get("on"):
        return f"DISTINCT ON ({', '.join(_translate_key(key, fields, scope) for key in keys.expressions or [keys])}) "
    for each in fields:
        require_order(each.value)
    return "DISTINCT "


def _translate_limits(node: exp.Expr, outer: Scope) -> str:
    sql = ""
    for clause in ("limit", "offset"):
        if not (limit := node.args.get(clause)):
            continue
        require_only(limit, "expression", "count", "direction", "limit_options")
        if options := limit.args.get("limit_options"):
            require_only(options, "rows")
        count = limit.expression or limit.args.get("count") or exp.Literal.number(1)
        if not (isinstance(count, exp.Var) and count.name == "ALL"):
            sql += f" {clause.upper()} {coerce(translate(count, outer), 'int8', clause.upper()).sql}"
    return sql
