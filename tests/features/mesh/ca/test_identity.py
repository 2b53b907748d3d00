"""Names in certificates."""

import pytest

from discovery.features.mesh.ca import identity
from discovery.features.mesh.ca.identity import AgentIdentity, ServiceIdentity

DOMAIN = "11111111-2222-3333-4444-555555555555.consul"


@pytest.mark.parametrize("name", ["web", "We b", "a/b", "ü", "a%20b", "x:y@z"])
def test_uri_names_the_same_service_after_parsing(name: str) -> None:
    uri = identity.service_uri(DOMAIN, "dc1", name)
    assert uri.count("/") == 8
    assert identity.parse_uri(uri) == ServiceIdentity(DOMAIN, "default", "dc1", name)
    assert identity.parse_uri(identity.agent_uri(DOMAIN, "dc1", name)) == AgentIdentity(DOMAIN, "dc1", name)


def test_uris_are_those_of_consul() -> None:
    assert identity.service_uri("t.consul", "dc1", "We b") == "spiffe://t.consul/ns/default/dc/dc1/svc/We%20b"
    assert identity.agent_uri("t.consul", "dc1", "n1") == "spiffe://t.consul/agent/client/dc/dc1/id/n1"


@pytest.mark.parametrize(
    "uri",
    [
        "", "web", "spiffe://x", "https://x/ns/default/dc/dc1/svc/a", "spiffe://x/ns/default/dc/dc1/svc/a/b", "spiffe://[/ns/a/dc/b/svc/c",
        "spiffe://x/agent/server/dc/dc1/id/a",
    ],
)  # fmt: skip
def test_other_uris_name_nothing(uri: str) -> None:
    assert identity.parse_uri(uri) is None


def test_common_name_has_only_letters_and_digits_of_the_service() -> None:
    assert identity.common_name(ServiceIdentity(DOMAIN, "default", "dc1", "We-b 2")) == "web2.svc.default.11111111.consul"
    assert identity.common_name(AgentIdentity(DOMAIN, "dc1", "node-1")) == "node1.agnt.11111111.consul"
    assert len(identity.common_name(ServiceIdentity(DOMAIN, "default", "dc1", "x" * 300))) == 64


def test_mesh_gateway_has_the_uri_of_consul() -> None:
    uri = "spiffe://t.consul/gateway/mesh/dc/dc1"
    assert identity.gateway_uri("t.consul", "dc1") == uri
    assert identity.parse_uri(uri) == identity.GatewayIdentity("t.consul", "dc1")
    assert identity.parse_uri(f"{uri}/svc/web") is None
