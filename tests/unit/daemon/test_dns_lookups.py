"""Tests of the time limit for catalog reads by DNS, in virtual time."""

import asyncio
from types import SimpleNamespace
from typing import Any

import pytest

from discovery.base.errors import RequestFailed
from discovery.daemon.dns_lookups import LookupDelegate
from discovery.model.rpc import methods
from discovery.model.rpc.requests import ServiceSpecificRequest
from discovery.reads.timeouts import TIMEOUT_SECONDS
from tests.unit.local.helpers import now, simulate


class SlowMode:
    """Mode whose servers respond after `seconds`."""

    def __init__(self, seconds: float, connect_seconds: float) -> None:
        self._seconds = seconds
        self.connect_seconds = connect_seconds
        self.delegate = SimpleNamespace(call_watched=self.look_up, read_now=lambda *_, watched: None)

    async def look_up(self, method: Any, request: Any) -> str:
        await asyncio.sleep(self._seconds)
        return "reply"


def read(seconds: float, *, min_query_index: int = 0, connect_seconds: float = 0.0) -> tuple[object, float]:
    async def scenario() -> tuple[object, float]:
        started = now()
        mode: Any = SlowMode(seconds, connect_seconds)
        delegate: Any = LookupDelegate(mode)
        request = ServiceSpecificRequest(min_query_index=min_query_index)
        try:
            result = await delegate.call_watched(methods.HEALTH_SERVICE_NODES, request)
        except RequestFailed as error:
            result = error
        return result, now() - started

    return simulate(scenario())


def test_lookup_fails_if_there_is_no_leader_or_server_in_time() -> None:
    result, seconds = read(7.0)
    assert isinstance(result, RequestFailed)
    assert seconds == pytest.approx(TIMEOUT_SECONDS)
    assert TIMEOUT_SECONDS < 2


def test_slow_lookup_and_blocking_query_succeed() -> None:
    assert read(1.0)[0] == "reply"
    assert read(7.0, min_query_index=5)[0] == "reply"


def test_lookup_waits_longer_for_distant_servers_but_not_for_5_seconds() -> None:
    round_trip = 0.33
    assert read(6 * round_trip, connect_seconds=2 * round_trip)[0] == "reply"
    assert read(7.0, connect_seconds=10.0)[1] < 5
