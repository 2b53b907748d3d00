"""`doctor` tries the job of a client agent: its tokens, a lookup, and its node in the catalog."""

import json
import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.framework.agents import HTTP_PORT, Agent, Cluster, running
from tests.framework.operations.doctor import doctor, examine, list_errors
from tests.framework.waiting import until

pytestmark = pytest.mark.processes("real clock")  # `doctor` runs its checks in threads.

ROOT, AGENT, DNS, UNKNOWN = (f"00000000-0000-4000-8000-00000000000{number}" for number in range(1, 5))
ACL = '-hcl=acl { enabled=true default_policy="deny" }'
WORKING = {"agent": AGENT, "dns": DNS, "agent_recovery": "recovery-secret"}


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Agent]:
    tokens = f'-hcl=acl {{ tokens {{ master="{ROOT}" agent="{AGENT}" }} initial_tokens {{ agent="{AGENT}" dns="{DNS}" }} }}'
    with running(Cluster(tmp_path_factory.mktemp("server"), 1, flags=[ACL, tokens])) as cluster:
        yield cluster.servers[0]


@pytest.fixture(scope="module")
def client(tmp_path_factory: pytest.TempPathFactory, server: Agent) -> Iterator[Agent]:
    directory = tmp_path_factory.mktemp("client")
    (directory / "own.json").write_text(json.dumps({"acl": {"tokens": WORKING}}))
    agent = Agent(directory, "c1", ACL, f"-config-file={directory / 'own.json'}", f"-retry-join={server.address}").start()
    try:
        until(lambda: agent.http("GET", f"/v1/health/node/c1?token={ROOT}"), "the node in the catalog")
        yield agent
    finally:
        agent.kill()


def diagnose(client: Agent, tokens: dict[str, str], *, caller: str = ROOT, **settings: Any) -> dict[str, str]:
    """Let the client use other tokens, and return the report. Only `doctor` reads `settings`."""
    file = client.data_dir.parent / "own.json"
    file.write_text(json.dumps({"acl": {"tokens": WORKING | tokens}}))
    client.http("PUT", f"/v1/agent/reload?token={ROOT}")
    file.write_text(json.dumps({"acl": {"tokens": WORKING | tokens}, **settings}))
    report = examine(client, f"-token={caller}")
    assert not any(secret in "".join(report.values()) for secret in (ROOT, AGENT, DNS, UNKNOWN, "recovery-secret"))
    return report


def create_token(server: Agent, name: str, rules: str) -> str:
    server.http("PUT", f"/v1/acl/policy?token={ROOT}", {"Name": name, "Rules": rules})
    return str(server.http("PUT", f"/v1/acl/token?token={ROOT}", {"Policies": [{"Name": name}]})["SecretID"])


def test_working_agent_has_no_error_with_any_token_of_the_caller(server: Agent, client: Agent) -> None:
    report = diagnose(client, {})
    assert list_errors(report) == []
    assert "acl.tokens.agent, acl.tokens.agent_recovery, acl.tokens.dns" in report["ok tokens"]
    assert report.keys() >= {"ok node", "ok dns"}
    for caller in ("", create_token(server, "narrow", 'agent "c1" { policy = "read" }')):
        report = diagnose(client, {}, caller=caller)
        assert list_errors(report) == []
        assert report.keys() >= {"ok tokens", "skipped node", "ok dns"}


def test_agent_token_that_was_never_created_is_named(client: Agent) -> None:
    report = diagnose(client, {"agent": UNKNOWN})
    assert list_errors(report) == ["tokens"]
    assert "do not know acl.tokens.agent:" in report["error tokens"]
    assert "-create-tokens" in report["error tokens"]


def test_missing_dns_token_is_named(client: Agent) -> None:
    report = diagnose(client, {"dns": ""})
    assert list_errors(report) == ["dns"]
    assert "failed to resolve consul.service.consul: acl.tokens.dns is not set" in report["error dns"]
    assert "acl.tokens.dns" in doctor(f"-http-addr={client.address}:{HTTP_PORT}", f"-token={ROOT}")["error dns"]


def test_new_cluster_is_reported_with_the_restore(tmp_path: Path) -> None:
    with running(Cluster(tmp_path, 1, clients=1)) as cluster:
        server, client = cluster.agents
        until(lambda: "cluster id created" in server.log() and client.dns("s1.node.consul").rr, "the first answer")
        server.kill()
        shutil.rmtree(server.data_dir)
        server.start().ready()
        until(lambda: client.dns("web.service.consul") and "a new cluster without" in client.log(), "the warning", 120)
        assert "discovery snapshot restore" in examine(client)["error agent"]


