"""Passes, failures and snapshots of the applier. In virtual time, a pass never uses up its default budget."""

import asyncio
from unittest import mock

import pytest

from discovery.base.errors import NoLeader, OutcomeUnknown
from discovery.state.store import StateLost
from tests.framework.virtual.event_loop import in_virtual_time

from .applier_rig import KEYS, Rig, count_keys


@in_virtual_time
async def test_pass_reports_each_entry_at_its_own_index() -> None:
    rig = Rig()
    first = rig.commit_keys("a", 1)
    second = rig.commit_keys("b", 2)
    seen: list[tuple[int, int]] = []
    rig.reader.follow(lambda store: seen.append((rig.raft.applied_index, count_keys(store))))
    rig.applier.run_pass()
    assert seen == [(first - 1, 0), (first, 1), (second, 3)]
    assert rig.results == {first: [True], second: [True, True]}
    assert not rig.applier.has_work


@in_virtual_time
async def test_pass_ends_after_an_entry_that_took_several_passes() -> None:
    rig = Rig()
    rig.begin_long_entry()
    assert not rig.results
    rig.commit_keys("b")
    rig.applier.run_pass()
    assert list(rig.results.values()) == [[True] * KEYS]
    assert rig.applier.has_work


@in_virtual_time
async def test_failed_entry_freezes_the_state_until_a_snapshot() -> None:
    rig = Rig()
    rig.commit_keys("a", 1)
    failed = rig.commit(b"not a block")
    rig.commit_keys("b", 1)
    await rig.apply_all()
    assert rig.failures == [failed]
    assert rig.raft.applied_index == failed - 1
    assert rig.reader.try_read(count_keys) == 1
    assert not rig.applier.has_work
    rig.applier.begin_snapshot()
    rig.applier.finish_snapshot()
    assert not rig.applier.has_failed


@pytest.mark.parametrize("error", [MemoryError, StateLost])
@in_virtual_time
async def test_fatal_error_keeps_the_store_unreadable(error: type[Exception]) -> None:
    rig = Rig()
    rig.commit_keys("a")
    with mock.patch.object(rig.store, "_apply_kv", side_effect=error), pytest.raises(error):
        rig.applier.run_pass()
    assert rig.reader.try_read(count_keys) is None


@in_virtual_time
async def test_snapshot_drops_queued_entries_and_delays_reads() -> None:
    rig = Rig()
    rig.commit_keys("a")
    rig.applier.begin_snapshot()
    read = asyncio.create_task(rig.reader.read(count_keys))
    await asyncio.sleep(60)
    assert not read.done()
    assert not rig.applier.queue
    rig.applier.finish_snapshot()
    assert await read == 0


@in_virtual_time
async def test_stop_during_an_entry_fails_waiting_and_later_reads() -> None:
    rig = Rig()
    rig.begin_long_entry()
    read = asyncio.create_task(rig.reader.read(count_keys))
    await asyncio.sleep(0)
    rig.applier.stop(OutcomeUnknown())
    with pytest.raises(OutcomeUnknown):
        await read
    with pytest.raises(NoLeader):
        await rig.reader.read(count_keys)
