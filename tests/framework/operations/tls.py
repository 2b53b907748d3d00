"""TLS settings for agents, and connections to their TLS ports."""

import contextlib
import socket
import ssl
from collections.abc import Iterator
from pathlib import Path

from discovery.transport.connection_types import RPC, SNAPSHOT, TLS
from discovery.transport.rpc.snapshots import SnapshotRequest
from discovery.wire import go_msgpack, msgpack_rpc
from tests.framework.agents import SERVER_PORT, Agent
from tests.framework.certificates import Ca

VERIFY = "verify_incoming = true verify_outgoing = true verify_server_hostname = true"
HTTPS_PORT = 8501
SERVER_NAME = "server.dc1.consul"
GRPC_TLS_PORT = 8503
REQUESTS = {
    "rpc": (SERVER_PORT, bytes([RPC]) + msgpack_rpc.encode_request(1, "Status.Ping", b"\x80")),
    "snapshot": (SERVER_PORT, bytes([SNAPSHOT]) + go_msgpack.encode(SnapshotRequest(datacenter="dc1"))),
    "https": (HTTPS_PORT, b"GET /v1/status/leader HTTP/1.1\r\nHost: a\r\n\r\n"),
    "grpc": (GRPC_TLS_PORT, b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"),
}
"""Port and request of each protocol that responds."""


def create_auto_encrypt_agents(tmp_path: Path) -> tuple[Agent, Agent]:
    """Return a server that issues certificates, and a client with the same settings, but without a certificate."""
    ca = Ca(tmp_path)
    server_files = files(ca, ca.issue("server", SERVER_NAME))
    server = Agent(tmp_path, "s", "-server", "-bootstrap", f"-hcl={server_files} {VERIFY} auto_encrypt {{ allow_tls = true }}")
    settings = f'ca_file = "{ca.file}" {VERIFY} auto_encrypt {{ tls = true dns_san = ["c.example"] }}'
    client = Agent(tmp_path, "c", f"-retry-join={server.address}", "-https-port=8501", f"-hcl={settings}")
    return server, client


def is_refusal_logged(server: Agent, context: ssl.SSLContext) -> bool:
    """Connect as a service, and assert the rejection. The rate limit of the log may suppress its line."""
    with socket.create_connection((server.address, SERVER_PORT), timeout=10) as plain:
        plain.sendall(b"\x03")
        with context.wrap_socket(plain) as encrypted:
            encrypted.sendall(b"\x04")
            assert encrypted.recv(1) == b""
    return "certificate of a service, expected that of an agent" in server.log()


def trusting_anybody() -> ssl.SSLContext:
    context = ssl.create_default_context()
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    return context


def certificate_of(agent: Agent, port: int) -> bytes:
    """Return what the agent shows on its HTTPS or its server port."""
    with socket.create_connection((agent.address, port), timeout=10) as plain:
        if port == SERVER_PORT:
            plain.sendall(b"\x03")
        with trusting_anybody().wrap_socket(plain) as encrypted:
            return encrypted.getpeercert(binary_form=True) or b""


def files(ca: Ca, pair: tuple[str, str]) -> str:
    return f'ca_file = "{ca.file}" cert_file = "{pair[0]}" key_file = "{pair[1]}"'


@contextlib.contextmanager
def connect(agent: Agent, port: int, context: ssl.SSLContext | None) -> Iterator[socket.socket]:
    with socket.create_connection((agent.address, port), timeout=10) as plain:
        if context is None:
            yield plain
            return
        if port == SERVER_PORT:
            plain.sendall(bytes([TLS]))
        with context.wrap_socket(plain) as encrypted:
            yield encrypted
