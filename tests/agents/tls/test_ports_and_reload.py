"""TLS of running agents: what each port asks for, and what a reload changes."""

import http.client
import re
import socket
import ssl
import urllib.error
from contextlib import closing
from pathlib import Path

import pytest

from discovery.cli.commands.tls import TLS
from discovery.cli.init.command import INIT
from tests.framework.agents import HTTP_PORT, SERVER_PORT, Agent, fresh_address
from tests.framework.certificates import Ca
from tests.framework.operations.tls import HTTPS_PORT, SERVER_NAME, certificate_of, files, trusting_anybody
from tests.framework.waiting import until


def test_https_without_certificate_fails_every_request(tmp_path: Path) -> None:
    agent = Agent(tmp_path, "bare", "-dev", "-https-port=8501", "-hcl=ports { http = -1 }").start()
    try:

        def plain_answer() -> bytes:
            with socket.create_connection((agent.address, HTTPS_PORT), timeout=10) as plain:
                plain.sendall(b"GET /v1/status/leader HTTP/1.1\r\nHost: a\r\n\r\n")
                return plain.makefile("rb").read()

        answer = until(plain_answer, "the HTTPS port to listen")
        assert answer == b"HTTP/1.0 400 Bad Request\r\n\r\nClient sent an HTTP request to an HTTPS server.\n"
        with pytest.raises(ssl.SSLError):
            certificate_of(agent, HTTPS_PORT)
        until(lambda: "this agent has no certificate; set cert_file and key_file" in agent.log(), "a log line with the reason")
        assert "cipher suite" not in agent.log()
        with pytest.raises(ConnectionRefusedError):
            socket.create_connection((agent.address, HTTP_PORT))
    finally:
        agent.kill()


def test_a_reload_renews_all_certificates_or_none(tmp_path: Path) -> None:
    ca = Ca(tmp_path)
    rpc, https = ca.issue("rpc", SERVER_NAME), ca.issue("https", SERVER_NAME)
    settings = f"tls {{ internal_rpc {{ {files(ca, rpc)} }} https {{ {files(ca, https)} }} }}"
    agent = Agent(tmp_path, "renewing", "-dev", "-https-port=8501", f"-hcl={settings}").start().ready()
    ports = (SERVER_PORT, HTTPS_PORT)
    try:
        first = [certificate_of(agent, port) for port in ports]
        assert first[0] != first[1]
        connection = http.client.HTTPSConnection(agent.address, HTTPS_PORT, context=trusting_anybody(), timeout=10)
        connection.request("GET", "/v1/status/leader")
        assert connection.getresponse().read()
        before = connection.sock

        key = Path(https[1]).read_bytes()
        ca.issue("rpc", SERVER_NAME)
        Path(https[1]).write_bytes(Path(rpc[1]).read_bytes())
        with pytest.raises(urllib.error.HTTPError) as refused:
            agent.http("PUT", "/v1/agent/reload")
        assert "the key does not belong to the certificate" in refused.value.read().decode()
        assert [certificate_of(agent, port) for port in ports] == first

        Path(https[1]).write_bytes(key)
        ca.issue("https", SERVER_NAME)
        agent.http("PUT", "/v1/agent/reload")
        renewed = [certificate_of(agent, port) for port in ports]
        assert not set(renewed) & set(first)

        connection.request("GET", "/v1/status/leader")
        assert connection.getresponse().read()
        assert connection.sock is before, "an open connection must survive a reload"
        connection.close()
    finally:
        agent.kill()


