"""A server that fails while the others restart. Their gossip never knows it, and so never reports its failure."""

from pathlib import Path

import pytest

from .agents import SHORT_TIMEOUTS, Cluster, running, until


@pytest.mark.parametrize("min_quorum", [0, 3], ids=["removed", "kept"])
def test_server_that_misses_a_restart_of_all_is_not_healthy(tmp_path: Path, min_quorum: int) -> None:
    flags = [SHORT_TIMEOUTS, f"-hcl=autopilot {{ min_quorum = {min_quorum} }}"]
    with running(Cluster(tmp_path, 3, flags=flags)) as cluster:
        first, second, _ = cluster.servers

        def list_healthy() -> set[str]:
            return {entry["Node"]["Node"] for entry in first.http("GET", "/v1/health/service/consul?passing")}

        until(lambda: list_healthy() == {"s1", "s2", "s3"}, "three healthy servers")
        cluster.stop()
        first.start()
        second.start()
        assert "s3" in until(list_healthy, "a leader"), "a server has time to follow the others"
        until(lambda: list_healthy() == {"s1", "s2"}, "the failure of s3", 50)
