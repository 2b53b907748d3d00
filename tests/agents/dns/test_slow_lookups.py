"""The log names the query and the caller of a slow lookup, and calls a lookup failed only if it was not answered."""

import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.framework.agents import SEEDS, BackEnd, Cluster, running
from tests.framework.virtual.agents import current_links, run_virtual_agents
from tests.framework.waiting import until

STALE = '-hcl=dns_config { serve_stale_for = "1h" }'


@pytest.fixture(params=SEEDS, ids="seed{}".format, autouse=True)
def back_end(request: pytest.FixtureRequest) -> Iterator[BackEnd]:
    """Replace the usual fixture, because real processes have no faults of links."""
    with run_virtual_agents(request.param) as virtual:
        yield virtual


def test_slow_lookup_is_logged_with_its_name_and_caller(tmp_path: Path) -> None:
    with running(Cluster(tmp_path, 1, clients=1, flags=[STALE])) as cluster:
        (server,), (client,) = cluster.servers, cluster.clients
        until(lambda: client.dns("s1.node.consul").rr, "an answer")
        current_links().delay([client], [server], 0.55, port=8300)
        assert client.dns("c1.node.consul").rr
        pattern = r"slow request: method=DNS name=c1\.node\.consul\.? type=1 client=[\d.]+ total_ms=1\d\d\d "
        until(lambda: re.search(pattern, client.log()), "the log line")
        assert client.log().count("method=DNS") == 1


def test_only_a_lookup_without_an_answer_is_logged_as_failed(tmp_path: Path) -> None:
    with running(Cluster(tmp_path, 1, clients=1, flags=[STALE])) as cluster:
        (server,), (client,) = cluster.servers, cluster.clients
        until(lambda: client.dns("s1.node.consul").rr, "an answer")
        server.kill()
        until(lambda: client.dns("s1.node.consul").rr and "contains stale data" in client.log(), "a stale answer")
        assert "DNS lookup failed" not in client.log()
        assert not client.dns("c1.node.consul").rr
        until(lambda: "DNS lookup failed: name=c1.node.consul" in client.log(), "the log line")
