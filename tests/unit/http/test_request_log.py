"""Tests of the log lines about requests that name a complete URL.

`tests/agents/telemetry/test_diagnostic_logs.py` has the usual requests.
"""

import logging

import pytest

from discovery.base.errors import DiscoveryError
from discovery.model.rpc import methods

from .conftest import ApiHarness


@pytest.mark.parametrize(
    "host",
    ["test", "user:marker%2F@test", "user:marker%20@test", f"user:{'marker' * 100}@test", "h" * 600],
    ids=["plain", "slash in password", "space in password", "long password", "long host"],
)
async def test_complete_url_is_logged_like_its_path(api: ApiHarness, caplog: pytest.LogCaptureFixture, host: str) -> None:
    api.delegate.replies[methods.KVS_GET] = DiscoveryError("broken")
    with caplog.at_level(logging.DEBUG, "discovery.http.request_log"):
        await api.get(f"http://{host}/v1/kv/a?stale")
    failed, finished = (str(vars(record)) for record in caplog.records if record.name == "discovery.http.request_log")
    assert "broken" in failed
    for line in (failed, finished):
        assert "'/v1/kv/a'" in line
        assert "marker" not in line
