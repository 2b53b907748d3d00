"""Access control, agent and operator endpoints of a running server, as clients of Consul 1.10 and later use them."""

from collections.abc import Iterator
from typing import Any

import pytest

from tests.framework.agents import HTTP_PORT, Agent
from tests.framework.command_line import run_in_process
from tests.framework.operations.acl_api import BEARER, JWT, UNKNOWN, call
from tests.framework.operations.acls import MANAGEMENT
from tests.framework.waiting import until

SETTINGS = 'acl { enabled = true default_policy = "deny" }'


@pytest.fixture(scope="module")
def bootstrapped(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[Agent, str]]:
    """Return a server, and the text with which it rejected a token before the bootstrap."""
    agent = Agent(tmp_path_factory.mktemp("newer"), "s1", "-server", "-bootstrap", f"-hcl={SETTINGS}")
    try:
        agent.start().ready()
        refusal = call(agent, "GET", "acl/tokens")[1]
        assert call(agent, "PUT", "acl/bootstrap", {"BootstrapSecret": MANAGEMENT}, token="")[0] == 200
        yield agent, refusal
    finally:
        agent.kill()


@pytest.fixture
def server(bootstrapped: tuple[Agent, str]) -> Agent:
    return bootstrapped[0]


def service_template(name: str) -> dict[str, Any]:
    return {"TemplatedPolicies": [{"TemplateName": "builtin/service", "TemplateVariables": {"Name": name}}]}


def test_refusal_names_the_bootstrap_only_before_it(bootstrapped: tuple[Agent, str]) -> None:
    server, refusal = bootstrapped
    assert refusal == "ACL system must be bootstrapped before making any requests that require authorization: ACL not found"
    assert call(server, "GET", "acl/tokens", token=UNKNOWN) == (403, "ACL not found")


def test_refusal_never_advises_acl_access_for_anonymous_clients(server: Agent) -> None:
    assert call(server, "GET", "acl/tokens", token="")[1].endswith("does not specify a token.")
    assert "grant it with" in call(server, "GET", "kv/a", token="")[1]


@pytest.mark.parametrize(
    ("request_line", "body", "status", "text"),
    [
        ("PUT acl/token", service_template(""), 400, "name is required"),
        ("PUT acl/role", {"Name": "r", **service_template("a b")}, 400, "has an invalid name"),
        ("POST acl/templated-policy/preview/builtin/node", {}, 400, "name is required"),
        ("PUT acl/auth-method", {"Name": "m", "Type": "jwt", "Config": JWT, "TokenNameFormat": "${x}"}, 400, "unknown variable"),
        ("GET acl/tokens?servicename=a&authmethod=b", None, 400, "can only filter by one of"),
        ("GET agent/members?filter=Nope==1", None, 400, "Failed to create boolean expression evaluator"),
        ("PUT kv/a?partition=team", "1", 400, "Partitions are a Consul Enterprise feature"),
        ("GET kv/a?partition=team", None, 400, "Partitions are a Consul Enterprise feature"),
        ("GET kv/a?partition=default", None, 404, ""),
        ("GET namespaces", None, 404, ""),
    ],
)
def test_invalid_request_is_refused(server: Agent, request_line: str, body: Any, status: int, text: str) -> None:
    method, path = request_line.split()
    response = call(server, method, path, body)
    assert response[0] == status
    assert text in response[1]


def test_templated_token_is_listed_and_expanded(server: Agent) -> None:
    token = call(server, "PUT", "acl/token", {"Name": "shop", **service_template("cart")})[1]
    assert [each["Name"] for each in call(server, "GET", "acl/tokens?servicename=cart")[1]] == ["shop"]
    expanded = call(server, "GET", f"acl/token/{token['AccessorID']}?expanded=true")[1]
    assert (expanded["AgentACLDefaultPolicy"], expanded["AgentACLDownPolicy"]) == ("deny", "extend-cache")
    template = call(server, "GET", "acl/templated-policy/name/builtin/service")[1]["Template"]
    assert [policy["Rules"] for policy in expanded["ExpandedPolicies"]] == [template.replace("{{.Name}}", "cart")]


