"""Requests for ranged keys at servers that learn of the range only when they replay their logs."""

import asyncio
import base64
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from types import ModuleType
from typing import Final

import pytest

from discovery.base.errors import Moved, RemoteError
from discovery.http.response.errors import error_reply
from discovery.server import features
from discovery.tasks import load_module
from tests.framework.agents import Agent, background
from tests.framework.features.ranges import SETTLE_SECONDS, RangeCluster, kill_with_range_processes, run_ranges
from tests.framework.waiting import until

_VALUE: Final = base64.b64encode(b"kept").decode()
REQUESTS: Final = (
    ("GET", "/v1/kv/r/key?raw", None, "kept"),
    ("GET", "/v1/kv/r/key?raw&consistent", None, "kept"),
    ("GET", "/v1/kv/r/key?raw&index=1", None, "kept"),
    ("GET", "/v1/kv/r/?recurse", None, _VALUE),
    ("GET", "/v1/kv/?keys", None, "r/key"),
    ("PUT", "/v1/kv/r/other", b"", "true"),
    ("DELETE", "/v1/kv/r/tree/?recurse", None, "true"),
    ("PUT", "/v1/txn", [{"KV": {"Verb": "get", "Key": "r/key"}}], _VALUE),
    ("PUT", "/v1/txn", [{"KV": {"Verb": "set", "Key": "r/txn"}}], "r/txn"),
    ("GET", "/v1/internal/ui/kv-search?q=kept", None, "r/key"),
    ("GET", "/v1/internal/ui/locks", None, "r/key"),
)
"""Method, path, body, and a part of the response."""


def send(agent: Agent, method: str, path: str, body: object, expected: str) -> str:
    """Return what is wrong with the response, or an empty text."""
    status, _, data = agent.status_of(method, path, body, timeout=2 * SETTLE_SECONDS)
    return "" if status == 200 and expected in data.decode() else f"{agent.name}: {method} {path}: {status} {data!r}"


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[RangeCluster]:
    """Return a cluster with a locked key in a range, all of whose servers were killed."""
    flags = [f'-hcl=performance {{ rpc_hold_timeout = "{SETTLE_SECONDS}s" }}']
    with run_ranges(RangeCluster(tmp_path, flags=flags), "r/") as cluster:
        agent = cluster.servers[0]
        agent.http("PUT", "/v1/catalog/register", {"Node": "external", "Address": "192.0.2.1"})
        session = agent.http("PUT", "/v1/session/create", {"Node": "external", "NodeChecks": []})["ID"]
        assert agent.put(f"r/key?acquire={session}", b"kept")
        for server in cluster.servers:
            kill_with_range_processes(server)
        yield cluster


async def load_slowly(name: str) -> ModuleType:
    """Import as a real process does, which needs longer for the router than for the replay of a short log."""
    await asyncio.sleep(0.3 if "ranges" in name else 0)
    return await load_module(name)


@pytest.mark.usefixtures("both_back_ends")
def test_requests_during_a_restart_wait_for_the_range(cluster: RangeCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(features, "load_module", load_slowly)
    with background(len(REQUESTS) * 2) as pool:
        sent = []
        # One of these two becomes the leader, which takes longer than to send the requests.
        for server in cluster.servers[:2]:
            until(partial(server.start().exchange, "GET", "/v1/status/leader"), "the HTTP port", SETTLE_SECONDS)
            sent += [pool.submit(send, server, *request) for request in REQUESTS]
        assert [each.result() for each in sent if each.result()] == []


def test_keys_that_move_get_a_status_that_clients_repeat() -> None:
    for error in (Moved("moved"), RemoteError("moved", status=Moved.status)):
        reply = error_reply(error, with_meta=False)
        assert (reply.status, reply.body) == (500, b"No cluster leader (its keys are moving to another Raft group; try again)")
