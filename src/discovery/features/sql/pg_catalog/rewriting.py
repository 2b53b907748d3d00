"""Replacement of constructs that tools use on system tables, and that the engine does not have."""

from typing import Final

from sqlglot import exp

from ..engine import Statement
from ..engine.aggregates import AGGREGATES, ORDERED_AGGREGATES
from ..engine.checkpoints import checkpoint
from ..engine.names import get_function_name
from ..engine.parsing import find_cte, get_table_name
from ..errors import SqlError, State
from .objects import TABLE_OIDS
from .relations import EMPTY_TABLES

_USING_SEARCH_PATH: Final = {
    "current_schema",
    "current_schemas",
    "pg_table_is_visible",
    "regclassin",
    "regclassout",
    "to_regclass",
}
_GRAFANA_CALLS: Final = {"generate_series", "array_lower", "array_upper", "string_to_array", "current_setting"}


def rewrite(tree: exp.Expr) -> exp.Expr:
    """Change the tree of a statement in place, and return it. Raise `SqlError`."""
    for select in list(tree.find_all(exp.Select)):
        checkpoint()
        if _is_search_path(select):
            _replace_clauses(select, exp.select(exp.Literal.string("public")))
        elif _has_no_rows(select):
            _remove_sources(select)
    for comparison in tree.find_all(exp.EQ, exp.NEQ):
        column = comparison.this
        number = comparison.expression
        if isinstance(column, exp.Column) and column.name in ("typreceive", "typsend") and number.is_int and number.name == "0":
            # The columns have the names of functions. PostgreSQL shows the number 0, which means no function, as `-`.
            number.replace(exp.Literal.string("-"))
    # Inner nodes come first, because a replacement copies its argument.
    for node in reversed(list(tree.find_all(exp.Cast, exp.Anonymous))):
        checkpoint()
        if isinstance(node, exp.Cast):
            if (type_name := _get_type_name(node)) in ("regclass", "regtype", "regproc"):
                _convert_cast(node, type_name)
        elif (name := node.name.lower()) in ("to_regclass", "to_regtype"):
            _replace_reference(node.parent if isinstance(node.parent, exp.Dot) else node, node.copy(), name.removeprefix("to_"))
    return tree


def require_schemas(statement: Statement) -> None:
    """Raise `SqlError` for a statement that would need the schema public in the search path."""
    for table in statement.tree.find_all(exp.Table):
        if not table.db and table.name in TABLE_OIDS and find_cte(table) is None:
            hint = f"Write public.{table.name}, or add public to search_path."
            raise SqlError(State.UNDEFINED_TABLE, f'relation "{table.name}" does not exist', hint)
    for call in statement.tree.find_all(exp.Anonymous, exp.CurrentSchema):
        if (name := get_function_name(call)) in _USING_SEARCH_PATH:
            raise SqlError(State.FEATURE_NOT_SUPPORTED, f"{name} is not supported without the schema public in search_path")


def _is_search_path(select: exp.Select) -> bool:
    """Return whether this is Grafana's subquery for the schemas of the search path, which uses an array as a table."""
    return (
        isinstance(select.find_ancestor(exp.In, exp.Select), exp.In)
        and not select.args.get("where")
        and {call.name.lower() for call in select.find_all(exp.Anonymous)} == _GRAFANA_CALLS
        and {text.name for text in select.find_all(exp.Literal) if text.is_string} == {'"$user"', "search_path", ","}
    )


def _has_no_rows(select: exp.Select) -> bool:
    """Return whether a query reads an empty system table in such a way that it cannot return a row."""
    joins = select.args.get("joins") or ()
    if not (source := select.args.get("from_")) or select.is_star or any(join.side in ("RIGHT", "FULL") for join in joins):
        return False
    if not any(_is_empty(each.this) for each in (source, *joins) if not each.args.get("side")):
        return False
    if group := select.args.get("group"):
        return bool(group.expressions) and not group.find(exp.Tuple, exp.Rollup, exp.Cube, exp.GroupingSets)
    # An aggregate of no rows is one row.
    calls = [call.name.lower() for call in select.find_all(exp.Anonymous) if call.parent_select is select]
    return not select.args.get("having") and not any(name in AGGREGATES or name in ORDERED_AGGREGATES for name in calls)


