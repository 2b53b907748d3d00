"""Callers and upstreams of a service, read through a client agent of a cluster with ACLs."""

from collections.abc import Iterator
from typing import Any
from uuid import uuid4

import pytest

from tests.framework.agents import Agent, run_agent
from tests.framework.waiting import until

_ROOT = "root-secret"
_ACL = f'-hcl=acl {{ enabled = true  default_policy = "deny"  tokens {{ initial_management = "{_ROOT}"  agent = "{_ROOT}" }} }}'
_UPSTREAMS: dict[str, list[dict[str, str]]] = {
    "web": [
        {"DestinationName": "virtual"},
        {"DestinationName": "missing"},
        {"DestinationName": "db", "Datacenter": "dc2"},
        {"DestinationName": "nearest", "DestinationType": "prepared_query"},
    ],
    "secret": [{"DestinationName": "api"}],
    "api": [{"DestinationName": "db"}],
    "db": [],
    "batch": [],
}
_ENTRIES: list[dict[str, Any]] = [
    {"Kind": "service-defaults", "Name": "api", "Protocol": "http"},
    {"Kind": "service-defaults", "Name": "virtual", "Protocol": "http"},
    {"Kind": "service-defaults", "Name": "consul", "Protocol": "http"},
    {"Kind": "service-resolver", "Name": "virtual", "Redirect": {"Service": "api"}},
    {"Kind": "service-defaults", "Name": "batch", "Mode": "transparent"},
    {"Kind": "ingress-gateway", "Name": "edge", "Listeners": [{"Port": 80, "Protocol": "http", "Services": [{"Name": "*"}]}]},
    {"Kind": "terminating-gateway", "Name": "egress", "Services": [{"Name": "bank"}]},
    {"Kind": "service-intentions", "Name": "*", "Sources": [{"Name": "web", "Action": "allow"}]},
    {
        "Kind": "service-intentions",
        "Name": "db",
        "Sources": [{"Name": "batch", "Action": "allow"}, {"Name": "*", "Action": "deny"}],
    },
]


@pytest.fixture(scope="module")
def client(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Agent]:
    directory = tmp_path_factory.mktemp("topology")
    with run_agent(directory, "s1", "-dev", "-log-level=info", _ACL) as server:
        for name, upstreams in _UPSTREAMS.items():
            listeners = [each | {"LocalBindPort": 9000 + place} for place, each in enumerate(upstreams)]
            proxy = {"DestinationServiceName": name, "Upstreams": listeners}
            service = {"Kind": "connect-proxy", "Service": f"{name}-proxy", "Port": 21000, "Proxy": proxy}
            server.http("PUT", f"/v1/catalog/register?token={_ROOT}", {"Node": "n1", "Address": "10.0.0.1", "Service": service})
        plain = {"Node": "n1", "Address": "10.0.0.1", "Service": {"Service": "api"}}
        server.http("PUT", f"/v1/catalog/register?token={_ROOT}", plain)
        for entry in _ENTRIES:
            server.http("PUT", f"/v1/config?token={_ROOT}", entry)
        with run_agent(directory, "c1", f"-retry-join={server.address}", _ACL) as agent:
            until(lambda: read(agent, "web"), "the client to reach the server")
            yield agent


def read(agent: Agent, name: str, token: str = _ROOT) -> Any:
    return agent.http("GET", f"/v1/internal/ui/topology?service={name}&token={token}")


def summarize(neighbours: list[dict[str, Any]]) -> list[tuple[str, str, str | None]]:
    return [(each["Name"], each["Status"], each.get("Decision", {}).get("Action")) for each in neighbours]


def test_upstreams_are_the_targets_of_their_chains(client: Agent) -> None:
    remote, missing, api, query, _ = upstreams = read(client, "web")["Upstreams"]
    assert summarize(upstreams) == [
        ("db", "critical", "deny"),
        ("missing", "critical", "allow"),
        ("api", "passing", "allow"),
        ("nearest", "passing", None),
        ("*", "passing", "allow"),
    ]
    assert (remote["Datacenter"], remote["Decision"]["Source"], "Health" in remote) == ("dc2", "*", False)
    assert (missing["Health"]["Passing"], api["Via"], api["Health"]["Passing"], query["Kind"]) == (
        0,
        "virtual",
        1,
        "prepared_query",
    )


@pytest.mark.parametrize(
    ("name", "expected"),
    [
        ("api", [("edge", "critical"), ("secret", "critical"), ("web", "passing"), ("*", "passing")]),
        ("db", [("api", "critical"), ("batch", "passing"), ("web", "passing"), ("*", "passing")]),
    ],
)
def test_callers_have_the_decisions_of_the_intention_check(client: Agent, name: str, expected: list[tuple[str, str]]) -> None:
    callers = summarize(read(client, name)["Callers"])
    assert [caller[:2] for caller in callers] == expected
    for source, _, action in callers[:-1]:
        check = client.http("GET", f"/v1/connect/intentions/check?source={source}&destination={name}&token={_ROOT}")
        assert action == ("allow" if check["Allowed"] else "deny")


def test_wildcard_of_an_ingress_gateway_omits_the_servers(client: Agent) -> None:
    assert [caller["Name"] for caller in read(client, "consul")["Callers"]] == ["web", "*"]


def test_transparent_proxies_and_gateways_have_upstreams(client: Agent) -> None:
    batch = read(client, "batch")
    assert summarize(batch["Upstreams"]) == [("db", "passing", "allow"), ("*", "passing", "deny")]
    assert (batch["IsTransparent"], batch["Upstreams"][0]["IsUsed"]) == (True, True)
    assert summarize(read(client, "edge")["Upstreams"]) == [("*", "passing", "deny")]
    assert summarize(read(client, "egress")["Upstreams"]) == [("bank", "critical", None)], "the gateway has no instance"
    assert read(client, "bank")["Gateway"] == "egress"


