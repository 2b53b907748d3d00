"""Translation of `FROM`. Each entry gets a generated alias, so that DuckDB's own rules for names never apply."""

from collections.abc import Sequence

from sqlglot import exp

from ..errors import SqlError, State
from . import documents
from .calls import call, remove_schema, unnest
from .casts import resolve_unknown, unify
from .expressions import translate, translate_condition
from .functions import FUNCTIONS, SET_FUNCTIONS
from .names import get_function_name
from .overloads import apply, choose
from .parsing import find_cte, get_table_name
from .scope import Field, Query, Relation, Scope, find_field, require_only
from .times import SERIES
from .values import TYPE_NAMES, Value, make_value, refuse
from .zones import depends_on_zone


def quote_name(name: str) -> str:
    return '"' + name.replace('"', '""') + '"'


def make_query(fields: Sequence[Field], rest: str = "", distinct: str = "") -> Query:
    columns = ", ".join(f"{each.value.sql} AS c{index}" for index, each in enumerate(fields))
    return Query(f"SELECT {distinct}{columns or 'NULL'} {rest}", fields)


def rename(fields: Sequence[Field], node: exp.Expr) -> list[Field]:
    """Apply the list of columns in the alias of a node. Raise `SqlError`."""
    alias = node.args.get("alias")
    names = list(alias.columns) if isinstance(alias, exp.TableAlias) else []
    # sqlglot moves the name for `WITH ORDINALITY` into the call of `unnest`.
    function = node.this if isinstance(node, exp.Lateral) else node
    if isinstance(ordinal := function.args.get("offset"), exp.Identifier) and names:
        names.append(ordinal)
    if len(names) > len(fields) or not all(isinstance(name, exp.Identifier) for name in names):
        raise SqlError(State.INVALID_COLUMN_REFERENCE, f'the columns of "{node.alias}" must be at most {len(fields)} names')
    return [Field(names[index].name, each.value) if index < len(names) else each for index, each in enumerate(fields)]


def translate_from(first: exp.Expr, joins: Sequence[exp.Expr], scope: Scope) -> str:
    """Add the entries to `scope`, and return their SQL. Raise `SqlError`."""
    start = len(scope.fields)
    sql = _add_entry(first, scope)
    for join in [*(first.args.get("joins") or ()), *joins]:
        require_only(join, "this", "on", "using", "side", "kind", "method")
        side, kind, method = (join.text(part).upper() for part in ("side", "kind", "method"))
        if (
            side not in ("", "LEFT", "RIGHT", "FULL")
            or kind not in ("", "INNER", "OUTER", "CROSS")
            or method not in ("", "NATURAL")
        ):
            raise refuse("this kind of join")
        middle = len(scope.fields)
        entry = translate_from(join.this, (), scope)
        entry = f"({entry})" if join.this.args.get("joins") else entry
        if condition := join.args.get("on"):
            sql += f" {side} JOIN {entry} ON {translate_condition(condition, scope, 'JOIN/ON')}"
        elif method or join.args.get("using"):
            sql += f" {side} JOIN {entry} ON {_merge_columns(join, scope, start, middle)}"
        elif kind == "CROSS":
            sql += f" CROSS JOIN {entry}"
        elif side or kind:
            raise SqlError(State.SYNTAX_ERROR, "syntax error: JOIN needs ON or USING")
        else:
            sql = f"{sql}, {entry}"
            start = middle
    return sql


def _merge_columns(join: exp.Expr, scope: Scope, start: int, middle: int) -> str:
    """Return the condition of `USING` or `NATURAL`, and put one column in the place of each pair."""
    left = scope.fields[start:middle]
    right = scope.fields[middle:]
    names = [each.name for each in join.args.get("using") or ()] or [each.name for each in left if find_field(right, each.name)]
    merged = []
    conditions = []
    for name in names:
        first = find_field(left, name)
        second = find_field(right, name)
        if not first or not second:
            raise SqlError(State.UNDEFINED_COLUMN, f'column "{name}" specified in USING clause does not exist in both tables')
        first, second = unify([first, second], "JOIN/USING")
        conditions.append(call(FUNCTIONS, "=", [first, second]).sql)
        either = first.refer(f"coalesce({first.sql}, {second.sql})")
        merged.append(Field(name, {"RIGHT": second, "FULL": either}.get(join.text("side").upper(), first)))
    scope.fields[start:] = merged + [each for each in left + right if each.name not in names]
    return " AND ".join(conditions) or "true"