def test_login_names_its_token_by_the_format(server: Agent) -> None:
    method = {"Name": "CI", "Type": "jwt", "Config": JWT, "TokenNameFormat": "${auth_method_name}-${value.user}"}
    call(server, "PUT", "acl/auth-method", method)
    call(server, "PUT", "acl/binding-rule", {"AuthMethod": "CI", "BindType": "service", "BindName": "web"})
    assert call(server, "POST", "acl/login", {"AuthMethod": "CI", "BearerToken": BEARER})[1]["Name"] == "CI-ann"


def test_login_with_an_empty_template_variable_is_refused(server: Agent) -> None:
    call(server, "PUT", "acl/auth-method", {"Name": "nomad", "Type": "jwt", "Config": {**JWT, "ClaimMappings": {"node": "node"}}})
    rule = {"BindType": "templated-policy", "BindName": "builtin/nomad-client", "BindVars": {"Name": "${value.node}"}}
    assert call(server, "PUT", "acl/binding-rule", {"AuthMethod": "nomad", **rule})[0] == 200
    assert call(server, "POST", "acl/login", {"AuthMethod": "nomad", "BearerToken": BEARER})[0] == 403


def test_agent_names_its_gossip_address_and_primary_datacenter(server: Agent) -> None:
    agent = call(server, "GET", "agent/self")[1]
    assert agent["DebugConfig"]["SerfAdvertiseAddrLAN"] == f"tcp://{server.address}:{agent['Member']['Port']}"
    assert agent["Config"]["PrimaryDatacenter"] == "dc1"


def test_change_on_the_agent_is_in_the_catalog_after_the_response(server: Agent) -> None:
    call(server, "PUT", "agent/token/agent", {"Token": MANAGEMENT})

    def is_visible_at_once() -> bool:
        call(server, "PUT", "agent/service/register", {"Name": "brief"})
        registered = call(server, "GET", "catalog/service/brief")[1]
        call(server, "PUT", "agent/service/deregister/brief")
        return bool(registered) and not call(server, "GET", "catalog/service/brief")[1]

    # On a busy machine, a sync may take longer than a request waits.
    until(lambda: all(is_visible_at_once() for _ in range(3)), "three registrations in a row to be visible at once")


def test_usage_counts_the_whole_catalog_for_operators(server: Agent) -> None:
    until(lambda: call(server, "GET", "catalog/service/consul")[1], "the registration of the server")
    for service in (
        {"ID": "a", "Service": "web"},
        {"ID": "b", "Service": "Web", "Port": 1, "Connect": {"Native": True}},
        {"Service": "web-proxy", "Port": 2, "Kind": "connect-proxy", "Proxy": {"DestinationServiceName": "web"}},
    ):
        assert call(server, "PUT", "catalog/register", {"Node": "n", "Address": "192.0.2.1", "Service": service})[0] == 200
    call(server, "PUT", "acl/policy", {"Name": "operator", "Rules": 'operator = "read"'})
    secret = call(server, "PUT", "acl/token", {"Policies": [{"Name": "operator"}]})[1]["SecretID"]
    assert call(server, "GET", "operator/usage", token="")[0] == 403
    reply = call(server, "GET", "operator/usage", token=secret)[1]
    assert reply["Index"] >= call(server, "GET", "catalog/service/web-proxy")[1][0]["ModifyIndex"]
    usage = reply["Usage"]["dc1"]
    connect = usage.pop("ConnectServiceInstances")
    assert usage == {"Nodes": 2, "Services": 3, "ServiceInstances": 4, "BillableServiceInstances": 2}
    assert {kind: count for kind, count in connect.items() if count} == {"connect-proxy": 1, "connect-native": 1}
    assert {"mesh-gateway", "terminating-gateway", "ingress-gateway"} <= connect.keys()

    def run(*flags: str) -> set[str]:
        command = ("operator", "usage", "instances", *flags)
        result = run_in_process(*command, address=f"{server.address}:{HTTP_PORT}", variables={"CONSUL_HTTP_TOKEN": secret})
        return {" ".join(line.split()) for line in (result.out + result.err).splitlines()}

    assert {"Billable Service Instances Total: 2", "3 2", "Datacenter Count", "dc1 2", "Total 2", "connect-proxy 1"} <= run()
    assert {"dc1 3 2", "Total 3 2", "dc1 connect-proxy 1"} <= run("-all-datacenters")
    assert "Connect Services" not in run("-billable")
    assert "Billable Services" not in run("-connect")
    assert run("-billable", "-connect") == {"Cannot specify both -billable and -connect flags"}
