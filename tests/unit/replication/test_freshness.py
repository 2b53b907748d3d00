"""Condition and age of a replica's state, with a manual clock."""

from unittest import mock

import pytest

from discovery.raft.core import Raft
from discovery.raft.messages import Heartbeat
from discovery.replication.condition import Condition
from discovery.replication.disk_space import DiskSpace
from discovery.replication.freshness import Freshness
from discovery.replication.log_writer import LogWriter
from tests.framework.virtual.event_loop import ManualClock
from tests.unit.raft.rig import S1, S2, as_follower, as_leader, raft


class Rig:
    def __init__(self, core: Raft) -> None:
        self.core = core
        self.clock = ManualClock()
        self.space = mock.Mock(DiskSpace, is_full=False, full_seconds=0.0)
        self.writer = mock.Mock(LogWriter, hanging_seconds=0)
        self.on_frozen = mock.Mock()
        self.freshness = Freshness(core, self.space, self.writer, self.clock, self.on_frozen)

    def receive_heartbeats(self, seconds: int) -> None:
        for _ in range(seconds * 8):
            self.clock.seconds += 1 / 8
            self.freshness.record_contact(self.clock.seconds)
            self.core.step(Heartbeat(S2, S1, 1, 0, 1), self.clock.seconds)
            self.freshness.update()


@pytest.mark.parametrize(
    ("terms", "has_leader", "disk", "condition"),
    [
        ([], False, "healthy", Condition.NEW),
        ([1], False, "healthy", Condition.STARTING),
        ([1], True, "healthy", Condition.CATCHING_UP),
        ([1], True, "full", Condition.STALLED),
        ([], True, "full", Condition.DISK_FULL),
        ([], True, "hanging", Condition.DISK_HANGS),
        ([], True, "healthy", Condition.CURRENT),
    ],
)
def test_condition_depends_on_log_leader_and_disk(terms: list[int], has_leader: bool, disk: str, condition: Condition) -> None:
    rig = Rig(raft(terms=terms, term=1))
    if has_leader:
        as_follower(rig.core)
    rig.space.is_full = disk == "full"
    rig.writer.hanging_seconds = 5 if disk == "hanging" else 0
    rig.freshness.update()
    assert rig.freshness.find_condition() == (condition, rig.clock.time())
    assert rig.on_frozen.call_count == int(condition.is_frozen)


def test_leader_state_ages_only_after_a_stop() -> None:
    rig = Rig(as_leader(raft(voters=[S1])))
    rig.clock.seconds = 10
    assert rig.freshness.last_contact() == 0
    rig.freshness.stop()
    assert rig.freshness.last_contact() == 10
    assert rig.freshness.condition is Condition.STOPPED


@pytest.mark.parametrize(("leader_seconds", "source"), [(1, "leader, or own"), (5, "leader")])
def test_frozen_state_checks_tokens_unless_the_leader_continued(leader_seconds: int, source: str) -> None:
    rig = Rig(raft(term=1))
    rig.freshness.record_apply_failure(1)
    rig.receive_heartbeats(leader_seconds)
    rig.clock.seconds += 60
    assert rig.freshness.leader_id is None
    assert rig.freshness.find_token_source() == source
    assert rig.freshness.is_left_behind == (source == "leader")
    rig.freshness.record_snapshot()
    rig.freshness.update()
    assert rig.freshness.find_token_source() == "own"


@pytest.mark.parametrize(("uptime", "partition_seconds", "age"), [(40, 0, 5), (40, 100, 106), (1, 0, 365 * 86_400 + 5)])
def test_frozen_state_ages_from_when_it_was_last_current(uptime: int, partition_seconds: int, age: int) -> None:
    rig = Rig(raft(term=1))
    rig.receive_heartbeats(uptime)
    rig.clock.seconds += partition_seconds
    rig.receive_heartbeats(1)
    rig.freshness.record_apply_failure(1)
    rig.receive_heartbeats(5)
    assert rig.freshness.measure_silence() == 0
    assert rig.freshness.last_contact() == age
