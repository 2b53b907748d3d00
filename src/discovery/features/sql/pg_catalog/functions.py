"""System functions, as DuckDB expressions. Source: PostgreSQL 15, "System Information Functions and Operators"."""

from collections.abc import Iterable, Mapping
from typing import Final

import duckdb

from ..engine.failures import RAISED
from ..errors import State
from .objects import COLLATION_OID, DATABASE, OWNER, OWNER_OID, SYSTEM_TABLE_OIDS, TABLE_OIDS, TYPES

_ALL_TABLE_OIDS: Final = TABLE_OIDS | SYSTEM_TABLE_OIDS
_NAME: Final = '[A-Za-z_][A-Za-z0-9_$]*|"(?:[^"]|"")+"'
_KEYWORDS: Final = """
all analyse analyze and any array as asc asymmetric authorization between bigint binary bit boolean both case cast char character
check coalesce collate collation column concurrently constraint create cross current_catalog current_date current_role
current_schema current_time current_timestamp current_user dec decimal default deferrable desc distinct do else end except exists
extract false fetch float for foreign freeze from full grant greatest group grouping having ilike in initially inner inout int
integer intersect interval into is isnull join lateral leading least left like limit localtime localtimestamp national natural
nchar none normalize not notnull null nullif numeric offset on only or order out outer overlaps overlay placing position precision
primary real references returning right row select session_user setof similar smallint some substring symmetric table tablesample
then time timestamp to trailing treat trim true union unique user using values varchar variadic verbose when where window with
xmlattributes xmlconcat xmlelement xmlexists xmlforest xmlnamespaces xmlparse xmlpi xmlroot xmlserialize xmltable
"""
"""Words that `quote_ident` quotes."""


def _look_up(key: str, pairs: Iterable[tuple[int | str, int | str]], otherwise: str = "NULL") -> str:
    return f"CASE {key} {' '.join(f'WHEN {each!r} THEN {value!r}' for each, value in pairs)} ELSE {otherwise} END"


def _fail(state: State, message: str) -> str:
    """Return an expression that raises an error, unless the first argument is NULL."""
    return f"CASE WHEN {{0}} IS NOT NULL THEN error('{RAISED}{state} {message}: ' || {{0}}) END"


def _find_table(otherwise: str) -> str:
    name = r"regexp_replace(lower({0}), '^(public|pg_catalog)\.', '')"
    quoted = [(f'"{table}"', oid) for table, oid in _ALL_TABLE_OIDS.items()]
    return _look_up(name, [*_ALL_TABLE_OIDS.items(), *quoted], otherwise)


def _find_type(otherwise: str) -> str:
    oids = {name: oid for oid, each in TYPES.items() for name in (each.name, each.standard_name)}
    oids |= {"int": oids["int4"], "decimal": oids["numeric"], "float": oids["float8"]}
    oids |= {f"{name}[]": TYPES[oid].array_oid for name, oid in oids.items() if TYPES[oid].array_oid}
    return _look_up(r"regexp_replace(lower({0}), '^pg_catalog\.', '')", oids.items(), otherwise)


def _format_size() -> str:
    cases = ["WHEN abs({0}) < 10240 THEN {0} || ' bytes'"]
    for power, unit in enumerate(("kB", "MB", "GB", "TB", "PB"), 1):
        size = 1024**power
        condition = "true" if unit == "PB" else f"abs({{0}}) < {10240 * size - size // 2}"
        cases.append(f"WHEN {condition} THEN sign({{0}}) * ((abs(CAST({{0}} AS HUGEINT)) + {size // 2}) // {size}) || ' {unit}'")
    return f"CASE {' '.join(cases)} END"


_TYPE_NAMES: Final = [(oid, each.standard_name) for oid, each in TYPES.items()]
_TABLE_NAMES: Final = [(oid, name) for name, oid in _ALL_TABLE_OIDS.items()]
_NO_TEXT: Final = "CAST(NULL AS VARCHAR)"
_NO_SIZE: Final = "CAST(NULL AS BIGINT)"

