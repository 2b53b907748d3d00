"""The memory watermark of range processes, which share the limit of their server."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.framework.agents import SEEDS, BackEnd
from tests.framework.faults.low_memory import add_limit_file, set_level
from tests.framework.features.ranges import RangeCluster, run_ranges
from tests.framework.virtual.agents import run_virtual_agents
from tests.framework.waiting import until


@pytest.fixture(params=SEEDS, ids="seed{}".format, autouse=True)
def back_end(request: pytest.FixtureRequest) -> Iterator[BackEnd]:
    """Replace the usual fixture, because only virtual time fixes the use of memory."""
    with run_virtual_agents(request.param) as virtual:
        yield virtual


def test_server_and_range_process_reject_writes_by_their_sum(tmp_path: Path) -> None:
    cluster = RangeCluster(tmp_path)
    add_limit_file(*cluster.servers)
    with run_ranges(cluster, "r/"):
        server = cluster.servers[0]
        keys = (str(number) for number in range(10**6))

        def put(prefix: str) -> int:
            return server.status_of("PUT", f"/v1/kv/{prefix}{next(keys)}", b"")[0]

        assert server.put("r/old", b"")
        # Each of the two processes uses this much.
        set_level(40, *cluster.servers)
        until(lambda: (put("r/"), put("main/")) == (503, 503), "both groups to reject new keys", 5)
        assert server.http("DELETE", "/v1/kv/r/old") is True
        set_level(30, *cluster.servers)
        until(lambda: (put("r/"), put("main/")) == (200, 200), "writes to resume", 5)
