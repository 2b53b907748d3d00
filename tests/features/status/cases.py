"""Cases of this feature for the tests of the whole program (`tests/features/cases.py`)."""

from typing import Final

from discovery.features.status import schema as ui
from discovery.model import requests as r
from tests.features.cases import INSTANCE, Case, Filter

ACCESS_CASES: Final = (
    Case(ui.INTERNAL_SERVICE_HEALTH, ui.HealthRowsRequest(), INSTANCE, "rows"),
    Case(ui.INTERNAL_NODE_HEALTH, ui.HealthRowsRequest(), ("node:read:n1",), "rows"),
    Case(ui.INTERNAL_RECENT_CHANGES, ui.RecentChangesRequest(service="web"), INSTANCE, "changes"),
    Case(ui.INTERNAL_RECENT_CHANGES, ui.RecentChangesRequest(), ("key:read:k/1",), "changes"),
    Case(ui.INTERNAL_SERVER_REPORTS, ui.ServerReportsRequest(), ("operator:read",)),
    Case(ui.KVS_LOCKS, r.QueryOptions(), ("key:read:locked",), "locks"),
    Case(ui.KVS_SEARCH, ui.KeySearchRequest(text="v"), ("key:read:k/1",), "matches"),
)
FILTERS: Final = (
    Filter(ui.INTERNAL_SERVICE_HEALTH, ui.HealthRowsRequest(), ("service",), is_reported=False),
    Filter(ui.INTERNAL_NODE_HEALTH, ui.HealthRowsRequest(), ("node",), is_reported=False),
    Filter(ui.INTERNAL_RECENT_CHANGES, ui.RecentChangesRequest(), ("node", "service", "key"), is_reported=False),
    Filter(ui.INTERNAL_RECENT_CHANGES, ui.RecentChangesRequest(fold_below=""), ("node", "service", "key"), is_reported=False),
    Filter(ui.KVS_LOCKS, r.QueryOptions(), ("key",), is_reported=False),
    Filter(ui.KVS_SEARCH, ui.KeySearchRequest(text="value"), ("key",), is_reported=False),
)
