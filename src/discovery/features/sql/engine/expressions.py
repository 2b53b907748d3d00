"""Translation of expressions. `_RULES` lists the accepted nodes of sqlglot's tree, and the accepted parts of each."""

from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Final

from sqlglot import exp

from ..errors import SqlError, State
from .calls import call, remove_schema, translate_call
from .casts import cast, coerce, make_text, resolve_unknown, unify
from .checkpoints import checkpoint
from .constants import make_constant, make_number, read_constant
from .functions import COMPARISONS, FUNCTIONS
from .names import get_function_name, get_type
from .scope import Query, Scope, find_field, require_only
from .values import NULL, UNKNOWN, Value, get_constant, make_value, refuse, require_order

_MAX_SQL_LENGTH: Final = 8 << 20
"""Templates repeat their arguments, so that nested calls can grow exponentially."""

_OPERATORS: Final[dict[type[exp.Expr], str]] = {
    exp.EQ: "=",
    exp.NEQ: "<>",
    exp.LT: "<",
    exp.LTE: "<=",
    exp.GT: ">",
    exp.GTE: ">=",
    exp.Add: "+",
    exp.Sub: "-",
    exp.Mul: "*",
    exp.Div: "/",
    exp.Mod: "%",
    exp.Pow: "^",
    exp.BitwiseAnd: "&",
    exp.BitwiseOr: "|",
    exp.BitwiseLeftShift: "<<",
    exp.BitwiseRightShift: ">>",
    exp.DPipe: "||",
    exp.Like: "~~",
    exp.ILike: "~~*",
    exp.RegexpLike: "~",
    exp.RegexpILike: "~*",
    exp.StartsWith: "^@",
    exp.ArrayContainsAll: "@>",
    exp.ArrayContainedBy: "<@",
    exp.ArrayOverlaps: "&&",
    exp.JSONExtract: "->",
    exp.JSONExtractScalar: "->>",
    exp.JSONBExtract: "#>",
    exp.JSONBExtractScalar: "#>>",
    exp.JSONBContainsTopKey: "?",
    exp.JSONBContainsAnyTopKeys: "?|",
    exp.JSONBContainsAllTopKeys: "?&",
}
_KEYWORD_FUNCTIONS: Final[dict[type[exp.Expr], tuple[str, str]]] = {
    exp.CurrentTimestamp: ("now", "timestamptz"),
    exp.Localtimestamp: ("now", "timestamp"),
    exp.CurrentDate: ("now", "date"),
    exp.CurrentUser: ("current_user", "text"),
    exp.CurrentRole: ("current_user", "text"),
    exp.SessionUser: ("current_user", "text"),
    exp.CurrentSchema: ("current_schema", "text"),
    exp.CurrentCatalog: ("current_database", "text"),
}


def translate(node: exp.Expr | None, scope: Scope) -> Value:
    """Return an expression in DuckDB's SQL, with its type. Raise `SqlError`."""
    checkpoint()
    if node is None:
        # sqlglot accepts some clauses without their expression.
        raise SqlError(State.SYNTAX_ERROR, "syntax error: an expression is missing")
    if type(node) not in _RULES:
        raise refuse(f"{node.key.upper()} in this place")
    rule, parts = _RULES[type(node)]
    require_only(node, *parts.split())
    value = rule(node, scope)
    if len(value.sql) > _MAX_SQL_LENGTH:
        raise SqlError(State.STATEMENT_TOO_COMPLEX, "the statement is too complex")
    return value


def translate_condition(node: exp.Expr, scope: Scope, clause: str) -> str:
    return coerce(translate(node, scope), "bool", clause).sql


def _translate_parts(node: exp.Expr, scope: Scope, *parts: str) -> list[Value]:
    return [translate(node.args[part], scope) for part in parts if node.args.get(part)]


def _combine(operator: str, conditions: Sequence[Value]) -> Value:
    empty = "true" if operator == "AND" else "false"
    return Value(f"({f' {operator} '.join(each.sql for each in conditions) or empty})", "bool")


def _negate(value: Value, is_negated: object = True) -> Value:
    return Value(f"(NOT {value.sql})", "bool") if is_negated else value


# Names and constants


