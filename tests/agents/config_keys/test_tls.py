"""Keys of TLS and of issued certificates, as the other side of a handshake sees them."""

import contextlib
import ipaddress
import ssl
from collections.abc import Iterator
from datetime import timedelta
from functools import partial
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec

from tests.framework.agents import Agent, Cluster, run_agent, running
from tests.framework.certificates import Ca
from tests.framework.operations.tls import GRPC_TLS_PORT, HTTPS_PORT, REQUESTS, SERVER_NAME, connect, files, trusting_anybody
from tests.framework.waiting import until

from .tls_table import Case, Table, list_cases

PORTS = f"-hcl=ports {{ https = {HTTPS_PORT} grpc_tls = {GRPC_TLS_PORT} }}"
PROTOCOLS = {"internal_rpc": "rpc", "https": "https", "grpc": "grpc"}
effect_of = pytest.mark.effect_of


def probe(agent: Agent, protocol: str, caller: ssl.SSLContext) -> bytes:
    port, request = REQUESTS[protocol]
    with contextlib.suppress(ssl.SSLError, ConnectionError), connect(agent, port, caller) as connection:
        assert isinstance(connection, ssl.SSLSocket)
        certificate = connection.getpeercert(binary_form=True) or b""
        connection.sendall(request)
        if connection.recv(1):
            return certificate
    return b""


# --- Incoming connections ---------------------------------------------------------------------------------------------


@pytest.fixture(scope="module")
def listening(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[Agent, Table]]:
    directory = tmp_path_factory.mktemp("tls")
    table = Table(directory)
    with run_agent(directory, "s", "-dev", PORTS, f"-config-file={table.file}") as agent:
        yield agent, table


@pytest.mark.parametrize(
    ("block", "case", "protocol"),
    [case for own, protocol in PROTOCOLS.items() for block in (own, "defaults") for case in list_cases(block, protocol)],
)
def test_each_interface_applies_each_setting(listening: tuple[Agent, Table], block: str, case: Case, protocol: str) -> None:
    agent, table = listening
    table.assert_effect(agent, block, case, partial(probe, agent, protocol))


@pytest.mark.parametrize(
    ("key", "protected"),
    [
        pytest.param("verify_incoming", {"rpc", "https"}, marks=effect_of("verify_incoming")),
        pytest.param("verify_incoming_rpc", {"rpc"}, marks=effect_of("verify_incoming_rpc")),
        pytest.param("verify_incoming_https", {"https"}, marks=effect_of("verify_incoming_https")),
    ],
)
def test_flat_key_protects_only_its_interfaces(listening: tuple[Agent, Table], key: str, protected: set[str]) -> None:
    agent, table = listening
    table.write({}, **{key: True})
    agent.http("PUT", "/v1/agent/reload")
    assert {each for each in PROTOCOLS.values() if not probe(agent, each, table.create_caller("anonymous"))} == protected
    assert all(probe(agent, each, table.create_caller("usual")) for each in protected)


@effect_of("verify_raft_hostname")
def test_servers_without_their_name_form_a_cluster_if_raft_does_not_verify_it(tmp_path: Path) -> None:
    ca = Ca(tmp_path)
    verify = "verify_incoming = true verify_outgoing = true verify_raft_hostname = false"
    own = files(ca, ca.issue("old", "old.example"))
    with running(Cluster(tmp_path, 2, flags=[f"-hcl={own} {verify}"])) as cluster:
        assert cluster.followers()[0].put("a", b"1")


# --- Outgoing connections ---------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("settings", "is_signed", "error"),
    [
        pytest.param("verify_outgoing = true", False, "unknown authority", marks=effect_of("verify_outgoing")),
        pytest.param(
            "tls { internal_rpc { verify_outgoing = true } }",
            False,
            "unknown authority",
            marks=effect_of("tls.internal_rpc.verify_outgoing"),
        ),
        pytest.param("verify_server_hostname = true", True, SERVER_NAME, marks=effect_of("verify_server_hostname")),
        pytest.param(
            "tls { internal_rpc { verify_server_hostname = true } }",
            True,
            SERVER_NAME,
            marks=effect_of("tls.internal_rpc.verify_server_hostname"),
        ),
    ],
)
def test_client_agent_refuses_a_server_until_it_has_the_right_certificate(
    tmp_path: Path, settings: str, is_signed: bool, error: str
) -> None:
    ca = Ca(tmp_path)
    signer = ca if is_signed else Ca(tmp_path, "foreign")
    with run_agent(tmp_path, "s", "-dev", f"-hcl={files(ca, signer.issue('s', 'other.example'))}") as server:
        # Each repeated call costs a real handshake.
        settings += f' ca_file = "{ca.file}" performance {{ rpc_hold_timeout = "10ms" }}'
        client = Agent(tmp_path, "c", f"-retry-join={server.address}", f"-hcl={settings}").start()
        try:
            until(lambda: error.encode() in client.status_of("GET", "/v1/kv/a")[2], "the rejection of the certificate")
            ca.issue("s", SERVER_NAME)
            server.http("PUT", "/v1/agent/reload")
            until(lambda: client.put("a", b"1"), "a write through the client agent")
        finally:
            client.kill()


