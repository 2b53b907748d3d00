"""The dispatcher on a real store, with random orders of writes, pauses and slow subscribers."""

import asyncio
import random
from collections import defaultdict
from collections.abc import AsyncIterator, Generator
from typing import Any
from unittest import mock

import pytest

from discovery import tasks
from discovery.features.etcd.api import messages as m
from discovery.features.etcd.api.watching import events
from discovery.features.etcd.api.watching.dispatcher import Dispatcher, Subscriber, Watcher
from discovery.features.etcd.api.watching.range_index import RangeIndex
from discovery.features.etcd.state import operations as o
from discovery.features.etcd.state.store import EtcdStore
from tests.framework.waiting import wait_until

KEYS = [b"\0", b"a", b"a\0", b"ab", b"b", b"c", b"\xff", b"\xff\xff"]


def contains(start: bytes, end: bytes, key: bytes) -> bool:
    return key >= start and (end == o.NO_END or key < end) if end else key == start


class Server:
    def __init__(self) -> None:
        self.store = EtcdStore()
        self.dispatcher = Dispatcher(lambda: self.store)
        self.tasks = tasks.BackgroundTasks()
        self.tasks.spawn(self.dispatcher.run())

    def write(self, operation: o.Operation) -> int:
        result = self.store.apply(o.encode(o.Request(operation)), self.store.revision + 3)
        if isinstance(result, Generator):
            list(result)
        self.dispatcher.notify()
        return self.store.revision


class Recorder(Subscriber):
    def __init__(self, server: Server) -> None:
        super().__init__(server.dispatcher)
        self.reads = asyncio.Event()
        self.reads.set()
        self.seen: dict[Watcher, list[tuple[int, bytes]]] = defaultdict(list)
        self.compacted: set[Watcher] = set()
        server.tasks.spawn(self._run())

    async def _run(self) -> None:
        while await self.has_lagging.wait():
            await self.catch_up()

    @property
    def is_writable(self) -> bool:
        return self.reads.is_set()

    async def drain(self) -> None:
        await self.reads.wait()

    def deliver(self, watcher: Watcher, selection: events.Selection, revision: int) -> None:
        response = m.WatchResponse.FromString(b"".join(selection.encoded))
        self.seen[watcher] += [(event.kv.mod_revision, event.kv.key) for event in response.events]

    def report_compaction(self, watcher: Watcher, compact_revision: int) -> None:
        self.compacted.add(watcher)


@pytest.fixture
async def server() -> AsyncIterator[Server]:
    created = Server()
    yield created
    await created.tasks.cancel_all()


def test_the_index_finds_exactly_the_ranges_with_a_key() -> None:
    chance = random.Random(1)
    index: RangeIndex[Any] = RangeIndex()
    present: set[Any] = set()
    for _ in range(2000):
        item = (chance.choice(KEYS), chance.choice([b"", *KEYS]), chance.randrange(2))
        (index.remove if item in present else index.add)(item[0], item[1], item)
        present ^= {item}
        key = chance.choice(KEYS)
        found = [each for group in index.find(key) for each in group.items]
        assert sorted(found) == sorted(each for each in present if contains(each[0], each[1], key))


@pytest.mark.parametrize("seed", range(12))
async def test_no_event_is_lost_or_repeated(server: Server, seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("discovery.tasks.scheduler.MAX_WORK_SECONDS", 0)
    monkeypatch.setattr(events, "_BATCH_CHANGES", 4)
    chance, recorders, starts, written = random.Random(seed), [Recorder(server) for _ in range(3)], {}, []
    for _ in range(150):
        action, recorder = chance.random(), chance.choice(recorders)
        if action < 0.5:
            keys = chance.sample(KEYS, 3)
            revision = server.write(o.Txn(success=[o.Put(key) for key in keys]))
            written += [(revision, key) for key in keys]
        elif action < 0.7:
            start = max(1, server.store.revision + chance.randint(-30, 10))
            watcher = Watcher(recorder, chance.choice(KEYS), chance.choice([b"", o.NO_END, b"c"]), start)
            starts[watcher] = start
            recorder.add(watcher)
        elif action < 0.97:
            chance.choice([recorder.reads.set, recorder.reads.clear])()
        elif seed % 2:
            server.write(o.Compact(server.store.revision - 3))
        for _ in range(chance.choice([0, 3, 60])):
            await asyncio.sleep(0)
    for recorder in recorders:
        recorder.reads.set()
    await wait_until(
        lambda: server.dispatcher.revision == server.store.revision and not any(each.lagging for each in recorders),
        "all watchers to catch up",
        120,
        pause_seconds=0,
    )
    for watcher, start in starts.items():
        assert isinstance(watcher.subscriber, Recorder)
        seen = watcher.subscriber.seen[watcher]
        expected = [(at, key) for at, key in written if at >= start and contains(watcher.key, watcher.range_end, key)]
        assert seen == (expected[: len(seen)] if seed % 2 and watcher in watcher.subscriber.compacted else expected)


async def test_a_compaction_in_the_same_pass_spares_live_watchers(server: Server) -> None:
    recorder = Recorder(server)
    recorder.add(watcher := Watcher(recorder, b"a", b"", 2))
    revisions = [server.write(o.Put(b"a")) for _ in range(3)]
    server.write(o.Compact(revisions[-1]))
    await wait_until(lambda: server.dispatcher.revision == revisions[-1], "the last revision", 120, pause_seconds=0)
    assert recorder.seen[watcher] == [(revision, b"a") for revision in revisions]


@pytest.mark.parametrize("is_compacted", [False, True])
async def test_watchers_continue_in_the_history_of_an_installed_snapshot(server: Server, is_compacted: bool) -> None:
    recorder, leader = Recorder(server), Server()
    recorder.add(watcher := Watcher(recorder, b"a", b"", 2))
    revisions = [leader.write(o.Put(b"a")) for _ in range(3)]
    if is_compacted:
        leader.write(o.Compact(revisions[-1]))
    await leader.tasks.cancel_all()
    server.store = leader.store
    server.dispatcher.notify()
    await wait_until(lambda: recorder.seen or recorder.compacted, "an event or a compaction", 120, pause_seconds=0)
    assert recorder.seen[watcher] == ([] if is_compacted else [(revision, b"a") for revision in revisions])


async def test_lagging_watcher_waits_without_work_while_a_snapshot_is_loaded(server: Server) -> None:
    recorder, leader = Recorder(server), Server()
    await leader.tasks.cancel_all()
    revision = server.write(o.Put(b"a"))
    assert leader.write(o.Put(b"a")) == revision
    list(server.store.keyspace.release())
    with mock.patch.object(server.store, "changes_from", wraps=server.store.changes_from) as read:
        recorder.add(watcher := Watcher(recorder, b"a", b"", revision))
        for _ in range(20):
            await asyncio.sleep(0)
    assert read.call_count == 1
    server.store = leader.store
    server.dispatcher.notify()
    await wait_until(lambda: recorder.seen, "an event", 120, pause_seconds=0)
    assert recorder.seen[watcher] == [(revision, b"a")]
