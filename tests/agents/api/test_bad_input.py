"""Invalid configuration, requests and packets: the error is clear, the agent keeps running, and no data is lost."""

import errno
import os
import socket
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest
from msgpack import packb

from tests.framework.agents import DNS_PORT, HTTP_PORT, SERF_PORT, SERVER_PORT, Agent, background
from tests.framework.waiting import until

DEEPLY_NESTED_ENTRY = b'{"Kind":"proxy-defaults","Name":"global","Config":' + b'{"a":' * 500 + b"1" + b"}" * 502
RAFT = "-hcl=performance { raft_multiplier = 1 }"


@pytest.fixture
def agent(tmp_path: Path) -> Iterator[Agent]:
    started = Agent(tmp_path, "n1", "-server", "-bootstrap", RAFT).start()
    try:
        yield started.ready()
    finally:
        started.kill()


def start_error(agent: Agent) -> str:
    """Start an agent that must fail, and return the last line of its error output."""
    result = subprocess.run(agent.command(), capture_output=True, text=True, timeout=60)
    assert result.returncode == 1
    return result.stderr.splitlines()[-1]


def test_data_directory_in_use_is_refused(agent: Agent, tmp_path: Path) -> None:
    second = Agent(tmp_path, "n1", "-server", "-bootstrap")
    assert f"data_dir {agent.data_dir} is in use by another running agent" in start_error(second)
    assert agent.put("still", b"1")


def test_port_in_use_is_named_in_error(agent: Agent, tmp_path: Path) -> None:
    second = Agent(tmp_path, "n2", "-server", "-bootstrap", address=agent.address)
    error = start_error(second)
    assert f"can't open RPC on {agent.address}:{SERVER_PORT}: Address already in use" in error
    assert "discovery doctor" in error


def test_data_directory_of_another_node_is_refused(agent: Agent, tmp_path: Path) -> None:
    node_id = (agent.data_dir / "node-id").read_text()
    agent.kill()
    other = "11111111-1111-1111-1111-111111111111"
    other_agent = Agent(tmp_path, "n1", "-server", "-bootstrap", f"-node-id={other}")
    assert f"belongs to node {node_id}, not to the configured node_id {other}" in start_error(other_agent)


@pytest.mark.parametrize(
    ("text", "error"),
    [
        ("servr = true", "invalid config key servr ({file}:1:1; nearest known key: server)"),
        ('server = "maybe"', "'server' expected type 'bool'"),
        ("server = true\nServer = false", "'Server' is set twice"),
        ("server = ", "{file}:1"),
    ],
)
def test_invalid_config_file_is_refused_with_position(tmp_path: Path, text: str, error: str) -> None:
    file = tmp_path / "bad.hcl"
    file.write_text(text)
    agent = Agent(tmp_path, "n1", f"-config-file={file}")
    result = subprocess.run(agent.command(), capture_output=True, text=True, timeout=60)
    assert result.returncode == 1
    assert error.format(file=file) in result.stdout + result.stderr


@pytest.mark.parametrize(
    ("method", "path", "body", "status", "text"),
    [
        ("PUT", "/v1/agent/service/register", b"{bad", 400, b"Request decode failed: invalid character"),
        ("PUT", "/v1/kv/big", bytes(600_000), 413, b"too large"),
        ("PUT", "/v1/config", DEEPLY_NESTED_ENTRY, 400, b"exceeded max depth"),
        ("GET", "/v1/nothing", None, 404, b""),
        ("PUT", "/v1/catalog/nodes", b"", 405, b"method PUT not allowed"),
    ],
)
def test_invalid_requests_get_correct_status(
    agent: Agent, method: str, path: str, body: bytes | None, status: int, text: bytes
) -> None:
    found, headers, data = agent.status_of(method, path, body)
    assert (found, text in data) == (status, True)
    if status == 405:
        assert headers["Allow"] == "OPTIONS,GET"


def test_agent_survives_garbage_on_every_port(agent: Agent) -> None:
    agent.put("stored", b"1")
    for _ in range(20):
        for port in (DNS_PORT, SERVER_PORT, SERF_PORT, HTTP_PORT):
            send_stream(agent.address, port, os.urandom(4000))
        for port in (DNS_PORT, SERF_PORT):
            send_packet(agent.address, port, os.urandom(1200))
    assert agent.get("stored") == b"1"
    assert agent.put("more", b"1")
    until(lambda: agent.dns("n1.node.consul").rr, "DNS to respond")
    log = agent.log()
    assert "Traceback" not in log
    assert "bad packet" in log
    assert "rejected connection" in log


