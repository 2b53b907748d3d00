"""Actions on services and checks that Consul's API does not have."""

import pytest

from discovery.base.errors import NotFound
from tests.unit.http.conftest import ApiHarness


async def test_run_check_returns_result(api: ApiHarness) -> None:
    response = await api.put("/v1/agent/check/run/service:web")
    assert response.json() == {"CheckID": "service:web", "Status": "critical", "Output": "out", "Published": "passing"}
    assert api.services.calls == [("run_check", "service:web")]
    api.services.error = NotFound('Unknown check "x"')
    unknown = await api.put("/v1/agent/check/run/x")
    assert (unknown.status, unknown.text) == (404, 'Unknown check "x"')
    assert (await api.put("/v1/agent/check/run/")).status == 400
    assert (await api.get("/v1/agent/check/run/x")).status == 405


@pytest.mark.parametrize(("query", "wait", "reason"), [("", 30.0, ""), ("?wait=90s&reason=new%20version", 90.0, "new version")])
async def test_drain_service_passes_wait_time_and_reason(api: ApiHarness, query: str, wait: float, reason: str) -> None:
    response = await api.put(f"/v1/agent/service/drain/web-1{query}")
    assert (response.status, response.body) == (200, b"")
    assert api.services.calls == [("drain_service", "web-1", wait, reason)]


@pytest.mark.parametrize("wait", ["soon", "-1s"])
async def test_drain_service_rejects_invalid_wait_time(api: ApiHarness, wait: str) -> None:
    response = await api.put(f"/v1/agent/service/drain/web-1?wait={wait}")
    assert response.status == 400
    assert response.text.startswith("Invalid wait: ")
    assert api.services.calls == []
