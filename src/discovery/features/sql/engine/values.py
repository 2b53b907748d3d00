"""Translated expressions and their types. A type is its name in PostgreSQL, such as `int4` or `text[]`."""

from collections.abc import Callable
from dataclasses import dataclass
from enum import Enum, auto
from typing import Final

from ..errors import SqlError, State
from ..types import SqlType
from .checkpoints import checkpoint

UNKNOWN: Final = "unknown"
"""Type of a quoted literal, of NULL and of a parameter, until its use decides."""
INTEGERS: Final = ("int2", "int4", "int8")
NUMBERS: Final = (*INTEGERS, "numeric", "float4", "float8")
TIMES: Final = ("date", "timestamp", "timestamptz")
JSONS: Final = ("json", "jsonb")
NETWORKS: Final = ("cidr", "inet")
MAX_DIGITS: Final = 38
FREE_SCALE: Final = 24
"""Digits after the point of a `numeric` whose scale depends on its value."""

TYPE_NAMES: Final[dict[SqlType, str]] = {
    each: each.name.lower().replace("_array", "[]") for each in SqlType if each is not SqlType.OID_ARRAY
}
SQL_TYPES: Final = {name: each for each, name in TYPE_NAMES.items()}
_STORAGE: Final = {
    "bool": "BOOLEAN",
    "bytea": "BLOB",
    "int2": "SMALLINT",
    "int4": "INTEGER",
    "int8": "BIGINT",
    "float4": "FLOAT",
    "float8": "DOUBLE",
    "text": "VARCHAR",
    "json": "VARCHAR",
    "jsonb": "VARCHAR",
    # As `Address.sort_key`.
    **dict.fromkeys(NETWORKS, "VARCHAR"),
    "date": "DATE",
    "timestamp": "TIMESTAMP",
    # In UTC. DuckDB's own type for it computes with ICU, which is much slower.
    "timestamptz": "TIMESTAMP",
    "interval": "INTERVAL",
    UNKNOWN: "VARCHAR",
}


class Digits(Enum):
    """How many digits of a `numeric` are shown. DuckDB has one scale for a column, PostgreSQL one for each value."""

    FIXED = auto()
    TRIMMED = auto()
    QUOTIENT = auto()


@dataclass(frozen=True, slots=True)
class Value:
    """Expression in DuckDB's SQL, which needs no further parentheses, and what is known about it."""

    sql: str
    type: str
    scale: int = 0
    digits: Digits = Digits.FIXED
    is_constant: bool = False
    constant: object = None
    """Value of a constant, as in `SqlType`. Parameters are constants; they are NULL while a statement is described."""
    on_type: Callable[[str], None] | None = None
    """Receiver of the type that a parameter without one gets."""
    items: tuple[Value, ...] | None = None
    """Fields of a record, or elements of an array if they are listed."""
    names: tuple[str, ...] = ()
    """Names of the fields of a record."""
    estimate: str | None = None
    """Cheaper expression of the type `float8` that has the same integer part."""
    part_of: tuple[str, str] | None = None
    """For a part of a JSON document: the document, and the part without its white space."""

    def refer(self, sql: str) -> Value:
        """Return another expression of the same type."""
        return Value(sql, self.type, self.scale, self.digits)


NULL: Final = Value("NULL", UNKNOWN, is_constant=True)


def get_storage(type_name: str, scale: int = 0) -> str:
    """Return DuckDB's type. Raise `SqlError` if there is none."""
    if type_name.endswith("[]"):
        return get_storage(type_name[:-2], scale) + "[]"
    if type_name == "numeric":
        if scale > MAX_DIGITS:
            raise SqlError(State.NUMERIC_VALUE_OUT_OF_RANGE, f"numeric has at most {MAX_DIGITS} digits", "Use round().")
        return f"DECIMAL({MAX_DIGITS},{scale})"
    if type_name not in _STORAGE:
        raise refuse(f"the type {type_name} in this place")
    return _STORAGE[type_name]


def make_value(sql: str, type_name: str, scale: int = 0, digits: Digits = Digits.FIXED) -> Value:
    """Return an expression that has this type, whichever type DuckDB would choose."""
    checkpoint()
    return Value(f"CAST({sql} AS {get_storage(type_name, scale)})", type_name, scale, digits)


def get_constant(value: Value, what: str) -> str | None:
    """Return the text of a literal or a parameter. Raise `SqlError` for other expressions."""
    if not value.is_constant:
        raise refuse(f"{what} that is not a literal or a parameter")
    return None if value.constant is None else str(value.constant)


def require_order(value: Value) -> Value:
    """Return `value` if its type can be compared, sorted and grouped. Raise `SqlError` otherwise."""
    if value.type.removesuffix("[]") in (*JSONS, "record"):
        raise SqlError(State.UNDEFINED_FUNCTION, f"values of the type {value.type} cannot be compared", "Use ->> to get text.")
    return value


def quote(text: str) -> str:
    if "\0" in text:
        raise SqlError(State.CHARACTER_NOT_IN_REPERTOIRE, 'invalid byte sequence for encoding "UTF8": 0x00')
    return "'" + text.replace("'", "''") + "'"


def refuse(what: str, hint: str = "") -> SqlError:
    return SqlError(State.FEATURE_NOT_SUPPORTED, f"{what} is not supported", hint)
