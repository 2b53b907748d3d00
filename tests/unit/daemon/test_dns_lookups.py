"""Tests of the time limit for catalog reads by DNS, in virtual time."""

import asyncio
from types import SimpleNamespace
from typing import Any

import pytest

from discovery.base.errors import RequestFailed
from discovery.daemon.dns_lookups import LookupDelegate
from discovery.dns.lookup_limits import TIMEOUT_SECONDS, limit_silence
from discovery.model.rpc import methods
from discovery.model.rpc.delegate import LatestContact, WatchedReply
from discovery.model.rpc.requests import QueryMeta, ServiceSpecificRequest
from tests.framework.virtual.event_loop import ManualClock
from tests.unit.http.fakes import FakeWatch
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


def test_reply_of_a_view_ends_with_a_change_or_with_silence(manual_clock: ManualClock) -> None:
    changed, renewed = FakeWatch(), LatestContact(-2.0)
    sources = ((changed, LatestContact(-2.0)), (FakeWatch(), LatestContact(-2.0)), (FakeWatch(), renewed))
    replies = [limit_silence(WatchedReply(QueryMeta(), watch, contact=contact)) for watch, contact in sources]
    changed.fired = True
    renewed.at = 0.0
    for seconds, expected in ((1.0, [True, False, False]), (1.2, [True, True, False]), (3.2, [True, True, True])):
        manual_clock.seconds = seconds
        assert [each.watch and each.watch.fired for each in replies] == expected
    old = limit_silence(WatchedReply(QueryMeta(), FakeWatch(), contact=renewed)).watch
    for seconds, is_fired in ((3.6, False), (3.8, True)):
        manual_clock.seconds = seconds
        assert (old and old.fired) is is_fired
    assert limit_silence(WatchedReply(QueryMeta(last_contact=4 * 10**9))).watch is None


def test_limited_watch_passes_on_callbacks_and_cancellation() -> None:
    inner = FakeWatch()
    assert limit_silence(WatchedReply(QueryMeta(), inner)).watch is inner
    watch = limit_silence(WatchedReply(QueryMeta(), inner, contact=LatestContact(0.0))).watch
    assert watch is not None
    watch.on_fire(int)
    assert inner.callbacks == [int]
    watch.cancel()
    assert inner.callbacks == []
