"""Cases of this feature for the tests of the whole program (`tests/features/cases.py`)."""

from typing import Final

from discovery.features.history import records as history
from discovery.model.requests import QueryOptions
from tests.features.cases import Case

ACCESS_CASES: Final = (
    Case(history.HISTORY_CATALOG_CHANGES, history.CatalogChangesRequest(max_query_time=1), ("node:read:*", "service:read:*")),
    Case(history.HISTORY_OBJECT_CHANGES, QueryOptions(max_query_time=1), ("acl:read", "service:read:*", "operator:read"), "rows"),
    Case(history.HISTORY_KEY_CHANGES, history.KeyChangesRequest(max_query_time=1, prefixes=["k/"]), ("key:read:k/*",)),
    Case(history.HISTORY_KEY_VALUES, history.KeyValuesRequest(prefix="k/"), ("key:read:k/*",)),
)