def _is_empty(source: exp.Expr) -> bool:
    if isinstance(source, exp.Subquery):
        return isinstance(source.this, exp.Select) and _has_no_rows(source.this)
    return isinstance(source, exp.Table) and get_table_name(source) in EMPTY_TABLES and find_cte(source) is None


def _remove_sources(select: exp.Select) -> None:
    """Keep only the names of the columns, and the parameters, for which the client still sends values."""
    columns = [exp.alias_(_create_null(each), _name_column(each), quoted=True) for each in select.expressions]
    parameters = [each.parent if isinstance(each.parent, exp.Cast) else each for each in select.find_all(exp.Parameter)]
    uses = [exp.Is(this=exp.Cast(this=each.copy(), to=exp.DataType.build("text")), expression=exp.null()) for each in parameters]
    _replace_clauses(select, exp.select(*columns).where(exp.and_(exp.false(), *uses)))


def _create_null(column: exp.Expr) -> exp.Expr:
    """Return NULL, as a number for the columns on which tools join, which have names such as `oid` and `inhrelid`."""
    value = column.unalias()
    is_number = isinstance(value, exp.Column) and value.name.endswith(("oid", "relid"))
    return exp.Cast(this=exp.null(), to=exp.DataType.build("int")) if is_number else exp.null()


def _name_column(column: exp.Expr) -> str:
    value = column
    while isinstance(value, exp.Cast):
        value = value.this
    if isinstance(value, exp.Alias | exp.Column | exp.Anonymous | exp.Dot):
        return value.alias_or_name
    return _get_type_name(column) if isinstance(column, exp.Cast) else "?column?"


def _replace_clauses(select: exp.Select, new: exp.Select) -> None:
    for clause in {*select.args, *new.args}:
        select.set(clause, new.args.get(clause))


def _get_type_name(cast: exp.Cast) -> str:
    kind = cast.to.args.get("kind")
    if isinstance(kind, exp.Expr):
        return kind.name.lower()
    return cast.to.name.lower() if isinstance(cast.to, exp.ObjectIdentifier) else cast.to.sql().lower()


def _convert_cast(cast: exp.Cast, type_name: str) -> None:
    value = cast.this
    if type_name == "regproc":
        if not value.is_string:
            raise SqlError(State.FEATURE_NOT_SUPPORTED, "only a constant can be cast to regproc")
        cast.replace(exp.Literal.string(value.name.removeprefix("pg_catalog.")))
    elif value.is_string or isinstance(value, exp.Parameter):
        _replace_reference(cast, exp.Anonymous(this=f"{type_name}in", expressions=[value.copy()]), type_name)
    else:
        _replace_reference(cast, value.copy(), type_name)


def _replace_reference(node: exp.Expr, number: exp.Expr, type_name: str) -> None:
    """Replace a value of the type `regclass` or `regtype`, which PostgreSQL compares as a number, and shows as a name."""
    output = node
    while isinstance(output.parent, exp.Cast):
        output = output.parent
    if isinstance(output.parent, exp.Select):
        alias = exp.Alias(alias=exp.to_identifier(_name_column(output), quoted=True))
        output.replace(alias)
        alias.set("this", output)
    parent = node.parent
    if isinstance(parent, exp.Alias) or (isinstance(parent, exp.Cast) and _get_type_name(parent) == "text"):
        node.replace(exp.Anonymous(this=f"{type_name}out", expressions=[number]))
    elif isinstance(parent, exp.Cast | exp.Predicate):
        node.replace(number)
    else:
        raise SqlError(State.FEATURE_NOT_SUPPORTED, f"{type_name} is not supported here", "Cast it to text or to oid.")
