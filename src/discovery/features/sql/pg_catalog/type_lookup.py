"""asyncpg's query for the types of arrays other than `text[]`. sqlglot cannot parse it, so it is answered directly."""

import re
from collections.abc import Iterable
from typing import Final

from ..results import Prepared, Row
from ..types import Column, SqlType
from .objects import TYPES

_START: Final = re.compile(r"\s*WITH RECURSIVE typeinfo_tree\(\s*oid, ns, name, kind, basetype, elemtype, elemdelim,")
# asyncpg decodes PostgreSQL's type "char" as bytes.
_COLUMNS: Final = {
    "oid": SqlType.INT4,
    "ns": SqlType.TEXT,
    "name": SqlType.TEXT,
    "kind": SqlType.BYTEA,
    "elemtype": SqlType.INT4,
    "elemdelim": SqlType.BYTEA,
    "elemtype_name": SqlType.TEXT,
}
_NULL_COLUMNS: Final = ("basetype", "basetype_name", "range_subtype", "range_subtype_name", "attrtypoids", "attrnames")

TYPE_LOOKUP: Final = Prepared(
    object(),
    [SqlType.OID_ARRAY],
    [*(Column(*each) for each in _COLUMNS.items()), *(Column(name, SqlType.TEXT) for name in _NULL_COLUMNS)],
)


def is_type_lookup(text: str) -> bool:
    return _START.match(text) is not None


def look_up_types(oids: object) -> list[Row]:
    """Return the result of asyncpg's type query: one row for each known array type in `oids`, with the type of its elements.

    `oids` is the query's parameter, a list of PostgreSQL's type numbers. Any other value, such as NULL, gives no rows.
    """
    found = [TYPES[oid] for oid in oids if oid in TYPES] if isinstance(oids, Iterable) else []
    nulls = [None] * len(_NULL_COLUMNS)
    return [
        (each.oid, "pg_catalog", each.name, b"b", each.element_oid, b",", TYPES[each.element_oid].standard_name, *nulls)
        for each in found
        if each.element_oid
    ]
