"""Servers whose files are deleted or emptied while they are stopped. No acknowledged write is lost.

All cases have the worst order of failures:

1. The leader A of three servers is killed. B and C acknowledge further writes.
2. B is killed. C is killed or stopped, and loses files.
3. A and C start. If C voted for A now, the writes would be lost. B starts later.

Agents run a sample of the combinations. C's storage and Raft core, which decide about that vote, run all of them.
"""

import logging
import random
import re
import shutil
import signal
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path

import pytest

from discovery.base.identifiers import Address, ServerId
from discovery.daemon.identity import DataDirectory, IdentityError
from discovery.raft.messages import Configuration, Entry, EntryKind, HardState, Server, encode_configuration
from discovery.replication.raft_node import open_storage
from discovery.storage.force_configuration import last_entry
from discovery.storage.recovery import RecoveredState
from tests.framework.agents import SEEDS, SHORT_TIMEOUTS, Agent, BackEnd, Cluster, current_back_end, run_agent, running
from tests.framework.schema import SCHEMA
from tests.framework.virtual.agents import disk_of, run_virtual_agents
from tests.framework.waiting import until
from tests.framework.workloads.stored_keys import read_all, stop, value_of, wait_until_healthy, write
from tests.unit.storage.lost_files import (
    ENDS,
    Change,
    Loss,
    apply_loss,
    draw_loss,
    list_files,
    list_losses,
    takes_part_in_elections,
)
from tests.unit.storage.rig import crash_image, flip_bit, flip_in

KEYS = 12
FLAGS = (SHORT_TIMEOUTS, '-hcl=raft_snapshot_threshold = 19 raft_snapshot_interval = "1s" raft_trailing_logs = 2')
"""With these flags, C has one snapshot. It needs that snapshot, which lacks the writes without A."""
SINGLE = ("-server", "-bootstrap")
_log = logging.getLogger(__name__)


@pytest.fixture(params=SEEDS, ids="seed{}".format, autouse=True)
def back_end(request: pytest.FixtureRequest) -> Iterator[BackEnd]:
    """Replace the usual fixture, because real processes would need hours."""
    with run_virtual_agents(request.param) as virtual:
        yield virtual


def leave_one_behind(cluster: Cluster, end: signal.Signals) -> tuple[Agent, Agent, Agent]:
    """Do the first two steps, except for the loss. Return A, B and C."""
    wait_until_healthy(cluster)
    a, (b, c) = cluster.leader(), cluster.followers()
    write(a, range(KEYS))
    until(lambda: list_files(c.data_dir, "raft/snapshots/*.snapshot"), "a snapshot")
    # After a clean stop, the database file alone looks like a whole log.
    stop(c)
    c.start().ready()
    wait_until_healthy(cluster)
    a.kill()
    until(lambda: cluster.leader().put("marker", b""), "a write")
    write(cluster.leader(), range(KEYS, 2 * KEYS))
    b.kill()
    stop(c, number=end)
    return a, b, c


def check_worst_order(directory: Path, end: signal.Signals, choose_loss: Callable[[Path], Loss]) -> None:
    with running(Cluster(directory, 3, flags=FLAGS)) as cluster:
        a, b, c = leave_one_behind(cluster, end)
        loss = choose_loss(c.data_dir)
        apply_loss(c.data_dir, loss)
        a.start()
        c.start()
        current_back_end().sleep(5)
        if "node-id is missing" in c.log():
            assert c.wait() == 1
        b.start()
        assert until(lambda: cluster.leader().put("marker", b""), "a write")
        assert read_all(cluster.leader()) == list(map(value_of, range(2 * KEYS))), loss
        if c.process is not None:
            c.wait_for_value(f"k{KEYS}", value_of(KEYS))


def keep_only_database(directory: Path) -> Loss:
    return dict.fromkeys(list_files(directory, "raft/raft.db?*"), "deleted")


def test_database_file_alone_elects_no_leader_that_is_missing_writes(tmp_path: Path) -> None:
    check_worst_order(tmp_path, signal.SIGKILL, keep_only_database)


@pytest.mark.long
@pytest.mark.parametrize("number", range(10))
@ENDS
def test_random_lost_files_lose_no_write(tmp_path: Path, end: signal.Signals, number: int) -> None:
    check_worst_order(tmp_path, end, lambda directory: draw_loss(list_files(directory), random.Random(f"{end}/{number}")))


# --- Each combination ---


def recover_server(data_dir: Path) -> tuple[ServerId, RecoveredState]:
    """Open the files as an agent does. Raises `IdentityError`."""
    server_id = ServerId(DataDirectory(data_dir).load_node_id("", is_server=True))
    storage = open_storage(SCHEMA, data_dir / "raft", server_id, _log)
    storage.log_store.close()
    return server_id, storage.recovered


@pytest.mark.parametrize(
    ("end", "part"),
    [
        pytest.param(signal.SIGKILL, slice(40), id="killed-sample"),
        *(
            pytest.param(
                signal.SIGKILL, slice(part, None, 9), id=f"killed-{part}", marks=[pytest.mark.long, pytest.mark.exhaustive]
            )
            for part in range(9)
        ),
        pytest.param(signal.SIGTERM, slice(None), id="stopped", marks=pytest.mark.long),
    ],
)
def test_server_votes_only_with_its_whole_log_and_its_vote(tmp_path: Path, end: signal.Signals, part: slice) -> None:
    """The other files of the data directory are not read before Raft starts."""
    with running(Cluster(tmp_path, 3, flags=FLAGS)) as cluster:
        original = leave_one_behind(cluster, end)[2].data_dir
    files = list_files(original, "node-id", "raft/**/*")
    losses = list_losses(files)
    random.Random(0).shuffle(losses)
    copy = tmp_path / "copy"
    _, expected = recover_server(shutil.copytree(original, copy))
    for loss in losses[part]:
        shutil.rmtree(copy)
        shutil.copytree(original / "raft", copy / "raft")
        shutil.copy(original / "node-id", copy)
        apply_loss(copy, loss)
        try:
            # The first start must not remove the evidence for the second one.
            starts = [recover_server(copy) for _ in range(2)]
        except IdentityError:
            assert loss["node-id"] == "deleted"
            continue
        for server_id, state in starts:
            if takes_part_in_elections(server_id, state):
                assert state.hard_state == expected.hard_state, loss
                assert last_entry(state) == last_entry(expected), loss


