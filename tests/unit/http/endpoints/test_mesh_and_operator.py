"""Endpoints of the keyring, autopilot, usage, gateways, exact intentions and discovery chains."""

from typing import Any

import pytest

from discovery.base.errors import RequestFailed
from discovery.features.mesh.chains.records import Chain, ChainNode, ChainResolver, ChainTarget, ResolverSubset
from discovery.features.mesh.schema import (
    CONNECT_CA_CONFIGURATION_GET,
    CONNECT_CA_ROOTS,
    DISCOVERY_CHAIN_GET,
    INTENTION_APPLY,
    INTENTION_LIST,
    DiscoveryChainResponse,
    IndexedIntentions,
    Intention,
)
from discovery.http.options import HttpOptions
from discovery.model.mesh.gateway_services import CATALOG_GATEWAY_SERVICES, IndexedGatewayServices, list_gateway_services
from discovery.model.records import CheckServiceNode, HealthCheck, MeshGateway, Node, NodeService, Proxy
from discovery.model.rpc import methods
from discovery.model.rpc.requests import (
    AutopilotState,
    IndexedCheckServiceNodes,
    KeyringResponse,
    KeyringResponses,
    ServiceSpecificRequest,
    TransferLeaderResponse,
)
from discovery.syntax.duration import Duration
from tests.unit.http.conftest import ApiHarness
from tests.unit.http.fakes import META

NODE = Node(node="n1", address="10.0.0.1")
KEY = "cg8StVXbQJ0gPvMd9o7yrg=="


def instance(name: str, status: str = "passing", **fields: Any) -> CheckServiceNode:
    return CheckServiceNode(NODE, NodeService(id=name, service=name, **fields), [HealthCheck(check_id="c", status=status)])


# --- Keyring -------------------------------------------------------------------------------------------------------


async def test_keyring_lists_keys_of_all_pools(api: ApiHarness) -> None:
    pool = KeyringResponse(wan=True, datacenter="dc1", keys={KEY: 1}, primary_keys={KEY: 1}, num_nodes=1)
    api.delegate.replies[methods.INTERNAL_KEYRING_OPERATION] = KeyringResponses(responses=[pool])
    response = await api.get("/v1/operator/keyring?relay-factor=2&local-only=true")
    assert response.json() == [
        {"WAN": True, "Datacenter": "dc1", "Segment": "", "Keys": {KEY: 1}, "PrimaryKeys": {KEY: 1}, "NumNodes": 1}
    ]
    request = api.delegate.last_request
    assert (request.operation, request.relay_factor, request.local_only) == ("list", 2, True)


@pytest.mark.parametrize(("method", "operation"), [("POST", "install"), ("PUT", "use"), ("DELETE", "remove")])
async def test_keyring_method_selects_operation(api: ApiHarness, method: str, operation: str) -> None:
    api.delegate.replies[methods.INTERNAL_KEYRING_OPERATION] = KeyringResponses(responses=[])
    response = await api.request(method, "/v1/operator/keyring", {"Key": KEY})
    assert (response.status, response.body) == (200, b"")
    assert (api.delegate.last_request.operation, api.delegate.last_request.key) == (operation, KEY)


async def test_keyring_errors_of_all_pools_are_returned(api: ApiHarness) -> None:
    pools = [
        KeyringResponse(wan=True, datacenter="dc1", error="1/1 nodes reported failure", messages={"n1.dc1": "no keyring"}),
        KeyringResponse(datacenter="dc2", error="timed out"),
        KeyringResponse(datacenter="dc1", keys={KEY: 1}),
    ]
    api.delegate.replies[methods.INTERNAL_KEYRING_OPERATION] = KeyringResponses(responses=pools)
    response = await api.request("GET", "/v1/operator/keyring")
    assert (response.status, response.text) == (
        500,
        "3 errors occurred:\n\t* WAN error: 1/1 nodes reported failure\n\t* n1.dc1: no keyring\n"
        "\t* dc2 (LAN) error: timed out\n\n",
    )