def read_check(agent: Agent, target: Agent, **fields: object) -> str:
    """Return the output of a check of the HTTPS port of `target`."""
    url = f"https://{target.address}:{HTTPS_PORT}/v1/status/leader"
    agent.http("PUT", "/v1/agent/check/register", {"Name": "tls", "HTTP": url, "Interval": "1h", **fields})
    return str(agent.http("PUT", "/v1/agent/check/run/tls")["Output"])


@effect_of("enable_agent_tls_for_checks")
def test_checks_use_the_ca_and_the_certificate_of_the_agent(tmp_path: Path) -> None:
    ca = Ca(tmp_path)
    settings = f"{files(ca, ca.issue('s', SERVER_NAME))} verify_incoming_https = true"
    with run_agent(tmp_path, "s", "-dev", PORTS, f"-hcl={settings} enable_agent_tls_for_checks = true") as agent:
        assert "200 OK" in read_check(agent, agent, TLSServerName=SERVER_NAME)


# --- Issued certificates ----------------------------------------------------------------------------------------------


@pytest.fixture
def issued(tmp_path: Path) -> Iterator[tuple[Agent, Agent]]:
    """Start a server that requires certificates, and a client agent that gets one from it."""
    ca = Ca(tmp_path)
    issuing = f"{files(ca, ca.issue('s', SERVER_NAME))} verify_incoming_rpc = true"
    requesting = f"""ca_file = "{ca.file}" enable_agent_tls_for_checks = true tls {{ grpc {{ use_auto_cert = true }} }}
        auto_encrypt {{ tls = true dns_san = ["c.example"] ip_san = ["198.51.100.7"] }}"""
    with (
        run_agent(tmp_path, "s", "-dev", f"-hcl={issuing} auto_encrypt {{ allow_tls = true }}") as server,
        run_agent(tmp_path, "c", f"-retry-join={server.address}", PORTS, f"-hcl={requesting}") as client,
    ):
        yield server, client


@effect_of("auto_encrypt.allow_tls", "auto_encrypt.tls", "auto_encrypt.dns_san", "auto_encrypt.ip_san", "tls.grpc.use_auto_cert")
def test_https_and_grpc_present_the_issued_certificate_with_the_requested_names(issued: tuple[Agent, Agent]) -> None:
    for protocol in ("https", "grpc"):
        certificate = x509.load_der_x509_certificate(probe(issued[1], protocol, trusting_anybody()))
        names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
        assert "c.example" in names.get_values_for_type(x509.DNSName)
        assert ipaddress.ip_address("198.51.100.7") in names.get_values_for_type(x509.IPAddress)


def test_checks_present_the_issued_certificate_also_after_a_reload(issued: tuple[Agent, Agent], tmp_path: Path) -> None:
    server, client = issued
    roots = tmp_path / "roots.pem"
    roots.write_text(server.http("GET", "/v1/connect/ca/roots")["Roots"][0]["RootCert"])
    settings = f'ca_file = "{roots}" cert_file = "{tmp_path}/s.pem" key_file = "{tmp_path}/s.key" verify_incoming_https = true'
    with run_agent(tmp_path, "target", "-dev", PORTS, f"-hcl={settings}") as target:
        assert "200 OK" in read_check(client, target, TLSServerName=SERVER_NAME)
        client.http("PUT", "/v1/agent/reload")
        assert "200 OK" in read_check(client, target, TLSSkipVerify=True)


@effect_of("connect.enabled")
def test_server_without_connect_has_no_ca(tmp_path: Path) -> None:
    with run_agent(tmp_path, "s", "-server", "-bootstrap", "-hcl=connect { enabled = false }") as agent:
        for path in ("/v1/connect/ca/roots", "/v1/agent/connect/ca/leaf/web"):
            assert b"Connect must be enabled" in agent.status_of("GET", path)[2]


@effect_of("connect.ca_config")
def test_ca_config_decides_about_keys_lifetimes_and_the_trust_domain(tmp_path: Path) -> None:
    cluster = "11111111-2222-3333-4444-555555555555"
    settings = f"""leaf_cert_ttl = "2h" root_cert_ttl = "240h" intermediate_cert_ttl = "48h" private_key_type = "ec"
        private_key_bits = 384 cluster_id = "{cluster}" mistyped = 1"""
    with run_agent(tmp_path, "s", "-dev", f"-hcl=connect {{ ca_config {{ {settings} }} }}") as agent:
        leaf = x509.load_pem_x509_certificate(agent.http("GET", "/v1/agent/connect/ca/leaf/web")["CertPEM"].encode())
        roots = agent.http("GET", "/v1/connect/ca/roots")
        assert "mistyped" in agent.log()
    root = x509.load_pem_x509_certificate(roots["Roots"][0]["RootCert"].encode())
    assert roots["TrustDomain"] == f"{cluster}.consul"
    key = root.public_key()
    assert isinstance(key, ec.EllipticCurvePublicKey)
    assert key.key_size == 384
    for certificate, hours in ((leaf, 2), (root, 240)):
        assert (certificate.not_valid_after_utc - certificate.not_valid_before_utc) // timedelta(hours=1) == hours
