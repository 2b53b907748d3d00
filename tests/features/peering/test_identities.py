"""Tests that the certificates of peering prove nothing except what they are for."""

import ssl
from contextlib import closing
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

from discovery.base.errors import InvalidRequest
from discovery.features.mesh.ca import certificates
from discovery.features.mesh.ca.identity import ServerIdentity, agent_uri, gateway_uri, server_uri
from discovery.tls_contexts import load_key_pair
from discovery.transport.tls import Tls, TlsOptions
from tests.framework.agents import SERVER_PORT, Agent, running
from tests.framework.certificates import Ca
from tests.framework.virtual.agents import run_virtual_agents

from .clusters import Side, establish


def test_client_cannot_request_the_identity_of_a_server() -> None:
    with mock.patch.object(certificates, "parse_uri", return_value=ServerIdentity("id.consul", "dc1")):
        request, _ = certificates.create_signing_request(server_uri("id.consul", "dc1"), ["server.dc1.peering.id.consul"])
    with pytest.raises(InvalidRequest, match="SPIFFE ID in CSR must be"):
        certificates.parse_signing_request(request)


def test_certificate_of_a_gateway_is_not_that_of_an_agent(tmp_path: Path) -> None:
    ca = Ca(tmp_path)
    certificate, key = ca.issue("server")
    options = TlsOptions(ca_file=ca.file, cert_file=certificate, key_file=key, verify_incoming=True, issues_certificates=True)
    for uri, is_agent in ((agent_uri("id.consul", "dc1", "gateway"), True), (gateway_uri("id.consul", "dc1"), False)):
        session = mock.Mock(getpeercert=mock.Mock(return_value={"subjectAltName": [("URI", uri)]}))
        assert Tls(options).is_agent(session) == is_agent


def test_server_port_does_not_trust_the_roots_of_a_peer(tmp_path: Path) -> None:
    def shake_hands(server: Agent, leaf: Any) -> None:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
        # With this version, the handshake ends only when the server has accepted the certificate.
        context.maximum_version = ssl.TLSVersion.TLSv1_2
        load_key_pair(context, leaf["CertPEM"], leaf["PrivateKeyPEM"])
        with closing(back_end.connect((server.address, SERVER_PORT), 10)) as plain:
            plain.sendall(b"\x03")
            context.wrap_socket(plain).close()

    with run_virtual_agents(0) as back_end:
        west = Side(tmp_path, "west", is_secure=True, flags=["-hcl=auto_encrypt { allow_tls = true }"])
        east = Side(tmp_path, "east")
        with running(west.cluster), running(east.cluster):
            establish(west, east)
            back_end.sleep(2)
            assert west.read_peering("east")["PeerCAPems"]
            shake_hands(west.agent, west.http("GET", "agent/connect/ca/leaf/web"))
            with pytest.raises(ssl.SSLError, match="UNKNOWN_CA"):
                shake_hands(west.agent, east.http("GET", "agent/connect/ca/leaf/web"))
