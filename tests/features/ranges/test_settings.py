"""Keys that decide where and how servers hold ranges. The agents use virtual time."""

import os
from collections.abc import Iterator
from pathlib import Path
from unittest import mock

import pytest

from tests.framework.agents import SEEDS, BackEnd
from tests.framework.features.ranges import RangeCluster, list_range_processes, run_ranges
from tests.framework.virtual.agents import run_virtual_agents
from tests.framework.waiting import until

PREFIXES = ("a/", "b/")


@pytest.fixture(scope="module", params=SEEDS, ids="seed{}".format, autouse=True)
def back_end(request: pytest.FixtureRequest) -> Iterator[BackEnd]:
    with run_virtual_agents(request.param) as virtual:
        yield virtual


@pytest.fixture(scope="module")
def cluster(back_end: BackEnd, tmp_path_factory: pytest.TempPathFactory) -> Iterator[RangeCluster]:
    """Yield four servers. The first is alone in its rack, and so has a replica of each range."""
    directory = tmp_path_factory.mktemp("ranges")
    (directory / "reloaded.hcl").touch()
    created = RangeCluster(
        directory, 4, flags=[f"-config-file={directory}/reloaded.hcl"], settings='processes = 2 zone_tag = "rack"'
    )
    for server, rack in zip(created.servers, "xyyz", strict=True):
        server.flags += (f"-node-meta=rack:{rack}", f'-hcl=ranges {{ data_dir = "{server.data_dir}-disk" }}')
    # The default is then one process on every machine.
    with mock.patch.object(os, "cpu_count", return_value=2), run_ranges(created, *PREFIXES):
        yield created


@pytest.mark.effect_of("ranges.processes", "ranges.data_dir")
def test_server_holds_ranges_in_the_configured_processes_and_directory(cluster: RangeCluster) -> None:
    server = cluster.servers[0]
    assert len(list_range_processes(server)) == 2
    assert len(list(Path(f"{server.data_dir}-disk").glob("range-*"))) == len(PREFIXES)


@pytest.mark.effect_of("ranges.zone_tag")
def test_replicas_are_in_different_zones_of_the_configured_tag(cluster: RangeCluster) -> None:
    for prefix in PREFIXES:
        # These two have the same value of the default tag.
        assert {"s1", "s4"} <= {each["Server"] for each in cluster.wait_until_healthy(prefix)["Replicas"]}


def test_reload_changes_when_a_running_range_takes_snapshots(cluster: RangeCluster) -> None:
    def list_snapshots() -> set[Path]:
        return set(Path(f"{server.data_dir}-disk").rglob("*.snapshot"))

    server = cluster.servers[0]
    before = list_snapshots()
    server.log_file.with_name("reloaded.hcl").write_text('raft_snapshot_threshold = 5 raft_snapshot_interval = "1s"')
    server.http("PUT", "/v1/agent/reload")
    for number in range(10):
        assert server.put(f"a/{number}", b"")
    until(lambda: list_snapshots() - before, "a snapshot of the range")
