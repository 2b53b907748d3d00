"""Linearizability of reads and writes while servers are killed, paused and separated from each other."""

from pathlib import Path

import pytest

from tests.framework.agents import SHORT_TIMEOUTS, Agent, Cluster, running
from tests.framework.faults import nemesis
from tests.framework.faults.nemesis import KEEP_FAILED_SERVERS, TIMEOUT_SECONDS, needs_namespaces, running_on_network
from tests.framework.workloads.kv_load import KEYS, KvLoad

pytestmark = pytest.mark.usefixtures("both_back_ends")


def assert_converged(servers: list[Agent]) -> None:
    """Wait until all servers have the same data, according to stale reads."""
    servers[0].put("load/last", b"x")
    for server in servers:
        server.wait_for_value("load/last", b"x", TIMEOUT_SECONDS)
    states = [[server.get(key, "&stale") for key in KEYS] for server in servers]
    assert all(state == states[0] for state in states), states


@pytest.mark.processes("crashes", "signals")
def test_history_is_linearizable_while_servers_are_killed(tmp_path: Path) -> None:
    with running(Cluster(tmp_path, 3, clients=1, flags=[SHORT_TIMEOUTS, KEEP_FAILED_SERVERS])) as cluster:
        with KvLoad(cluster.agents, seed=1) as load:
            nemesis.kill_servers(cluster, load)
        load.assert_linearizable()
        assert_converged(cluster.servers)


def test_history_is_linearizable_while_servers_are_paused(tmp_path: Path) -> None:
    with (
        running(Cluster(tmp_path, 3, flags=[SHORT_TIMEOUTS, KEEP_FAILED_SERVERS])) as cluster,
        KvLoad(cluster.servers, seed=2) as load,
    ):
        nemesis.pause_servers(cluster, load)
    load.assert_linearizable()


@needs_namespaces
def test_history_is_linearizable_during_network_partitions(tmp_path: Path) -> None:
    with running_on_network(tmp_path, 5) as cluster:
        with KvLoad(cluster.servers, clients=6, seed=3) as load:
            nemesis.partition_servers(cluster, load)
        load.assert_linearizable()
        assert_converged(cluster.servers)


@pytest.mark.long  # The tests above already kill servers, and cut two of five off.
@needs_namespaces
def test_cluster_survives_failure_of_any_zone(tmp_path: Path) -> None:
    with running_on_network(tmp_path, 5) as cluster:
        with KvLoad(cluster.servers, seed=4) as load:
            nemesis.kill_zones(cluster, load)
        load.assert_linearizable()
        assert_converged(cluster.servers)
