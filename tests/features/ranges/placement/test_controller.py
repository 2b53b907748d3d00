"""The controller with whole servers and range processes: moves under writes, repair, drain, leave and recovery."""

import contextlib
import itertools
import json
import shutil
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from threading import Event
from typing import Any

import pytest

from tests.framework.agents import Agent
from tests.framework.features.ranges import (
    SETTLE_SECONDS,
    RangeCluster,
    count_voters,
    get_range,
    kill_with_range_processes,
    list_range_processes,
    list_replica_directories,
    list_replica_ids,
    run_ranges,
    wait_for_holders,
)
from tests.framework.waiting import until

HEALTH = "/v1/operator/autopilot/health"


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RangeCluster]:
    """Return three servers without a range. Each test deletes its prefix."""
    created = RangeCluster(tmp_path_factory.mktemp("ranges"), settings='merge_after = "1s"')
    with run_ranges(created):
        yield created


@contextlib.contextmanager
def keep_writing(agent: Agent, prefix: str, pause_seconds: float = 0.01) -> Iterator[list[str]]:
    """Write new keys until the block ends, and yield the list of the acknowledged ones. Each write must succeed."""
    written: list[str] = []
    stop = Event()

    def write() -> None:
        for number in itertools.count():
            key = f"{prefix}{number:06}"
            assert agent.put(key, key.encode())
            written.append(key)
            if stop.wait(pause_seconds):
                return

    with ThreadPoolExecutor() as pool:
        writing = pool.submit(write)
        try:
            yield written
        finally:
            stop.set()
            writing.result()


def wait_for_writes(written: list[str]) -> None:
    wanted = len(written) + 10
    until(lambda: len(written) >= wanted, "further writes")


def read_health(agent: Agent) -> Any:
    status, _, body = agent.status_of("GET", HEALTH)
    return json.loads(body) if status in (200, 429) else {}


def test_create_and_delete_under_writes_lose_nothing(cluster: RangeCluster) -> None:
    agent = cluster.followers()[0]
    until(lambda: agent.http("GET", f"/v1/health/node/{agent.name}"), "the node's registration")
    session = agent.http("PUT", "/v1/session/create", {"Checks": [], "LockDelay": "0s"})["ID"]
    assert agent.http("PUT", f"/v1/kv/vault/lock?acquire={session}", b"held") is True
    locked = agent.http("GET", "/v1/kv/vault/lock")
    with keep_writing(agent, "vault/data/") as written:
        wait_for_writes(written)
        cluster.create("vault/")
        wait_for_writes(written)
        until(lambda: (get_range(cluster)["Keys"] or 0) > 20 and get_range(cluster)["WriteRate"], "figures of the range")
        assert agent.http("GET", "/v1/kv/vault/lock") == locked
        cluster.delete("vault/")
        wait_for_writes(written)
    assert agent.http("GET", "/v1/kv/vault/data/?keys") == written
    assert agent.http("GET", "/v1/kv/vault/lock") == locked
    for server in cluster.servers:
        until(lambda: not (list_range_processes(server) or list_replica_directories(server)), "the end of the range")  # noqa: B023


@pytest.mark.effect_of("ranges.merge_after")
def test_ranges_split_and_merge_under_writes(cluster: RangeCluster) -> None:
    agent, value = cluster.followers()[0], bytes(20 << 10)

    def wait_for_ranges(is_wanted: Callable[[list[Any]], bool], what: str) -> None:
        def is_reached() -> bool:
            ranges = cluster.list_ranges()["Ranges"]
            return all(each["State"] == "healthy" for each in ranges) and is_wanted(ranges)

        until(is_reached, what, SETTLE_SECONDS)

    cluster.create("t/", Depth=1, SplitSize=64 << 10)
    large = [f"t/{tenant}/large" for tenant in "abcdefgh"]
    with keep_writing(agent, "t/z/", pause_seconds=0.2) as written:
        for key in large:
            assert agent.put(key, value)
        agent.http("PUT", "/v1/operator/range/split/t/z/")

        def is_spread(ranges: list[Any]) -> bool:
            leaders = Counter(each["Leader"] for each in ranges)
            sizes = [each["Size"] for each in ranges]
            is_split = ranges[-1]["Start"] == "t/z/" and None not in sizes and max(sizes) <= 64 << 10
            return is_split and len(ranges) >= 4 and len(leaders) == 3

        wait_for_ranges(is_spread, "small ranges with leaders on all servers")
        assert agent.http("GET", "/v1/kv/t/?keys&separator=/") == [f"t/{tenant}/" for tenant in "abcdefghz"]
        assert [agent.get(key) for key in large] == [value] * len(large)

    # No single range reaches this limit.
    agent.http("PUT", "/v1/operator/range/prefix/t/", {"MaxSize": 100 << 10})
    numbers = itertools.count()

    def is_full(tenant: str) -> bool:
        return b"no space" in agent.status_of("PUT", f"/v1/kv/t/{tenant}/probe-{next(numbers)}", b"")[2]

    # Each range must have seen the limit before its end, or it could reject one of the later writes.
    for tenant in "abcdefghz":
        until(partial(is_full, tenant), "the limit of the prefix")
    agent.http("PUT", "/v1/operator/range/prefix/t/", {"MaxSize": 0})
    for tenant in "abcdefghz":
        until(partial(agent.put, f"t/{tenant}/probe", b""), "the end of the limit")
        agent.http("DELETE", f"/v1/kv/t/{tenant}/probe?recurse")

    with keep_writing(agent, "t/h/", pause_seconds=0.5) as later:
        for key in large:
            agent.http("DELETE", f"/v1/kv/{key}")
        wait_for_ranges(lambda ranges: [each["Start"] for each in ranges] == ["t/", "t/z/"], "merged ranges")
    cluster.delete("t/")
    assert agent.http("GET", "/v1/kv/t/?keys") == [*later, *written]


