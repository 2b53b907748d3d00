"""With damage at any place of its files, a server keeps its vote only with all its data. Copies fill each other's gaps."""

import random
import shutil
import tempfile
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import NamedTuple

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from discovery.base.identifiers import ServerId
from discovery.raft.messages import Entry, EntryKind, HardState
from discovery.storage.checkpoints import checkpoint
from discovery.storage.errors import CorruptLog, DataDirectoryOwnerMismatch
from discovery.storage.recovery import RecoveredState, recover
from discovery.storage.replacement import repair_alone
from discovery.storage.salvage import Remains, SalvagedLog, salvage
from discovery.storage.snapshots import SnapshotStore
from tests.framework.plugins.tiers import split_cases, split_examples
from tests.unit.storage.rig import SERVER, corrupt_file, cut, entry, flip_bit, flip_in, list_raft_files, meta, open_log

OWNER = ServerId(SERVER)
VOTE = HardState(4, "last")
SNAPSHOT, LAST = 20, 48
PAGE, FRAME = 4096, 4120


def create_entry(index: int, term: int, *, starts_term: bool = False) -> Entry:
    size = 9000 if index % 13 == 0 else 400
    data = f"<{index}@{term}>".encode() + random.Random(index).randbytes(size)
    return Entry(index, term, EntryKind.NOOP, data) if starts_term else entry(index, term, data)


ENTRIES = [create_entry(index, 1 if index < 30 else 3, starts_term=index == 30) for index in range(1, LAST + 1)]


class Images(NamedTuple):
    stopped: Path
    killed: Path


@pytest.fixture(scope="module")
def images(tmp_path_factory: pytest.TempPathFactory) -> Images:
    """Return files with two snapshots, replaced entries, a changed vote, and a last write that fills several pages."""
    root = tmp_path_factory.mktemp("images")
    with closing(open_log(root / "stopped")) as log:
        log.claim(OWNER)
        log.append(ENTRIES[:15], HardState(1, "first"))
        log.append(ENTRIES[15:29], None)
        log.append([create_entry(index, 2, starts_term=index == 30) for index in range(30, 45)], HardState(2, ""))
        log.compact(4)
        log.append(ENTRIES[29:32], HardState(3, ""))
        log.append(ENTRIES[32:33], VOTE)
        log.append(ENTRIES[33:34], None)
        log.append(ENTRIES[34:], None)
        for index in (10, SNAPSHOT):
            SnapshotStore(root / "stopped/snapshots").save(meta(index), [b"state"])
        shutil.copytree(root / "stopped", root / "killed", ignore=shutil.ignore_patterns("*-shm"))
    return Images(root / "stopped", root / "killed")


@contextmanager
def copy_of(image: Path) -> Iterator[Path]:
    with tempfile.TemporaryDirectory(dir=image.parent) as directory:
        yield shutil.copytree(image, Path(directory) / "raft")


def read(directory: Path) -> RecoveredState:
    with closing(open_log(directory)) as log:
        log.claim(OWNER)
        return recover(log, SnapshotStore(directory / "snapshots"))


def start(directory: Path) -> str:
    """Open the files as a server does, and check that it has all its data unless it knows of the loss."""
    try:
        state, outcome = read(directory), "intact"
    except CorruptLog:
        if repair_alone(directory, OWNER) is None:
            return "lost"
        state, outcome = read(directory), "repaired"
    assert state.hard_state == VOTE
    assert state.snapshot is not None
    assert [each for each in state.entries if each.index > state.snapshot.index] == ENTRIES[state.snapshot.index :]
    return outcome


def list_entries(log: SalvagedLog) -> list[Entry]:
    return [source.log.read(index) for index, source in enumerate(log.entries, log.base_index + 1)]


def list_structure(path: Path) -> list[int]:
    """Return the positions of the bytes that describe frames and pages. Few random positions would be among them."""
    size = path.stat().st_size
    if path.name.endswith("-wal"):
        return [*range(32), *(start + offset for start in range(32, size, FRAME) for offset in (3, 7, 8, 24, 28, 35))]
    return [*range(100), *(start + offset for start in range(0, size, PAGE) for offset in (*range(24), *range(-12, 0)))][:-1]


@st.composite
def corruptions(draw: st.DrawFn, directory: Path) -> tuple[Path, str, float]:
    path = draw(st.sampled_from([*list_raft_files(directory), *directory.glob("raft.db"), *directory.glob("*-wal")]))
    bits = 8 * path.stat().st_size
    # Hypothesis prefers small numbers, which are all in the header.
    rng = random.Random(draw(st.integers(0, 1 << 32)))
    bit = 8 * rng.choice(list_structure(path)) + rng.randrange(8) if draw(st.booleans()) else rng.randrange(bits)
    return path, draw(st.sampled_from(["flip", "flip", "cut"])), (bit % bits + 0.5) / bits


@split_examples(short=100, long=300)
@given(st.data())
def test_corrupt_server_has_all_its_data_or_knows_of_the_loss(images: Images, data: st.DataObject) -> None:
    with copy_of(images[data.draw(st.integers(0, 1))]) as directory:
        corrupt_file(*data.draw(corruptions(directory)))
        if start(directory) == "lost":
            remains = Remains(directory)
            log = salvage([remains])
            if remains.log.is_end_known:
                assert remains.log.last_index == LAST
                assert list_entries(log) == ENTRIES[log.base_index : log.order[1]]


