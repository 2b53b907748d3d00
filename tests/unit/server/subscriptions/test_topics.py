"""The share of the event loop that the subscribers of one service get."""

import asyncio
from types import SimpleNamespace

import pytest

from discovery.server.subscriptions import topics
from tests.framework.virtual.event_loop import in_virtual_time


@pytest.mark.parametrize(("sending_seconds", "expected_seconds"), [(None, 0), (0.1, 0.4), (1, 2), (60, 2)])
@in_virtual_time
async def test_next_update_waits_in_proportion_to_the_last_one(
    monkeypatch: pytest.MonkeyPatch, sending_seconds: float | None, expected_seconds: float
) -> None:
    clock, topic = asyncio.get_running_loop().time, topics.Topic()
    monkeypatch.setattr(topics, "get_scheduler", lambda: SimpleNamespace(wait=lambda: asyncio.sleep(sending_seconds)))
    monkeypatch.setattr(topics, "runtime", SimpleNamespace(monotonic=clock))
    subscriber = asyncio.create_task(topic.wait_for_turn() if sending_seconds else asyncio.sleep(0))
    started = clock()
    await topic.wait_for_subscribers()
    assert clock() - started == pytest.approx(expected_seconds, abs=0.01)
    subscriber.cancel()
