"""System tables, with the columns that tools read. Source: PostgreSQL 15, "System Catalogs" and "The Information Schema"."""

from collections.abc import Iterable, Mapping, Sequence
from typing import Final, NamedTuple

from ..results import Row
from ..tables import TABLES
from ..types import Column, SqlType
from .objects import CATALOG_OID, COLLATION_OID, DATABASE, OWNER, OWNER_OID, PUBLIC_OID, TABLE_OIDS, TYPES, Type

_TYPES_OF_VALUES: Final[Mapping[type, SqlType]] = {bool: SqlType.BOOL, int: SqlType.INT4, str: SqlType.TEXT}
_HEAP_OID: Final = 2
_TABLESPACE_OID: Final = 1663
_DATABASE_OID: Final = 5
_SCHEMAS: Final = {"pg_catalog": CATALOG_OID, "public": PUBLIC_OID, "information_schema": 13000}


class Relation(NamedTuple):
    columns: Sequence[Column]
    rows: Sequence[Row]


def _create(records: Iterable[Mapping[str, object]], **null_columns: SqlType) -> Relation:
    """Return a table with one row for each record, and with further columns that are always NULL."""
    records = list(records)
    columns = [Column(name, _TYPES_OF_VALUES[type(value)]) for name, value in records[0].items()] if records else []
    columns += [Column(name, column_type) for name, column_type in null_columns.items()]
    return Relation(columns, [[record.get(column.name) for column in columns] for record in records])


def create_settings(settings: Iterable[tuple[str, str]]) -> Relation:
    """Return `pg_settings`."""
    return _create({"name": name, "setting": value} for name, value in settings)


def create_activity(rows: Sequence[Row]) -> Relation:
    """Return `pg_stat_activity`."""
    text = SqlType.TEXT
    time = SqlType.TIMESTAMPTZ
    types = {"pid": SqlType.INT4, "usename": text, "application_name": text, "client_addr": SqlType.INET, "backend_start": time}
    return Relation([Column(*each) for each in (types | {"state": text, "state_change": time}).items()], rows)


def _describe_class(name: str) -> dict[str, object]:
    return {
        "oid": TABLE_OIDS[name],
        "relname": name,
        "relnamespace": PUBLIC_OID,
        "relowner": OWNER_OID,
        "relam": _HEAP_OID,
        "relkind": "r",
        "relpersistence": "p",
        "relreplident": "d",
        "relnatts": len(TABLES[name].columns),
        **dict.fromkeys(("reltype", "reloftype", "reltablespace", "reltoastrelid", "relchecks"), 0),
        **dict.fromkeys(("relhasindex", "relhasrules", "relhastriggers", "relhassubclass", "relispartition"), False),
        **dict.fromkeys(("relrowsecurity", "relforcerowsecurity"), False),
    }


def _describe_attribute(table: str, number: int, column: Column) -> dict[str, object]:
    length = TYPES[column.type].length
    return {
        "attrelid": TABLE_OIDS[table],
        "attname": column.name,
        "atttypid": int(column.type),
        "attnum": number,
        "attlen": length,
        "attstorage": "x" if length < 0 else "p",
        # Without it, postgres_fdw expects the order of its own database, and its merge joins fail.
        "attcollation": COLLATION_OID if column.type in (SqlType.TEXT, SqlType.TEXT_ARRAY) else 0,
        **dict.fromkeys(("atttypmod", "attstattarget"), -1),
        **dict.fromkeys(("attnotnull", "atthasdef", "attisdropped"), False),
        **dict.fromkeys(("attidentity", "attgenerated", "attcompression"), ""),
    }


def _name_routine(described: Type, action: str) -> str:
    """Return the name of a type's function for input or output. ADBC recognizes the types by these names."""
    if described.element_oid:
        return f"array_{action}"
    has_separator = described.name.startswith(("date", "time", "interval", "json", "numeric", "inet", "cidr"))
    return f"{described.name}{'_' if has_separator else ''}{action}"


def _describe_type(described: Type) -> dict[str, object]:
    return {
        "oid": int(described.oid),
        "typname": described.name,
        "typnamespace": CATALOG_OID,
        "typowner": OWNER_OID,
        "typlen": described.length,
        "typtype": "b",
        "typcategory": described.category,
        "typdelim": ",",
        "typelem": int(described.element_oid),
        "typarray": described.array_oid,
        "typinput": _name_routine(described, "in"),
        "typreceive": _name_routine(described, "recv"),
        "typsend": _name_routine(described, "send"),
        "typnotnull": False,
        "typtypmod": -1,
        **dict.fromkeys(("typrelid", "typbasetype", "typcollation"), 0),
    }


