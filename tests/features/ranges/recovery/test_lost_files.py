"""Replicas whose files are deleted or emptied, in the worst order of `tests/agents/disks/test_lost_files.py`.

Agents run a sample of the combinations. The code that opens a replica, and so decides about its vote, runs all of them.
"""

import logging
import random
import shutil
import signal
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from discovery.features.ranges.process.addresses import raft_id
from discovery.features.ranges.process.directories import Directories, Key
from discovery.features.ranges.state import create_range_store
from discovery.replication.raft_node import open_storage
from discovery.storage.errors import CorruptLog
from discovery.storage.force_configuration import last_entry
from discovery.storage.recovery import RecoveredState
from tests.features.ranges.secure_cluster import ELECTION_SECONDS, PREFIX, VALUES, locate_replica, read_values, stop, write_values
from tests.framework.agents import SEEDS, Agent, BackEnd, current_back_end
from tests.framework.features.ranges import RangeCluster, kill_with_range_processes, run_ranges
from tests.framework.schema import SCHEMA
from tests.framework.virtual.agents import run_virtual_agents
from tests.unit.storage.lost_files import ENDS, Loss, apply_loss, draw_loss, list_files, list_losses, takes_part_in_elections

SNAPSHOT_ENTRIES = 20
FLAGS = (f'-hcl=raft_snapshot_threshold = {SNAPSHOT_ENTRIES} raft_snapshot_interval = "1s" raft_trailing_logs = 2',)


@pytest.fixture(params=SEEDS, ids="seed{}".format, autouse=True)
def back_end(request: pytest.FixtureRequest) -> Iterator[BackEnd]:
    """Replace the usual fixture, because real processes would need hours."""
    with run_virtual_agents(request.param) as virtual:
        yield virtual


def leave_one_behind(cluster: RangeCluster, end: signal.Signals) -> tuple[Agent, Agent, Agent]:
    """Return the stopped servers A, B and C. C has founded the range, so the start of its log names no other replica."""
    c, a, b = sorted(cluster.servers, key=lambda server: locate_replica(server).name)
    while not list_files(locate_replica(c), "snapshots/*.snapshot"):
        assert c.put(PREFIX + "earlier", b"")
        current_back_end().sleep(0.2)
    # After a clean stop, the database file alone looks like a whole log.
    stop(c)
    c.start().ready()
    cluster.wait_until_healthy(PREFIX)
    kill_with_range_processes(a)
    write_values(b)
    kill_with_range_processes(b)
    (stop if end == signal.SIGTERM else kill_with_range_processes)(c)
    return a, b, c


def check_worst_order(directory: Path, end: signal.Signals, choose_loss: Callable[[Path], Loss]) -> None:
    with run_ranges(RangeCluster(directory, flags=FLAGS), PREFIX) as cluster:
        a, b, c = leave_one_behind(cluster, end)
        loss = choose_loss(locate_replica(c))
        apply_loss(locate_replica(c), loss)
        a.start()
        c.start().ready()
        current_back_end().sleep(ELECTION_SECONDS)
        b.start().ready()
        assert read_values(b) == VALUES, loss
        cluster.wait_until_healthy(PREFIX)


@pytest.mark.long
def test_database_file_of_a_replica_alone_elects_no_leader_that_is_missing_writes(tmp_path: Path) -> None:
    check_worst_order(tmp_path, signal.SIGKILL, lambda directory: dict.fromkeys(list_files(directory, "raft.db?*"), "deleted"))


@pytest.mark.long
@pytest.mark.parametrize("number", range(3))
@ENDS
def test_random_lost_files_of_a_replica_lose_no_write(tmp_path: Path, end: signal.Signals, number: int) -> None:
    check_worst_order(tmp_path, end, lambda directory: draw_loss(list_files(directory), random.Random(f"{end}/{number}")))


def open_replica(root: Path, key: Key) -> RecoveredState | None:
    """Open the files as a range process does. Return None if the replica counts as lost."""
    try:
        directory, log = Directories(root).require(*key), logging.getLogger(__name__)
        storage = open_storage(SCHEMA, directory, raft_id(key[1]), log, can_rebuild=False, create_store=create_range_store)
    except CorruptLog, FileNotFoundError:
        return None
    storage.log_store.close()
    return storage.recovered


def check_each_loss(original: Path, root: Path, files: list[str], part: slice) -> None:
    copy = shutil.copytree(original, root / original.name)
    (key,) = Directories(root).scan()
    expected = open_replica(root, key)
    assert expected is not None
    losses = list_losses(files)
    random.Random(0).shuffle(losses)
    for loss in losses[part]:
        shutil.rmtree(copy)
        apply_loss(shutil.copytree(original, copy), loss)
        # The first start must not remove the evidence for the second one.
        for state in [open_replica(root, key) for _ in range(2)]:
            if state is not None:
                assert takes_part_in_elections(raft_id(key[1]), state), loss
                assert state.hard_state == expected.hard_state, loss
                assert last_entry(state) == last_entry(expected), loss


@pytest.mark.parametrize(
    ("end", "part"),
    [
        pytest.param(signal.SIGKILL, slice(30), id="killed-sample"),
        *(
            pytest.param(
                signal.SIGKILL, slice(part, None, 4), id=f"killed-{part}", marks=[pytest.mark.long, pytest.mark.exhaustive]
            )
            for part in range(4)
        ),
        pytest.param(signal.SIGTERM, slice(None), id="stopped", marks=pytest.mark.long),
    ],
)
def test_replica_runs_only_with_its_whole_log_and_its_vote(tmp_path: Path, end: signal.Signals, part: slice) -> None:
    with run_ranges(RangeCluster(tmp_path, flags=FLAGS), PREFIX) as cluster:
        original = locate_replica(leave_one_behind(cluster, end)[2])
    check_each_loss(original, tmp_path / "copy", list_files(original), part)


def test_founder_that_was_never_restarted_does_not_continue_alone(tmp_path: Path) -> None:
    with run_ranges(RangeCluster(tmp_path), PREFIX) as cluster:
        write_values(cluster.servers[0])
        for server in cluster.servers:
            kill_with_range_processes(server)
    founder = min(map(locate_replica, cluster.servers), key=lambda path: path.name)
    check_each_loss(founder, tmp_path / "copy", ["raft.db", "raft.db-wal", "raft.db.mark"], slice(None))
