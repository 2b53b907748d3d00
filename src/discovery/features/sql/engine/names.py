"""Names of types and of result columns, as PostgreSQL gives them."""

from typing import Final

from sqlglot import exp

from .values import refuse

_TYPES: Final = {
    name: type_name
    for type_name, names in {
        "bool": "boolean bool",
        "bytea": "varbinary bytea",
        "int2": "smallint int2",
        "int4": "int int4",
        "int8": "bigint int8 oid",
        "numeric": "decimal numeric",
        "float4": "float float4",
        "float8": "double float8",
        "text": "text varchar name",
        **{name: name for name in ("json", "jsonb", "date", "timestamp", "timestamptz", "interval", "inet", "cidr")},
    }.items()
    for name in names.split()
}
_FIXED_NAMES: Final[dict[type[exp.Expr], str]] = {
    exp.Array: "array",
    exp.AtTimeZone: "timezone",
    exp.CurrentCatalog: "current_catalog",
    exp.CurrentDate: "current_date",
    exp.CurrentRole: "current_role",
    exp.CurrentSchema: "current_schema",
    exp.CurrentTimestamp: "current_timestamp",
    exp.CurrentUser: "current_user",
    exp.Exists: "exists",
    exp.Extract: "extract",
    exp.Localtimestamp: "localtimestamp",
    exp.SessionUser: "session_user",
    exp.StrPosition: "position",
    exp.Substring: "substring",
    exp.Unnest: "unnest",
}
_WRAPPERS: Final = (exp.Paren, exp.Bracket, exp.Collate, exp.Filter, exp.Window, exp.WithinGroup, exp.Subquery)


def _get_written_type(node: exp.Expr) -> str:
    if isinstance(node, exp.ObjectIdentifier):
        return node.name.lower()
    if kind := node.args.get("kind"):
        return str(kind.name if isinstance(kind, exp.Expr) else kind).lower()
    return str(getattr(node.this, "name", node.this)).lower()


def get_type(node: exp.Expr) -> str:
    """Return the type of a cast, without its precision. Raise `SqlError`."""
    written = _get_written_type(node)
    if written == "array" and len(node.expressions) == 1 and not node.expressions[0].expressions:
        return get_type(node.expressions[0]) + "[]"
    if written == "char" and node.args.get("kind"):
        return "text"
    if written not in _TYPES:
        raise refuse(f"the type {written}")
    return _TYPES[written]


def get_function_name(node: exp.Expr) -> str:
    if isinstance(node, exp.Trim):
        return {"LEADING": "ltrim", "TRAILING": "rtrim"}.get(node.text("position").upper(), "btrim")
    if isinstance(node, exp.Anonymous):
        return node.this.lower() if isinstance(node.this, str) else node.name
    return _FIXED_NAMES.get(type(node), "")


def get_column_name(node: exp.Expr) -> str:
    if name := _find_name(node):
        return name
    while isinstance(node, exp.Paren):
        node = node.this
    if isinstance(node, exp.Cast):
        item = node.to.expressions[0] if _get_written_type(node.to) == "array" else node.to
        written = _get_written_type(item)
        return written if written in ("varchar", "name", "oid", "char") else get_type(item)
    return node.key if isinstance(node, exp.Case | exp.Interval) else "?column?"


def _find_name(node: exp.Expr | None) -> str:
    """Return the name that an expression keeps inside a cast, if it has one."""
    if isinstance(node, exp.Alias | exp.Column):
        return node.alias_or_name
    if isinstance(node, (*_WRAPPERS, exp.Cast, exp.SetOperation)):
        return _find_name(node.this)
    if isinstance(node, exp.Select):
        return get_column_name(node.expressions[0])
    if isinstance(node, exp.Case):
        return _find_name(node.args.get("default"))
    if isinstance(node, exp.Dot):
        return _find_name(node.expression)
    return get_function_name(node) if node else ""
