"""Client agents that receive their certificates from the servers."""

import re
import ssl
from pathlib import Path

import pytest

from tests.framework.operations.tls import HTTPS_PORT, certificate_of, create_auto_encrypt_agents, is_refusal_logged
from tests.framework.waiting import until

pytestmark = pytest.mark.usefixtures("both_back_ends")


def test_client_agent_gets_a_certificate_that_services_cannot_replace(tmp_path: Path) -> None:
    server, client = create_auto_encrypt_agents(tmp_path)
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