@pytest.mark.parametrize(
    ("method", "target", "body", "text"),
    [
        ("GET", "?relay-factor=9", b"", "Invalid relay-factor: Relay factor must be in range: [0, 5]"),
        ("GET", "?relay-factor=x", b"", 'Error parsing relay factor: strconv.Atoi: parsing "x": invalid syntax'),
        ("PUT", "?local-only=true", {}, "Invalid use of local-only: local-only can only be set for list requests"),
        ("POST", "", b"", "Request decode failed: EOF"),
        ("POST", "", {"Bogus": 1}, 'Request decode failed: json: unknown field "Bogus"'),
    ],
)
async def test_invalid_keyring_request_returns_consul_error(
    api: ApiHarness, method: str, target: str, body: Any, text: str
) -> None:
    response = await api.request(method, f"/v1/operator/keyring{target}", body)
    assert (response.status, response.text) == (400, text)


# --- Raft and autopilot --------------------------------------------------------------------------------------------


async def test_transfer_leader_sends_server_id(api: ApiHarness) -> None:
    api.delegate.replies[methods.OPERATOR_TRANSFER_LEADER] = TransferLeaderResponse(success=True)
    response = await api.request("POST", "/v1/operator/raft/transfer-leader?id=abc")
    assert (response.json(), api.delegate.last_request.id) == ({"Success": True}, "abc")


async def test_autopilot_state_is_returned(api: ApiHarness) -> None:
    api.delegate.replies[methods.OPERATOR_AUTOPILOT_STATE] = AutopilotState(healthy=True, leader="a", voters=["a"])
    state = (await api.get("/v1/operator/autopilot/state")).json()
    assert (state["Healthy"], state["Leader"], state["Voters"], state["Servers"]) == (True, "a", ["a"], {})


# --- Usage ---------------------------------------------------------------------------------------------------------


# --- Gateways ------------------------------------------------------------------------------------------------------

INGRESS = {
    "Kind": "ingress-gateway", "Name": "ig", "CreateIndex": 3, "ModifyIndex": 4,
    "Listeners": [
        {"Port": 8080, "Protocol": "http", "Services": [{"Name": "web", "Hosts": ["x.example"]}, {"Name": "*"}]},
        {"Port": 8081, "Protocol": "tcp", "Services": [{"Name": "db"}]},
    ],
}  # fmt: skip
TERMINATING = {
    "Kind": "terminating-gateway", "Name": "tg", "CreateIndex": 5, "ModifyIndex": 6,
    "Services": [{"Name": "web", "CAFile": "ca.pem", "SNI": "web.example"}],
}  # fmt: skip


@pytest.fixture
def gateways(api: ApiHarness) -> None:
    def list_services(query: ServiceSpecificRequest) -> IndexedGatewayServices:
        entry = {"ig": INGRESS, "tg": TERMINATING}.get(query.service_name)
        return IndexedGatewayServices(services=list_gateway_services(entry, ["web", "api"]) if entry else [], **META)

    instances = [instance("consul"), instance("web", tags=["a"]), instance("api", "critical")]
    api.delegate.replies |= {
        CATALOG_GATEWAY_SERVICES: list_services,
        methods.INTERNAL_SERVICE_DUMP: IndexedCheckServiceNodes(nodes=instances, **META),
    }


@pytest.mark.usefixtures("gateways")
async def test_ingress_gateway_services_expand_wildcards(api: ApiHarness) -> None:
    services = (await api.get("/v1/catalog/gateway-services/ig")).json()
    assert services[2] == {
        "Gateway": {"Name": "ig"}, "Service": {"Name": "web"}, "GatewayKind": "ingress-gateway", "Port": 8080,
        "Protocol": "http", "Hosts": ["x.example"], "CreateIndex": 3, "ModifyIndex": 4,
    }  # fmt: skip
    assert [(item["Service"]["Name"], item["Port"], item.get("FromWildcard")) for item in services] == [
        ("api", 8080, True), ("db", 8081, None), ("web", 8080, None),
    ]  # fmt: skip


