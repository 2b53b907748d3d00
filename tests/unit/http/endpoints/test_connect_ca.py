"""CA over HTTP."""

from typing import Any

import pytest

from discovery.features.mesh.schema import (
    CONNECT_CA_CONFIGURATION_GET,
    CONNECT_CA_CONFIGURATION_SET,
    CONNECT_CA_ROOTS,
    CaConfiguration,
    CaRoot,
    CaRoots,
)
from discovery.model.rpc.requests import Empty
from discovery.syntax.timestamp import Timestamp
from tests.unit.http.conftest import ApiHarness

ROOTS = [
    CaRoot(id="new", root_cert="NEW\n", intermediate_certs=["CROSS\n"], active=True),
    CaRoot(id="old", root_cert="OLD\n", rotated_out_at=Timestamp(10**18)),
]


async def test_roots_have_the_fields_of_consul(api: ApiHarness) -> None:
    api.delegate.replies[CONNECT_CA_ROOTS] = CaRoots(index=9, active_root_id="new", trust_domain="t", roots=ROOTS)
    for target in ("connect/ca/roots", "agent/connect/ca/roots"):
        response = await api.get(f"/v1/{target}")
        assert response.headers["X-Consul-Index"] == "9"
        body = response.json()
        assert list(body) == ["ActiveRootID", "TrustDomain", "Roots"]
        assert list(body["Roots"][1]) == [
            "ID", "Name", "SerialNumber", "SigningKeyID", "ExternalTrustDomain", "NotBefore", "NotAfter", "RootCert",
            "IntermediateCerts", "Active", "PrivateKeyType", "PrivateKeyBits", "CreateIndex", "ModifyIndex",
        ]  # fmt: skip
    chain = await api.get("/v1/connect/ca/roots?pem=true")
    assert (chain.headers["Content-Type"], chain.text) == ("application/pem-certificate-chain", "NEW\nCROSS\nOLD\n")


async def test_configuration_is_read_and_replaced(api: ApiHarness) -> None:
    api.delegate.replies[CONNECT_CA_CONFIGURATION_GET] = CaConfiguration(cluster_id="c", provider="consul", config={})
    api.delegate.replies[CONNECT_CA_CONFIGURATION_SET] = Empty()
    shown = (await api.get("/v1/connect/ca/configuration")).json()
    assert list(shown) == ["Provider", "Config", "State", "ForceWithoutCrossSigning", "CreateIndex", "ModifyIndex"]
    assert (await api.put("/v1/connect/ca/configuration", {**shown, "Config": {"LeafCertTTL": "24h"}})).status == 200
    assert api.delegate.last_request.config.config == {"LeafCertTTL": "24h"}


@pytest.mark.parametrize(
    ("body", "text"),
    [
        (b"", "Request decode failed: EOF"),
        ({"State": {"a": "b"}}, "Provider State is read-only. It must be omitted or identical to the current value"),
    ],
)
async def test_invalid_configuration_is_refused(api: ApiHarness, body: Any, text: str) -> None:
    response = await api.put("/v1/connect/ca/configuration", body)
    assert (response.status, response.text) == (400, text)


async def test_leaf_needs_the_name_of_a_service(api: ApiHarness) -> None:
    response = await api.get("/v1/agent/connect/ca/leaf/")
    assert (response.status, response.text) == (400, "URI must be either service or agent")
