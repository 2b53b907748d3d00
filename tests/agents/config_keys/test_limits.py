"""Keys of the section `limits`, as a client notices them."""

import base64
import contextlib
import socket
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.framework.agents import HTTP_PORT, SERVER_PORT, Agent, Cluster, current_back_end, fresh_address, run_agent, running
from tests.framework.certificates import Ca
from tests.framework.waiting import until

HTTPS_PORT, GRPC_PORT = 8501, 8502
KIB = 1024
LIMITS = f"""
limits {{
  http_max_conns_per_client = 6
  grpc_max_conns_per_client = 2
  rpc_max_conns_per_client = 3
  https_handshake_timeout = "9s"
  rpc_handshake_timeout = "8s"
  kv_max_value_size = {600 * KIB}
  txn_max_req_len = {900 * KIB}
}}
"""


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Agent]:
    directory = tmp_path_factory.mktemp("limits")
    tls = 'tls {{ https {{ cert_file = "{}" key_file = "{}" }} }}'.format(*Ca(directory).issue("s1", "localhost"))
    ports = (f"-https-port={HTTPS_PORT}", f"-grpc-port={GRPC_PORT}")
    with run_agent(directory, "s1", "-dev", *ports, f"-hcl={LIMITS} {tls}") as started:
        yield started


@pytest.mark.parametrize(
    ("port", "limit"),
    [
        pytest.param(HTTP_PORT, 6, marks=pytest.mark.effect_of("limits.http_max_conns_per_client")),
        pytest.param(GRPC_PORT, 2, marks=pytest.mark.effect_of("limits.grpc_max_conns_per_client")),
        pytest.param(SERVER_PORT, 3, marks=pytest.mark.effect_of("limits.rpc_max_conns_per_client")),
    ],
)
def test_connection_above_the_limit_is_refused(server: Agent, port: int, limit: int) -> None:
    def is_last_refused() -> bool:
        target, source = (server.address, port), (fresh_address(), 0)
        with contextlib.ExitStack() as stack:
            # The timeout is shorter than that of the handshake, after which the agent would close any connection.
            *others, last = [stack.enter_context(socket.create_connection(target, 4, source)) for _ in range(limit + 1)]
            if port == HTTP_PORT:
                # An idle connection would make room for the last one.
                for other in others:
                    other.sendall(b"GET /")
                last.sendall(b"GET /v1/status/leader HTTP/1.1\r\nHost: localhost\r\n\r\n")
            return last.recv(12) == (b"HTTP/1.1 429" if port == HTTP_PORT else b"")

    # On a slow machine, the server port may close the first connection instead, because it has been silent for a second.
    until(is_last_refused, "the rejection of the last connection")


@pytest.mark.parametrize(
    ("port", "seconds"),
    [
        pytest.param(HTTPS_PORT, 9, marks=pytest.mark.effect_of("limits.https_handshake_timeout")),
        pytest.param(SERVER_PORT, 8, marks=pytest.mark.effect_of("limits.rpc_handshake_timeout")),
    ],
)
def test_silent_connection_ends_after_the_handshake_timeout(server: Agent, port: int, seconds: int) -> None:
    started = current_back_end().now()
    with socket.create_connection((server.address, port), 30) as connection, contextlib.suppress(ConnectionResetError):
        assert connection.recv(1) == b""
    assert current_back_end().now() - started > seconds - 0.1


@pytest.mark.effect_of("limits.kv_max_value_size")
def test_value_may_have_the_configured_size(server: Agent) -> None:
    assert [server.status_of("PUT", "/v1/kv/a", bytes(size))[0] for size in (600 * KIB, 600 * KIB + 1)] == [200, 413]


@pytest.mark.effect_of("limits.txn_max_req_len")
def test_transaction_may_have_the_configured_size(server: Agent) -> None:
    operation = {"KV": {"Verb": "set", "Key": "a", "Value": base64.b64encode(bytes(300 * KIB)).decode()}}
    assert server.status_of("PUT", "/v1/txn", [operation] * 2)[0] == 200


@pytest.mark.effect_of("limits.rpc_rate", "limits.rpc_max_burst")
def test_client_agent_refuses_calls_above_its_rate(tmp_path: Path) -> None:
    file = tmp_path / "limits.hcl"
    # Consul starts with these values as if they were not set.
    file.write_text('limits { rpc_rate = 0 rpc_max_burst = 0 rpc_handshake_timeout = "0s" rpc_max_conns_per_client = 0 }')
    with running(Cluster(tmp_path, 1, clients=1, flags=[f"-config-file={file}"])) as cluster:
        (client,) = cluster.clients
        assert "limits.rpc_rate has no effect" in client.log()
        file.write_text("limits { rpc_rate = 0.001 rpc_max_burst = 3 }")
        client.http("PUT", "/v1/agent/reload")
        assert [client.status_of("GET", "/v1/kv/a")[0] for _ in range(4)][-1] == 429
        assert client.status_of("GET", "/v1/catalog/nodes")[0] == 429


@pytest.mark.effect_of("limits.request_limits.read_rate")
def test_server_refuses_reads_above_its_rate(tmp_path: Path) -> None:
    file = tmp_path / "limits.hcl"
    file.write_text("")
    with run_agent(tmp_path, "s1", "-dev", f"-config-file={file}") as server:
        file.write_text('limits { request_limits { mode = "enforcing" read_rate = 0.001 } }')
        server.http("PUT", "/v1/agent/reload")
        assert [server.status_of("GET", "/v1/kv/a")[0] for _ in range(3)][-1] == 429
        assert server.put("a", b"1")


@pytest.mark.effect_of("limits.client_request_rate")
def test_requests_of_a_fast_client_wait(tmp_path: Path) -> None:
    with run_agent(tmp_path, "s1", "-dev", "-hcl=limits { client_request_rate = 5 }") as server:
        started = current_back_end().now()
        assert all(server.put("a", b"1") for _ in range(21))
        assert current_back_end().now() - started > 2.5