# --- Single servers ---


@ENDS
@pytest.mark.parametrize("change", ["deleted", "emptied"])
def test_single_server_starts_without_its_count(tmp_path: Path, end: signal.Signals, change: Change) -> None:
    with run_agent(tmp_path, "s1", *SINGLE) as only:
        write(only, range(3))
        stop(only, number=end)
        apply_loss(only.data_dir, {"raft/raft.db.mark": change})
        only.start().ready()
        assert read_all(only) == list(map(value_of, range(3)))
        assert "its newest writes may be lost" in only.log()


def test_single_server_reports_that_its_whole_log_is_missing(tmp_path: Path) -> None:
    with run_agent(tmp_path, "s1", *SINGLE) as only:
        stop(only)
        assert "Raft log is missing" not in only.log()
        apply_loss(only.data_dir, dict.fromkeys(list_files(only.data_dir, "raft/raft.db*"), "deleted"))
        assert "Raft log is missing or empty although this server has run before" in only.start().ready().log()


def test_first_server_of_a_grown_cluster_does_not_continue_alone(tmp_path: Path, back_end: BackEnd) -> None:
    with run_agent(tmp_path, "s1", *SINGLE) as first:
        stop(first)
        first.start().ready()
        with run_agent(tmp_path, "s2", "-server", f"-retry-join={first.address}") as second:
            until(lambda: len(first.http("GET", "/v1/status/peers")) == 2, "the second server")
            write(first, range(3))
            second.wait_for_value("k02", value_of(2))
        first.kill()
        apply_loss(first.data_dir, keep_only_database(first.data_dir))
        first.start()
        back_end.sleep(20)
        assert first.leader() == ""


def test_start_protects_a_cluster_that_has_grown_without_a_checkpoint(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A crash just after the second server was added leaves such files."""
    own, other = (Server(ServerId(name), Address(f"{name}:8300")) for name in "ab")
    directory = tmp_path / "raft"
    for index, servers in enumerate([(own,), (own, other)], 1):
        entry = Entry(index, 1, EntryKind.CONFIGURATION, encode_configuration(Configuration(servers)))
        with monkeypatch.context() as patch, closing(open_storage(SCHEMA, directory, own.id, _log).log_store) as log:
            patch.setattr("discovery.storage.log.truncate_wal", lambda _database: None)
            log.append([entry], HardState(1, own.id))
            crash_image(directory, tmp_path / "grown")
    with closing(open_storage(SCHEMA, tmp_path / "grown", own.id, _log).log_store):
        image = crash_image(tmp_path / "grown", tmp_path / "started")
    apply_loss(image, dict.fromkeys(list_files(image, "raft.db?*"), "deleted"))
    storage = open_storage(SCHEMA, image, own.id, _log)
    storage.log_store.close()
    assert not takes_part_in_elections(own.id, storage.recovered)


def test_founders_create_the_cluster_although_one_has_lost_the_count_of_its_empty_log(tmp_path: Path, back_end: BackEnd) -> None:
    cluster = Cluster(tmp_path, 3, flags=[SHORT_TIMEOUTS])
    early = cluster.servers[0].start()
    back_end.sleep(1)
    early.kill()
    apply_loss(early.data_dir, {"raft/raft.db.mark": "emptied"})
    with running(cluster):
        wait_until_healthy(cluster)


# --- Errors at the start ---


def test_corruption_on_a_full_disk_is_named_with_the_space_for_its_repair(tmp_path: Path) -> None:
    with running(Cluster(tmp_path, 3, flags=[SHORT_TIMEOUTS])) as cluster:
        victim = cluster.followers()[0]
        write(cluster.leader(), range(3))
        victim.wait_for_value("k02", value_of(2))
        victim.kill()
        flip_in(victim.data_dir / "raft", value_of(0))
        disk_of(victim).fill()
        assert victim.start().wait() == 1
        # If the changed page is in each later frame too, only the count of writes shows the damage.
        corruption = r"(?:raft\.db-wal is corrupt:|because the write-ahead log was corrupted,)"
        found = re.search(rf"{corruption} .* needs up to (\d+) MiB of free space .*No space left", victim.log())
        assert found is not None, victim.log()[-500:]
        disk_of(victim).fill(int(found[1]) << 20)
        victim.start().wait_for_value("k00", value_of(0))


@pytest.mark.parametrize("is_configured", [False, True])
def test_flipped_bit_in_the_node_id_names_the_file(tmp_path: Path, is_configured: bool) -> None:
    with run_agent(tmp_path, "s1", *SINGLE) as only:
        write(only, range(1))
        stop(only)
        file = only.data_dir / "node-id"
        node_id = file.read_text()
        only.flags += (f"-node-id={node_id}",) if is_configured else ()
        flip_bit(file, next(position for position, character in enumerate(node_id) if character.isdigit()))
        assert only.start().wait() == 1
        error = only.log().rpartition("Error starting agent")[2]
        assert str(file) in error
        assert node_id in error
        file.write_text(node_id)
        assert read_all(only.start().ready()) == [value_of(0)]
