"""Endpoints for diagnosis: profiles and the stream of metrics."""

import json

import aiohttp

from discovery.http.options import HttpOptions
from tests.unit.http.conftest import ApiHarness


async def test_profiles_need_enable_debug(api: ApiHarness) -> None:
    for options, status in ((HttpOptions(), 404), (HttpOptions(enable_debug=True), 200)):
        api.server.reconfigure(options)
        assert (await api.get("/debug/pprof/goroutine")).status == status


async def test_metrics_stream_sends_one_line_per_window(api: ApiHarness) -> None:
    host, port = api.server.addresses[0]
    async with aiohttp.request("GET", f"http://{host}:{port}/v1/agent/metrics/stream") as response:
        for _ in range(2):
            api.metrics.end_window()
            assert json.loads(await response.content.readline()) == api.metrics.as_json()