@pytest.mark.usefixtures("gateways")
async def test_terminating_gateway_services_are_returned(api: ApiHarness) -> None:
    assert (await api.get("/v1/catalog/gateway-services/tg")).json() == [
        {
            "Gateway": {"Name": "tg"}, "Service": {"Name": "web"}, "GatewayKind": "terminating-gateway", "CAFile": "ca.pem",
            "SNI": "web.example", "CreateIndex": 5, "ModifyIndex": 6,
        }
    ]  # fmt: skip


@pytest.mark.usefixtures("gateways")
async def test_unknown_gateway_has_no_services(api: ApiHarness) -> None:
    assert (await api.get("/v1/catalog/gateway-services/zz?index=3")).json() == []
    assert (api.delegate.last_request.service_name, api.delegate.last_request.min_query_index) == ("zz", 3)
    assert (await api.get("/v1/internal/ui/gateway-services-nodes/zz")).json() == []
    for target in ("catalog/gateway-services/", "internal/ui/gateway-services-nodes/"):
        response = await api.get(f"/v1/{target}")
        assert (response.status, response.text) == (400, "Missing gateway name")


@pytest.mark.usefixtures("gateways")
@pytest.mark.parametrize("domain", ["consul", "consul."])
async def test_gateway_service_summaries_contain_addresses(api: ApiHarness, domain: str) -> None:
    api.server.reconfigure(HttpOptions(dns_domain=domain))
    summaries = (await api.get("/v1/internal/ui/gateway-services-nodes/ig")).json()
    assert [(summary["Name"], summary["Nodes"], summary["GatewayConfig"]) for summary in summaries] == [
        ("api", ["n1"], {"Addresses": ["api.ingress.dc1.consul.:8080"]}),
        ("db", None, {"Addresses": ["db.ingress.dc1.consul.:8081"]}),
        ("web", ["n1"], {"Addresses": ["x.example:8080"]}),
    ]


async def test_service_summary_contains_proxy_destinations(api: ApiHarness) -> None:
    proxies = [instance("p", kind="connect-proxy", proxy=Proxy(destination_service_name=name)) for name in ("web", "api")]
    api.delegate.replies[methods.INTERNAL_SERVICE_DUMP] = IndexedCheckServiceNodes(nodes=proxies, **META)
    (summary,) = (await api.get("/v1/internal/ui/services")).json()
    assert (summary["ProxyFor"], summary["InstanceCount"]) == (["api", "web"], 2)


# --- Exact intentions ----------------------------------------------------------------------------------------------

A_TO_B = Intention(id="1", source_ns="default", source_name="a", destination_ns="default", destination_name="b", action="deny")
EXACT = "/v1/connect/intentions/exact"


@pytest.fixture
def intentions(api: ApiHarness) -> None:
    api.delegate.replies |= {
        INTENTION_LIST: IndexedIntentions(intentions=[A_TO_B], **META),
        INTENTION_APPLY: "1",
    }


@pytest.mark.usefixtures("intentions")
async def test_exact_intention_is_read_by_service_names(api: ApiHarness) -> None:
    assert (await api.get(f"{EXACT}?source=a&destination=default/b")).json()["ID"] == "1"
    for source in ("x", "other/a"):
        missing = await api.get(f"{EXACT}?source={source}&destination=b")
        assert (missing.status, missing.text) == (404, "Intention not found")
    bad = await api.get(f"{EXACT}?source=a")
    assert (bad.status, bad.text) == (400, "required query parameter 'destination' not set")


@pytest.mark.usefixtures("intentions")
@pytest.mark.parametrize("source", ["a", "x"])
async def test_exact_intention_is_written_by_service_names(api: ApiHarness, source: str) -> None:
    response = await api.put(f"{EXACT}?source={source}&destination=b", {"Action": "allow"})
    assert response.json() is True
    written = api.delegate.last_request.intention
    assert (api.delegate.last_request.op, written.id) == ("upsert", "")
    assert (written.source_ns, written.source_name, written.destination_name, written.action) == ("default", source, "b", "allow")


@pytest.mark.usefixtures("intentions")
async def test_exact_intention_is_deleted_by_service_names(api: ApiHarness) -> None:
    assert (await api.request("DELETE", f"{EXACT}?source=a&destination=b")).json() is True
    request = api.delegate.last_request
    assert (request.op, request.intention.source_name, request.intention.destination_name) == ("delete", "a", "b")


