"""Values for the writable columns of `kv`: their types, and their effect on an entry."""

from collections.abc import Sequence
from decimal import ROUND_HALF_UP, Decimal
from typing import Any, Final

from sqlglot import exp

from ..errors import SqlError, State
from ..types import Column, SqlType
from .executor import KV_COLUMNS
from .keys import Entry

_CASTS: Final = {"key": "text", "value": "text", "data": "bytea", "flags": "numeric(20, 0)"}
_NUMBERS: Final = (SqlType.NUMERIC, SqlType.INT2, SqlType.INT4, SqlType.INT8, SqlType.FLOAT4, SqlType.FLOAT8)
_MAX_FLAGS: Final = 2**64 - 1


def check_names(names: Sequence[str], duplicate_state: State) -> None:
    """Raise `SqlError` unless each name is a different writable column."""
    for name in names:
        if all(column.name != name for column in KV_COLUMNS):
            raise SqlError(State.UNDEFINED_COLUMN, f'column "{name}" of relation "kv" does not exist')
        if name not in _CASTS:
            hint = "Only key, value, data and flags can be written."
            raise SqlError(State.FEATURE_NOT_SUPPORTED, f'column "{name}" of relation "kv" is read-only', hint)
        if names.count(name) > 1:
            raise SqlError(duplicate_state, f'column "{name}" specified more than once')


def is_untyped(value: exp.Expr) -> bool:
    """Return whether an expression takes its type from the column that it is assigned to."""
    return isinstance(value.unnest(), exp.Literal | exp.RawString | exp.ByteString | exp.Null | exp.Parameter)


def coerce(name: str, value: exp.Expr) -> exp.Expr:
    """Add the cast of an assignment. As in PostgreSQL, anything converts to text, but text to nothing else."""
    if _is_default(value):
        value = {"key": exp.Null(), "flags": exp.Literal.number(0)}.get(name, exp.Literal.string(""))
    if _CASTS[name] != "text" and (not is_untyped(value) or (name == "data" and value.is_number)):
        return value
    return exp.Cast(this=value, to=exp.DataType.build(_CASTS[name], dialect="postgres"))


def _is_default(value: exp.Expr) -> bool:
    is_word = isinstance(value, exp.Var) or (
        isinstance(value, exp.Column) and not value.table and not value.this.args.get("quoted")
    )
    return is_word and value.name.lower() == "default"


def check_types(names: Sequence[str], columns: Sequence[Column]) -> None:
    """Raise `SqlError` if the result of `coerce` does not fit its column."""
    for name, column in zip(names, columns, strict=True):
        if (name == "data" and column.type is not SqlType.BYTEA) or (name == "flags" and column.type not in _NUMBERS):
            message = f'column "{name}" is of type {_CASTS[name]} but expression is of type {column.type.name.lower()}'
            raise SqlError(State.DATATYPE_MISMATCH, message, "Add a cast.")


def assign(old: Entry | None, names: Sequence[str], values: Sequence[Any]) -> Entry:
    """Return an entry with new values. `old` is None for an `INSERT`. Raises `SqlError`."""
    given = dict(zip(names, values, strict=True))
    key = given.get("key", old.key if old else None)
    flags = given.get("flags", old.flags if old else 0)
    if key is None or flags is None:
        raise _build_null_error("key" if key is None else "flags")
    if not key:
        raise SqlError(State.INVALID_PARAMETER_VALUE, "a key must not be empty")
    rounded = Decimal(flags).to_integral_value(ROUND_HALF_UP)
    if not rounded.is_finite() or not 0 <= rounded <= _MAX_FLAGS:
        raise SqlError(State.NUMERIC_VALUE_OUT_OF_RANGE, f"flags must be between 0 and {_MAX_FLAGS}")
    return Entry(key, _choose_data(old, given), int(rounded))


def _choose_data(old: Entry | None, given: dict[str, Any]) -> bytes:
    """Return the content of the key, of which `value` and `data` are two forms."""
    value: str | None = given.get("value")
    data: bytes | None = given.get("data")
    if value is not None:
        if data is not None and data != value.encode():
            raise SqlError(State.INVALID_PARAMETER_VALUE, "value and data differ", "They are the same bytes: set one of them.")
        return value.encode()
    if data is not None:
        return data
    # `SET value = replace(value, …)` gives NULL for binary data, which must then stay as it is.
    if "data" in given or ("value" in given and (old is None or old.value is not None)):
        raise _build_null_error("data" if "data" in given else "value")
    return old.data if old else b""


def _build_null_error(name: str) -> SqlError:
    return SqlError(State.NOT_NULL_VIOLATION, f'null value in column "{name}" of relation "kv" violates not-null constraint')
