"""Measurement and log line of event loop lag."""

import asyncio
import logging
from collections.abc import Callable
from typing import cast

import pytest

from discovery.daemon.monitors.loop_lag import LAG_INTERVAL_SECONDS, LAG_WARNING_SECONDS, LoopLagMonitor
from discovery.tasks import runtime
from discovery.telemetry import Sample
from discovery.telemetry.delays import Delays


class FakeLoop:
    """Event loop that runs its timer when the test says so."""

    def __init__(self) -> None:
        self.now = 100.0
        self.due = 0.0
        self.callback: Callable[[], None] = lambda: None

    def time(self) -> float:
        return self.now

    def call_at(self, when: float, callback: Callable[[], None]) -> None:
        self.due, self.callback = when, callback

    def run_timer(self, late: float) -> None:
        self.now = self.due + late
        self.callback()


def test_blocked_event_loop_is_measured_and_logged(caplog: pytest.LogCaptureFixture) -> None:
    loop, sample = FakeLoop(), Sample()
    LoopLagMonitor(cast(asyncio.AbstractEventLoop, loop), sample, Delays(), is_server=True).start()
    with caplog.at_level(logging.WARNING):
        loop.run_timer(late=0.0)
        assert caplog.text == ""
        loop.run_timer(late=LAG_WARNING_SECONDS + 0.1)
    assert sample.total == pytest.approx(LAG_WARNING_SECONDS + 0.1)
    assert "event loop was blocked" in caplog.text
    assert caplog.records[0].__dict__["fields"] == {"lag": "350ms"}
    assert loop.due == pytest.approx(loop.now + LAG_INTERVAL_SECONDS)


@pytest.mark.parametrize(
    ("is_server", "share", "late", "count"),
    [(False, 0.001, 0, 10), (False, 0.05, 0, 100), (False, 0.001, 0.025, 80), (True, 0, 0, 100)],
)
def test_only_an_idle_client_measures_once_a_second(
    monkeypatch: pytest.MonkeyPatch, is_server: bool, share: float, late: float, count: int
) -> None:
    loop, measurements = FakeLoop(), 0
    monkeypatch.setattr(runtime, "thread_time", lambda: share * loop.now)
    LoopLagMonitor(cast(asyncio.AbstractEventLoop, loop), Sample(), Delays(), is_server=is_server).start()
    loop.run_timer(late)
    end = loop.now + 10
    while loop.now < end - 0.001:
        loop.run_timer(late)
        measurements += 1
    assert measurements == count
