"""Tests of the TLS port at which servers accept peers: its certificate, and what its connections can reach."""

import base64
import json
import socket
import ssl
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any, Final, cast

import pytest
from cryptography import x509

from discovery.features.mesh.agent import XDS_PATH
from discovery.features.peering import wire
from discovery.features.peering.agent import CALLS_PER_SECOND, MAX_FIRST_BYTES
from discovery.features.peering.schema import EXCHANGE_SECRET_PATH, MAX_MESSAGE_BYTES, STREAM_RESOURCES_PATH
from discovery.wire.grpc import MESSAGE_PREFIX, Status
from tests.agents.security.cost.grpc_client import Connection, pack
from tests.features.dataplane import client as dataplane
from tests.framework.agents import Agent, BackEnd, Cluster, current_back_end, run_agent, running
from tests.framework.certificates import Ca
from tests.framework.virtual.agents import VirtualBackEnd, run_virtual_agents
from tests.framework.waiting import until

PORT: Final = 8503
FLAGS: Final = (f"-grpc-tls-port={PORT}", "-hcl=connect { enabled = true }")
SINGLE: Final = ("-server", "-bootstrap-expect=1", *FLAGS)
HEALTH: Final = "/grpc.health.v1.Health/Check"
VERSIONS: Final = (ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3)
Token = dict[str, Any]


@pytest.fixture(autouse=True)
def back_end() -> Iterator[BackEnd]:
    """Replace the usual fixture, because certificates take days to expire."""
    with run_virtual_agents(0) as virtual:
        yield virtual


def create_token(agent: Agent) -> Token:
    token: Token = json.loads(base64.b64decode(agent.http("POST", "/v1/peering/token", {"PeerName": "east"})["PeeringToken"]))
    return token


def trust(*roots: str) -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.load_verify_locations(cadata="".join(roots))
    return context


def connect(agent: Agent, context: ssl.SSLContext, name: str, session: ssl.SSLSession | None = None) -> ssl.SSLSocket:
    plain = cast(VirtualBackEnd, current_back_end()).connect((agent.address, PORT), 10)
    return context.wrap_socket(plain, server_hostname=name, session=session)


def read_certificate(agent: Agent, token: Token) -> x509.Certificate:
    with connect(agent, trust(*token["CA"]), token["ServerName"]) as opened:
        return x509.load_der_x509_certificate(opened.getpeercert(binary_form=True) or b"")


def call(connection: Connection, path: str, message: bytes = b"") -> Status | None:
    connection.send(stream := connection.open(path, {}), pack(message))
    connection.wait()
    return connection.results.get(stream, (None, ""))[0]


def rotate(agent: Agent, bits: int) -> None:
    config = {"PrivateKeyType": "ec", "PrivateKeyBits": bits}
    agent.http("PUT", "/v1/connect/ca/configuration", {"Provider": "consul", "Config": config})


def test_each_server_has_the_certificate_right_after_the_first_token(tmp_path: Path) -> None:
    with running(Cluster(tmp_path, 3, flags=FLAGS)) as cluster:
        follower = cluster.followers()[0]
        with pytest.raises(OSError, match=r"EOF|reset"):
            connect(follower, ssl.create_default_context(), "server.dc1.peering.unknown.consul")
        assert "this cluster has no peering" in follower.log()
        token = create_token(follower)
        domain = token["ServerName"].removeprefix("server.dc1.peering.")
        names = [x509.UniformResourceIdentifier(f"spiffe://{domain}/agent/server/dc/dc1"), x509.DNSName(token["ServerName"])]
        for server in cluster.servers:
            extension = read_certificate(server, token).extensions.get_extension_for_class(x509.SubjectAlternativeName)
            assert list(extension.value) == names
        # The port has no certificate for other clients.
        with pytest.raises(ssl.SSLError):
            connect(follower, trust(*token["CA"]), "localhost")


def test_certificate_follows_rotations_restarts_and_restores(tmp_path: Path) -> None:
    with (
        run_agent(tmp_path, "other", *SINGLE) as other,
        run_agent(tmp_path, "server", *SINGLE) as server,
    ):
        old = create_token(server)
        first = read_certificate(server, old)
        rotate(server, 384)
        new = create_token(server)
        assert read_certificate(server, old) == read_certificate(server, new) == first

        server.kill()
        server.start().ready()
        assert read_certificate(server, old) == read_certificate(server, new) != first

        foreign = create_token(other)
        server.http("PUT", "/v1/snapshot", other.exchange("GET", "/v1/snapshot")[2])
        until(lambda: read_certificate(server, foreign), "a certificate of the restored authority", 5)


@pytest.mark.long
def test_certificate_is_renewed_before_it_expires(tmp_path: Path, back_end: BackEnd) -> None:
    with run_agent(tmp_path, "server", *SINGLE, '-hcl=connect { ca_config { leaf_cert_ttl = "1h" } }') as server:
        create_token(server)
        back_end.sleep(0.55 * 3600)
        assert server.log().count("certificate for the connections of peers issued") == 1
        back_end.sleep(0.4 * 3600)
        assert server.log().count("certificate for the connections of peers issued") == 2


