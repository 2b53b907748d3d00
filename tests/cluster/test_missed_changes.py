"""Watchers notice every change, and wait while there is none: with a lost cluster, a lost server, and new permissions."""

import json
import shutil
from collections.abc import Iterator
from concurrent.futures import Executor, Future
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import pytest

from .agents import SEEDS, Agent, BackEnd, Cluster, background, current_back_end, running, until
from .virtual_agents import current_links, run_virtual_agents

MODES = ("", "&stale", "&cached")


@pytest.fixture(params=SEEDS, ids="seed{}".format, autouse=True)
def back_end(request: pytest.FixtureRequest) -> Iterator[BackEnd]:
    """Replace the usual fixture, because real processes have no faults of links."""
    with run_virtual_agents(request.param) as virtual:
        yield virtual


class Result(NamedTuple):
    version: int
    value: Any


Query = tuple[Agent, str]


def read(query: Query, index: int = 0) -> Result:
    agent, path = query
    _, headers, body = agent.exchange("GET", f"{path}&index={index}&wait=10m", timeout=60)
    return Result(int(headers["X-Consul-Index"]), json.loads(body))


def start_waiting(pool: Executor, indexes: dict[Query, int], seconds: float = 4) -> list[Future[Result]]:
    """Start blocking queries, and check that none of them returns within `seconds`."""
    waiting = [pool.submit(read, query, index) for query, index in indexes.items()]
    current_back_end().sleep(seconds)
    assert not [(agent.name, path) for (agent, path), each in zip(indexes, waiting, strict=True) if each.done()]
    return waiting


def register(agent: Agent, node: str, token: str = "") -> None:
    agent.http("PUT", f"/v1/catalog/register?token={token}", {"Node": node, "Address": "10.0.0.1", "Service": {"Service": "web"}})


# --- Indexes that a server has not reached ---


@pytest.mark.parametrize("delay", [0.2, 4])
def test_index_of_a_lost_cluster_is_answered_with_the_next_change(tmp_path: Path, delay: float) -> None:
    """With the short delay, the change comes while the client agent still waits for its view or its cache to catch up."""
    with running(Cluster(tmp_path, 2, clients=1)) as cluster, background() as pool:
        register(cluster.leader(), "a")
        until(lambda: read((cluster.followers()[0], "/v1/catalog/service/web?stale")).value, "the follower to have the instance")
        paths = [f"/v1/{kind}/service/web?{mode}" for kind in ("health", "catalog") for mode in MODES]
        waiting = start_waiting(pool, {(agent, path): 10**6 for agent in cluster.agents for path in paths}, delay)
        register(cluster.leader(), "b")
        assert {len(each.result().value) for each in waiting} == {2}


def test_cache_drops_the_data_of_a_lost_cluster(tmp_path: Path, back_end: BackEnd) -> None:
    with running(Cluster(tmp_path, 1, clients=1)) as cluster:
        (server,), (client,) = cluster.servers, cluster.clients
        for number in range(50):
            register(server, f"n{number}")
        query = client, "/v1/catalog/service/web?cached"
        assert len(read(query).value) == 50
        server.kill()
        back_end.sleep(15)
        shutil.rmtree(server.data_dir / "raft")
        server.start()
        until(lambda: not read(query).value, "the empty catalog", 40)


def test_lagging_follower_returns_no_older_result(tmp_path: Path) -> None:
    with running(Cluster(tmp_path, 3)) as cluster, background() as pool:
        leader, follower = cluster.leader(), cluster.followers()[0]
        register(leader, "a")
        path = "/v1/catalog/service/web?stale"
        until(lambda: read((follower, path)).value, "the first instance")
        current_links().delay(leader, follower, 0.4, both_ways=False)
        for node in "bcd":
            register(leader, node)
            current_back_end().sleep(0.05)
        (waiting,) = start_waiting(pool, {(follower, path): read((leader, path)).version})
        register(leader, "e")
        assert len(waiting.result().value) == 5
