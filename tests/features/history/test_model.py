"""The history and `kv rollback` against a list of all versions, for generated writes and a recorder that makes single calls."""

import asyncio
import base64
import sqlite3
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from itertools import pairwise
from typing import Any, Final
from unittest.mock import AsyncMock, Mock, patch

import msgspec
import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from discovery.acl.identity import EVERYONE
from discovery.api_client.client import Params, Response
from discovery.cli.errors import CommandError
from discovery.config.options import History, Options
from discovery.features.history import records as r
from discovery.features.history.commands import reader, rollback
from discovery.features.history.commands.versions import Content
from discovery.features.history.reading.reader import HistoryReader
from discovery.features.history.recording import followers, source
from discovery.features.history.recording.followers import read_clock
from discovery.features.history.recording.writer import KEY_TABLES, Writer
from discovery.features.history.schema import HistoryRequest
from discovery.features.history.store import HistoryStore
from discovery.features.history.tables import FOREVER
from discovery.model import commands as c
from discovery.replication.store_reader import StoreReader
from discovery.state import key_versions
from discovery.state.change_feed import ChangeFeed
from discovery.syntax.timestamp import Timestamp
from tests.framework.plugins.tiers import split_examples
from tests.unit.state.store_helpers import StoreHarness, encode_snapshot, kv_op

KEYS: Final = ("c/a", "c/d/b", "c/d/c")
BOUND: Final = key_versions.Bound(16, 4000)
Action = tuple[Any, ...]
"""Name of a method of `Rig`, and its arguments."""