# --- Discovery chains, CA, namespaces -----------------------------------------------------------

CHAIN = Chain(
    service_name="web",
    namespace="default",
    datacenter="dc1",
    protocol="tcp",
    start_node="resolver:web",
    nodes={
        "resolver:web": ChainNode(
            type="resolver", name="web", resolver=ChainResolver(connect_timeout=Duration.parse("5s"), target="web")
        )
    },
    targets={
        "web": ChainTarget(
            id="web",
            service="web",
            namespace="default",
            datacenter="dc1",
            mesh_gateway=MeshGateway(),
            subset=ResolverSubset(),
            sni="s",
            name="s",
        )
    },
)


async def test_discovery_chain_is_returned(api: ApiHarness) -> None:
    api.delegate.replies[DISCOVERY_CHAIN_GET] = DiscoveryChainResponse(chain=CHAIN, **META)
    response = await api.get("/v1/discovery-chain/web?compile-dc=dc9")
    assert api.delegate.last_request.evaluate_in_datacenter == "dc9"
    assert response.headers["X-Consul-Effective-Consistency"] == "leader"
    chain = response.json()["Chain"]
    assert chain["Nodes"]["resolver:web"]["Resolver"] == {"ConnectTimeout": "5s", "Target": "web"}
    assert chain["Targets"]["web"]["SNI"] == "s"


async def test_discovery_chain_accepts_overrides(api: ApiHarness) -> None:
    api.delegate.replies[DISCOVERY_CHAIN_GET] = DiscoveryChainResponse(chain=CHAIN, **META)
    overrides = {
        "OverrideConnectTimeout": "9s",
        "override_protocol": "http",
        "OverrideMeshGateway": {"Mode": "local"},
        "Bogus": 1,
    }
    assert (await api.request("POST", "/v1/discovery-chain/web", overrides)).status == 200
    request = api.delegate.last_request
    assert (request.override_connect_timeout, request.override_protocol) == (9 * 10**9, "http")
    assert request.override_mesh_gateway == MeshGateway("local")


@pytest.mark.parametrize(
    ("method", "target", "body", "text"),
    [
        ("GET", "", b"", "Missing chain name"),
        ("POST", "web", b"", "Request decoding failed: EOF"),
        ("POST", "web", {"OverrideMeshGateway": {"Mode": "zap"}}, "Invalid OverrideMeshGateway.Mode parameter"),
    ],
)
async def test_invalid_discovery_chain_request_returns_consul_error(
    api: ApiHarness, method: str, target: str, body: Any, text: str
) -> None:
    response = await api.request(method, f"/v1/discovery-chain/{target}", body)
    assert (response.status, response.text) == (400, text)


@pytest.mark.parametrize(
    "target", ["connect/ca/roots", "connect/ca/configuration", "agent/connect/ca/roots", "agent/connect/ca/leaf/web"]
)
async def test_ca_endpoints_return_consul_error(api: ApiHarness, target: str) -> None:
    refusal = RequestFailed("Connect must be enabled in order to use this endpoint")
    for method in (CONNECT_CA_ROOTS, CONNECT_CA_CONFIGURATION_GET):
        api.delegate.replies[method] = refusal
    response = await api.get(f"/v1/{target}")
    assert (response.status, response.text) == (500, "Connect must be enabled in order to use this endpoint")


@pytest.mark.parametrize(("target", "is_rejected"), [("kv/a?ns=x", True), ("kv/a?ns=", False), ("status/leader?ns=x", False)])
async def test_namespace_parameter_is_rejected_where_consul_uses_it(api: ApiHarness, target: str, is_rejected: bool) -> None:
    response = await api.get(f"/v1/{target}")
    text = 'Invalid query parameter: "ns" - Namespaces are a Consul Enterprise feature'
    assert ((response.status, response.text) == (400, text)) is is_rejected


async def test_namespace_header_is_rejected(api: ApiHarness) -> None:
    response = await api.get("/v1/kv/a", X_Consul_Namespace="x")
    assert (response.status, "X-Consul-Namespace" in response.text) == (400, True)
