"""What a session returns to the protocol and to the command."""

from collections.abc import Callable, Sequence
from typing import NamedTuple, TypeAlias

from .types import Column, SqlType

Row: TypeAlias = Sequence[object]


class Prepared(NamedTuple):
    """Statement that has been checked, and can be executed many times."""

    statement: object
    """Only the session reads it."""
    parameter_types: Sequence[SqlType]
    columns: Sequence[Column] | None
    """None if the statement returns no rows."""


class Result(NamedTuple):
    tag: str
    """PostgreSQL's command tag, such as `SELECT 3` or `INSERT 0 1`. Empty for an empty statement."""
    rows: Sequence[Row] = ()
    warnings: Sequence[str] = ()
    require_permissions: Callable[[], None] = lambda: None
    """Raises `SqlError` if the permissions have changed since the rows were read. Call it before a later request gets rows."""