def _column(node: exp.Expr, scope: Scope) -> Value:
    table = node.text("table")
    name = node.name
    if node.text("db") not in ("", "public", "pg_catalog", "information_schema"):
        raise SqlError(State.UNDEFINED_TABLE, f'missing FROM-clause entry for table "{node.text("db")}.{table}"')
    if isinstance(node.this, exp.Star):
        return _make_record(table, scope)
    if found := find_field(scope.find_relation(table).fields, name) if table else scope.find_column(name):
        return found
    if not table and scope.has_relation(name):
        return _make_record(name, scope)
    if not table and name == "user":
        return call(scope.context.functions, "current_user", [])
    raise SqlError(State.UNDEFINED_COLUMN, f'column "{table + "." if table else ""}{name}" does not exist')


def _make_record(table: str, scope: Scope) -> Value:
    """Return a whole row. The SQL of a record is the condition under which it is not NULL."""
    fields, is_present, is_scalar = scope.find_relation(table)
    if is_scalar:
        return fields[0].value
    return Value(is_present, "record", items=tuple(each.value for each in fields), names=tuple(each.name for each in fields))


def _row(node: exp.Expr, scope: Scope) -> Value:
    items = tuple(translate(each, scope) for each in node.expressions)
    return Value("true", "record", items=items, names=tuple(f"f{index + 1}" for index in range(len(items))))


def _literal(node: exp.Expr, _scope: Scope) -> Value:
    return make_number(node.name) if node.is_number else make_constant(node.name, UNKNOWN)


def _interval(node: exp.Expr, _scope: Scope) -> Value:
    if not isinstance(node.this, exp.Literal) or not isinstance(node.args.get("unit"), exp.Var | None):
        raise refuse("this form of INTERVAL", "Use interval '5 minutes' or $1::interval.")
    if node.args.get("unit") and "." in node.name and not node.args.get("fraction_in_string"):
        raise refuse("a fraction with a unit after the quotes")
    return read_constant(f"{node.name} {node.text('unit')}".strip(), "interval")


def _array(node: exp.Expr, scope: Scope) -> Value:
    if not node.expressions:
        return make_constant("{}", UNKNOWN)
    items = unify([translate(each, scope) for each in node.expressions], "ARRAY")
    if items[0].type.endswith("[]"):
        raise refuse("an array of arrays")
    array = make_value(f"[{', '.join(item.sql for item in items)}]", items[0].type + "[]", items[0].scale, items[0].digits)
    return replace(array, items=tuple(items))


def _cast(node: exp.Expr, scope: Scope) -> Value:
    target = node.args["to"]
    value = cast(translate(node.this, scope), get_type(target))
    sizes = [int(each.name) if each.name.isdecimal() else -1 for each in target.expressions if not value.type.endswith("[]")]
    if not sizes:
        return value
    if value.type == "text" and sizes[0] > 0:
        return make_value(f"left({value.sql}, {sizes[0]})", "text")
    if value.type == "numeric" and min(sizes) >= 0:
        precision, scale, *_ = [*sizes, 0]
        return make_value(f"CAST({value.sql} AS DECIMAL({precision},{scale}))", "numeric", scale)
    raise refuse(f"a precision for the type {value.type}")


def _collate(node: exp.Expr, scope: Scope) -> Value:
    if node.expression.name not in ("C", "POSIX", "default"):
        raise refuse('a collation other than "C"')
    return coerce(translate(node.this, scope), "text", "COLLATE")


# Operators


def _apply_operator(name: str, left: Value, right: Value, *escape: Value) -> Value:
    if left.type != "record" or right.type != "record":
        return call(FUNCTIONS, name, [left, right, *escape])
    if name not in COMPARISONS or len(left.names) != len(right.names):
        raise refuse("this comparison of rows")
    pairs = list(zip(left.items or (), right.items or (), strict=True))
    if name in ("=", "<>"):
        return _negate(_combine("AND", [_apply_operator("=", *pair) for pair in pairs]), name == "<>")
    # The first pair that is not equal decides.
    cases = (f"WHEN {_apply_operator('=', *pair).sql} IS NOT TRUE THEN {_apply_operator(name, *pair).sql}" for pair in pairs)
    return Value(f"(CASE {' '.join(cases)} ELSE {name.endswith('=')} END)", "bool")


