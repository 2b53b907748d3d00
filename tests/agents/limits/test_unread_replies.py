"""Clients of the server port that request long lists and never read them need a limited amount of real memory."""

import asyncio
import re
import socket
from contextlib import ExitStack
from pathlib import Path

import pytest

from discovery.model.rpc.requests import KeyRequest
from discovery.transport.connection_types import RPC_MULTIPLEXED
from discovery.wire import go_msgpack, msgpack_rpc, yamux
from tests.framework.agents import SERVER_PORT, Agent, Cluster, running
from tests.framework.waiting import until
from tests.framework.workloads.bulk_writes import write_many

pytestmark = pytest.mark.processes("memory")

KEYS = 50_000
STREAMS = 250
CONNECTIONS = 4
PROMETHEUS = '-hcl=telemetry { prometheus_retention_time = "1h" }'


def encode_listings() -> bytes:
    """Return the start of a connection that lists all keys on each of its streams."""
    session = yamux.Session(client=True)
    request = go_msgpack.encode(KeyRequest(datacenter="dc1", key="many/"))
    for _ in range(STREAMS):
        session.send(session.open_stream(), msgpack_rpc.encode_request(1, "KVS.List", request))
    return bytes([RPC_MULTIPLEXED]) + session.data_to_send()


def count_reads(server: Agent) -> float:
    found = re.search(rb"^consul_rpc_query (\S+)$", server.http("GET", "/v1/agent/metrics?format=prometheus"), re.MULTILINE)
    assert found is not None
    return float(found[1])


@pytest.mark.long
def test_unread_lists_need_limited_memory(tmp_path: Path) -> None:
    """All these lists together would need 400 MB before they are encoded."""
    with running(Cluster(tmp_path, 1, flags=[PROMETHEUS])) as cluster, ExitStack() as stack:
        (server,) = cluster.servers
        asyncio.run(write_many(server.address, KEYS))
        before = server.read_peak_megabytes()
        connections = [stack.enter_context(socket.create_connection((server.address, SERVER_PORT))) for _ in range(CONNECTIONS)]
        for connection in connections:
            connection.sendall(encode_listings())
        until(lambda: count_reads(server) >= STREAMS * CONNECTIONS, "the start of all reads")
        # This read waits for all earlier ones that the server is willing to start, and then for the memory of a stalled one.
        assert len(server.http("GET", "/v1/kv/many/?keys", timeout=120)) == KEYS
        assert server.read_peak_megabytes() - before < 128


@pytest.mark.long
def test_unread_forwarded_lists_close_their_connection(tmp_path: Path) -> None:
    """A follower has its own copy of each reply. All of them together would need 1 GB."""
    with running(Cluster(tmp_path, 2)) as cluster:
        (follower,) = cluster.followers()
        for number in range(200):
            follower.put(f"many/{number}", bytes(20_000))
        before = follower.read_peak_megabytes()
        with socket.create_connection((follower.address, SERVER_PORT)) as connection:
            connection.sendall(encode_listings())
            until(lambda: "closing connection" in follower.log(), "the end of the connection")
        assert follower.read_peak_megabytes() - before < 512
