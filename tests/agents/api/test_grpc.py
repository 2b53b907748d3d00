"""The gRPC ports of a running agent, with the client of the gRPC project."""

import socket
from collections.abc import Iterator
from pathlib import Path

import grpc
import pytest

from tests.framework.agents import Agent
from tests.framework.certificates import Ca
from tests.framework.operations.grpc_calls import NO_PROXY, is_serving
from tests.framework.operations.tls import certificate_of, files

pytestmark = pytest.mark.processes("other programs")

PLAIN_PORT, TLS_PORT = 8502, 8503
NAME = "grpc.example"


@pytest.fixture(scope="module")
def ca(tmp_path_factory: pytest.TempPathFactory) -> Ca:
    return Ca(tmp_path_factory.mktemp("authority"))


@pytest.fixture(scope="module")
def agent(tmp_path_factory: pytest.TempPathFactory, ca: Ca) -> Iterator[Agent]:
    settings = f"tls {{ grpc {{ {files(ca, ca.issue('grpc', NAME))} }} }}"
    flags = (f"-grpc-port={PLAIN_PORT}", f"-grpc-tls-port={TLS_PORT}", f"-hcl={settings}")
    agent = Agent(tmp_path_factory.mktemp("grpc"), "a", "-dev", *flags)
    try:
        yield agent.start().ready()
    finally:
        agent.kill()


def test_grpc_certificate_is_renewed_by_a_reload(agent: Agent, ca: Ca) -> None:
    credentials = grpc.ssl_channel_credentials(Path(ca.file).read_bytes())
    options = [NO_PROXY, ("grpc.ssl_target_name_override", NAME)]
    with grpc.secure_channel(f"{agent.address}:{TLS_PORT}", credentials, options) as channel:
        assert is_serving(channel)
        first = certificate_of(agent, TLS_PORT)
        ca.issue("grpc", NAME)
        agent.http("PUT", "/v1/agent/reload")
        assert certificate_of(agent, TLS_PORT) != first
        assert is_serving(channel)


def test_unknown_grpc_methods_and_services_are_refused(agent: Agent) -> None:
    with grpc.insecure_channel(f"{agent.address}:{PLAIN_PORT}", [NO_PROXY]) as channel:
        with pytest.raises(grpc.RpcError, match="UNIMPLEMENTED"):
            channel.unary_unary("/other.Service/Call")(bytes(200_000), timeout=10)
        with pytest.raises(grpc.RpcError, match="NOT_FOUND"):
            is_serving(channel, "x" * 200_000)
        assert is_serving(channel)


def test_grpc_port_closes_connections_of_other_protocols(agent: Agent) -> None:
    with socket.create_connection((agent.address, PLAIN_PORT), timeout=10) as connection:
        connection.sendall(b"GET / HTTP/1.1\r\nHost: a\r\n\r\n")
        assert b"HTTP" not in connection.makefile("rb").read()
    assert "Traceback" not in agent.log()
