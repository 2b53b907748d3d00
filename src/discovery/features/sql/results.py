"""What a session returns to the protocol and to the command."""

from collections.abc import Callable, Sequence
from typing import NamedTuple, Protocol, Self

from .copy_format import CopyFormat
from .types import Column, SqlType

type Row = Sequence[object]


class Prepared(NamedTuple):
    """Statement that has been checked, and can be executed many times."""

    statement: object
    """Only the session reads it."""
    parameter_types: Sequence[SqlType]
    columns: Sequence[Column] | None
    """None if the statement returns no rows."""


class CopyOutput(NamedTuple):
    columns: Sequence[Column]
    format: CopyFormat


class Result(NamedTuple):
    tag: str
    """PostgreSQL's command tag, such as `SELECT 3` or `INSERT 0 1`. Empty for an empty statement."""
    rows: Sequence[Row]
    require_permissions: Callable[[], None]
    """Raises `SqlError` if the permissions have changed since the rows were read. Call it before a later request gets rows."""
    warnings: Sequence[str] = ()
    copy: CopyOutput | None = None
    """How `COPY` sends the rows."""

    @classmethod
    def public(cls, tag: str, rows: Sequence[Row] = ()) -> Self:
        """Return a result without data of the cluster, which therefore needs no permissions."""
        return cls(tag, rows, require_permissions=lambda: None)


class Cursors(Protocol):
    """Results that the protocol keeps under a name until the transaction ends. The methods raise `SqlError`."""

    def declare(self, name: str, query: Prepared, run: Callable[[], Result]) -> None:
        """Keep the result of `run`, which is called only if the name is free and the limits allow another cursor."""

    def get_columns(self, name: str) -> Sequence[Column]: ...

    def fetch(self, name: str, count: int | None) -> Result:
        """Return the next rows. None stands for all."""

    def close(self, name: str) -> None: ...

    def save(self) -> Callable[[], None]:
        """Return a function that closes the cursors that are declared later."""
