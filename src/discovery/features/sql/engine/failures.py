"""DuckDB's errors as SQLSTATEs. Its messages quote the translated statement, so none is passed on."""

from typing import Final

import duckdb

from ..errors import SqlError, State

RAISED: Final = "SQLSTATE "
"""Start of the errors that templates raise with DuckDB's `error()`. The code, a space and the message follow."""

_MEMORY: Final = (State.OUT_OF_MEMORY, "out of memory: the statement needs more than sql.max_memory")
_RANGE: Final = (State.NUMERIC_VALUE_OUT_OF_RANGE, "value out of range")
_BY_TEXT: Final = {
    "division by zero": (State.DIVISION_BY_ZERO, "division by zero"),
    "more than one row returned": (State.CARDINALITY_VIOLATION, "more than one row returned by a subquery used as an expression"),
    "end with escape character": (State.INVALID_PARAMETER_VALUE, "LIKE pattern must not end with escape character"),
    "cannot be negative": (State.INVALID_PARAMETER_VALUE, "LIMIT and OFFSET must not be negative"),
    "unknown timezone": (State.INVALID_PARAMETER_VALUE, "time zone not recognized"),
    "group by clause": (State.GROUPING_ERROR, "a column must appear in the GROUP BY clause or be used in an aggregate function"),
    "cannot contain aggregates": (State.GROUPING_ERROR, "aggregate functions are not allowed in this clause"),
    "calls cannot be nested": (State.GROUPING_ERROR, "aggregate and window function calls cannot be nested"),
    "malformed json": (State.INVALID_TEXT_REPRESENTATION, "invalid input syntax for type json"),
    "expression depth": (State.STATEMENT_TOO_COMPLEX, "the statement is nested too deeply"),
    "name failure_history does not exist": (State.SERIALIZATION_FAILURE, "failure_history is being rebuilt; try again"),
    "out of range": _RANGE,
    "failed to allocate": _MEMORY,
    "bad_alloc": _MEMORY,
}
_BY_CLASS: Final[dict[type[Exception], tuple[State, str]]] = {
    duckdb.InterruptException: (State.QUERY_CANCELED, "canceling statement due to user request"),
    duckdb.OutOfMemoryException: _MEMORY,
    MemoryError: _MEMORY,
    duckdb.OutOfRangeException: _RANGE,
    duckdb.ConversionException: (
        State.INVALID_TEXT_REPRESENTATION,
        "invalid input syntax: a value cannot be converted to its type",
    ),
    duckdb.InvalidInputException: (State.INVALID_PARAMETER_VALUE, "invalid argument of a function or an operator"),
    **dict.fromkeys(
        (duckdb.BinderException, duckdb.ParserException, duckdb.CatalogException, duckdb.NotImplementedException),
        (State.FEATURE_NOT_SUPPORTED, "this combination of clauses and expressions is not supported"),
    ),
}


def convert_error(error: duckdb.Error | MemoryError) -> SqlError:
    """Return the error for the client."""
    text = str(error).partition("\n")[0].partition("Error: ")[2]
    if text.startswith(RAISED):
        code, _, message = text.removeprefix(RAISED).partition(" ")
        return SqlError(State(code), message)
    lowered = text.lower()
    found = [known for part, known in _BY_TEXT.items() if part in lowered]
    found += [known for kind, known in _BY_CLASS.items() if isinstance(error, kind)]
    return SqlError(*found[0]) if found else SqlError(State.INTERNAL_ERROR, f"the engine failed with {type(error).__name__}")
