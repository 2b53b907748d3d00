"""What protects the main group protects a range: the rule for lost logs, the comparison of states, and `operator recover`."""

import json
import shutil
from collections.abc import Iterator, Sequence
from contextlib import closing
from functools import partial
from pathlib import Path

import pytest
from msgspec.structs import replace

from discovery.server.endpoints.state_comparison import FIRST_SECONDS
from discovery.storage.files import LOG_FILE
from discovery.storage.log import CHECKSUM_SUFFIX, OWNER, LogStore
from tests.features.ranges.secure_cluster import (
    ELECTION_SECONDS,
    PREFIX,
    VALUES,
    SecureCluster,
    locate_ranges,
    locate_replica,
    read_values,
    stop,
    write_values,
)
from tests.framework.agents import SEEDS, Agent, BackEnd, current_back_end
from tests.framework.command_line import run
from tests.framework.faults.nemesis import KEEP_FAILED_SERVERS
from tests.framework.features.ranges import (
    SETTLE_SECONDS,
    RangeCluster,
    kill_with_range_processes,
    list_range_processes,
    run_ranges,
)
from tests.framework.operations.state_comparison import (
    PATH,
    call,
    change_log,
    compare,
    read_gauge,
    wait_for_difference,
    write_key,
)
from tests.framework.virtual.agents import run_virtual_agents
from tests.framework.waiting import until
from tests.unit.storage.rig import flip_in


@pytest.fixture(params=SEEDS, ids="seed{}".format, autouse=True)
def back_end(request: pytest.FixtureRequest) -> Iterator[BackEnd]:
    """Replace the usual fixture, because these tests let time pass in which nothing may happen."""
    with run_virtual_agents(request.param) as virtual:
        yield virtual


def create_cluster(directory: Path, *, has_own_disk: bool = False) -> RangeCluster:
    cluster = RangeCluster(directory, flags=[KEEP_FAILED_SERVERS])
    for server in cluster.servers if has_own_disk else ():
        server.flags += (f'-hcl=ranges {{ data_dir = "{server.data_dir}-ranges" }}',)
    return cluster


def kill_all(servers: Sequence[Agent]) -> None:
    for server in servers:
        kill_with_range_processes(server)


def start_all(servers: Sequence[Agent]) -> None:
    for server in servers:
        server.start()
    for server in servers:
        server.ready()


# --- Lost logs ---


@pytest.mark.parametrize(
    ("loss", "has_own_disk"),
    [
        ("moved", True),
        pytest.param("moved", False, marks=pytest.mark.long),
        pytest.param("damaged", False, marks=pytest.mark.long),
    ],
)
def test_older_replica_of_a_server_without_its_main_log_does_not_vote(tmp_path: Path, loss: str, has_own_disk: bool) -> None:
    with run_ranges(create_cluster(tmp_path, has_own_disk=has_own_disk), PREFIX) as cluster:
        behind, complete, changed = cluster.servers
        assert changed.put("main", b"<main>")
        changed.wait_for_value("main", b"<main>")
        kill_with_range_processes(changed)
        older = shutil.copytree(locate_ranges(changed), tmp_path / "older")
        changed.start().ready()
        cluster.wait_until_healthy(PREFIX)
        kill_with_range_processes(behind)
        write_values(complete)
        kill_all([complete, changed])

        directory = locate_ranges(changed)
        shutil.rmtree(directory)
        older.rename(directory)
        if loss == "moved":
            shutil.rmtree(changed.data_dir / "raft")
        else:
            flip_in(changed.data_dir / "raft", b"<main>")
        # The locks keep the replicas from starting: the complete one throughout, the older one until the main log is rebuilt.
        with closing(LogStore(locate_replica(complete) / LOG_FILE)):
            with closing(LogStore(locate_replica(changed) / LOG_FILE)):
                start_all(cluster.servers)
                until(lambda: changed.get("main", "&stale") and count_unrebuilt(behind) == 0, "the rebuild of the main log")
            for _ in range(2):
                kill_with_range_processes(changed)
                changed.start().ready()
                current_back_end().sleep(ELECTION_SECONDS)
        assert read_values(behind) == VALUES
        cluster.wait_until_healthy(PREFIX)
        # It votes again.
        kill_with_range_processes(complete)
        assert read_values(changed) == VALUES


@pytest.mark.effect_of("ranges.data_dir")
def test_server_without_its_log_does_not_start_if_it_cannot_list_its_replicas(tmp_path: Path) -> None:
    """They would be trusted as soon as they are readable. A loop of links stands for missing permissions, which root ignores."""
    root = tmp_path / "disk"
    root.symlink_to(root)
    server = Agent(tmp_path, "s1", "-server", f'-hcl=ranges {{ data_dir = "{root}" }}')
    try:
        assert server.start().wait() == 1
    finally:
        server.kill()
    assert f"Make {root} readable and writable" in server.log()