@pytest.mark.parametrize(
    ("rules", "expected"),
    [
        ('service "secret" { policy = "deny" } service "edge" { policy = "deny" }', [("web", "allow"), ("*", "deny")]),
        ('service "secret-proxy" { policy = "deny" }', [("edge", "deny"), ("web", "allow"), ("*", "deny")]),
        ('node "n1" { policy = "deny" }', [("edge", "deny"), ("web", "allow"), ("*", "deny")]),
        (
            'service_prefix "" { policy = "read" intentions = "deny" }',
            [("edge", None), ("secret", None), ("web", None), ("*", None)],
        ),
    ],
)
def test_token_sees_only_its_services_and_intentions(client: Agent, rules: str, expected: list[tuple[str, str | None]]) -> None:
    rules += ' node_prefix "" { policy = "read" } service_prefix "" { policy = "read" }'
    policy = client.http("PUT", f"/v1/acl/policy?token={_ROOT}", {"Name": uuid4().hex, "Rules": rules})
    token = client.http("PUT", f"/v1/acl/token?token={_ROOT}", {"Policies": [{"ID": policy["ID"]}]})["SecretID"]
    topology = read(client, "api", token)
    assert [(name, action) for name, _, action in summarize(topology["Callers"])] == expected
    assert (topology["IsFiltered"], topology["TotalCallers"]) == (True, len(expected))


def test_request_needs_a_readable_service(client: Agent) -> None:
    assert client.status_of("GET", "/v1/internal/ui/topology?service=api")[0] == 403
    assert client.status_of("GET", f"/v1/internal/ui/topology?token={_ROOT}")[0] == 400


def register(agent: Agent, service_id: str, name: str, status: str, **fields: Any) -> None:
    check = {"CheckID": service_id, "Name": "alive", "ServiceID": service_id, "Status": status}
    service = {"ID": service_id, "Service": name, "Port": 80, **fields}
    agent.http(
        "PUT", f"/v1/catalog/register?token={_ROOT}", {"Node": "n2", "Address": "10.0.0.2", "Service": service, "Check": check}
    )


def test_upstream_is_critical_if_its_instance_or_all_its_gateways_are(client: Agent) -> None:
    def read_states() -> dict[str, str]:
        return {each["Name"]: each["Status"] for each in read(client, "till")["Upstreams"]}

    client.http("PUT", f"/v1/config?token={_ROOT}", {"Kind": "terminating-gateway", "Name": "out", "Services": [{"Name": "tax"}]})
    allowed = {"Action": "allow"}
    upstreams = [{"DestinationName": name, "LocalBindPort": port} for port, name in enumerate(("tax", "stock"), 9000)]
    for name in ("tax", "stock"):
        client.http("PUT", f"/v1/connect/intentions/exact?source=till&destination={name}&token={_ROOT}", allowed)
        register(client, name, name, "passing")
    for name, settings in (("till", {"Upstreams": upstreams}), ("stock", {"DestinationServiceID": "stock"})):
        proxy = {"DestinationServiceName": name, **settings}
        register(client, f"{name}-proxy", f"{name}-proxy", "passing", Kind="connect-proxy", Proxy=proxy)
    assert read_states() == {"tax": "critical", "stock": "passing"}
    register(client, "out-1", "out", "critical", Kind="terminating-gateway")
    register(client, "stock", "stock", "critical")
    assert read_states() == {"tax": "critical", "stock": "critical"}
    register(client, "out-2", "out", "passing", Kind="terminating-gateway")
    assert read_states()["tax"] == "passing"
    register(client, "tax", "tax", "warning")
    assert read_states()["tax"] == "warning"


def test_gateways_are_shown_only_as_far_as_the_token_may_read(client: Agent) -> None:
    for entry in (
        {"Kind": "api-gateway", "Name": "front", "Listeners": [{"Name": "tcp", "Port": 80, "Protocol": "tcp"}]},
        {"Kind": "tcp-route", "Name": "shop", "Parents": [{"Name": "front"}], "Services": [{"Name": "shop"}]},
        {"Kind": "tcp-route", "Name": "unbound", "Parents": [{"Name": "front", "SectionName": "x"}], "Services": [{"Name": "b"}]},
        {"Kind": "service-defaults", "Name": "shop", "MeshGateway": {"Mode": "local"}},
    ):
        client.http("PUT", f"/v1/config?token={_ROOT}", entry)
    upstreams = [{"DestinationName": "far", "Datacenter": "dc2", "LocalBindPort": 9000}]
    proxy = {"DestinationServiceName": "shop", "Upstreams": upstreams}
    register(client, "shop-proxy", "shop-proxy", "passing", Kind="connect-proxy", Proxy=proxy)
    register(client, "wan", "wan", "critical", Kind="mesh-gateway")
    rules = 'node_prefix "" { policy = "read" } service_prefix "" { policy = "read" } service "wan" { policy = "deny" }'
    policy = client.http("PUT", f"/v1/acl/policy?token={_ROOT}", {"Name": uuid4().hex, "Rules": rules})
    token = client.http("PUT", f"/v1/acl/token?token={_ROOT}", {"Policies": [{"ID": policy["ID"]}]})["SecretID"]
    for each, routed, counts in ((_ROOT, True, {"dc1": 0}), (token, False, None)):
        shop = read(client, "shop", each)
        assert ("front" in [caller["Name"] for caller in shop["Callers"]]) == routed
        assert [upstream["Name"] for upstream in read(client, "front", each)["Upstreams"]] == ["shop"] * routed
        assert (shop["Upstreams"][0]["MeshGateway"], shop["Upstreams"][0].get("HealthyGateways")) == ("local", counts)