def _name_table(name: str) -> dict[str, object]:
    return {"table_catalog": DATABASE, "table_schema": "public", "table_name": name}


def _describe_column(table: str, number: int, column: Column) -> dict[str, object]:
    described = TYPES[column.type]
    return {
        **_name_table(table),
        "column_name": column.name,
        "ordinal_position": number,
        "is_nullable": "YES",
        "data_type": "ARRAY" if described.element_oid else described.standard_name,
        "udt_name": described.name,
    }


_COLUMNS: Final = [(name, number, column) for name in TABLES for number, column in enumerate(TABLES[name].columns, 1)]
_DATABASE: Final = {
    "oid": _DATABASE_OID,
    "datname": DATABASE,
    "datdba": OWNER_OID,
    "encoding": 6,
    "datlocprovider": "c",
    "datistemplate": False,
    "datallowconn": True,
    "dattablespace": _TABLESPACE_OID,
    "datcollate": "C",
    "datctype": "C",
}
_ROLE: Final = {
    "oid": OWNER_OID,
    "rolname": OWNER,
    "rolconnlimit": -1,
    **dict.fromkeys(("rolinherit", "rolcanlogin"), True),
    **dict.fromkeys(("rolsuper", "rolcreaterole", "rolcreatedb", "rolreplication", "rolbypassrls"), False),
}
_INT4 = SqlType.INT4
_TEXT = SqlType.TEXT
_TEXT_ARRAY = SqlType.TEXT_ARRAY

RELATIONS: Final[Mapping[str, Relation]] = {
    "pg_database": _create([_DATABASE], daticulocale=_TEXT, datacl=_TEXT_ARRAY),
    "pg_namespace": _create(
        ({"oid": oid, "nspname": name, "nspowner": OWNER_OID} for name, oid in _SCHEMAS.items()), nspacl=_TEXT_ARRAY
    ),
    "pg_class": _create(map(_describe_class, TABLES), reloptions=_TEXT_ARRAY, relacl=_TEXT_ARRAY),
    "pg_attribute": _create(_describe_attribute(*each) for each in _COLUMNS),
    "pg_type": _create(map(_describe_type, TYPES.values()), typdefault=_TEXT),
    "pg_roles": _create([_ROLE], rolvaliduntil=SqlType.TIMESTAMPTZ),
    "pg_am": _create([{"oid": _HEAP_OID, "amname": "heap"}]),
    "pg_collation": _create([{"oid": COLLATION_OID, "collname": "C", "collnamespace": CATALOG_OID}]),
    "pg_tablespace": _create([{"oid": _TABLESPACE_OID, "spcname": "pg_default"}]),
    "pg_tables": _create({"schemaname": "public", "tablename": name, "tableowner": OWNER} for name in TABLES),
    "information_schema.schemata": _create(
        {"catalog_name": DATABASE, "schema_name": name, "schema_owner": OWNER} for name in _SCHEMAS
    ),
    "information_schema.tables": _create({**_name_table(name), "table_type": "BASE TABLE"} for name in TABLES),
    "information_schema.columns": _create(
        (_describe_column(*each) for each in _COLUMNS), column_default=_TEXT, character_maximum_length=_INT4
    ),
    # Tools name these empty tables in outer joins, which need columns.
    "pg_attrdef": _create([], oid=_INT4, adrelid=_INT4, adnum=_INT4, adbin=_TEXT),
    "pg_constraint": _create([], oid=_INT4, conname=_TEXT, contype=_TEXT, conrelid=_INT4, confrelid=_INT4),
    "pg_description": _create([], objoid=_INT4, classoid=_INT4, objsubid=_INT4, description=_TEXT),
    "pg_extension": _create([], oid=_INT4, extname=_TEXT, extnamespace=_INT4, extversion=_TEXT),
    "pg_index": _create([], indexrelid=_INT4, indrelid=_INT4),
}

EMPTY_TABLES: Final = frozenset(
    {name for name, relation in RELATIONS.items() if not relation.rows}
    | {"pg_auth_members", "pg_enum", "pg_inherits", "pg_opclass", "pg_policy", "pg_proc", "pg_publication"}
    | {"pg_sequence", "pg_statistic_ext", "pg_trigger", "pg_views"}
)
"""Tables of objects that this database does not have."""