def count_unrebuilt(server: Agent) -> int:
    health = json.loads(server.status_of("GET", "/v1/operator/autopilot/health")[2])
    return sum(not each["Healthy"] for each in health["Servers"])


@pytest.mark.long
@pytest.mark.parametrize("intact", [0, 1])
def test_range_continues_from_distrusted_replicas_if_they_are_all_that_is_left(tmp_path: Path, intact: int) -> None:
    with run_ranges(create_cluster(tmp_path), PREFIX) as cluster:
        first, *others = servers = cluster.servers
        for key in VALUES:
            assert first.put(f"main/{key}", VALUES[key])
        for server in servers:
            server.wait_for_value(f"main/{key}", VALUES[key])
        kill_with_range_processes(first)
        write_values(others[0])
        kill_all(others)
        for server, value in list(zip(servers, VALUES.values(), strict=True))[intact:]:
            flip_in(server.data_dir / "raft", value)
            until(partial(server.start().exchange, "GET", "/v1/status/leader"), "the start")
            kill_with_range_processes(server)
        result = run("operator", "recover", "-yes", *(str(each.data_dir) for each in servers))
        assert result.code == 0, result.err
        start_all(servers)
        assert read_values(first) == VALUES
        cluster.wait_until_healthy(PREFIX)


# --- Comparison ---


def change_replica(server: Agent, value: bytes = b"wrong") -> None:
    """Restart a server with another value in an entry of its replica, which Raft cannot notice."""
    stop(server)
    with closing(LogStore(locate_replica(server) / LOG_FILE)) as log:
        hard_state = log.load().hard_state
        log.append([replace(entry, data=entry.data.replace(b"right", value)) for entry in list(log.iterate(1))], hard_state)
    server.start().ready()


@pytest.mark.long
def test_replica_that_differs_is_reported_and_repaired(tmp_path: Path, back_end: BackEnd) -> None:
    with run_ranges(SecureCluster(tmp_path), PREFIX) as cluster:
        (client,), leader, corrupt = cluster.clients, cluster.leader(), cluster.followers()[0]
        assert client.put(PREFIX + "key", b"right")
        wait_for_difference(cluster)
        change_replica(corrupt)

        def has_difference() -> bool:
            back_end.sleep(5)
            return bool(read_gauge(leader) == 1)

        until(has_difference, "the regular comparison", FIRST_SECONDS + 30)
        compared = call(client, "operator", "state", "compare")
        assert compared.code == 2
        assert "in kv of range 1" in compared.out
        assert f'"discovery operator state repair {corrupt.name}"' in compared.err

        assert call(client, "operator", "state", "repair", corrupt.name).code == 0
        assert set(compare(client).values()) == {"agrees"}
        assert b"wrong" in (locate_replica(corrupt) / "differing-1" / LOG_FILE).read_bytes()
        assert not list(corrupt.data_dir.glob("raft/differing*"))
        assert client.get(PREFIX + "key") == b"right"


def test_repair_of_the_main_state_leaves_the_replicas_their_votes(tmp_path: Path) -> None:
    with run_ranges(create_cluster(tmp_path), PREFIX) as cluster:
        leader, corrupt = cluster.leader(), cluster.followers()[0]
        write_key(cluster)
        change_log(corrupt)
        wait_for_difference(cluster, corrupt)
        assert call(leader, "operator", "state", "repair", corrupt.name).code == 0
        assert corrupt.get("key", "&stale") == b"right"
        cluster.wait_until_healthy(PREFIX)
        assert "this replica does not vote" not in corrupt.log()


def test_replicas_without_a_majority_are_not_repaired(tmp_path: Path) -> None:
    with run_ranges(create_cluster(tmp_path), PREFIX) as cluster:
        leader, (second, third) = cluster.leader(), cluster.followers()
        assert leader.put(PREFIX + "key", b"right")
        wait_for_difference(cluster)
        change_replica(second)
        change_replica(third, b"third")
        wait_for_difference(cluster, *cluster.servers)
        assert "no majority" in call(leader, "operator", "state", "repair", second.name).err

        for server in (second, third):
            list_range_processes(server)[0].suspend()
        reasons = [each["Reason"] for each in leader.http("PUT", PATH, timeout=SETTLE_SECONDS)["Servers"]]
        assert all(each.startswith("its replica of range 1: ") for each in reasons), reasons