FUNCTIONS: Final[Mapping[str, str]] = {
    "version() text": f"'PostgreSQL 15.0 (discovery, DuckDB {duckdb.__version__})'",
    "current_database() text": repr(DATABASE),
    "current_user() text": repr(OWNER),
    "current_schema() text": "'public'",
    "current_schemas(bool) text[]": "CASE {0} WHEN true THEN ['pg_catalog', 'public'] WHEN false THEN ['public'] END",
    "current_setting(text) text": "coalesce((SELECT setting FROM temp.pg_settings WHERE lower(name) = lower({0})), "
    + _fail(State.UNDEFINED_OBJECT, "unrecognized configuration parameter")
    + ")",
    "current_setting(text,bool) text": "coalesce((SELECT setting FROM temp.pg_settings WHERE lower(name) = lower({0})), "
    + f"CASE WHEN NOT {{1}} THEN {_fail(State.UNDEFINED_OBJECT, 'unrecognized configuration parameter')} END)",
    # asyncpg disables the compiler while it looks up types, and on again if it was on.
    "set_config(text,text,bool) text": "CASE WHEN {0} = 'jit' AND {1} = 'off' THEN 'off' ELSE "
    + f"{_fail(State.FEATURE_NOT_SUPPORTED, 'set_config is not supported; use SET for')} END",
    # asyncpg's pool calls this for each connection that it takes back.
    "pg_advisory_unlock_all() text": "''",
    "quote_ident(text) text": "CASE WHEN regexp_full_match({0}, '[a-z_][a-z0-9_]*')"
    f" AND NOT list_contains({_KEYWORDS.split()}, {{0}})"
    """ THEN {0} ELSE '"' || replace({0}, '"', '""') || '"' END""",
    "parse_ident(text) text[]": rf"CASE WHEN regexp_full_match({{0}}, '({_NAME})(\.({_NAME}))*')"
    f""" THEN [CASE WHEN part[1] = '"' THEN replace(part[2:-2], '""', '"') ELSE lower(part) END"""
    f" FOR part IN regexp_extract_all({{0}}, '{_NAME}')]"
    f" ELSE {_fail(State.INVALID_PARAMETER_VALUE, 'string is not a valid identifier')} END",
    "pg_size_pretty(int8) text": _format_size(),
    "pg_size_pretty(numeric) text": _format_size(),
    "format_type(int8,int8) text": "CASE WHEN {1} >= 0"
    f" THEN {_fail(State.FEATURE_NOT_SUPPORTED, 'modifiers are not supported for type')}"
    f" WHEN {{0}} IS NOT NULL THEN {_look_up('{0}', _TYPE_NAMES, repr('???'))} END",
    "to_regtype(text) int4": _find_type("NULL"),
    "to_regclass(text) int4": _find_table("NULL"),
    "regtypein(text) int4": _find_type(_fail(State.UNDEFINED_OBJECT, "type does not exist")),
    "regclassin(text) int4": _find_table(_fail(State.UNDEFINED_TABLE, "relation does not exist")),
    "regtypeout(int8) text": _look_up("{0}", [(0, "-"), *_TYPE_NAMES], "CAST({0} AS VARCHAR)"),
    "regclassout(int8) text": _look_up("{0}", [(0, "-"), *_TABLE_NAMES], "CAST({0} AS VARCHAR)"),
    "pg_get_userbyid(int8) text": _look_up("{0}", [(OWNER_OID, OWNER)], "'unknown (OID=' || {0} || ')'"),
    "pg_encoding_to_char(int8) text": _look_up("{0}", [(6, "UTF8")], _fail(State.FEATURE_NOT_SUPPORTED, "unsupported encoding")),
    "pg_table_is_visible(int8) bool": f"CASE WHEN list_contains({list(_ALL_TABLE_OIDS.values())}, {{0}}) THEN true END",
    "pg_collation_is_visible(int8) bool": f"CASE WHEN {{0}} = {COLLATION_OID} THEN true END",
    "pg_type_is_visible(int8) bool": f"CASE WHEN list_contains({list(TYPES)}, {{0}}) THEN true END",
    "has_database_privilege(text,text) bool": f"{{0}} = '{DATABASE}' AND upper({{1}}) = 'CONNECT'",
    "pg_has_role(text,text) bool": f"{{0}} = '{OWNER}'",
    # There are no defaults, constraints, comments or files.
    "pg_get_expr(text,int8) text": _NO_TEXT,
    "pg_get_expr(text,int8,bool) text": _NO_TEXT,
    "pg_get_constraintdef(int8,bool) text": _NO_TEXT,
    "obj_description(int8,text) text": _NO_TEXT,
    "shobj_description(int8,text) text": _NO_TEXT,
    "col_description(int8,int8) text": _NO_TEXT,
    "pg_table_size(int8) int8": _NO_SIZE,
    "pg_database_size(text) int8": _NO_SIZE,
}
"""Expression of each signature. `{0}` stands for the first argument."""
