"""Faults of disks in virtual time, as one server sees them."""

import random
import signal
from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from discovery.raft.messages import Configuration, Entry, EntryKind, HardState, SnapshotMeta
from discovery.storage.errors import CorruptLog
from discovery.storage.files import LOG_FILE, SNAPSHOTS
from discovery.storage.log import LogStore
from discovery.storage.snapshots import SnapshotStore
from tests.framework.agents import SEEDS, Agent, BackEnd, background, run_agent
from tests.framework.instruments import measure
from tests.framework.virtual.agents import disk_of, run_virtual_agents
from tests.framework.virtual.disks import flip_log_bit, flip_snapshot_bit, tear_tail
from tests.framework.waiting import until


@pytest.fixture(params=SEEDS, ids="seed{}".format, autouse=True)
def back_end(request: pytest.FixtureRequest) -> Iterator[BackEnd]:
    """Replace the usual fixture, because these tests have no variant with real processes."""
    with run_virtual_agents(request.param) as virtual:
        yield virtual


@pytest.fixture
def server(tmp_path: Path) -> Iterator[Agent]:
    with run_agent(tmp_path, "s1", "-server", "-bootstrap") as agent:
        yield agent


def test_writes_wait_for_a_slow_or_hanging_disk(server: Agent, back_end: BackEnd) -> None:
    disk_of(server).slow(0.5)
    assert measure(lambda: server.put("slow", b"1")) >= 0.5
    disk_of(server).hang()
    with background() as pool:
        write = pool.submit(server.put, "hanging", b"1")
        back_end.sleep(5)
        assert not write.done()
        disk_of(server).heal()
        assert write.result()
    assert measure(lambda: server.put("healed", b"1")) < 0.1


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
@pytest.mark.parametrize("leaves", ["true", "false"])
def test_signal_ends_a_start_that_hangs(tmp_path: Path, back_end: BackEnd, number: signal.Signals, leaves: str) -> None:
    agent = Agent(tmp_path, "s1", "-server", "-bootstrap", f"-hcl=leave_on_terminate = {leaves}")
    disk_of(agent).hang()
    with ExitStack() as stack:
        stack.callback(agent.start().kill)
        back_end.sleep(30)
        agent.signal(number)
        assert agent.wait(30) == 1
        assert "exiting before the start has finished" in agent.log()
        disk_of(agent).heal()
        assert agent.start().ready().put("key", b"1")


def test_filled_disk_refuses_writes_until_it_is_healed(server: Agent) -> None:
    disk_of(server).fill_nearly()
    until(lambda: b"no space for new data" in server.status_of("PUT", "/v1/kv/a", b"1")[2], "the rejection")
    assert server.http("DELETE", "/v1/kv/a")
    disk_of(server).fill()
    assert b"no space left on the disk" in server.status_of("DELETE", "/v1/kv/a")[2]
    disk_of(server).heal()
    until(lambda: server.put("a", b"2"), "a write")


def test_data_directory_counts_against_the_capacity(server: Agent) -> None:
    disk_of(server).set_capacity(4 << 20)
    statuses = [server.status_of("PUT", f"/v1/kv/{number}", bytes(400_000))[0] for number in range(11)]
    assert (statuses[0], statuses[-1]) == (200, 500)


def test_server_keeps_its_data_after_a_torn_write(server: Agent) -> None:
    for seed in range(3):
        assert server.put("key", b"%d" % seed)
        server.kill()
        wal = server.data_dir / "raft" / f"{LOG_FILE}-wal"
        before = wal.read_bytes()
        tear_tail(wal.parent, random.Random(seed))
        assert wal.read_bytes() != before
        assert server.start().ready().get("key") == b"%d" % seed


def test_flipped_bits_corruption_the_log_and_the_snapshot(tmp_path: Path) -> None:
    rng, snapshots = random.Random(0), SnapshotStore(tmp_path / SNAPSHOTS)
    assert flip_snapshot_bit(tmp_path, rng) is None
    snapshots.save(SnapshotMeta(1, 1, Configuration(), 1), [b"state"])
    with closing(LogStore(tmp_path / LOG_FILE)) as log:
        log.append([Entry(1, 1, EntryKind.COMMAND, bytes(1 << 20))], HardState(1))
    flip_snapshot_bit(tmp_path, rng)
    flip_log_bit(tmp_path, rng)
    assert snapshots.newest() is None
    with pytest.raises(CorruptLog), closing(LogStore(tmp_path / LOG_FILE)) as log:
        log.load()
