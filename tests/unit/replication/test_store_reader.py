"""Reads through `StoreReader` while the applier pauses after every step."""

import asyncio
from collections.abc import Callable

import pytest

from discovery.model import commands as c
from discovery.model.snapshot_rows import ScopeRow
from discovery.replication import store_reader
from discovery.state.containers.tables import Steps
from discovery.state.snapshot import Snapshot
from discovery.state.store import StateStore
from discovery.state.watches import KEY
from discovery.tasks import Pauses
from tests.framework.schema import SCHEMA
from tests.framework.virtual.event_loop import in_virtual_time

from .applier_rig import KEYS, Rig, count_keys


@pytest.fixture(autouse=True)
def pause_long_reads_after_each_step(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(store_reader, "STEP_SECONDS", 0.0)
    monkeypatch.setattr(Pauses, "pause_if_due", lambda self: asyncio.sleep(0))


def sample(store: StateStore, measure: Callable[[StateStore], int], steps: int) -> Steps[list[int]]:
    values = []
    for _ in range(steps):
        values.append(measure(store))
        yield
    return values


@in_virtual_time
async def test_read_waits_only_for_the_current_entry() -> None:
    rig = Rig()
    rig.begin_long_entry()
    rig.commit_keys("b")
    cancelled = asyncio.create_task(rig.reader.read(count_keys))
    read = asyncio.create_task(rig.reader.read(count_keys))
    await asyncio.sleep(0)
    cancelled.cancel()
    await rig.apply_all()
    assert await read == KEYS


@in_virtual_time
async def test_read_rejects_the_store_or_a_generator_as_result() -> None:
    reader = Rig().reader
    with pytest.raises(TypeError, match="must return data"):
        await reader.read(lambda store: store)
    with pytest.raises(TypeError, match="must return data"):
        await reader.read(sample, count_keys, 1)


@in_virtual_time
async def test_try_read_returns_none_during_an_entry() -> None:
    rig = Rig()
    assert rig.reader.try_read(count_keys) == 0
    rig.begin_long_entry()
    assert rig.reader.try_read(count_keys) is None


@in_virtual_time
async def test_poll_repeats_its_last_result_during_an_entry() -> None:
    rig = Rig()
    poll = rig.reader.poll(count_keys, -1)
    rig.begin_long_entry()
    assert poll() == -1
    await rig.apply_all()
    assert poll() == KEYS
    rig.begin_long_entry("b")
    assert poll() == KEYS


@in_virtual_time
async def test_follow_reports_whole_entries_and_snapshots_in_reverse_order() -> None:
    rig = Rig()
    calls: list[tuple[str, int]] = []
    rig.reader.follow(lambda store: calls.append(("core", count_keys(store))))
    rig.begin_long_entry()
    rig.reader.follow(lambda store: calls.append(("feature", count_keys(store))))
    await rig.apply_all()
    rig.applier.begin_snapshot()
    rig.store.restore(StateStore(SCHEMA).capture().chunks())
    rig.applier.finish_snapshot()
    assert calls == [("core", 0), ("feature", KEYS), ("core", KEYS), ("feature", 0), ("core", 0)]


@pytest.mark.parametrize(("prefix", "is_changed"), [("a", True), ("b", False)])
@in_virtual_time
async def test_wait_for_change_reports_only_its_own_topics(prefix: str, is_changed: bool) -> None:
    rig = Rig()
    wait = asyncio.create_task(rig.reader.wait_for_change([(KEY, "a/0")], 60))
    rig.commit_keys(prefix)
    await rig.apply_all()
    assert await wait is is_changed


@in_virtual_time
async def test_read_on_change_runs_once_after_all_commands() -> None:
    rig = Rig()
    counts: list[int] = []
    rig.reader.read_on_change([(KEY, "a/0"), (KEY, "b/0")], lambda store: counts.append(count_keys(store)))
    rig.reader.read_on_change([(KEY, "a/0")], lambda store: counts.append(-1)).cancel()
    rig.commit_keys("a")
    rig.commit_keys("b")
    await rig.apply_all()
    assert counts == [KEYS]


@in_virtual_time
async def test_long_read_gets_a_step_after_each_long_entry() -> None:
    rig = Rig()
    for prefix in "abcdef":
        rig.commit_keys(prefix)
    read = asyncio.create_task(rig.reader.read_in_steps(sample, count_keys, 3))
    await rig.apply_all()
    assert read.result() == [KEYS, 2 * KEYS, 3 * KEYS]


@in_virtual_time
async def test_long_read_does_not_delay_the_log() -> None:
    rig = Rig()
    read = asyncio.create_task(rig.reader.read_in_steps(sample, count_keys, 100))
    await asyncio.sleep(0)
    rig.commit_keys("a")
    await rig.apply_all()
    assert not read.done()
    assert set(await read) == {0, KEYS}


@pytest.mark.parametrize("scopes", [[], [ScopeRow([], [], section="etcd")]], ids=["full", "feature"])
@in_virtual_time
async def test_long_read_restarts_after_a_restore(scopes: list[ScopeRow]) -> None:
    rig = Rig()
    read = asyncio.create_task(rig.reader.read_in_steps(sample, lambda store: store.drops, 3))
    await asyncio.sleep(0)
    snapshot = Snapshot(SCHEMA, 1, {"scope": lambda: scopes})
    rig.commit(c.encode_block([c.RestoreChunk("id", b"".join(snapshot.chunks()), last=True)]))
    await rig.apply_all()
    assert rig.reader.drops == 1
    assert await read == [1, 1, 1]
