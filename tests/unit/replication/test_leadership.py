"""Callbacks and waiting tasks when the leader changes."""

import asyncio
import logging

import pytest

from discovery.base.errors import NoLeader
from discovery.raft.core import Raft
from discovery.replication.leadership import Leadership
from discovery.telemetry import Metrics
from tests.framework.virtual.event_loop import in_virtual_time
from tests.unit.raft.rig import S3, as_follower, as_leader, raft


def observe(core: Raft, events: list[str]) -> Leadership:
    return Leadership(
        core,
        Metrics(),
        logging.getLogger(__name__),
        on_changed=lambda: events.append("changed"),
        on_acquired=lambda: events.append("acquired"),
        on_lost=lambda: events.append("lost"),
    )


@in_virtual_time
async def test_leadership_is_acquired_once_when_the_leader_is_ready() -> None:
    core = raft(term=1)
    events: list[str] = []
    leadership = observe(core, events)
    as_leader(core)
    leadership.update(is_ready=False)
    await leadership.wait_for_change(10)
    assert events == ["changed"]
    assert leadership.measure_leaderless_seconds() == pytest.approx(10, abs=0.1)
    leadership.update(is_ready=True)
    leadership.update(is_ready=True)
    assert events == ["changed", "acquired"]
    assert leadership.measure_leaderless_seconds() == 0


@in_virtual_time
async def test_reelection_between_two_updates_restarts_the_leadership() -> None:
    core = as_leader(raft(term=1))
    events: list[str] = []
    leadership = observe(core, events)
    leadership.update(is_ready=True)
    as_leader(as_follower(core, term=5))
    assert leadership.has_changed()
    leadership.update(is_ready=True)
    assert events == ["acquired", "changed", "lost", "acquired"]


@in_virtual_time
async def test_new_leader_wakes_waiters_and_cancels_calls() -> None:
    core = as_follower(raft(term=1))
    leadership = observe(core, [])
    wait = asyncio.create_task(leadership.wait_for_change(3600))
    call = asyncio.create_task(leadership.wait_for_leader_reply(asyncio.sleep(3600)))
    assert await leadership.wait_for_leader_reply(asyncio.sleep(60, "slow reply")) == "slow reply"
    assert not wait.done()
    as_follower(core, S3, term=2)
    leadership.update(is_ready=False)
    await asyncio.wait_for(wait, 1)
    with pytest.raises(NoLeader):
        await call