def exchange(agent: Agent, port: int, data: bytes) -> bytes:
    """Send `data`, and return the start of the response."""
    with socket.create_connection((agent.address, port), timeout=60) as connection:
        connection.sendall(data)
        return connection.recv(65536)


@pytest.mark.processes("memory")
def test_messages_that_expand_are_refused(agent: Agent) -> None:
    header = b"\x00" + packb({"Seq": 1, "ServiceMethod": "Status.Bootstrap"}) + b"\x81" + packb("Servers")
    many_maps = b"\xdd" + (8_388_000).to_bytes(4, "big") + b"\x80" * 8_388_000
    before = agent.read_peak_megabytes()
    for value in (many_maps, b"\x91" * 986 + b"\x80"):
        assert b"codec.decoder" in exchange(agent, SERVER_PORT, header + value)
    codes = sum((65 + number if number else 256) << 9 * number for number in range(8)).to_bytes(9, "little")
    send_stream(agent.address, SERF_PORT, b"\x09" + packb({"Algo": 0, "Buf": codes * 466_000}))
    assert agent.put("after", b"1")
    assert agent.read_peak_megabytes() - before < 100


def test_foreign_and_ambiguous_http_requests_leave_no_trace(agent: Agent) -> None:
    for request, status in (
        (b"PUT /v1/kv/a HTTP/1.1\r\nHost: localhost\r\nOrigin: http://evil.example\r\n\r\n", b"403"),
        (b"PUT /v1/kv/a HTTP/1.1\r\nHost: a\nTransfer-Encoding: chunked\r\nContent-Length: 1\r\n\r\n0", b"400"),
        (b"GET /v1/kv/a?token=marker x HTTP/1.1\r\nHost: a\r\n\r\n", b"400"),
    ):
        assert exchange(agent, HTTP_PORT, request).split()[1] == status
    assert agent.get("a") is None
    until(lambda: agent.log().count("invalid HTTP request") == 2, "the log lines")
    assert "marker" not in agent.log()


def test_silent_connections_are_closed(agent: Agent) -> None:
    starts = ((HTTP_PORT, b"GET /v1/kv/a HT"), (SERVER_PORT, b""), (SERVER_PORT, b"\x00"), (SERVER_PORT, b"\xd1"))
    with background(len(starts)) as pool:
        responses = list(pool.map(lambda start: exchange(agent, *start)[:12], starts))
    assert responses == [b"HTTP/1.1 408", b"", b"", b""]


def send_stream(host: str, port: int, data: bytes) -> None:
    """Send `data`, and wait until the agent has closed the connection. It may do so before it has received everything."""
    with socket.create_connection((host, port), timeout=10) as connection:
        try:
            connection.sendall(data)
            connection.shutdown(socket.SHUT_WR)
            while connection.recv(65536):
                pass
        except OSError as error:
            if error.errno not in (errno.ECONNRESET, errno.EPIPE, errno.ENOTCONN):
                raise


def send_packet(host: str, port: int, data: bytes) -> None:
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sender:
        sender.sendto(data, (host, port))


def test_server_recovers_from_empty_state_files(tmp_path: Path) -> None:
    pid_file = tmp_path / "agent.pid"
    server = Agent(tmp_path, "n1", "-server", "-bootstrap", RAFT, "-encrypt=a2tra2tra2tra2tra2traw==", f"-pid-file={pid_file}")
    try:
        assert server.start().ready().put("key", b"value")
        server.kill()
        names = ("node-id", "format-version", "serf/local.keyring", "serf/remote.keyring")
        contents = {name: (server.data_dir / name).read_bytes() for name in names}
        for file in (pid_file, *(server.data_dir / name for name in names)):
            file.write_bytes(b"")
        server.start().ready().wait_for_value("key", b"value")
        assert {name: (server.data_dir / name).read_bytes() for name in names} == contents
        until(pid_file.read_text, "the process ID")
    finally:
        server.kill()


def test_check_with_invalid_host_name_becomes_critical(agent: Agent) -> None:
    check = {"TCP": "db..example.test:80", "Interval": "1s", "Status": "passing"}
    agent.http("PUT", "/v1/agent/service/register", {"Name": "x", "Check": check})
    until(lambda: any(each["Output"] for each in agent.http("GET", "/v1/health/state/critical")), "a reason in the catalog")