def test_connection_of_a_peer_reaches_only_peering(tmp_path: Path) -> None:
    ca = Ca(tmp_path)
    certificate, key = ca.issue("server", "localhost")
    files = f'ca_file = "{ca.file}" cert_file = "{certificate}" key_file = "{key}"'
    with run_agent(tmp_path, "server", *SINGLE, f"-hcl=tls {{ grpc {{ {files} verify_incoming = true }} }}") as server:
        token = create_token(server)
        roots = (*token["CA"], Path(ca.file).read_text())
        for version in VERSIONS:
            (context := trust(*roots)).maximum_version = version
            with closing(Connection(server, opened=(opened := connect(server, context, token["ServerName"])))) as connection:
                others = (XDS_PATH, HEALTH, dataplane.LOGIN, dataplane.FEATURES, dataplane.QUERY, dataplane.WATCH_SERVERS)
                assert {call(connection, path) for path in others} == {Status.PERMISSION_DENIED}
                assert call(connection, STREAM_RESOURCES_PATH) == Status.INVALID_ARGUMENT
                session = opened.session
            with connect(server, context, token["ServerName"], session) as opened:
                assert opened.session_reused
                session = opened.session
            # That session must not replace the client certificate that the other name requires.
            with pytest.raises(ssl.SSLError, match="ALERT"), connect(server, context, "localhost", session) as opened:
                opened.recv(1)

        (context := trust(*roots)).load_cert_chain(*ca.issue("proxy"))
        exchange = wire.encode_exchange_request(token["PeerID"], token["EstablishmentSecret"])
        with closing(Connection(server, opened=connect(server, context, "localhost"))) as connection:
            assert call(connection, HEALTH) == call(connection, EXCHANGE_SECRET_PATH, exchange) == Status.OK


def test_server_name_may_arrive_in_parts(tmp_path: Path, back_end: VirtualBackEnd) -> None:
    with run_agent(tmp_path, "server", *SINGLE) as server:
        token, incoming, outgoing = create_token(server), ssl.MemoryBIO(), ssl.MemoryBIO()
        with pytest.raises(ssl.SSLWantReadError):
            trust(*token["CA"]).wrap_bio(incoming, outgoing, server_hostname=token["ServerName"]).do_handshake()
        with back_end.connect((server.address, PORT), 10) as plain:
            plain.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            for size in (1, 3, 50, -1):
                plain.sendall(outgoing.read(size))
                back_end.sleep(0.1)
            assert plain.recv(1) == b"\x16", "expected a handshake instead of an alert"


def test_caller_without_a_secret_costs_little(tmp_path: Path) -> None:
    with run_agent(tmp_path, "server", *SINGLE) as server:
        token = create_token(server)
        with closing(Connection(server, opened=connect(server, trust(*token["CA"]), token["ServerName"]))) as connection:
            for path in (EXCHANGE_SECRET_PATH, STREAM_RESOURCES_PATH):
                connection.send(stream := connection.open(path, {}), MESSAGE_PREFIX.pack(False, MAX_FIRST_BYTES + 1))
                connection.wait()
                assert connection.results[stream][0] == Status.RESOURCE_EXHAUSTED

            index, started = server.http("GET", "/v1/agent/self")["Stats"]["raft"]["last_log_index"], current_back_end().now()
            guess = pack(wire.encode_exchange_request(token["PeerID"], "guess"))
            for _ in range(3 * CALLS_PER_SECOND):
                connection.send(stream := connection.open(EXCHANGE_SECRET_PATH, {}), guess)
                while stream not in connection.results:
                    connection.wait(0.002)
                assert connection.results[stream][0] == Status.PERMISSION_DENIED
            assert current_back_end().now() - started > 1.9
            assert int(server.http("GET", "/v1/agent/self")["Stats"]["raft"]["last_log_index"]) < int(index) + 5


def test_dialer_may_send_the_largest_message_after_its_secret(tmp_path: Path) -> None:
    with run_agent(tmp_path, "server", *SINGLE) as server:
        token = create_token(server)
        opened = connect(server, trust(*token["CA"]), token["ServerName"])
        with closing(Connection(server, opened=opened, keeps_data=True)) as connection:
            exchange = wire.encode_exchange_request(token["PeerID"], token["EstablishmentSecret"])
            assert call(connection, EXCHANGE_SECRET_PATH, exchange) == Status.OK
            secret = wire.decode_exchange_reply(bytes(connection.data[1][MESSAGE_PREFIX.size :]))
            assert call(connection, STREAM_RESOURCES_PATH, wire.encode(wire.Open(token["PeerID"], secret))) is None
            large = wire.Response(wire.SERVICE, "api", bytes(MAX_MESSAGE_BYTES - 1000), nonce="large")
            connection.send(3, pack(wire.encode(large)))
            connection.wait(5)
            assert b"large" in connection.data[3]
