"""Division of the time of a slow request. In all cases it took 5 s, and waited for servers from -5 to -1."""

import asyncio
from collections.abc import Container
from unittest.mock import AsyncMock, Mock

import pytest

from discovery.daemon.monitors.slow_requests import SlowRequestLog, split_duration
from discovery.model.rpc.requests import DelaysReply
from discovery.tasks import BackgroundTasks
from discovery.telemetry.delays import Period, RequestKind, SlowRequest
from tests.framework.virtual.event_loop import in_virtual_time

BUSY = DelaysReply(disk=[(-9, -8), (-6, -3)], replication=[(-3, -2)], confirmation=[(-4, 0)])


@pytest.mark.parametrize(
    ("kind", "blocked", "leader", "expected"),
    [
        ("write", [], BUSY, {"agent": 1, "leader": 1, "disk": 2, "followers": 1}),
        ("read", [], BUSY, {"agent": 1, "leader": 1, "disk": 0, "followers": 3}),
        ("write", [], DelaysReply(disk=[(-5, -1)], loop=[(-4, -1)]), {"agent": 1, "leader": 3, "disk": 1, "followers": 0}),
        ("write", [(-4, -1)], DelaysReply(), {"agent": 4, "leader": 1, "disk": 0, "followers": 0}),
        ("other", [], BUSY, {"agent": 1, "servers": 4}),
        ("write", [], None, {"agent": 1, "servers": 4}),
    ],
)
def test_duration_is_divided_by_overlapping_delays(
    kind: RequestKind, blocked: list[Period], leader: DelaysReply | None, expected: dict[str, float]
) -> None:
    assert split_duration(SlowRequest({}, kind, 5, 4), -1, blocked, leader) == {"total": 5, **expected}


@pytest.mark.parametrize(("kind", "calls"), [("write", range(10, 16)), ("other", [0])])
@in_virtual_time
async def test_lasting_slowness_causes_about_one_call_a_minute(kind: RequestKind, calls: Container[int]) -> None:
    delegate = Mock(call=AsyncMock(return_value=BUSY))
    log = SlowRequestLog(delegate, Mock(relative_to=lambda _: []), BackgroundTasks())
    for _ in range(600):
        log.report(SlowRequest({}, kind, 5, 4))
        await asyncio.sleep(1)
    assert delegate.call.call_count in calls