@pytest.mark.long
def test_sound_replicas_agree_after_locks_splits_and_snapshots(tmp_path: Path) -> None:
    snapshots = '-hcl=raft_snapshot_threshold = 2 raft_snapshot_interval = "1s" raft_trailing_logs = 1'
    with run_ranges(RangeCluster(tmp_path, flags=[KEEP_FAILED_SERVERS, snapshots])) as cluster:
        leader, (restarted, emptied) = cluster.leader(), cluster.followers()
        sessions = [leader.http("PUT", "/v1/session/create", {"NodeChecks": []})["ID"] for _ in range(3)]
        for number in range(12):
            assert leader.put(f"{PREFIX}{number % 4}/{number}?acquire={sessions[number % 3]}", b"value")
        leader.http("PUT", f"/v1/session/destroy/{sessions[0]}")
        cluster.create(PREFIX, Depth=1, MaxSize=1 << 20)
        assert call(leader, "range", "split", f"{PREFIX}2/").code == 0
        leader.http("PUT", f"/v1/session/destroy/{sessions[1]}")
        leader.http("DELETE", f"/v1/kv/{PREFIX}3/?recurse")
        wait_for_difference(cluster)
        until(lambda: len({each.parent for each in restarted.data_dir.glob("ranges/*/snapshots/*")}) == 2, "snapshots")
        for server in (restarted, emptied):
            kill_with_range_processes(server)
            if server is emptied:
                shutil.rmtree(locate_ranges(server))
            server.start().ready()
            cluster.wait_until_healthy(PREFIX)
            wait_for_difference(cluster)
        assert not [server.name for server in cluster.servers if "state of a server differs" in server.log()]


# --- Corruption of all replicas ---


@pytest.mark.parametrize(
    "layout", ["data_dir", *(pytest.param(each, marks=pytest.mark.long) for each in ("own disk", "replicas", "main log too"))]
)
def test_range_with_corruption_to_each_replica_is_recovered_without_a_loss(tmp_path: Path, layout: str) -> None:
    with run_ranges(create_cluster(tmp_path, has_own_disk=layout == "own disk"), PREFIX) as cluster:
        servers = cluster.servers
        write_values(servers[0])
        for key, value in VALUES.items():
            assert servers[0].put(f"main/{key}", value)
        wait_for_difference(cluster)
        kill_all(servers)
        for server, value in zip(servers, VALUES.values(), strict=True):
            flip_in(locate_replica(server), value)
        start_all(servers)
        refused = call(servers[0], "range", "recover", "-all", "-yes")
        assert refused.code == 1
        assert "discovery operator recover" in refused.err

        kill_all(servers)
        for server, value in zip(servers, VALUES.values(), strict=True) if layout == "main log too" else ():
            flip_in(server.data_dir / "raft", value)
        locate = {"own disk": locate_ranges, "replicas": locate_replica}.get(layout, lambda server: server.data_dir)
        copies = [shutil.copytree(locate(each), tmp_path / f"copy-{each.name}") for each in servers[1:]]
        result = run("operator", "recover", "-yes", str(locate(servers[0])), *map(str, copies))
        assert result.code == 0, result.err
        assert "all logs of range 1" in result.out
        assert "LOST" not in result.out
        start_all(servers)
        assert call(servers[0], "range", "recover", "-all", "-yes").code == 0
        assert read_values(servers[0]) == VALUES
        cluster.wait_until_healthy(PREFIX)


def test_replicas_whose_logs_have_lost_their_ids_are_recovered(tmp_path: Path) -> None:
    with run_ranges(create_cluster(tmp_path), PREFIX) as cluster:
        servers = cluster.servers
        write_values(servers[0])
        wait_for_difference(cluster)
        kill_all(servers)
        for server, value in zip(servers, VALUES.values(), strict=True):
            with closing(LogStore(locate_replica(server) / LOG_FILE)) as log:
                log.set_meta(OWNER + CHECKSUM_SUFFIX, b"wrong")
            flip_in(locate_replica(server), value)
        copies = [shutil.copytree(locate_replica(each), tmp_path / f"copy-{each.name}") for each in servers[1:]]
        result = run("operator", "recover", "-yes", str(locate_replica(servers[0])), *map(str, copies))
        assert result.code == 0, result.err
        start_all(servers)
        assert call(servers[0], "range", "recover", "-all", "-yes").code == 0
        assert read_values(servers[0]) == VALUES


def test_plan_names_the_entries_of_a_range_that_have_no_intact_copy(tmp_path: Path) -> None:
    with run_ranges(create_cluster(tmp_path), PREFIX) as cluster:
        servers, (first, second, third) = cluster.servers, VALUES
        write_values(servers[0])
        wait_for_difference(cluster)
        kill_all(servers)
        directories = [str(each.data_dir) for each in servers]
        for server in servers:
            # A majority of intact replicas needs no operator.
            assert run("operator", "recover", "-dry-run", *directories).code == (0 if server is servers[2] else 1)
            flip_in(locate_replica(server), VALUES[second])
        (group,) = json.loads(run("operator", "recover", "-dry-run", "-format=json", *directories).out)["Groups"]
        assert group["LostEntries"] == 2
        assert "are LOST" in run("operator", "recover", *directories, stdin="yes\n").out
        start_all(servers)
        assert call(servers[0], "range", "recover", "-all", "-yes").code == 0
        assert read_values(servers[0]) == {first: VALUES[first], second: None, third: None}