def _operator(node: exp.Expr, scope: Scope, *escape: Value) -> Value:
    name = _OPERATORS.get(type(node)) or node.text("operator").removeprefix("pg_catalog.") or "?!"
    is_negated = bool(node.args.get("negate")) or name.startswith("!~")
    name = name[1:] if name.startswith("!~") else name
    left = translate(node.this, scope)
    right = node.expression

    def test(other: Value) -> Value:
        return _negate(_apply_operator(name, left, other, *escape), is_negated)

    is_all = isinstance(right, exp.All) or get_function_name(right) == "all"
    if not is_all and not isinstance(right, exp.Any) and get_function_name(right) != "some":
        return test(translate(right, scope))
    if isinstance(right, exp.Anonymous) and len(right.expressions) != 1:
        raise SqlError(State.SYNTAX_ERROR, "syntax error: ALL and SOME take one array")
    source = right.expressions[0] if isinstance(right, exp.Anonymous) else right.this
    if isinstance(source, exp.Query):
        return _compare_with_rows(name, left, scope.context.translate_query(source, scope), scope, is_all=is_all)
    items = translate(source, scope)
    items = cast(items, resolve_unknown(left).type + "[]") if items.type == UNKNOWN else items
    if (name, is_all) in (("=", False), ("<>", True)) and items.type.endswith("[]"):
        return _negate(_is_in_array(left, items), is_all)
    if items.items is None or items.type == "record":
        get_constant(items, "ANY or ALL with this operator and an array")
        return make_value("NULL", "bool")
    return _combine("AND" if is_all else "OR", [test(item) for item in items.items])


def _is_in_array(value: Value, items: Value) -> Value:
    value, item = unify([value, Value("item", items.type[:-2], items.scale, items.digits)], "ANY")
    if value.type == "numeric":
        items = make_value(items.sql, "numeric[]", item.scale)
    return Value(f"_is_in({require_order(value).sql}, {cast(items, value.type + '[]').sql})", "bool")


def _compare_with_rows(name: str, left: Value, query: Query, scope: Scope, *, is_all: bool = False) -> Value:
    alias = scope.context.make_alias()
    columns = tuple(resolve_unknown(each.value).refer(f"{alias}.c{index}") for index, each in enumerate(query.fields))
    if name not in COMPARISONS:
        raise refuse("this operator with a subquery")
    if left.type == "record":
        test = _apply_operator(name, left, Value("true", "record", items=columns, names=("",) * len(columns))).sql
        rows = f"SELECT 1 FROM ({query.sql}) {alias} WHERE {test}"
        decided, other = ("false", "true") if is_all else ("true", "false")
        return Value(
            f"(CASE WHEN EXISTS ({rows} IS {decided}) THEN {decided} WHEN NOT EXISTS ({rows} IS NULL) THEN {other} END)", "bool"
        )
    _require_one_column(query)
    left, column = unify([left, require_order(columns[0])], "IN")
    return Value(f"({left.sql} {name} {'ALL' if is_all else 'ANY'} (SELECT {column.sql} FROM ({query.sql}) {alias}))", "bool")


def _in(node: exp.Expr, scope: Scope) -> Value:
    left = translate(node.this, scope)
    if query := node.args.get("query"):
        return _compare_with_rows("=", left, scope.context.translate_query(query, scope), scope)
    items = [translate(each, scope) for each in node.expressions]
    if not items:
        raise SqlError(State.SYNTAX_ERROR, 'syntax error at or near ")"')
    if left.type == "record":
        return _combine("OR", [_apply_operator("=", left, item) for item in items])
    left, *items = unify([require_order(left), *items], "IN")
    return Value(f"({left.sql} IN ({', '.join(item.sql for item in items)}))", "bool")


def _escape(node: exp.Expr, scope: Scope) -> Value:
    if not isinstance(node.this, exp.Like | exp.ILike):
        raise refuse("ESCAPE without LIKE")
    return _operator(node.this, scope, translate(node.expression, scope))


def _json_key(node: exp.Expr, _scope: Scope) -> Value:
    if len(node.expressions) != 2:
        raise refuse("this JSON path")
    step = node.expressions[1]
    return make_number(str(step.this)) if isinstance(step, exp.JSONPathSubscript) else make_text(step.name)


