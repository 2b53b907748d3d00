"""The supervisor of child processes. The tests of the SQL port use it in an agent."""

import asyncio
import logging

import pytest

from discovery.daemon.children.channel import Channel, LogLine
from discovery.daemon.children.supervisor import Supervisor
from discovery.telemetry import Counter


async def test_broken_child_is_explained_and_retried_less_often(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("discovery.daemon.children.supervisor._STABLE_SECONDS", 600)
    starts = asyncio.Semaphore(0)

    async def serve(channel: Channel) -> None:
        starts.release()
        assert [message async for message in channel.receive(LogLine)] == []

    running = asyncio.create_task(Supervisor("broken", "missing_module", [], serve).run(Counter()))
    for _ in range(4):
        await starts.acquire()
    running.cancel()
    await asyncio.wait([running])
    ends = [record.__dict__["fields"] for record in caplog.records if record.levelno == logging.ERROR]
    assert [(end["reason"], end["retry_seconds"]) for end in ends[:3]] == [("exit status 1", pause) for pause in (0.1, 0.2, 0.4)]
    assert any("No module named missing_module" in str(record.__dict__.get("fields")) for record in caplog.records)