@pytest.mark.parametrize("bit", split_cases(long=[0], exhaustive=range(1, 8)))
@pytest.mark.parametrize("name", ["stopped/raft.db", "killed/raft.db-wal"])
def test_no_bit_of_the_page_structure_hides_a_loss(images: Images, name: str, bit: int) -> None:
    original = images.stopped.parent / name
    outcomes = set()
    for position in list_structure(original):
        with copy_of(original.parent) as directory:
            flip_bit(directory / original.name, position % original.stat().st_size, bit)
            outcomes.add(start(directory))
    assert outcomes >= {"repaired", "lost"}


@pytest.mark.parametrize("size", [512, PAGE])
@pytest.mark.parametrize("name", ["stopped/raft.db", "killed/raft.db-wal"])
def test_no_erased_sector_hides_a_loss(images: Images, name: str, size: int) -> None:
    """A sector can have both the number of a frame and the start of its page, so that nothing shows which page is outdated."""
    original = images.stopped.parent / name
    content = original.read_bytes()
    for position in sorted({each - each % size for each in list_structure(original) if each >= 0}):
        with copy_of(original.parent) as directory:
            (directory / original.name).write_bytes(content[:position] + bytes(size) + content[position + size :])
            start(directory)


def test_database_that_ends_within_a_page_is_corruption_and_no_failure_of_the_disk(images: Images) -> None:
    """Since release 3.45, SQLite reports an I/O error if the file ends within a page of a large entry."""
    outcomes = set()
    for size in range(PAGE // 2, (images.stopped / "raft.db").stat().st_size, PAGE):
        with copy_of(images.stopped) as directory:
            cut(directory / "raft.db", size)
            outcomes.add(start(directory))
    assert "lost" in outcomes


def test_cut_after_a_checkpoint_brings_back_no_earlier_vote(images: Images) -> None:
    """The database has the last entry, but the rest of the write-ahead log hides its state row."""
    with copy_of(images.stopped) as running, closing(open_log(running)) as log:
        log.append([], HardState(4, ""))
        size = (running / "raft.db-wal").stat().st_size
        log.append([entry(LAST + 1, 3)], HardState(4, "later"))
        checkpoint(log._database)
        with copy_of(running) as directory:
            cut(directory / "raft.db-wal", size)
            assert repair_alone(directory, OWNER) is None


def test_write_that_the_disk_has_dropped_brings_back_no_earlier_vote(images: Images) -> None:
    with copy_of(images.stopped) as directory:
        path = directory / "raft.db"
        before = path.read_bytes()
        with closing(open_log(directory)) as log:
            log.append([], HardState(5, "later"))
            log.append([entry(LAST + 1, 3)], None)
        with path.open("r+b") as file:
            file.seek(2 * PAGE)
            file.write(before[2 * PAGE : 3 * PAGE])
        assert start(directory) == "lost"


@settings(max_examples=60, deadline=None)
@given(st.data())
def test_corrupt_copy_adds_nothing_wrong_to_another(images: Images, data: st.DataObject) -> None:
    with copy_of(images[data.draw(st.integers(0, 1))]) as first, copy_of(images.stopped) as second:
        corrupt_file(*data.draw(corruptions(first)))
        flip_in(second, b"<25@1>")
        remains = Remains(first)
        log = salvage([remains, Remains(second)])
        assert list_entries(log) == ENTRIES[SNAPSHOT : LAST if 25 in remains.terms else 24]


@pytest.mark.parametrize("image", [0, 1], ids=Images._fields)
@pytest.mark.parametrize(
    ("index", "outcome"), [(5, "repaired"), (13, "repaired"), (SNAPSHOT, "repaired"), (SNAPSHOT + 1, "lost")]
)
def test_entry_that_a_snapshot_covers_is_not_needed(images: Images, image: int, index: int, outcome: str) -> None:
    with copy_of(images[image]) as directory:
        flip_in(directory, f"<{index}@1>".encode())
        assert start(directory) == outcome
        assert (directory / "damaged-1/raft.db").exists() == (outcome == "repaired")


def test_last_entry_is_not_needed_if_a_snapshot_ends_with_it(images: Images) -> None:
    with copy_of(images.stopped) as directory:
        SnapshotStore(directory / "snapshots").save(meta(LAST, 3), [b"state"])
        flip_in(directory, f"<{LAST}@3>".encode())
        assert start(directory) == "repaired"


def test_entries_of_a_deposed_leader_fill_no_gap(images: Images, tmp_path: Path) -> None:
    with closing(open_log(tmp_path)) as log:
        log.append([*ENTRIES[:29], *(create_entry(index, 2, starts_term=index == 30) for index in range(30, 60))], VOTE)
    with copy_of(images.stopped) as directory:
        flip_in(directory, b"<25@1>")
        flip_in(directory, b"<35@3>")
        assert list_entries(salvage([Remains(tmp_path), Remains(directory)])) == ENTRIES[SNAPSHOT:34]


def test_corrupt_log_of_another_server_is_refused(images: Images) -> None:
    with copy_of(images.stopped) as directory:
        flip_bit(directory / "raft.db", 0)
        with pytest.raises(DataDirectoryOwnerMismatch):
            repair_alone(directory, ServerId("other"))