def _minus(node: exp.Expr, scope: Scope) -> Value:
    if isinstance(node.this, exp.Literal) and node.this.is_number:
        return make_number("-" + node.this.name)
    return call(FUNCTIONS, "-", [translate(node.this, scope)])


def _connective(node: exp.Expr, scope: Scope) -> Value:
    # Generated statements have long chains, which must not need one level of recursion for each condition.
    operator = node.key.upper()
    operands = []
    chain = node
    while type(chain) is type(node):
        operands.append(chain.expression)
        chain = chain.this
    return _combine(operator, [coerce(translate(each, scope), "bool", operator) for each in (chain, *reversed(operands))])


def _is(node: exp.Expr, scope: Scope) -> Value:
    value = translate(node.this, scope)
    word = "IS NOT" if node.args.get("negate") else "IS"
    if isinstance(node.expression, exp.Boolean):
        return Value(f"({coerce(value, 'bool', 'IS').sql} {word} {'TRUE' if node.expression.this else 'FALSE'})", "bool")
    if not isinstance(node.expression, exp.Null) or value.type == "record":
        raise refuse("this form of IS")
    return Value(f"({value.sql} {word} NULL)", "bool")


def _is_distinct(node: exp.Expr, scope: Scope) -> Value:
    left, right = unify(_translate_parts(node, scope, "this", "expression"), "IS DISTINCT FROM")
    return _negate(Value(f"({require_order(left).sql} IS DISTINCT FROM {right.sql})", "bool"), isinstance(node, exp.NullSafeEQ))


def _between(node: exp.Expr, scope: Scope) -> Value:
    value, low, high = _translate_parts(node, scope, "this", "low", "high")
    ranges = [(low, high), (high, low)] if node.args.get("symmetric") else [(low, high)]
    return _combine(
        "OR", [_combine("AND", [_apply_operator(">=", value, a), _apply_operator("<=", value, b)]) for a, b in ranges]
    )


def _case(node: exp.Expr, scope: Scope) -> Value:
    branches = node.args["ifs"]
    if node.this:
        subject = resolve_unknown(translate(node.this, scope))
        tests = [_apply_operator("=", subject, translate(branch.this, scope)).sql for branch in branches]
    else:
        tests = [translate_condition(branch.this, scope, "WHEN") for branch in branches]
    results = [translate(branch.args["true"], scope) for branch in branches]
    *results, default = unify([*results, *(_translate_parts(node, scope, "default") or [NULL])], "CASE")
    cases = " ".join(f"WHEN {test} THEN {result.sql}" for test, result in zip(tests, results, strict=True))
    return default.refer(f"(CASE {cases} ELSE {default.sql} END)")


def _default_to_int4(value: Value) -> Value:
    return cast(value, "int4") if value.type == UNKNOWN else value


def _subscript(node: exp.Expr, scope: Scope) -> Value:
    items = translate(node.this, scope)
    index = node.expressions[0] if len(node.expressions) == 1 else None
    if items.type == "jsonb" and isinstance(index, exp.Literal) and index.is_string:
        return call(FUNCTIONS, "#>", [items, make_constant([index.name], "text[]")])
    if index is None or not items.type.endswith("[]") or isinstance(node.this, exp.Bracket):
        raise refuse(f"this subscript of the type {items.type}")

    def translate_index(part: exp.Expr | None, default: str = "") -> str:
        return coerce(_default_to_int4(translate(part, scope)), "int8", "a subscript").sql if part else default

    if not isinstance(index, exp.Slice):
        return make_value(f"_item({items.sql}, {translate_index(index)})", items.type[:-2], items.scale, items.digits)
    require_only(index, "this", "expression")
    return items.refer(
        f"_slice({items.sql}, {translate_index(index.this, '1')}, {translate_index(index.expression, f'len({items.sql})')})"
    )


# Subqueries and functions


def _require_one_column(query: Query) -> Value:
    if len(query.fields) != 1:
        raise SqlError(State.SYNTAX_ERROR, "subquery must return only one column")
    return resolve_unknown(query.fields[0].value)


def _subquery(node: exp.Expr, scope: Scope) -> Value:
    query = scope.context.translate_query(node, scope)
    return _require_one_column(query).refer(f"({query.sql})")