class Rig(StoreHarness):
    """Store, recorder and history in one process. `versions` has each content that a reader of a key could have seen."""

    def __init__(self, runner: asyncio.Runner, max_rows: int) -> None:
        super().__init__()
        self._run = runner.run
        self._options = History(retention=86_400, kv_prefixes=("c/",), max_rows=max_rows)
        server = Mock(reader=StoreReader(self.store, AsyncMock(is_applying=False)))
        server.blocking_queries.limit_wait = lambda _seconds: 0
        self._source = source.ChangeSource(server)
        self._file = HistoryStore(None)
        self._reader = HistoryReader(self._file, Options(node_name="n1", history=self._options))
        self.connection: sqlite3.Connection = self._run(self._file.run(lambda connection: connection))
        self.versions = {key: [Content()] for key in KEYS}
        self.register()
        self._session = self.create_session(lock_delay=0)
        self._task: asyncio.Task[None] | None = None
        self._reads = 0
        self.save()
        self.restart()
        self.catch_up()

    def perform(self, *actions: Action) -> None:
        for name, *arguments in actions:
            getattr(self, name)(*arguments)
            for key, versions in self.versions.items():
                entry = self.store.kv.rows.get(key)
                if (content := Content(entry.value or b"", entry.flags) if entry else Content()) != versions[-1]:
                    versions.append(content)

    # --- Store ---

    def acquire(self, key: str, value: bytes) -> None:
        self.lock(key, self._session, value)

    def release(self, key: str, value: bytes) -> None:
        self.unlock(key, self._session, value)

    def transact(self, operations: list[tuple[str, str, bytes]]) -> None:
        self.txn(*(kv_op(*operation) for operation in operations))

    def flood(self, prefix: str = "c/flood/") -> None:
        """Write more keys than the server holds versions."""
        self.txn(*(kv_op("set", f"{prefix}{number}", b"") for number in range(BOUND.versions + 1)))
        self.delete_tree(prefix)

    def repeat(self, key: str, size: int = 1) -> None:
        """Write more versions of one key than the server holds."""
        for _ in range(2 * BOUND.versions + 1):
            self.perform(("set", key, b"%d" % self.store.index * size))

    def change_server(self) -> None:
        """Continue with a server that has just started from a snapshot."""
        self.store.feed.reset(self.store.index)

    def step_at_new_server(self) -> None:
        """Let the recorder make one call at a server that has just started, and the next ones at the former server."""
        feed, self.store.feed = self.store.feed, ChangeFeed(self.store.index)
        self.step()
        self.store.feed = feed

    def save(self) -> None:
        self._backup = encode_snapshot(self.store)

    def restore(self) -> None:
        """Restore the backup, and let the recorder notice it. Until then, the index of a key does not show a restore."""
        assert self.apply(c.RestoreChunk("restore", self._backup, last=True)) is None
        reads = self._reads
        while self._reads == reads:
            self.step()

    # --- Recorder ---

    def restart(self) -> None:
        async def submit(job: Callable[[], None], _size: int) -> None:
            job()

        async def start() -> None:
            if self._task is not None:
                self._task.cancel()
                await asyncio.wait([self._task])
            self._calls = asyncio.Queue[asyncio.Event]()
            writer = Writer(self.connection, self._options)
            writer.start(read_clock())
            calls = Mock(read_keys=self._read_keys, list_keys=self._list_keys)
            loops = followers.Followers(calls, writer, submit, self._options, r.Reason.AGENT_DOWN)
            self._task = asyncio.create_task(loops.follow_keys(writer.read_position(KEY_TABLES), {}, FOREVER))
            self._next_call = await self._calls.get()

        self._run(start())

    async def _wait_for_step(self) -> None:
        self._calls.put_nowait(event := asyncio.Event())
        await event.wait()

    async def _read_keys(self, request: r.KeyChangesRequest) -> r.KeyChanges:
        await self._wait_for_step()
        self._reads += 1
        reply = await self._source.read_keys(request)
        self._is_idle = reply.index == request.min_query_index and request.max_query_time > 1
        return reply

    async def _list_keys(self, request: r.KeyValuesRequest) -> r.KeyValues:
        await self._wait_for_step()
        return await self._source.list_keys(request)

    def step(self) -> None:
        """Let the recorder make one call, and store the reply."""

        async def step() -> None:
            assert self._task is not None
            self._next_call.set()
            call = asyncio.create_task(self._calls.get())
            await asyncio.wait([call, self._task], return_when=asyncio.FIRST_COMPLETED)
            if self._task.done():
                self._task.result()
            self._next_call = call.result()

        self._run(step())

    def catch_up(self) -> None:
        """Let the recorder continue until it has asked for changes, and there were none."""
        self._is_idle = False
        while not self._is_idle:
            self.step()

    # --- Readers ---

    def read(self, table: str, **filters: Any) -> dict[str, Any]:
        reply = self._run(self._reader.read(HistoryRequest(table=table, **filters), EVERYONE))
        return {**msgspec.to_builtins(reply), "More": reply.more, "Rows": msgspec.json.decode(reply.rows)}

    def get(self, path: str, params: Params | None = None, **_options: object) -> Response:
        """Respond to a request of the command."""
        if params is None or path.startswith("/v1/kv/"):
            found = self.store.kv.get(path.removeprefix("/v1/kv/"))
            if (entry := found.value) is None:
                return Response(404, found.index, b"", "")
            value = base64.b64encode(entry.value or b"").decode()
            pair = {"Value": value, "Flags": entry.flags, "ModifyIndex": entry.modify_index, "LockIndex": entry.lock_index}
            return Response(200, found.index, msgspec.json.encode([{"Key": entry.key, **pair}]), "")
        period = {name: Timestamp.parse(str(params[name])) // 1000 for name in ("since", "until") if name in params}
        return Response(200, 0, msgspec.json.encode(self.read(path.split("/")[-1], key=params.get("key", ""), **period)), "")

    def roll_back(self, key: str) -> Content | None:
        """Return what `kv rollback -yes` would restore, or None if it rejects."""
        with patch.object(reader, "create_client", lambda _: self):
            try:
                _, target = rollback._find_previous(reader.Reader(Mock(values={}, text=lambda _: "")), key)
            except CommandError:
                return None
        return None if target.doubts else target.content


@contextmanager
def run_rig(page_rows: int = 1000, max_rows: int = 1000) -> Iterator[Rig]:
    with (
        patch.object(source, "_PAGE_ROWS", page_rows),
        patch.multiple(key_versions, FOLLOWED=BOUND, OTHERS=BOUND),
        patch.object(followers, "_PAUSE_SECONDS", 0),
        patch.object(rollback, "_CATCH_UP_SECONDS", 0),
        asyncio.Runner() as runner,
        closing((rig := Rig(runner, max_rows)).connection),
    ):
        yield rig


def write(*values: bytes | None, key: str = KEYS[0]) -> list[Action]:
    return [("delete", key) if value is None else ("set", key, value) for value in values]


def record(*values: bytes | None, key: str = KEYS[0]) -> list[Action]:
    """Return writes of which the recorder reads each."""
    return [action for each in write(*values, key=key) for action in (each, ("step",))]


keys, values = st.sampled_from([KEYS[0], *KEYS]), st.sampled_from([b"1", b"2", b"3", b""])
operations = st.lists(st.tuples(st.sampled_from(["set", "delete"]), keys, values), min_size=1, max_size=3)
writes = st.one_of(
    st.tuples(st.just("set"), keys, values, st.sampled_from([0, 0, 1])),
    st.tuples(st.sampled_from(["set", "acquire", "release"]), keys, values),
    st.tuples(st.just("delete"), keys),
    st.tuples(st.just("delete_tree"), st.sampled_from(["c/d/", ""])),
    st.tuples(st.just("transact"), operations),
)
events: st.SearchStrategy[Action]
events = st.tuples(st.sampled_from(["step", "step", "catch_up", "restart", "flood", "change_server", "save", "restore"]))
AWAY: Final = ("step_at_new_server",)
events |= st.just(AWAY) | st.tuples(st.just("repeat"), keys, st.sampled_from([1, 200]))
sequences = st.lists(st.tuples(st.lists(writes, max_size=3), events), min_size=3, max_size=10).map(
    lambda rounds: [action for written, event in rounds for action in (*written, event)]
)
REPLACE: Final = ("transact", [("delete", KEYS[0], b""), ("set", KEYS[0], b"2")])


@split_examples(short=40, long=150)
@given(sequences, st.sampled_from([1, 1000]), st.sampled_from([1000, 1000, 5, 2]))
@example([*record(b"1", b"2"), *write(b"3", b"good", b"bad")], 1000, 1000)
@example([*record(b"1", b"2"), *write(b"3", b"2")], 1000, 1000)
@example([*record(b"1", None), *write(b"2", None)], 1000, 1000)
@example([*record(b"1", None), *write(b"2", None), ("flood",)], 1000, 1000)
@example([*record(b"1"), REPLACE], 1000, 1000)
@example([*record(b"1"), *record(b"1", key=KEYS[1]), *record(b"1", key=KEYS[2]), REPLACE], 1000, 2)
@example([*record(b"1"), *write(b"2"), *write(b"1", key=KEYS[1]), *write(b"3")], 1, 1000)
@example([*record(b"1"), *write(b"2"), ("flood",), ("step",), ("restart",), *write(b"3")], 1000, 1000)
@example([*record(b"1"), ("restart",), ("step",), *write(b"2", b"3"), ("step",), *write(b"4")], 1000, 1000)
@example([*record(b"1", b"2"), ("save",), *write(b"3"), ("restore",)], 1000, 1000)
@example([*record(b"1"), *write(b"2", b"3", b"4"), AWAY, ("step",), ("restart",)], 1000, 1000)
@example([*record(b"1"), *write(b"2", b"3"), *write(b"1", key=KEYS[1]), AWAY, ("step",), ("restart",)], 1, 1000)
@example([*record(b"1"), ("restart",), ("step",), *write(b"2", b"3", b"4"), AWAY], 1000, 1000)
def test_rollback_restores_the_previous_version_or_refuses(actions: list[Action], page_rows: int, max_rows: int) -> None:
    with run_rig(page_rows, max_rows) as rig:
        for action in [*actions, ("catch_up",)]:
            rig.perform(action)
            for key, versions in rig.versions.items():
                assert rig.roll_back(key) in (None, *versions[-2:-1]), (key, action)
        gaps = rig.read("gaps")["Rows"]
        for key, versions in rig.versions.items():
            rows = rig.read("kv", key=key, is_ascending=True)["Rows"]
            assert gaps or [Content(), *map(Content.of, rows)] == versions
            written = [row["Index"] for row in rows if row["Action"] != "found"]
            assert written == sorted(written)
            for older, newer in pairwise(rows):
                assert newer["AfterGap"] or (Content.of(older), Content.of(newer)) in pairwise(versions)


@split_examples(short=15, long=40)
@given(st.lists(writes, max_size=12))
def test_recorder_that_reads_each_change_has_no_gap(actions: list[Action]) -> None:
    with run_rig() as rig:
        for action in actions:
            rig.perform(action, ("step",))
            for key, versions in rig.versions.items():
                assert rig.roll_back(key) == (versions[-2] if len(versions) > 1 else None)
        assert rig.read("gaps")["Rows"] == []


def assert_complete(rig: Rig, *keys: str) -> None:
    for key in keys:
        rows, versions = rig.read("kv", key=key, is_ascending=True)["Rows"], rig.versions[key]
        assert [Content(), *map(Content.of, rows)] == versions
        assert not any(row["AfterGap"] for row in rows)
        assert rig.roll_back(key) == (versions[-2] if len(versions) > 1 else None)


harmless = st.sampled_from([("step",), ("restart",), ("flood", "other/")])


@split_examples(short=20, long=60)
@given(st.lists(writes | harmless, max_size=10), st.sampled_from([1, 1000]))
@example([*write(b"1", None, b"2"), ("restart",), ("step",), *write(b"3", None), ("step",), *write(b"4")], 1000)
def test_recorder_that_is_behind_gets_each_version(actions: list[Action], page_rows: int) -> None:
    with run_rig(page_rows) as rig:
        rig.perform(*actions, ("catch_up",))
        assert_complete(rig, *KEYS)
        assert rig.read("gaps")["Rows"] == []


@pytest.mark.parametrize(("page_rows", "max_rows", "size"), [(1, 1000, 1), (1000, 1000, 200), (1000, 9, 1)])
def test_busy_key_loses_only_its_own_versions(page_rows: int, max_rows: int, size: int) -> None:
    with run_rig(page_rows, max_rows) as rig:
        rig.perform(*write(b"1", b"2", b"3"), ("set", KEYS[1], b"1"), *[("repeat", KEYS[1], size)] * 3, ("catch_up",))
        assert_complete(rig, KEYS[0])
        assert rig.read("kv", key=KEYS[1], is_ascending=True)["Rows"][0]["AfterGap"]
        assert {gap["Reason"] for gap in rig.read("gaps")["Rows"]} == {"overwritten"}
        assert rig.read("kv")["Start"] <= rig.read("kv", is_ascending=True)["Rows"][0]["Time"]


def test_copy_of_the_keys_starts_again_when_a_busy_key_has_lost_as_much_as_the_file_holds() -> None:
    with run_rig(max_rows=5) as rig:
        cursor = rig.read("kv", is_ascending=True)["Cursor"]
        rig.perform(*record(*(b"%d" % number for number in range(6))))
        assert not rig.read("kv", is_ascending=True, cursor=cursor).get("Reset")
        rig.connection.execute("UPDATE meta SET value = ? WHERE name = 'displaced bytes'", [History().max_bytes - 1])
        rig.perform(*record(b"last"))
        assert rig.read("kv", is_ascending=True, cursor=cursor)["Reset"]


def test_new_history_does_not_get_earlier_values() -> None:
    with run_rig() as rig:
        rig.perform(*record(b"secret", b"2"))
        rig.connection.executescript("DELETE FROM kv; DELETE FROM meta WHERE name = 'position of kv'")
        rig.perform(("restart",), ("catch_up",))
        assert rig.connection.execute("SELECT action, value FROM kv").fetchall() == [("found", b"2")]


@pytest.mark.parametrize("is_new_history", [True, False])
def test_rollback_of_a_creation_needs_no_earlier_versions(is_new_history: bool) -> None:
    with run_rig() as rig:
        rig.perform(*write(b"1", b"2", None))
        if is_new_history:
            rig.connection.execute("DELETE FROM meta WHERE name = 'position of kv'")
        rig.perform(("restart",) if is_new_history else ("change_server",), ("catch_up",), *record(b"3"))
        assert [(row["Action"], row["AfterGap"]) for row in rig.read("kv")["Rows"]] == [("created", False)]
        assert bool(rig.read("gaps")["Rows"]) != is_new_history
        assert rig.roll_back(KEYS[0]) == rig.versions[KEYS[0]][-2] == Content()


def test_locks_are_no_versions() -> None:
    with run_rig() as rig:
        locks = [(name, KEYS[0], b"2") for name in ("acquire", "release")] * 2 * BOUND.versions
        rig.perform(*write(b"1", b"2"), *locks, ("catch_up",))
        assert_complete(rig, KEYS[0])


def test_loss_does_not_stop_the_rollback_of_another_key() -> None:
    with run_rig() as rig:
        rig.perform(*record(b"1"), *record(b"1", b"2", key=KEYS[1]), *write(b"2", b"3"), ("flood",), ("catch_up",))
        assert [rig.roll_back(key) for key in KEYS[:2]] == [None, Content(b"1")]
        rig.perform(*record(b"4"))
        assert rig.roll_back(KEYS[0]) == Content(b"3")


def test_version_after_a_removed_row_follows_a_gap() -> None:
    """The limits remove a row between two others if the clock was set back."""
    with run_rig() as rig:
        rig.perform(*record(b"1", b"2", b"3"))
        rig.connection.execute("DELETE FROM kv WHERE value = ?", [b"2"])
        assert rig.roll_back(KEYS[0]) is None


def test_loss_by_a_move_has_the_versions_that_directly_follow_the_recorded_ones() -> None:
    """Three groups reply: one has just received keys, one has no part in a move, and one records a move later."""
    groups = receiver, other, later = StoreHarness(), StoreHarness(), StoreHarness()
    for group, key in zip(groups, ("c/own", "c/other", "c/later"), strict=True):
        group.set(key, b"recorded")
    after = receiver.store.index
    request = r.KeyChangesRequest(prefixes=["c/"], min_query_index=after, is_part=True, max_index=after + 9)
    # This version stands for one that was written in the group from which the key has come.
    receiver.set("c/moved", b"unread")
    receiver.store.feed.versions.reset(after)
    receiver.store.feed.add_transfer(after + 1, "c/")
    for number in range(5):
        receiver.txn(kv_op("set", "c/own", b"%d" % number), kv_op("set", "c/moved", b"%d" % number))
        other.set("c/other", b"%d" % number)
        later.set("elsewhere")
    later.store.feed.add_transfer(after + 3, "c/")
    reply = r.merge_key_changes(request, [source._read_versions(each.store, request) for each in groups])
    assert (reply.index, reply.loss) == (after + 3, "keys_moved")
    versions = {key: [row.value for row in reply.rows if row.key == key] for key in ("c/own", "c/other", "c/moved")}
    assert versions == {"c/own": [b"0", b"1"], "c/other": [b"0", b"1", b"2"], "c/moved": []}
