"""Requests of Nomad's workload identities, sent through a client agent. Nomad 1.7 and later are not part of CI.

Source: a run of Nomad 1.11.3 with `nomad setup consul` and the jobs of `tests/compatibility/integrations`. Its auth method has a
`JWKSURL` where this one has the key itself.
"""

from collections.abc import Iterator
from typing import Any, Final

import pytest

from tests.framework.agents import Agent, Cluster, running
from tests.framework.waiting import until

from .providers import Signer
from .sso import ACL, ROOT, call

SIGNER: Final = Signer()
METHOD: Final = "nomad-workloads"
CLAIMS: Final = ("consul_namespace", "nomad_job_id", "nomad_namespace", "nomad_service", "nomad_task")
CONFIG: Final = {
    "BoundAudiences": ["consul.io"],
    "ClaimMappings": {name: name for name in CLAIMS},
    "JWTValidationPubKeys": [SIGNER.pem],
    "JWTSupportedAlgs": ["RS256"],
}
TASK_RULES: Final = "".join(f'{name}_prefix "" {{ policy = "read" }}\n' for name in ("node", "service", "key"))
_RULE: Final = {"ID": "", "AuthMethod": METHOD, "CreateIndex": 0, "ModifyIndex": 0}
SETUP: Final[list[tuple[str, dict[str, Any]]]] = [
    ("auth-method", {"Name": METHOD, "Type": "jwt", "DisplayName": METHOD, "TokenLocality": "local", "Config": CONFIG}),
    (
        "binding-rule",
        _RULE | {"Selector": '"nomad_service" in value', "BindType": "service", "BindName": "${value.nomad_service}"},
    ),
    (
        "binding-rule",
        _RULE
        | {"Selector": '"nomad_service" not in value', "BindType": "role", "BindName": "nomad-${value.nomad_namespace}-tasks"},
    ),
    ("policy", {"Name": "policy-nomad-tasks", "Rules": TASK_RULES}),
    ("role", {"Name": "nomad-default-tasks", "Policies": [{"ID": "", "Name": "policy-nomad-tasks"}]}),
]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    cluster = Cluster(tmp_path_factory.mktemp("nomad"), 1, clients=1, flags=[ACL])
    with running(cluster):
        client = cluster.agents[1]
        until(lambda: call(client, "GET", "acl/token/self", token=ROOT)[0] == 200, "the management token")
        for path, body in SETUP:
            status, reply = call(client, "PUT", f"acl/{path}", body, ROOT)
            assert status == 200, reply
        yield cluster


@pytest.fixture
def agent(cluster: Cluster) -> Agent:
    return cluster.agents[1]


def log_in(agent: Agent, **claims: str) -> tuple[int, Any]:
    identity = SIGNER.sign(**{"aud": "consul.io", "nomad_namespace": "default", "nomad_job_id": "shop", **claims})
    return call(agent, "POST", "acl/login", {"AuthMethod": METHOD, "BearerToken": identity, "Meta": {"requested_by": "nomad"}})


def send(agent: Agent, token: dict[str, Any], method: str, path: str, body: object = None) -> int:
    return agent.status_of(method, f"/v1/{path}?token={token['SecretID']}", body)[0]


def test_setup_causes_no_advice_to_let_tokens_expire(cluster: Cluster) -> None:
    assert "MaxTokenTTL" not in cluster.agents[0].log()


def test_task_reads_for_its_templates_until_it_logs_out(agent: Agent) -> None:
    call(agent, "PUT", "kv/greeting", b"hello", ROOT)
    _, token = log_in(agent, nomad_task="web")
    assert ([role["Name"] for role in token["Roles"]], token.get("ServiceIdentities")) == (["nomad-default-tasks"], None)
    assert send(agent, token, "GET", "kv/greeting") == 200
    assert call(agent, "GET", "health/service/consul", token=token["SecretID"])[1]
    assert send(agent, token, "PUT", "kv/greeting", b"changed") == 403
    assert send(agent, token, "PUT", "agent/service/register", {"Name": "web"}) == 403
    assert send(agent, token, "POST", "acl/logout") == 200
    assert call(agent, "GET", f"acl/token/{token['AccessorID']}", token=ROOT)[0] != 200


def test_task_of_a_namespace_without_a_role_is_refused(agent: Agent) -> None:
    assert log_in(agent, nomad_task="web", nomad_namespace="other")[0] == 403


def test_service_registers_only_itself_and_its_sidecar(agent: Agent) -> None:
    _, token = log_in(agent, nomad_service="api")
    assert (token.get("Roles"), token["ServiceIdentities"]) == (None, [{"ServiceName": "api"}])
    sidecar = {"Port": 21000, "Proxy": {"Config": {"bind_port": 21000}, "MeshGateway": {}, "Expose": {}}}
    service = {"ID": "_nomad-task-api", "Name": "api", "Port": 8080, "Connect": {"SidecarService": sidecar}}
    assert send(agent, token, "PUT", "agent/service/register", service) == 200
    until(lambda: call(agent, "GET", "health/connect/api", token=ROOT)[1], "the sidecar in the catalog")
    until(lambda: send(agent, token, "GET", "agent/connect/ca/leaf/api") == 200, "the certificate")
    assert send(agent, token, "PUT", "agent/service/register", {"Name": "other"}) == 403
    assert send(agent, token, "GET", "kv/greeting") == 403
    assert send(agent, token, "PUT", "agent/service/deregister/_nomad-task-api") == 200
    assert send(agent, token, "POST", "acl/logout") == 200


def test_ingress_gateway_with_a_tcp_listener_is_accepted(agent: Agent) -> None:
    service: dict[str, Any] = {"Name": "api", "Hosts": None, "TLS": {}, "RequestHeaders": {}, "ResponseHeaders": {}}
    entry = {
        "Kind": "ingress-gateway",
        "Name": "gateway",
        "TLS": {"TLSMinVersion": "TLSv1_2", "Enabled": True, "SDS": {}},
        "Listeners": [{"Port": 8443, "Protocol": "tcp", "Services": [service]}],
    }
    assert call(agent, "PUT", "config", entry, ROOT) == (200, True)
    _, token = log_in(agent, nomad_service="gateway")
    assert (
        send(agent, token, "PUT", "agent/service/register", {"Kind": "ingress-gateway", "Name": "gateway", "Port": 9000}) == 200
    )
    _, linked = call(agent, "GET", "catalog/gateway-services/gateway", token=token["SecretID"])
    assert [(each["Service"]["Name"], each["Port"]) for each in linked] == [("api", 8443)]
