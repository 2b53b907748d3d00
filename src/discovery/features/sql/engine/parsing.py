"""Parsing of one statement, and the tables that it names."""

import logging
import string
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any, Final

from sqlglot import TokenType, exp
from sqlglot.dialects.postgres import Postgres
from sqlglot.errors import ParseError, SqlglotError
from sqlglot.parsers.postgres import PostgresParser

from ..errors import SqlError, State
from .checkpoints import checkpoint

# sqlglot logs the text of statements that it does not know, and a statement can contain secrets.
logging.getLogger("sqlglot").disabled = True

_LOWER_CASE: Final = str.maketrans(string.ascii_uppercase, string.ascii_lowercase)
_SPECIAL_SYNTAX: Final = ("CAST", "EXTRACT", "POSITION", "SUBSTRING", "TRIM")
_WRITES: Final = (exp.Insert, exp.Update, exp.Delete)
_TOO_DEEP: Final = partial(SqlError, State.STATEMENT_TOO_COMPLEX, "the statement is nested too deeply")
_SEARCH_PATH: Final = ("", "public", "pg_catalog")


class _Parser(PostgresParser):
    """Parser that leaves calls as `Anonymous`. sqlglot would merge functions of many dialects, and lose their names."""

    FUNCTIONS = {}  # noqa: RUF012 - overrides sqlglot's table
    # In `f(meta -> 'a')`, sqlglot would see a lambda of other dialects. `=>` names an argument.
    LAMBDAS = {TokenType.FARROW: PostgresParser.LAMBDAS[TokenType.FARROW]}  # noqa: RUF012 - the same
    FUNCTION_PARSERS = {name: PostgresParser.FUNCTION_PARSERS[name] for name in _SPECIAL_SYNTAX}  # noqa: RUF012 - the same

    def _advance(self, times: int = 1) -> None:
        checkpoint()
        super()._advance(times)

    def _parse_function_call(self, *arguments: Any, **options: Any) -> exp.Expr | None:
        """Use no special syntax for a quoted name. `"position"(a, b)` has its arguments in the other order."""
        if self._curr.token_type == TokenType.IDENTIFIER:
            options["anonymous"] = True
        return super()._parse_function_call(*arguments, **options)

    def _parse_types(self, *arguments: Any, **options: Any) -> exp.Expr | None:
        """Also accept `regtype[]`, which pgcli uses. Read `date '…'` as a whole, so that a following `::` applies to the date."""
        parsed = super()._parse_types(*arguments, **options)
        if options.get("check_func") and isinstance(parsed, exp.DataType) and self._curr.token_type == TokenType.STRING:
            return exp.Cast(this=self._parse_primary(), to=parsed)
        if isinstance(parsed, exp.ObjectIdentifier) and self._match_pair(TokenType.L_BRACKET, TokenType.R_BRACKET):
            return exp.DataType(this=exp.DType.ARRAY, expressions=[parsed], nested=True)
        return parsed


class Statement:
    """Query, `INSERT`, `UPDATE` or `DELETE`. Its expressions are checked when a connection describes or runs it.

    In `tree`, names without quotes are in lower case, and calls are `exp.Anonymous`. The constructor raises `SqlError`.
    """

    def __init__(self, tree: exp.Expr) -> None:
        if not isinstance(tree, (exp.Query, exp.Values, *_WRITES)):
            raise SqlError(
                State.FEATURE_NOT_SUPPORTED, "this statement is not supported", "Use SELECT, INSERT, UPDATE or DELETE."
            )
        if any(node is not tree for node in tree.find_all(*_WRITES)):
            raise SqlError(State.FEATURE_NOT_SUPPORTED, "a write inside another statement is not supported")
        self.tree = tree
        named = (table for table in tree.find_all(exp.Table) if isinstance(table.this, exp.Identifier))
        self.tables = frozenset(get_table_name(table) for table in named if find_cte(table) is None)
        """Names of the tables that it reads or writes, which need not exist."""
        self.target = get_table_name(get_target(tree)) if isinstance(tree, _WRITES) else None
        """Name of the table that it writes."""


def parse(text: str) -> Statement:
    """Return the only statement in `text`. Raise `SqlError`."""
    return Statement(parse_tree(text))


def parse_tree(text: str) -> exp.Expr:
    """Return the tree of the only statement in `text`, which may be of any kind. Raise `SqlError`."""
    dialect = Postgres()
    try:
        with limit_depth():
            trees = [tree for tree in _Parser(dialect=dialect).parse(dialect.tokenize(text), text) if tree is not None]
    except ParseError as error:
        if isinstance(error.__cause__, RecursionError):
            raise _TOO_DEEP() from None
        near = error.errors[0].get("highlight") if error.errors else None
        raise SqlError(State.SYNTAX_ERROR, f'syntax error at or near "{near}"' if near else "syntax error") from None
    except SqlglotError, ValueError, LookupError, AttributeError, TypeError:
        # sqlglot raises built-in errors for some incomplete statements.
        raise SqlError(State.SYNTAX_ERROR, "syntax error") from None
    trees = [tree for tree in trees if not isinstance(tree, exp.Semicolon)]
    if len(trees) != 1:
        raise SqlError(State.SYNTAX_ERROR, f"expected one statement, found {len(trees)}")
    if isinstance(trees[0], exp.Condition | exp.Alias):
        raise SqlError(State.SYNTAX_ERROR, f'syntax error at or near "{text.split()[0]}"')
    for identifier in trees[0].find_all(exp.Identifier):
        if not identifier.quoted:
            identifier.set("this", identifier.name.translate(_LOWER_CASE))
    return trees[0]


@contextmanager
def limit_depth() -> Iterator[None]:
    """Raise `SqlError` instead of `RecursionError`."""
    try:
        yield
    except RecursionError:
        raise _TOO_DEEP() from None


def get_table_name(table: exp.Table) -> str:
    """Return the name of a table, with its schema only if that is not in the search path."""
    if table.catalog not in ("", "discovery"):
        return f"{table.catalog}.{table.db}.{table.name}"
    return table.name if table.db in _SEARCH_PATH else f"{table.db}.{table.name}"


def get_target(write: exp.Expr) -> exp.Table:
    """Return the table that a write changes. Raise `SqlError` if it names none."""
    table = write.this.this if isinstance(write.this, exp.Schema) else write.this
    if not isinstance(table, exp.Table):
        raise SqlError(State.SYNTAX_ERROR, "syntax error: expected the name of a table")
    return table


def find_cte(table: exp.Table) -> exp.CTE | None:
    """Return the entry of a `WITH` clause that a name refers to. Without `RECURSIVE`, an entry sees only earlier ones."""
    if table.db or (isinstance(table.root(), _WRITES) and table is get_target(table.root())):
        return None
    checkpoint()
    child: exp.Expr = table
    while parent := child.parent:
        visible = []
        if isinstance(parent, exp.With):
            visible = parent.expressions if parent.recursive else parent.expressions[: child.index]
        elif (clause := parent.args.get("with_")) and clause is not child:
            visible = clause.expressions
        if found := next((cte for cte in visible if cte.alias == table.name), None):
            return found if isinstance(found, exp.CTE) else None
        child = parent
    return None
