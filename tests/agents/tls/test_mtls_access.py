"""Access of seven kinds of callers to each protocol of a server with mTLS."""

import ssl
from collections.abc import Iterator

import pytest

from discovery.transport.connection_types import RAFT
from tests.framework.agents import SERVER_PORT, Agent
from tests.framework.certificates import Ca
from tests.framework.faults.raft_attacks import encode_frame
from tests.framework.operations.tls import GRPC_TLS_PORT, HTTPS_PORT, REQUESTS, connect
from tests.framework.waiting import until

SERVER_NAME, CLIENT_NAME = "server.dc1.consul", "client.dc1.consul"

CALLERS = ("plain", "none", "foreign", "client", "server", "expired", "wrong_name")
TRUSTED = {"client", "server", "wrong_name"}
"""Callers with a valid certificate of the CA. Their name matters only for Raft."""

Caller = tuple[Agent, dict[str, ssl.SSLContext | None]]


@pytest.fixture(scope="module")
def server_and_callers(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Caller]:
    directory = tmp_path_factory.mktemp("matrix")
    ca, foreign = Ca(directory), Ca(directory, "foreign_ca")
    own = ca.issue("agent", SERVER_NAME)
    pairs = {
        "none": None,
        "foreign": foreign.issue("foreign", SERVER_NAME),
        "client": ca.issue("client", CLIENT_NAME),
        "server": ca.issue("server", SERVER_NAME),
        "expired": ca.issue("expired", SERVER_NAME, days=-1),
        "wrong_name": ca.issue("wrong_name", "server.dc2.consul"),
    }
    callers: dict[str, ssl.SSLContext | None] = {"plain": None}
    for name, pair in pairs.items():
        context = callers[name] = ca.create_context()
        context.check_hostname = False
        if pair is not None:
            context.load_cert_chain(*pair)
    verify = "verify_incoming = true verify_outgoing = true verify_server_hostname = true"
    files = f'ca_file = "{ca.file}" cert_file = "{own[0]}" key_file = "{own[1]}"'
    settings = f"tls {{ defaults {{ {files} {verify} }} }} ports {{ grpc_tls = {GRPC_TLS_PORT} }}"
    agent = Agent(directory, "s", "-server", "-bootstrap", f"-https-port={HTTPS_PORT}", f"-hcl={settings}")
    try:
        yield agent.start().ready(), callers
    finally:
        agent.kill()


def exchange(agent: Agent, port: int, context: ssl.SSLContext | None, request: bytes) -> bytes:
    """Return the first data of the response. It is empty if the agent refuses the connection."""
    try:
        with connect(agent, port, context) as connection:
            connection.sendall(request)
            return connection.recv(1024)
    except ssl.SSLError, ConnectionError:
        return b""


@pytest.mark.parametrize("caller", CALLERS)
@pytest.mark.parametrize("protocol", REQUESTS)
def test_only_certificates_of_the_ca_give_access(protocol: str, caller: str, server_and_callers: Caller) -> None:
    agent, callers = server_and_callers
    port, request = REQUESTS[protocol]
    response = exchange(agent, port, callers[caller], request)
    if protocol in ("https", "grpc") and caller == "plain":
        assert response.startswith(b"HTTP/1.0 400 Bad Request")
    else:
        assert bool(response) == (caller in TRUSTED)


@pytest.mark.parametrize("caller", CALLERS)
def test_only_server_certificates_give_access_to_raft(caller: str, server_and_callers: Caller) -> None:
    agent, callers = server_and_callers
    before = agent.log().count("rejected Raft connection")
    # The Raft protocol itself rejects this hello, which shows that the connection has reached it.
    assert exchange(agent, SERVER_PORT, callers[caller], bytes([RAFT]) + encode_frame(b"invalid")) == b""
    if caller == "server":
        until(lambda: agent.log().count("rejected Raft connection") > before, "the Raft protocol to reject the hello")
    assert agent.log().count("rejected Raft connection") - before == (caller == "server")
