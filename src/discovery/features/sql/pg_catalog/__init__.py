"""The part of PostgreSQL's system catalog that psql, Grafana and drivers read."""

from collections.abc import Callable, Iterable
from typing import Final

from sqlglot import exp

from ..engine import Connection, Statement
from .functions import FUNCTIONS
from .relations import RELATIONS, create_settings
from .rewriting import require_schemas, rewrite
from .type_lookup import TYPE_LOOKUP, is_type_lookup, look_up_types

__all__ = ["TYPE_LOOKUP", "install", "is_type_lookup", "look_up_types", "require_schemas", "rewrite"]

_CALLED_BY_KEYWORDS: Final = frozenset({"current_database", "current_schema", "current_user"})


def install(connection: Connection, statement: Statement, list_settings: Callable[[], Iterable[tuple[str, str]]]) -> None:
    """Give a connection the system tables and functions that a statement names. Raise `SqlError`."""
    called = _CALLED_BY_KEYWORDS | {call.name.lower() for call in statement.tree.find_all(exp.Anonymous)}
    for signature, template in FUNCTIONS.items():
        if signature.partition("(")[0] in called:
            connection.create_function(signature, template)
    relations = {name: RELATIONS[name] for name in statement.tables if name in RELATIONS}
    if "current_setting" in called or "pg_settings" in statement.tables:
        relations["pg_settings"] = create_settings(list_settings())
    for name, relation in relations.items():
        connection.create_table(name, relation.columns, temporary=True)
        connection.load(name, relation.rows)
