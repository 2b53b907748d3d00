"""An idle client agent costs the servers little more than its heartbeats, and still learns of a revoked token in time."""

import signal
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final

import pytest

from discovery.transport.rpc.client import ServerConnection
from tests.agents.performance_budget.counting import count_work
from tests.framework.agents import SERVER_PORT, Agent, BackEnd, Cluster, current_back_end, running
from tests.framework.virtual.agents import current_links, run_virtual_agents
from tests.framework.waiting import until

TOKEN: Final = "11111111-7b3c-4d58-9e21-0c4b8f7a6d13"
ACCESSOR: Final = "22222222-7b3c-4d58-9e21-0c4b8f7a6d13"
RULES: Final = 'service_prefix "" { policy = "read" } node_prefix "" { policy = "read" } agent_prefix "" { policy = "read" }'
ANSWERED_BY_AGENT: Final = f"/v1/agent/self?token={TOKEN}"
TTL_SECONDS: Final = 30
SERVING: Final = ("transport/rpc/server.py", "server/subscriptions/", "server/execution/", "server/access/", "server/endpoints/")

Requests = list[tuple[str, str]]


@pytest.fixture(autouse=True)
def back_end() -> Iterator[BackEnd]:
    """Replace the usual fixture, because these tests count calls and need faults of links."""
    with run_virtual_agents(0) as virtual:
        yield virtual


@pytest.fixture
def requests(monkeypatch: pytest.MonkeyPatch) -> Requests:
    """Record the method and the server of each RPC request."""
    sent: Requests = []
    send = ServerConnection._send_request

    def record(connection: ServerConnection, stream_id: int, number: int, method: str, body: bytes) -> None:
        sent.append((str(method), connection.address.partition(":")[0]))
        send(connection, stream_id, number, method, body)

    monkeypatch.setattr(ServerConnection, "_send_request", record)
    return sent


@contextmanager
def run_cluster(directory: Path, servers: int, acl: str = "", **token: Any) -> Iterator[Cluster]:
    """Start servers, and a client that watches the token `TOKEN` and three services."""
    tokens = 'tokens { initial_management = "root" agent = "root" default = "root" }'
    flags = (f'-hcl=acl {{ enabled = true default_policy = "deny" {acl} {tokens} }}',)
    with running(Cluster(directory, servers, clients=1, flags=flags)) as cluster:
        cluster.leader().http("PUT", "/v1/acl/policy", {"Name": "app", "Rules": RULES})
        fields = {"AccessorID": ACCESSOR, "SecretID": TOKEN, "Policies": [{"Name": "app"}], **token}
        cluster.leader().http("PUT", "/v1/acl/token", fields)
        stay_idle(cluster.clients[0], 10, pause_seconds=1)
        yield cluster


def stay_idle(client: Agent, seconds: int, pause_seconds: int = 30) -> None:
    for _ in range(seconds // pause_seconds):
        for name in ("web", "db", "cache"):
            client.http("GET", f"/v1/health/service/{name}?index=1&wait=1ms&token={TOKEN}")
        current_back_end().sleep(pause_seconds)


def revoke(server: Agent) -> None:
    server.http("DELETE", f"/v1/acl/token/{ACCESSOR}")


def wait_for_rejection(client: Agent, seconds: float) -> None:
    until(lambda: client.status_of("GET", ANSWERED_BY_AGENT)[0] == 403, "the rejection of the token", seconds)


def test_idle_agent_causes_few_requests_and_calls(tmp_path: Path, requests: Requests) -> None:
    minutes = 6
    with run_cluster(tmp_path, 1) as cluster:
        requests.clear()
        with count_work(None) as work:
            stay_idle(cluster.clients[0], 60 * minutes)
        counts = Counter(method for method, _ in requests)
        calls = Counter({name: count for name, count in work.calls.items() if name.startswith(SERVING)})
        assert max(counts["Internal.Permissions"], counts["AgentCommand.Wait"]) <= 2
        # The agent reports its coordinate every 15 to 30 seconds in a pool this small.
        assert counts.total() - counts["Coordinate.Update"] <= 2 * minutes
        assert calls.total() <= 760 * minutes, calls.most_common(20)

        last_uses = cluster.leader().http("GET", "/v1/internal/acl/token-use")["LastUses"]
        assert max(last_uses.values()) - last_uses[ACCESSOR] <= TTL_SECONDS

        revoke(cluster.leader())
        wait_for_rejection(cluster.clients[0], 1)


@pytest.mark.parametrize(
    ("acl", "token"), [('down_policy = "deny"', {}), ("", {"ExpirationTTL": "1h"})], ids=["deny", "expiring token"]
)
def test_token_that_needs_confirmations_gets_one_per_ttl(tmp_path: Path, requests: Requests, acl: str, token: Any) -> None:
    with run_cluster(tmp_path, 1, acl, **token) as cluster:
        requests.clear()
        stay_idle(cluster.clients[0], 3 * TTL_SECONDS)
        assert sum(method == "Internal.Permissions" for method, _ in requests) >= 3


@pytest.mark.parametrize("fault", ["paused", "silent"])
def test_silent_server_delays_a_revocation_by_at_most_a_ttl(tmp_path: Path, requests: Requests, fault: str) -> None:
    """The TTL is shorter than the time after which a connection's keep-alive notices the fault."""
    with run_cluster(tmp_path, 3, 'token_ttl = "2s"') as cluster:
        client = cluster.clients[0]
        address = [address for method, address in requests if method == "Internal.Permissions"][-1]
        failing, other, _ = sorted(cluster.servers, key=lambda server: server.address != address)
        if fault == "paused":
            failing.signal(signal.SIGSTOP)
        else:
            current_links().silence(failing, client, port=SERVER_PORT)
        deadline = current_back_end().now() + 2 + 7
        lost = ("", f"{address}:{SERVER_PORT}") if fault == "paused" else ("",)
        until(lambda: other.http("GET", "/v1/status/leader") not in lost, "a leader that runs", 9)
        revoke(other)
        wait_for_rejection(client, deadline - current_back_end().now())
        failing.signal(signal.SIGCONT)
