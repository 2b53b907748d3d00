"""Types of columns and parameters."""

from enum import IntEnum
from typing import NamedTuple


class SqlType(IntEnum):
    """Type, with its number in PostgreSQL's `pg_type`. The comments name its values in Python; NULL is `None`."""

    BOOL = 16  # bool
    BYTEA = 17  # bytes
    INT8 = 20  # int
    INT2 = 21  # int
    INT4 = 23  # int
    TEXT = 25  # str
    JSON = 114  # str, the encoded document
    CIDR = 650  # str
    FLOAT4 = 700  # float
    FLOAT8 = 701  # float
    INET = 869  # str
    INT4_ARRAY = 1007  # list[int | None]
    TEXT_ARRAY = 1009  # list[str | None]
    INT8_ARRAY = 1016  # list[int | None]
    OID_ARRAY = 1028  # list[int | None]; only for asyncpg's lookup of types, which the engine never sees
    DATE = 1082  # date
    TIMESTAMP = 1114  # datetime without a zone
    TIMESTAMPTZ = 1184  # datetime with an offset; a parameter without one is in the session's zone
    INTERVAL = 1186  # Interval
    NUMERIC = 1700  # Decimal or int
    JSONB = 3802  # str, the encoded document


class Interval(NamedTuple):
    """Value of the type `interval`. Unlike `timedelta`, it tells a month from 30 days, and a day from 24 hours."""

    months: int
    days: int
    microseconds: int


class Column(NamedTuple):
    name: str
    type: SqlType