def _add_entry(node: exp.Expr, scope: Scope) -> str:
    if isinstance(node, exp.Subquery) and not node.alias and not isinstance(node.unnest(), exp.Query | exp.Values):
        require_only(node, "this", "joins")
        return f"({translate_from(node.this, (), scope)})"
    name, query = _translate_entry(node, scope)
    if name in scope.relations:
        raise SqlError(State.DUPLICATE_ALIAS, f'table name "{name}" specified more than once')
    alias = scope.context.make_alias()
    columns = [
        Field(each.name, resolve_unknown(each.value).refer(f"{alias}.c{index}")) for index, each in enumerate(query.fields)
    ]
    columns = rename(columns, node)
    is_function = isinstance(node, exp.Unnest) or isinstance(node.this, exp.Anonymous | exp.Unnest)
    scope.relations[name or alias] = Relation(columns, f"{alias}.present", is_function and len(columns) == 1)
    scope.fields += columns
    return f"(SELECT *, true AS present FROM ({query.sql})) {alias}"


def _translate_entry(node: exp.Expr, scope: Scope) -> tuple[str, Query]:
    """Return the name and the rows of an entry. DuckDB needs no `LATERAL` to read earlier entries."""
    if isinstance(node, exp.Subquery | exp.Values):
        return node.alias, scope.context.translate_query(node, Scope(scope.context, scope.outer))
    if isinstance(node, exp.Unnest):
        require_only(node, "expressions", "alias", "offset", "joins")
        return _translate_function(node, node, scope)
    if not isinstance(node, exp.Table | exp.Lateral):
        raise refuse(f"{node.key.upper()} in FROM")
    require_only(node, "this", "alias", "db", "catalog", "ordinality", "joins", "only")
    inner = remove_schema(node.this)
    if isinstance(inner, exp.Subquery):
        return node.alias or inner.alias, scope.context.translate_query(inner, scope)
    if isinstance(inner, exp.Anonymous | exp.Unnest) and node.text("db") in ("", "pg_catalog"):
        return _translate_function(inner, node, scope)
    if not isinstance(node, exp.Table) or not isinstance(inner, exp.Identifier):
        raise refuse("this entry of FROM")
    return node.alias_or_name, _read_table(node, scope)


def _read_table(node: exp.Table, scope: Scope) -> Query:
    if cte := find_cte(node):
        if id(cte) not in scope.context.ctes:
            raise refuse(f'this recursive use of "{node.name}"')
        return scope.context.ctes[id(cte)]
    name = get_table_name(node)
    if name not in scope.context.tables or name.startswith("_"):
        raise SqlError(State.UNDEFINED_TABLE, f'relation "{name}" does not exist')
    fields = [Field(each.name, make_value(quote_name(each.name), TYPE_NAMES[each.type])) for each in scope.context.tables[name]]
    return make_query(fields, f"FROM {quote_name(name)}")


def _translate_function(function: exp.Expr, entry: exp.Expr, scope: Scope) -> tuple[str, Query]:
    name = get_function_name(function)
    if name not in SET_FUNCTIONS:
        raise refuse(f"the function {name} in FROM", "Use unnest, generate_series or json_each.")
    values = [translate(each, scope) for each in function.expressions]
    # `unnest(a, b)` has one column for each array. Like PostgreSQL, DuckDB fills the shorter ones with NULL.
    others = [call(SET_FUNCTIONS, name, [each]) for each in values[1:]] if name == "unnest" else []
    overload, arguments = choose(SET_FUNCTIONS, name, values[:1] if others else values)
    items = apply(overload, arguments)
    has_ordinal = bool(entry.args.get("ordinality") or function.args.get("offset"))
    label = entry.alias or function.alias or name
    fields = [Field("value" if "_each" in name or "_elements" in name else label, unnest(items))]
    if others:
        fields = [Field(name, unnest(each)) for each in (items, *others)]
    is_series = name == "generate_series" and not (items.type == "timestamptz[]" and depends_on_zone(arguments[2]))
    if is_series and not has_ordinal and all(each.is_constant for each in arguments):
        # As an array, a long series would not fit into memory.
        rows = (overload.template if isinstance(overload.template, str) else SERIES).format(*(each.sql for each in arguments))
        return label, make_query([Field(label, make_value("generate_series", items.type[:-2]))], f"FROM {rows}")
    if "_each" in name:
        fields.insert(0, Field("key", unnest(documents.list_keys(arguments[0]))))
    if has_ordinal:
        lengths = ", ".join(f"len({each.sql})" for each in (items, *others))
        fields.append(Field("ordinality", Value(f"unnest(generate_series(1, greatest({lengths})))", "int8")))
    return label, make_query(fields if function is entry else rename(fields, function))
