"""Names and numbers of the database, its schemas, tables and types. Source: a new database of PostgreSQL 15."""

from typing import Final, NamedTuple

from ..tables import TABLES
from ..types import SqlType

DATABASE: Final = "discovery"
OWNER: Final = "discovery"
"""Name of the only role. The user name of a login is ignored."""
OWNER_OID: Final = 10
COLLATION_OID: Final = 950
"""Number of the collation C."""
CATALOG_OID: Final = 11
PUBLIC_OID: Final = 2200
_FIRST_USER_OID: Final = 16384

TABLE_OIDS: Final = {name: oid for oid, name in enumerate(TABLES, _FIRST_USER_OID)}
SYSTEM_TABLE_OIDS: Final = {
    "pg_type": 1247,
    "pg_attribute": 1249,
    "pg_proc": 1255,
    "pg_class": 1259,
    "pg_database": 1262,
    "pg_constraint": 2606,
    "pg_namespace": 2615,
    "pg_extension": 3079,
}


class Type(NamedTuple):
    oid: int
    name: str
    standard_name: str
    """Name that `format_type` returns."""
    length: int
    """Bytes of a value, or -1 if they vary."""
    category: str
    array_oid: int = 0
    element_oid: int = 0


_SCALARS: Final = (
    Type(SqlType.BOOL, "bool", "boolean", 1, "B", 1000),
    Type(SqlType.BYTEA, "bytea", "bytea", -1, "U", 1001),
    Type(SqlType.INT8, "int8", "bigint", 8, "N", 1016),
    Type(SqlType.INT2, "int2", "smallint", 2, "N", 1005),
    Type(SqlType.INT4, "int4", "integer", 4, "N", 1007),
    Type(SqlType.TEXT, "text", "text", -1, "S", 1009),
    Type(SqlType.JSON, "json", "json", -1, "U", 199),
    Type(SqlType.FLOAT4, "float4", "real", 4, "N", 1021),
    Type(SqlType.FLOAT8, "float8", "double precision", 8, "N", 1022),
    Type(SqlType.CIDR, "cidr", "cidr", -1, "I", 651),
    Type(SqlType.INET, "inet", "inet", -1, "I", 1041),
    Type(1043, "varchar", "character varying", -1, "S", 1015),
    Type(SqlType.DATE, "date", "date", 4, "D", 1182),
    Type(SqlType.TIMESTAMP, "timestamp", "timestamp without time zone", 8, "D", 1115),
    Type(SqlType.TIMESTAMPTZ, "timestamptz", "timestamp with time zone", 8, "D", 1185),
    Type(SqlType.INTERVAL, "interval", "interval", 16, "T", 1187),
    Type(SqlType.NUMERIC, "numeric", "numeric", -1, "N", 1231),
    Type(3802, "jsonb", "jsonb", -1, "U", 3807),
)
_ARRAYS: Final = [Type(each.array_oid, f"_{each.name}", f"{each.standard_name}[]", -1, "A", 0, each.oid) for each in _SCALARS]
TYPES: Final = {int(each.oid): each for each in (*_SCALARS, *_ARRAYS)}
