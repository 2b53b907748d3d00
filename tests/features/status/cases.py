"""Cases of this feature for the tests of the whole program (`tests/features/cases.py`)."""

from typing import Final

from discovery.features.status import schema
from discovery.model.rpc import requests as r
from tests.features.cases import INSTANCE, Case, Filter

ACCESS_CASES: Final = (
    Case(schema.INTERNAL_SERVICE_HEALTH, schema.HealthRowsRequest(), INSTANCE, "rows"),
    Case(schema.INTERNAL_NODE_HEALTH, schema.HealthRowsRequest(), ("node:read:n1",), "rows"),
    Case(schema.INTERNAL_RECENT_CHANGES, schema.RecentChangesRequest(service="web"), INSTANCE, "changes"),
    Case(schema.INTERNAL_RECENT_CHANGES, schema.RecentChangesRequest(), ("key:read:k/1",), "changes"),
    Case(schema.INTERNAL_SERVER_REPORTS, schema.ServerReportsRequest(), ("operator:read",)),
    Case(schema.KVS_LOCKS, r.QueryOptions(), ("key:read:locked",), "locks"),
    Case(schema.KVS_SEARCH, schema.KeySearchRequest(text="v"), ("key:read:k/1",), "matches"),
)
FILTERS: Final = (
    Filter(schema.INTERNAL_SERVICE_HEALTH, schema.HealthRowsRequest(), ("service",), is_reported=False),
    Filter(schema.INTERNAL_NODE_HEALTH, schema.HealthRowsRequest(), ("node",), is_reported=False),
    Filter(schema.INTERNAL_RECENT_CHANGES, schema.RecentChangesRequest(), ("node", "service", "key"), is_reported=False),
    Filter(
        schema.INTERNAL_RECENT_CHANGES, schema.RecentChangesRequest(fold_below=""), ("node", "service", "key"), is_reported=False
    ),
    Filter(schema.KVS_LOCKS, r.QueryOptions(), ("key",), is_reported=False),
    Filter(schema.KVS_SEARCH, schema.KeySearchRequest(text="value"), ("key",), is_reported=False),
)