def test_each_token_is_tried_for_its_purpose(client: Agent) -> None:
    report = diagnose(
        client,
        {"agent": DNS, "dns": UNKNOWN, "default": UNKNOWN, "config_file_service_registration": DNS, "history": AGENT},
        services=[{"name": "web", "token": ROOT}, {"name": "db", "token": UNKNOWN}, {"name": "api"}],
        checks=[{"name": "disk", "ttl": "1h", "token": DNS}],
        history={"retention": "1h"},
    )
    assert "the token of the service web" in report["ok tokens"]
    for expected in (
        'acl.tokens.agent does not have node:write for "c1"',
        "do not know acl.tokens.dns",
        "do not know acl.tokens.default",
        "do not know the token of the service db",
        'acl.tokens.config_file_service_registration does not have service:write for "api"',
        'the token of the check disk does not have node:write for "c1"',
        "acl.tokens.history does not have operator:read.",
    ):
        assert expected in report["error tokens"]


def test_token_from_the_api_causes_no_false_alarm(client: Agent) -> None:
    client.http("PUT", f"/v1/agent/token/agent?token={ROOT}", {"Token": ROOT})
    report = diagnose(client, {"agent": ""})
    client.http("PUT", f"/v1/agent/token/agent?token={ROOT}", {"Token": ""})
    assert list_errors(report) == []
    assert "set through the API: acl.tokens.agent" in report["skipped tokens"]


def test_recovery_that_the_servers_refuse_is_an_error(server: Agent, client: Agent) -> None:
    diagnose(client, {})
    token = server.http("PUT", f"/v1/acl/token?token={ROOT}", {"ServiceIdentities": [{"ServiceName": "pay"}]})
    service = {"Name": "pay", "Check": {"CheckID": "beat", "TTL": "1h"}}
    client.http("PUT", f"/v1/agent/service/register?token={token['SecretID']}", service)
    try:
        until(lambda: server.http("GET", f"/v1/health/checks/pay?token={ROOT}"), "the critical check in the catalog")
        server.http("DELETE", f"/v1/acl/token/{token['AccessorID']}?token={ROOT}")
        client.http("PUT", f"/v1/agent/check/pass/beat?token={ROOT}")
        report = examine(client, f"-token={ROOT}")
        assert list_errors(report) == ["services"]
        assert "pass on this agent, but not in the catalog: pay. Give each service a token" in report["error services"]

        client.http("PUT", f"/v1/agent/service/register?token={ROOT}", service)
        client.http("PUT", f"/v1/agent/check/pass/beat?token={ROOT}")
        until(lambda: server.http("GET", f"/v1/health/service/pay?passing&token={ROOT}"), "the recovery in the catalog")
        assert "ok services" in examine(client, f"-token={ROOT}")
    finally:
        client.http("PUT", f"/v1/agent/service/deregister/pay?token={ROOT}")


def test_tokens_that_expire_soon_are_named(server: Agent, client: Agent) -> None:
    def create(ttl: str) -> Any:
        return server.http(
            "PUT", f"/v1/acl/token?token={ROOT}", {"Policies": [{"Name": "global-management"}], "ExpirationTTL": ttl}
        )

    late, soon, own = create("744h"), create("696h"), create("24h")
    assert "warning tokens" not in diagnose(client, {"agent": late["SecretID"]}, caller=late["SecretID"])
    assert "warning tokens" not in examine(server, f"-token={ROOT}")
    report = diagnose(client, {"agent": soon["SecretID"], "dns": soon["SecretID"]}, caller=own["SecretID"])
    assert f"{soon['AccessorID']} (acl.tokens.agent, acl.tokens.dns) expires in 29.0 days" in report["warning tokens"]
    assert f"{own['AccessorID']} (given to this command) expires in 1.0 days" in report["warning tokens"]

    long_lived = create("720h1s")
    text = until(lambda: examine(server, f"-token={ROOT}").get("warning tokens", ""), "the warning of the server")
    assert text.startswith("A long-lived token of this datacenter expires in 30.0 days")
    server.http("DELETE", f"/v1/acl/token/{long_lived['AccessorID']}?token={ROOT}")
    assert "warning tokens" not in examine(server, f"-token={ROOT}")