def test_settings_of_internal_rpc_protect_the_server_port_in_both_directions(tmp_path: Path) -> None:
    ca = Ca(tmp_path)
    server_files = files(ca, ca.issue("server", SERVER_NAME))
    client_files = files(ca, ca.issue("client", "client.dc1.consul"))
    verify = "verify_incoming = true verify_outgoing = true verify_server_hostname = true"
    server = Agent(
        tmp_path, "s", "-server", "-bootstrap", f"-hcl=tls {{ defaults {{ {server_files} }} internal_rpc {{ {verify} }} }}"
    )
    client = Agent(tmp_path, "c", f"-retry-join={server.address}", f"-hcl=tls {{ internal_rpc {{ {client_files} {verify} }} }}")
    bare = Agent(tmp_path, "bare", f"-retry-join={server.address}", '-hcl=performance { rpc_hold_timeout = "100ms" }')
    try:
        for agent in (server, client, bare):
            agent.start()
        client.ready()
        assert "TLS-Outgoing: true, TLS-Incoming: true" in client.log()
        until(lambda: len(bare.http("GET", "/v1/agent/members")) == 3, "the agent without TLS to find the server")
        assert bare.status_of("GET", "/v1/kv/a")[0] == 500
        with socket.create_connection((server.address, SERVER_PORT), timeout=10) as plain:
            plain.sendall(b"\x04")
            assert plain.recv(1) == b""
        until(lambda: "without TLS, which is required" in server.log(), "the reason in the log")
    finally:
        for agent in (server, client, bare):
            agent.kill()


def test_agent_uses_a_renewed_certificate_without_a_restart(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    address = fresh_address()
    assert INIT([f"-config-dir={tmp_path}/{address}", address]) == 0
    files = tmp_path / address
    settings = f'-hcl=acl {{ enabled = false }} backup {{ directory = "{tmp_path}/backups" }}'
    agent = Agent(tmp_path, "server", f"-config-dir={files}", settings, address=address).start().ready()
    try:

        def days_left() -> dict[str, float]:
            gauges = agent.http("GET", "/v1/agent/metrics")["Gauges"]
            found = [gauge for gauge in gauges if gauge["Name"].endswith("tls.certificate.days_left")]
            return {Path(gauge["Labels"]["file"]).name: gauge["Value"] for gauge in found}

        first = [certificate_of(agent, port) for port in (SERVER_PORT, HTTPS_PORT)]
        until(lambda: set(days_left()) == {"ca.pem", "agent.pem"}, "the metric for each certificate")
        assert 364 < days_left()["agent.pem"] < 365
        assert 1824 < days_left()["ca.pem"] < 1825

        assert TLS(["cert", "renew", "-days=1"]) == 0
        until(lambda: days_left()["agent.pem"] < 1, "the agent to use the new certificate")
        assert not {certificate_of(agent, port) for port in (SERVER_PORT, HTTPS_PORT)} & set(first)

        renewed = (files / "tls/agent.pem").read_bytes()
        (files / "tls/agent.pem").write_bytes(b"damaged")
        until(lambda: "changed certificates cannot be used" in agent.log(), "an error about the corrupt file")
        assert certificate_of(agent, SERVER_PORT) == ssl.PEM_cert_to_DER_cert(renewed.decode())
    finally:
        agent.kill()


def test_prometheus_learns_when_its_own_certificate_expires(tmp_path: Path) -> None:
    ca = Ca(tmp_path)
    settings = files(ca, ca.issue("agent", SERVER_NAME))
    settings += ' tls { https { verify_incoming = true } } telemetry { prometheus_retention_time = "1m" }'
    agent = Agent(tmp_path, "s", "-server", "-bootstrap", f"-https-port={HTTPS_PORT}", f"-hcl={settings}").start().ready()
    path, pattern = "/v1/agent/metrics?format=prometheus", rb"(?m)^consul_caller_tls_certificate_days_left{file=.+} (.+)$"
    try:
        for days in (20, 300):
            context = trusting_anybody()
            context.load_cert_chain(*ca.issue("prometheus", days=days))
            with closing(http.client.HTTPSConnection(agent.address, HTTPS_PORT, context=context, timeout=30)) as connection:
                connection.request("GET", path)
                assert [round(float(value)) for value in re.findall(pattern, connection.getresponse().read())] == [days]
        assert not re.search(pattern, agent.exchange("GET", path)[2])
    finally:
        agent.kill()
