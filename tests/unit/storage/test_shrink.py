"""The log returns the space of deleted entries to the file system, and keeps its content at every moment."""

import shutil
import sqlite3
from contextlib import closing
from itertools import pairwise
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from discovery.raft.messages import HardState
from discovery.storage import log
from discovery.storage.log import LogStore
from tests.framework.plugins.tiers import split_examples
from tests.unit.storage.rig import SERVER, crash_image, cut, entry, fill_file_system, open_log, read_log, small_disk

MIB = 1 << 20
VOTE = HardState(1, SERVER)


@pytest.fixture(autouse=True)
def small_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(log, "RELEASE_BYTES", MIB)


def write_large(directory: Path, count: int = 10) -> LogStore:
    """Return a log with `count` entries of 400 kB, which are in the database file, and a small one after them."""
    with closing(open_log(directory)) as store:
        store.set_meta("key", b"value")
        store.append([entry(index, 1, bytes(400_000)) for index in range(1, count + 1)], VOTE)
    store = open_log(directory)
    store.append([entry(count + 1)], None)
    return store


def finish(store: LogStore) -> None:
    while store.is_shrinking:
        store.compact_step(0)


def measure(directory: Path) -> int:
    return sum(path.stat().st_size for path in directory.glob("raft.db*"))


@pytest.mark.parametrize("is_compacted", [False, True])
def test_shrink_in_steps_survives_a_crash_after_each(tmp_path: Path, is_compacted: bool) -> None:
    with closing(write_large(tmp_path / "log")) as store:
        if is_compacted:
            store.compact(10)
        store.shrink(10, MIB)
        sizes = []
        while True:
            store.append([entry(store.last_index + 1)], None)
            found = read_log(crash_image(tmp_path / "log", tmp_path / "image"))
            assert (found.hard_state, found.base_index) == (VOTE, 10)
            assert found.entries == store.read(11, 99, MIB) == [entry(index) for index in range(11, store.last_index + 1)]
            sizes.append(store.path.stat().st_size)
            if not store.is_shrinking:
                break
            store.compact_step(10)
        assert max(before - after for before, after in pairwise(sizes)) <= MIB
        assert measure(tmp_path / "log") < 100_000
        assert store.get_meta("key") == b"value"


def test_interrupted_shrink_leaves_the_old_log(tmp_path: Path) -> None:
    with closing(write_large(tmp_path / "log")) as store:
        before, expected = crash_image(tmp_path / "log", tmp_path / "before"), store.load()
        store.shrink(10, MIB)
        wal = tmp_path / "log/raft.db-wal"
        for size in range((before / wal.name).stat().st_size, wal.stat().st_size, 3000):
            image = crash_image(before, tmp_path / "image")
            cut(Path(shutil.copy(wal, image)), size)
            assert read_log(image) == expected


def test_shrink_needs_space_only_for_the_remaining_entries(tmp_path: Path) -> None:
    with small_disk(tmp_path / "disk", "16m") as disk, closing(write_large(disk)) as store:
        fill_file_system(disk / "ballast")
        store.shrink(10, MIB)
        finish(store)
        assert store.base_index == 0
        cut(disk / "ballast", (disk / "ballast").stat().st_size - 32_768)
        store.shrink(10, MIB)
        finish(store)
        assert shutil.disk_usage(disk).free > 3_900_000
        assert store.load().entries == [entry(11)]


def test_shrink_does_not_copy_more_than_the_limit(tmp_path: Path) -> None:
    with closing(write_large(tmp_path)) as store:
        store.shrink(7, MIB)
        assert store.base_index == 0


def test_shrink_does_not_wait_for_a_reader_of_another_program(tmp_path: Path) -> None:
    with closing(write_large(tmp_path)) as store, closing(sqlite3.connect(store.path)) as other:
        other.execute("BEGIN").execute("SELECT * FROM state").fetchall()
        store._database.execute("PRAGMA busy_timeout = 3600000")
        store.shrink(10, MIB)
        finish(store)
        store.append([entry(12)], None)
        assert store.load().entries == [entry(11), entry(12)]


@split_examples(short=10, long=25)
@given(st.lists(st.tuples(st.sampled_from(["append", "replace", "shrink", "step"]), st.integers(0, 3)), max_size=20))
def test_any_order_of_writes_and_shrinking_keeps_the_entries(
    tmp_path_factory: pytest.TempPathFactory, steps: list[tuple[str, int]]
) -> None:
    directory = tmp_path_factory.mktemp("shrink")
    with closing(write_large(directory / "log")) as store:
        model, covered = store.load().entries, 0
        for term, (step, number) in enumerate(steps, 2):
            if step == "shrink":
                covered = max(covered, len(model) - number)
                store.shrink(covered, MIB)
            elif step == "step":
                store.compact_step(covered)
            else:
                del model[max(covered, len(model) - 2 * (step == "replace")) :]
                model.append(entry(len(model) + 1, term, bytes([term]) * 90**number))
                store.append(model[-1:], None)
        store._checkpointer.wait()
        found = read_log(crash_image(directory / "log", directory / "image"))
    assert found.base_index <= covered
    assert found.entries == model[found.base_index :]
    shutil.rmtree(directory)
