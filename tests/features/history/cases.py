"""Cases of this feature for the tests of the whole program (`tests/features/cases.py`)."""

from typing import Final

from discovery.features.history import records as history
from discovery.features.history import schema as s
from discovery.model.rpc.requests import QueryOptions
from discovery.syntax.duration import Nanoseconds
from tests.features.cases import Case, FixedLog

_RECORDS_KEYS: Final = ("operator:read", "key:read:k/*")
ACCESS_CASES: Final = (
    Case(
        history.HISTORY_CATALOG_CHANGES,
        history.CatalogChangesRequest(max_query_time=Nanoseconds(1)),
        ("operator:read", "node:read:*", "service:read:*"),
    ),
    Case(
        history.HISTORY_OBJECT_CHANGES,
        QueryOptions(max_query_time=Nanoseconds(1)),
        ("acl:read", "service:read:*", "operator:read"),
        "rows",
    ),
    Case(history.HISTORY_KEY_CHANGES, history.KeyChangesRequest(max_query_time=Nanoseconds(1), prefixes=["k/"]), _RECORDS_KEYS),
    Case(history.HISTORY_KEY_VALUES, history.KeyValuesRequest(prefix="k/"), _RECORDS_KEYS),
    Case(s.HISTORY_ERASE, s.EraseRequest(key="k/1"), ("operator:write", "key:write:k/1")),
    Case(s.HISTORY_ERASE, s.EraseRequest(key="k/", is_prefix=True), ("operator:write", "key:write:k/*")),
    Case(s.HISTORY_ERASE, s.EraseRequest(key="k/1", is_check=True), ("operator:read", "key:read:k/1")),
    Case(s.HISTORY_ERASURES, s.ErasuresRequest(max_query_time=Nanoseconds(1), node="n1"), ("operator:read",)),
    Case(
        s.HISTORY_ERASURES,
        s.ErasuresRequest(max_query_time=Nanoseconds(1), node="none", prefixes=("k/",)),
        (*_RECORDS_KEYS, "node:write:none"),
    ),
)
WHOLE_FILTERS: Final = (
    history.HISTORY_CATALOG_CHANGES,
    history.HISTORY_OBJECT_CHANGES,
    history.HISTORY_KEY_CHANGES,
    history.HISTORY_KEY_VALUES,
)
"""They remove all authors or all rows, whatever their names. `test_authors.py` checks that."""
COMMAND_TAGS: Final = (("ErasureChange", 140),)

_RECORDER: Final = s.KeyRecorder("n1", ("a/", "b/"), "")
FIXED_LOGS: Final = (
    FixedLog(
        "history",
        [
            [s.ErasureChange([], _RECORDER), s.ErasureChange([], erasure=s.Erasure("1", "a/", is_prefix=True))],
            [s.ErasureChange([_RECORDER], s.KeyRecorder("n2", ("",), "d"), s.Erasure("2", "a/", is_prefix=True))],
        ],
        "c5798489eb5fd6b46842a98ad99cab0b739933094cfa9d1f71ca9be507c9fab3",
        "9f9b1cb01548fce410b7a2281d7514acc6567e98f24e9a2ca9d6145f9cf5d483",
    ),
)
