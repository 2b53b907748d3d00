"""Barriers of consistent reads on the leader of three voters."""

import asyncio

import pytest

from discovery.base.errors import NoLeader
from discovery.raft.messages import AppendReply, Heartbeat, HeartbeatReply, Message
from discovery.replication.read_barriers import ReadBarriers
from discovery.tasks import runtime
from discovery.telemetry import Metrics
from tests.framework.virtual.event_loop import in_virtual_time
from tests.unit.raft.rig import S1, S2, Outcome, as_follower, as_leader, raft


class Rig:
    """Leader whose first entry is committed, and applied if `is_applied` is true."""

    def __init__(self, *, is_applied: bool = True) -> None:
        self.core = as_leader(raft(term=1))
        self.barriers = ReadBarriers(self.core, Metrics(), lambda: None)
        self._sent = Outcome()
        self.is_changing_keys = False
        self._receive(AppendReply(S2, S1, self.core.term, True, 1))
        if is_applied:
            self.core.applied(1)

    def _receive(self, message: Message) -> None:
        self.core.step(message, runtime.monotonic())
        self._process_ready()

    def _process_ready(self) -> None:
        while self.core.has_ready() and (ready := self.core.ready()):
            self._sent.add(ready)
            self.barriers.process(ready)

    def commit(self) -> None:
        index, _ = self.core.propose(b"")
        while self.core.has_ready() and (ready := self.core.ready()):
            if ready.write_id is not None:
                self.core.persisted(ready.write_id)
        self._receive(AppendReply(S2, S1, self.core.term, True, index))

    async def iterate(self) -> None:
        self.barriers.start_round()
        self._process_ready()
        self.barriers.release_applied(is_changing_keys=self.is_changing_keys)
        await asyncio.sleep(0.001)

    async def acknowledge_heartbeat(self) -> None:
        self._receive(HeartbeatReply(S2, S1, self.core.term, self._sent.of(Heartbeat, S2)[-1].sequence))
        await self.iterate()


@in_virtual_time
async def test_barrier_needs_a_round_that_began_after_the_read() -> None:
    rig = Rig()
    early = rig.barriers.confirm_leadership()
    rig.barriers.confirm_leadership().cancel()
    await rig.iterate()
    assert not early.done()
    late = rig.barriers.confirm_leadership()
    await rig.acknowledge_heartbeat()
    early.result()
    assert not late.done()
    await rig.acknowledge_heartbeat()
    late.result()
    assert rig.barriers.oldest_round is None


@in_virtual_time
async def test_follower_read_waits_until_committed_entries_are_applied() -> None:
    rig = Rig(is_applied=False)
    read = asyncio.create_task(rig.barriers.confirm_follower_read(S2, rig.core.term))
    await asyncio.sleep(0)
    await rig.iterate()
    await rig.acknowledge_heartbeat()
    assert not read.done()
    assert not rig.barriers.has_valid_lease()
    rig.core.applied(1)
    await rig.iterate()
    assert read.result() == 1


@pytest.mark.parametrize(("entries", "is_changing_keys", "may_read"), [(1, True, True), (1, False, False), (2, True, False)])
@in_virtual_time
async def test_catalog_read_skips_only_the_entry_of_keys(entries: int, is_changing_keys: bool, may_read: bool) -> None:
    rig = Rig()
    for _ in range(entries):
        rig.commit()
    rig.is_changing_keys = is_changing_keys
    catalog = rig.barriers.confirm_leadership(for_catalog=True)
    other = rig.barriers.confirm_leadership()
    await rig.iterate()
    await rig.acknowledge_heartbeat()
    assert catalog.done() == rig.barriers.has_valid_lease(for_catalog=True) == may_read
    assert not other.done()
    assert not rig.barriers.has_valid_lease()


@in_virtual_time
async def test_wait_for_an_index_does_not_skip_the_entry_of_keys() -> None:
    rig = Rig()
    rig.commit()
    rig.is_changing_keys = True
    read = asyncio.create_task(rig.barriers.wait_until_applied(2))
    await asyncio.sleep(0)
    await rig.iterate()
    assert not read.done()
    rig.core.applied(2)
    await rig.iterate()
    read.result()


@in_virtual_time
async def test_lease_expires_without_heartbeat_replies() -> None:
    rig = Rig()
    rig.barriers.confirm_leadership()
    await rig.iterate()
    await rig.acknowledge_heartbeat()
    assert rig.barriers.has_valid_lease()
    await asyncio.sleep(60)
    assert not rig.barriers.has_valid_lease()


@in_virtual_time
async def test_barriers_fail_when_another_server_leads() -> None:
    rig = Rig()
    read = rig.barriers.confirm_leadership()
    as_follower(rig.core, term=5)
    await rig.iterate()
    assert isinstance(read.exception(), NoLeader)


@in_virtual_time
async def test_failure_reaches_barriers_in_every_stage() -> None:
    rig = Rig()
    reads = [asyncio.ensure_future(rig.barriers.wait_until_applied(2)), rig.barriers.confirm_leadership()]
    await rig.iterate()
    reads.append(rig.barriers.confirm_leadership())
    rig.barriers.fail()
    await asyncio.wait(reads, timeout=1)
    assert [type(read.exception()) for read in reads] == [NoLeader] * 3


@in_virtual_time
async def test_stopped_leader_has_no_lease_and_confirms_no_read() -> None:
    rig = Rig()
    rig.barriers.confirm_leadership()
    await rig.iterate()
    await rig.acknowledge_heartbeat()
    assert rig.barriers.has_valid_lease()
    rig.barriers.is_stopped = True
    assert not rig.barriers.has_valid_lease()
    with pytest.raises(NoLeader):
        await rig.barriers.confirm_follower_read(S2, rig.core.term)
