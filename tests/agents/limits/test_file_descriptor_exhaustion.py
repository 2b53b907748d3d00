"""A real agent without free file descriptors, and one whose clients leak connections."""

import resource
import select
import socket
import ssl
from collections.abc import Iterator
from contextlib import ExitStack, closing, suppress
from http.client import HTTPConnection, HTTPSConnection
from typing import Any

import msgspec
import pytest

from tests.framework.agents import HTTP_PORT, Agent, fresh_address, run_agent
from tests.framework.certificates import Ca
from tests.framework.waiting import TIMEOUT_SECONDS, until

pytestmark = pytest.mark.processes("memory")
HTTPS_PORT = 8501
LIMIT = 4


@pytest.fixture(scope="module")
def agent(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Agent]:
    directory = tmp_path_factory.mktemp("exhaustion")
    certificate, key = Ca(directory).issue("agent", "localhost")
    settings = f"""
        ports {{ https = {HTTPS_PORT} }}
        tls {{ https {{ cert_file = "{certificate}" key_file = "{key}" }} }}
        limits {{ http_max_conns_per_client = {LIMIT} https_handshake_timeout = "5m" }}"""
    with run_agent(directory, "agent", "-dev", "-enable-script-checks", f"-hcl={settings}") as started:
        yield started


class Clients(ExitStack):
    """Connections from one new address."""

    def __init__(self, agent: Agent, port: int) -> None:
        super().__init__()
        self.target = (agent.address, port)
        self.source = (fresh_address(), 0)

    def connect(self) -> HTTPConnection:
        connection = HTTPConnection(*self.target, TIMEOUT_SECONDS, self.source)
        if self.target[1] == HTTPS_PORT:
            context = ssl._create_unverified_context()
            connection = HTTPSConnection(*self.target, timeout=TIMEOUT_SECONDS, source_address=self.source, context=context)
        connection.connect()
        return self.enter_context(closing(connection))


def call(connection: HTTPConnection, method: str = "GET", path: str = "/v1/status/leader") -> Any:
    connection.request(method, path)
    response = connection.getresponse()
    assert response.status == 200
    return msgspec.json.decode(response.read())


def assert_closed(connection: socket.socket) -> None:
    with suppress(ConnectionResetError):
        assert connection.recv(1) == b""


@pytest.mark.parametrize("port", [HTTP_PORT, HTTPS_PORT])
def test_longest_idle_connection_makes_room_and_blocking_queries_survive(agent: Agent, port: int) -> None:
    agent.put("key", b"old")
    query = f"/v1/kv/key?raw&index={agent.http('GET', '/v1/kv/key')[0]['ModifyIndex']}"
    with Clients(agent, port) as clients, Clients(agent, port) as others:
        call(unrelated := others.connect())
        blocking = clients.connect()
        blocking.request("GET", query)
        leaked, *reused = (clients.connect() for _ in range(LIMIT))
        # The event loop's clock counts milliseconds, so a single request would not always be later.
        for connection in (leaked, *reused * 100):
            call(connection)
        call(new := clients.connect())
        assert_closed(leaked.sock)
        watches = [*reused, new, *(clients.connect() for _ in range(LIMIT))]
        for connection in watches:
            connection.request("GET", query)
        call(clients.connect())
        agent.put("key", b"new")
        assert {connection.getresponse().read() for connection in (blocking, *watches)} == {b"new"}
        call(unrelated)


@pytest.mark.parametrize("port", [HTTP_PORT, HTTPS_PORT])
@pytest.mark.parametrize("count", [LIMIT, 150])
def test_connections_that_never_sent_a_byte_lock_out_no_other(agent: Agent, port: int, count: int) -> None:
    with Clients(agent, port) as clients:
        leaked = [
            clients.enter_context(socket.create_connection(clients.target, TIMEOUT_SECONDS, clients.source)) for _ in range(count)
        ]
        call(clients.connect())
        assert select.select(leaked, [], [], 0)[0] == []


@pytest.mark.parametrize("port", [HTTP_PORT, HTTPS_PORT])
def test_slow_client_keeps_its_new_connections_at_the_limit(agent: Agent, port: int) -> None:
    """A client does not repeat a request that fails on a new connection."""
    with Clients(agent, port) as clients:
        unused = [clients.connect() for _ in range(2 * LIMIT)]
        for connection in reversed(unused):
            call(connection)


def test_checks_keep_their_status_without_file_descriptors(agent: Agent) -> None:
    assert agent.process is not None
    address = f"{agent.address}:{HTTP_PORT}"
    healthy: dict[str, dict[str, object]] = {
        "tcp": {"TCP": address},
        "http": {"HTTP": f"http://{address}/v1/status/leader"},
        "https": {"HTTP": f"https://{agent.address}:{HTTPS_PORT}/v1/status/leader", "TLSSkipVerify": True},
        "script": {"Args": ["true"]},
    }
    checks = healthy | {
        "name": {"TCP": "localhost:1"},
        "port-name": {"TCP": f"{agent.address}:http"},
        "tls": {"TCP": address, "TCPUseTLS": True},
        "udp": {"UDP": address},
        "grpc": {"GRPC": address},
        "h2ping": {"H2PING": address, "H2PingUseTLS": False},
        "docker": {"DockerContainerID": "a", "Args": ["true"]},
        "os-service": {"OSService": "a"},
    }
    for name, check in checks.items():
        # The first run loads the check's libraries.
        for check_id in (f"first-{name}", name):
            definition = {"Name": check_id, "Interval": "100000h", "Status": "passing", **check}
            agent.http("PUT", "/v1/agent/check/register", definition)
        agent.http("PUT", f"/v1/agent/check/run/first-{name}", timeout=60)
    with Clients(agent, HTTP_PORT) as clients:
        call(connection := clients.connect())
        limits = resource.prlimit(agent.process.pid, resource.RLIMIT_NOFILE)
        resource.prlimit(agent.process.pid, resource.RLIMIT_NOFILE, (3, limits[1]))
        try:
            # The listener must also survive a connection that it cannot accept.
            clients.connect()
            for name in checks:
                run = call(connection, "PUT", f"/v1/agent/check/run/{name}")
                assert run["Published"] == "passing", run
                assert "too many open files" in run["Output"].lower(), run
        finally:
            resource.prlimit(agent.process.pid, resource.RLIMIT_NOFILE, limits)
    for name in checks:
        run = agent.http("PUT", f"/v1/agent/check/run/{name}", timeout=60)
        assert run["Published"] == ("passing" if name in healthy else "critical"), run
    until(lambda: "check could not start" in agent.log(), "the warning")
