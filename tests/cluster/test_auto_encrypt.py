"""Client agents that receive their certificates from the servers."""

import re
import socket
import ssl
from pathlib import Path

from tests.transport.certificates import Authority

from .agents import SERVER_PORT, Agent, until
from .test_tls_agents import SERVER_NAME, certificate_of, files

HTTPS_PORT = 8501
VERIFY = "verify_incoming = true verify_outgoing = true verify_server_hostname = true"


def create_agents(tmp_path: Path) -> tuple[Agent, Agent]:
    """Return a server that issues certificates, and a client with the same settings, but without a certificate."""
    authority = Authority(tmp_path)
    server_files = files(authority, authority.issue("server", SERVER_NAME))
    server = Agent(tmp_path, "s", "-server", "-bootstrap", f"-hcl={server_files} {VERIFY} auto_encrypt {{ allow_tls = true }}")
    settings = f'ca_file = "{authority.file}" {VERIFY} auto_encrypt {{ tls = true dns_san = ["c.example"] }}'
    client = Agent(tmp_path, "c", f"-retry-join={server.address}", "-https-port=8501", f"-hcl={settings}")
    return server, client


def is_refusal_logged(server: Agent, context: ssl.SSLContext) -> bool:
    """Connect as a service, and assert the refusal. The rate limit of the log may suppress its line."""
    with socket.create_connection((server.address, SERVER_PORT), timeout=10) as plain:
        plain.sendall(b"\x03")
        with context.wrap_socket(plain) as encrypted:
            encrypted.sendall(b"\x04")
            assert encrypted.recv(1) == b""
    return "certificate of a service, expected that of an agent" in server.log()


def test_client_agent_gets_a_certificate_that_services_cannot_replace(tmp_path: Path) -> None:
    server, client = create_agents(tmp_path)
    try:
        server.start()
        client.start().ready()
        assert client.put("a", b"1")
        first = certificate_of(client, HTTPS_PORT)
        assert b"c.example" in first
        assert b"/agent/client/dc/dc1/id/c" in first
        until(lambda: re.search("certificate is valid: file=auto_encrypt .* days_left=2\n", client.log()), "the days in the log")
        until(lambda: "auto_encrypt" in str(client.http("GET", "/v1/agent/metrics")["Gauges"]), "the metric")

        leaf = client.http("GET", "/v1/agent/connect/ca/leaf/web")
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
        pem = tmp_path / "leaf.pem"
        pem.write_text(leaf["CertPEM"] + leaf["PrivateKeyPEM"])
        context.load_cert_chain(pem)
        until(lambda: is_refusal_logged(server, context), "the reason in the log")
        assert not re.search("PRIVATE KEY", server.log() + client.log())
        assert "internal error" not in server.log()
    finally:
        client.kill()
        server.kill()