@pytest.mark.effect_of("ranges.repair_after")
@pytest.mark.usefixtures("both_back_ends")
def test_replicas_are_replaced_after_each_kind_of_loss(tmp_path: Path) -> None:
    """One cluster serves all steps, because its start takes most of the time."""
    with run_ranges(RangeCluster(tmp_path, 5, settings='repair_after = "2s"'), "vault/") as cluster:
        drained = cluster.find_range_leader("vault/")
        assert drained.put("vault/key", b"value")
        until(lambda: count_voters(drained) == 5, "five voters")
        # The main group alone would tolerate two failures.
        until(lambda: read_health(drained).items() >= {"Healthy": True, "FailureTolerance": 1}.items(), "the range's tolerance")

        assert drained.http("PUT", f"/v1/operator/range/drain/{drained.name}")["Remaining"]
        assert drained.http("POST", "/v1/operator/raft/transfer-leader")
        killed = wait_for_holders(cluster, without=[drained])[0]
        until(lambda: not list_replica_directories(drained), "the deletion of the drained replica")

        killed.kill()
        wiped, leaving, _ = wait_for_holders(cluster, without=[drained, killed])

        old_ids = list_replica_ids(cluster)
        kill_with_range_processes(wiped)
        shutil.rmtree(wiped.data_dir / "ranges")
        wiped.start()
        until(lambda: list_replica_ids(cluster) - old_ids, "a new replica", SETTLE_SECONDS)
        assert wiped.ready() in wait_for_holders(cluster)

        # No server can take the replica, so the range shrinks.
        leaving.http("PUT", "/v1/agent/leave", timeout=SETTLE_SECONDS)
        leaving.wait()
        until(lambda: get_range(cluster)["State"] == "2 of 3 replicas", "a range without the server that has left")
        until(lambda: drained.http("DELETE", f"/v1/operator/range/drain/{drained.name}"), "the end of the drain")
        wait_for_holders(cluster, without=[killed, leaving])
        assert drained.get("vault/key", "&consistent") == b"value"


@pytest.mark.long
def test_range_without_majority_keeps_its_servers_until_it_is_recovered(tmp_path: Path) -> None:
    with run_ranges(RangeCluster(tmp_path, 5, flags=["-hcl=autopilot { min_quorum = 3 }"]), "vault/") as cluster:
        survivor = cluster.find_range_leader("vault/")
        until(lambda: count_voters(survivor) == 5, "five voters")
        assert survivor.put("vault/key", b"last")
        lost = get_range(cluster)
        recover = f"/v1/operator/range/recover/{lost['ID']}"
        assert survivor.status_of("POST", recover)[0] == 400
        killed = [each for each in wait_for_holders(cluster) if each is not survivor]
        for server in killed:
            server.kill()

        def is_removal_refused() -> bool:
            return any("has no quorum without server" in server.log() for server in cluster.servers)

        until(is_removal_refused, "autopilot to keep the dead servers", SETTLE_SECONDS)
        until(lambda: not get_range(cluster)["Leader"], "the leader of the range to step down")
        dead_id = next(each["ServerID"] for each in lost["Replicas"] if each["Server"] == killed[0].name)
        status, _, body = survivor.status_of("DELETE", f"/v1/operator/raft/peer?id={dead_id}")
        assert (status, b"range recover" in body, count_voters(survivor)) == (400, True, 5)

        assert survivor.http("POST", recover) == {"Server": survivor.name}
        for server in wait_for_holders(cluster, without=killed):
            assert server.get("vault/key", "&consistent") == b"last"
        assert survivor.put("vault/key", b"new")
        until(lambda: count_voters(survivor) == 3, "autopilot to remove the dead servers", SETTLE_SECONDS)