def _function(node: exp.Expr, scope: Scope) -> Value:
    inner = remove_schema(node)
    if get_function_name(inner) == "array" and len(inner.expressions) == 1 and isinstance(inner.expressions[0], exp.Query):
        query = scope.context.translate_query(inner.expressions[0], scope)
        item = _require_one_column(query)
        if item.type.endswith("[]"):
            raise refuse("an array of arrays")
        return make_value(f"ARRAY({query.sql})", item.type + "[]", item.scale, item.digits)
    return translate_call(node, scope, translate)


def _keyword_function(node: exp.Expr, scope: Scope) -> Value:
    name, type_name = _KEYWORD_FUNCTIONS[type(node)]
    return cast(call(scope.context.functions, name, []), type_name)


def _substring(node: exp.Expr, scope: Scope) -> Value:
    return call(FUNCTIONS, "substring", _translate_parts(node, scope, "this", "start", "length"))


def _call_with(name: str, *parts: str) -> Callable[[exp.Expr, Scope], Value]:
    return lambda node, scope: call(FUNCTIONS, name or get_function_name(node), _translate_parts(node, scope, *parts))


def _extract(node: exp.Expr, scope: Scope) -> Value:
    return call(FUNCTIONS, "extract", [make_text(node.name), translate(node.expression, scope)])


_RULES: Final[dict[type[exp.Expr], tuple[Callable[[exp.Expr, Scope], Value], str]]] = {
    **dict.fromkeys((*_OPERATORS, exp.Operator), (_operator, "this expression operator negate safe typed only_json_types")),
    **dict.fromkeys(_KEYWORD_FUNCTIONS, (_keyword_function, "")),
    **dict.fromkeys((exp.Literal, exp.ByteString, exp.RawString), (_literal, "this is_string")),
    **dict.fromkeys((exp.Anonymous, exp.Dot, exp.Filter, exp.WithinGroup), (_function, "this expression expressions")),
    **dict.fromkeys((exp.And, exp.Or), (_connective, "this expression")),
    **dict.fromkeys((exp.NullSafeEQ, exp.NullSafeNEQ), (_is_distinct, "this expression")),
    exp.Array: (_array, "expressions"),
    exp.AtTimeZone: (_call_with("timezone", "zone", "this"), "this zone"),
    exp.Between: (_between, "this low high symmetric"),
    exp.Boolean: (lambda node, _: make_constant(bool(node.this), "bool"), "this"),
    exp.Bracket: (_subscript, "this expressions source_offset"),
    exp.Case: (_case, "this ifs default"),
    exp.Cast: (_cast, "this to"),
    exp.Collate: (_collate, "this expression"),
    exp.Column: (_column, "this table db"),
    exp.Escape: (_escape, "this expression"),
    exp.Exists: (lambda node, scope: Value(f"(EXISTS ({scope.context.translate_query(node.this, scope).sql}))", "bool"), "this"),
    exp.Extract: (_extract, "this expression uses_session_timezone zero_based_dow"),
    exp.In: (_in, "this expressions query"),
    exp.Interval: (_interval, "this unit fraction_in_string"),
    exp.Is: (_is, "this expression negate"),
    exp.JSONPath: (_json_key, "expressions"),
    exp.Neg: (_minus, "this"),
    exp.Not: (lambda node, scope: Value(f"(NOT {translate_condition(node.this, scope, 'NOT')})", "bool"), "this"),
    exp.Null: (lambda *_: NULL, ""),
    exp.Parameter: (lambda node, scope: scope.context.get_parameter(node.name), "this"),
    exp.Paren: (lambda node, scope: translate(node.this, scope), "this"),
    exp.Pos: (_call_with("+", "this"), "this"),
    exp.StrPosition: (_call_with("strpos", "this", "substr"), "this substr"),
    exp.Subquery: (_subquery, "this"),
    exp.Substring: (_substring, "this start length"),
    exp.Trim: (_call_with("", "this", "expression"), "this expression position"),
    exp.Tuple: (_row, "expressions"),
    exp.Unnest: (_function, "expressions"),
    exp.Window: (_function, "this alias over partition_by order spec"),
}
