"""All versions of keys reach the recorders of servers and of a client agent, through pauses, elections and moves."""

import signal
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path

import pytest

from tests.framework.agents import Agent, current_back_end
from tests.framework.features.ranges import SETTLE_SECONDS, RangeCluster, kill_with_range_processes, run_ranges
from tests.framework.waiting import until

from .helpers import HISTORY, select, wait_for

KEYS = ("config/plain", "config/ranged/a/1", "config/ranged/z/1")


class Writers:
    """One writer for each key. The versions are the numbers below `count`."""

    def __init__(self, cluster: RangeCluster) -> None:
        self._cluster = cluster
        self.count = 0

    def write(self, count: int = 5) -> None:
        server = next(server for server in self._cluster.servers if server.process is not None)

        def write_key(key: str) -> None:
            for number in range(self.count, self.count + count):
                until(partial(server.put, key, b"%d" % number), f"a write of {key}")

        with current_back_end().create_executor(len(KEYS)) as pool:
            list(pool.map(write_key, KEYS))
        self.count += count

    def wait_until_recorded(self) -> None:
        for agent in (agent for agent in self._cluster.agents if agent.process is not None):
            for key in KEYS:
                versions = [(b"%d" % number,) for number in range(self.count)]
                wait_for(agent, f"value FROM kv WHERE key = '{key}' ORDER BY time", versions)


@contextmanager
def paused(agent: Agent) -> Iterator[None]:
    agent.signal(signal.SIGSTOP)
    try:
        yield
    finally:
        agent.signal(signal.SIGCONT)


def split(cluster: RangeCluster) -> None:
    """Begin a split between the keys, and wait until both ranges are healthy. The keys may still be moving then."""
    cluster.servers[0].http("PUT", "/v1/operator/range/split/config/ranged/m/")
    until(lambda: len(cluster.list_ranges()["Ranges"]) == 2, "the split", SETTLE_SECONDS)
    cluster.wait_until_healthy("config/ranged/")


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[RangeCluster]:
    with run_ranges(RangeCluster(tmp_path, 3, clients=1, flags=[HISTORY])) as created:
        for agent in created.agents:
            wait_for(agent, "count(*) FROM meta WHERE name = 'position of kv'", [(1,)])
        yield created


def test_paused_recorder_gets_each_version_through_moves_and_a_change_of_leader(cluster: RangeCluster) -> None:
    client, writers = cluster.clients[0], Writers(cluster)

    for move in (partial(cluster.create, "config/ranged/", Depth=1), partial(split, cluster)):
        with paused(client):
            writers.write()
            move()
            writers.write()
        writers.wait_until_recorded()
    with paused(client):
        writers.write()
        kill_with_range_processes(cluster.leader())
        writers.write()
    writers.wait_until_recorded()
    assert select(client, "key FROM kv WHERE previous_index IS NULL") == []
    assert select(client, "DISTINCT reason FROM gaps WHERE tables = 'kv' AND reason != 'keys_moved'") == []


def test_keys_that_stay_keep_their_versions_at_the_indexes_of_a_split(tmp_path: Path) -> None:
    """Only the paused agent records, so the next write in the old range has the index at which the new one began."""
    cluster = RangeCluster(tmp_path, 3, clients=1)
    client, writers = cluster.clients[0], Writers(cluster)
    client.flags = (*client.flags, HISTORY)
    with run_ranges(cluster):
        cluster.create("config/ranged/", Depth=1)
        writers.write(1)
        wait_for(client, "count(*) FROM kv", [(len(KEYS),)])
        writers.write(1)
        wait_for(client, "count(*) FROM kv", [(2 * len(KEYS),)])
        with paused(client):
            split(cluster)
            until(lambda: {each["State"] for each in cluster.list_ranges()["Ranges"]} == {"healthy"}, "the end of the move")
            writers.write()
        wait_for(client, "count(*) FROM kv", [(writers.count * len(KEYS),)])
        assert select(client, "key FROM kv WHERE previous_index IS NULL AND CAST(value AS TEXT) != '0'") == []
