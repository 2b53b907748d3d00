"""Limit for the rate of requests from one address."""

from collections.abc import AsyncIterator

import pytest

from discovery.http.options import HttpOptions
from discovery.model.settings.sections import Limits
from tests.unit.http.conftest import GET, LEADER, ApiHarness, encode_request


@pytest.fixture
async def throttled_api() -> AsyncIterator[ApiHarness]:
    api = ApiHarness(HttpOptions(limits=Limits(client_request_rate=100)))
    await api.start()
    yield api
    await api.stop()


async def test_requests_above_the_limit_are_answered_later(throttled_api: ApiHarness) -> None:
    client = await throttled_api.connect()
    long = encode_request("PUT", "/v1/kv/l", b"l" * 200_000)
    requests = [GET, encode_request("PUT", "/v1/kv/s", b"s"), LEADER, long, b"\r\n" + LEADER] * 24
    client.send(b"".join(requests))
    statuses = [(await client.receive()).status for _ in requests]
    assert statuses == [404, 200, 200, 200, 200] * 24


async def test_client_with_too_many_requests_is_refused() -> None:
    api = ApiHarness(HttpOptions(limits=Limits(client_request_rate=0.01)))
    await api.start()
    try:
        assert (await api.get("/v1/status/leader")).status == 200
        refusal = await api.get("/v1/status/leader")
        assert refusal.status == 429
        assert b"limits.client_request_rate is 0.01" in refusal.body
    finally:
        await api.stop()
