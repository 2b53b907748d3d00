"""Config entries of later Consul releases on a running server with ACLs."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.framework import command_line
from tests.framework.agents import HTTP_PORT, Agent
from tests.framework.operations.acl_api import SETTINGS, call
from tests.framework.operations.acls import MANAGEMENT
from tests.framework.waiting import until

BOOTSTRAP = """
connect { enabled = true }
config_entries {
  bootstrap = [
    { kind = "service-router", name = "needs-http" },
    { kind = "proxy-defaults", name = "global", config { protocol = "http" } },
  ]
}
"""
INTENTIONS = """
kind = "service-intentions"
name = "db"
sources { name = "web" permissions { action = "allow" http { path_prefix = "/" } } }
sources { name = "*" action = "allow" }
"""


@pytest.fixture(scope="module")
def directory(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("configuration")


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory, directory: Path) -> Iterator[Agent]:
    (directory / "server.hcl").write_text(SETTINGS + BOOTSTRAP)
    agent = Agent(tmp_path_factory.mktemp("entries"), "s1", "-server", "-bootstrap", f"-config-dir={directory}")
    try:
        agent.start()
        until(lambda: call(agent, "GET", "config/service-router/needs-http")[0] == 200, "the entries of the configuration")
        yield agent
    finally:
        agent.kill()


def run(server: Agent, command: str, *arguments: str, stdin: str = "") -> str:
    words = [*command.split(), f"-http-addr={server.address}:{HTTP_PORT}", f"-token={MANAGEMENT}", *arguments]
    result = command_line.run(*words, stdin=stdin)
    assert result.code == 0, result.err
    return result.out


@pytest.mark.effect_of("config_entries.bootstrap")
def test_reload_creates_only_missing_bootstrap_entries(server: Agent, directory: Path) -> None:
    call(server, "PUT", "config", {"Kind": "service-router", "Name": "needs-http", "Meta": {"changed": "yes"}})
    (directory / "z.hcl").write_text('config_entries { bootstrap { kind = "mesh" colour = 1 } }')
    assert "config_entries.bootstrap[2]" in call(server, "PUT", "agent/reload")[1]
    (directory / "z.hcl").write_text('config_entries { bootstrap { kind = "mesh" } }')
    assert call(server, "PUT", "agent/reload")[0] == 200
    until(lambda: call(server, "GET", "config/mesh/mesh")[0] == 200, "the new entry")
    assert len(call(server, "GET", "config/service-router?filter=Meta.changed==yes")[1]) == 1
    assert call(server, "GET", "config/service-router?filter=Meta.changed==no")[1] == []


def test_intentions_from_an_hcl_file_decide_connections(server: Agent) -> None:
    connection = {"Target": "db", "ClientCertURI": "spiffe://a.consul/ns/default/dc/dc1/svc/web"}
    run(server, "config write", "-", stdin=INTENTIONS)
    reason = "Matched L7 intention: default/web => default/db (Precedence: 9, Permissions: 1)"
    assert call(server, "POST", "agent/connect/authorize", connection)[1] == {"Authorized": False, "Reason": reason}
    assert "1 permission" in run(server, "intention get", "web", "db")
    run(server, "intention delete", "web", "db")
    until(lambda: call(server, "POST", "agent/connect/authorize", connection)[1]["Authorized"], "the wildcard to decide")


def test_exact_intention_is_validated_and_needs_a_token(server: Agent) -> None:
    path = "connect/intentions/exact?source=a&destination=b"
    body = {"Permissions": [{"Action": "deny", "HTTP": {"PathExact": "/a"}}]}
    assert call(server, "PUT", path, {"Permissions": [{"Colour": 1}]})[0] == 400
    assert call(server, "PUT", path, body) == (200, True)
    assert [call(server, method, path, body, token="")[0] for method in ("PUT", "DELETE")] == [403, 403]
    assert call(server, "GET", path)[1]["Permissions"] == body["Permissions"]


@pytest.mark.parametrize(("kind", "resource"), [("tcp-route", "mesh"), ("rate-limit", "operator")])
def test_newer_kind_needs_its_permission(server: Agent, kind: str, resource: str) -> None:
    call(server, "PUT", "acl/policy", {"Name": kind, "Rules": f'{resource} = "read"'})
    reader = call(server, "PUT", "acl/token", {"Policies": [{"Name": kind}]})[1]["SecretID"]
    entry = {"Kind": kind, "Name": "global"}
    assert [call(server, "PUT", "config", entry, token)[0] for token in (reader, MANAGEMENT)] == [403, 200]
    assert [call(server, "GET", f"config/{kind}/global", token=token)[0] for token in ("", reader)] == [403, 200]
    assert [len(call(server, "GET", f"config/{kind}", token=token)[1]) for token in ("", reader)] == [0, 1]


def test_inline_certificate_is_checked_and_hides_its_key(server: Agent) -> None:
    own, other = (call(server, "GET", f"agent/connect/ca/leaf/{service}")[1] for service in "ab")
    entry = {"Kind": "inline-certificate", "Name": "a", "Certificate": own["CertPEM"]}
    assert "does not belong" in call(server, "PUT", "config", {**entry, "PrivateKey": other["PrivateKeyPEM"]})[1]
    assert call(server, "PUT", "config", {**entry, "PrivateKey": own["PrivateKeyPEM"]}) == (200, True)
    for path in ("config/", "config/inline-certificate", "config/inline-certificate/a"):
        text = str(call(server, "GET", path))
        assert "BEGIN CERTIFICATE" in text
        assert "PRIVATE KEY" not in text


def test_chain_has_failover_targets_and_the_trust_domain(server: Agent) -> None:
    domain = call(server, "GET", "connect/ca/roots")[1]["TrustDomain"]
    failover = {"*": {"Targets": [{"Service": "b", "Datacenter": "dc2"}, {"Peer": "p"}]}}
    call(server, "PUT", "config", {"Kind": "service-resolver", "Name": "a", "Failover": failover})
    chain = call(server, "GET", "discovery-chain/a")[1]["Chain"]
    targets = chain["Nodes"][chain["StartNode"]]["Resolver"]["Failover"]["Targets"]
    assert targets == ["b.default.default.dc2", "a.default.default.external.p"]
    assert chain["Targets"][targets[0]]["SNI"] == f"b.default.dc2.internal.{domain}"


def test_other_letter_case_does_not_evade_a_rule(server: Agent) -> None:
    rules = 'service_prefix "" { policy = "write" intentions = "write" } service "vault" { policy = "deny" intentions = "deny" }'
    call(server, "PUT", "acl/policy", {"Name": "others", "Rules": rules})
    token = call(server, "PUT", "acl/token", {"Policies": [{"Name": "others"}]})[1]["SecretID"]
    call(server, "POST", "connect/intentions", {"SourceName": "web", "DestinationName": "vault", "Action": "deny"})
    call(server, "PUT", "config", {"Kind": "service-resolver", "Name": "vault"})
    call(server, "POST", "connect/intentions", {"SourceName": "vault", "DestinationName": "vault", "Action": "deny"})
    requests = [
        ("GET", "discovery-chain/VAULT", None),
        ("GET", "connect/intentions/match?by=destination&name=VAULT", None),
        ("GET", "connect/intentions/match?by=source&name=VAULT", None),
        ("GET", "config/service-intentions/VAULT", None),
        ("GET", "config/service-resolver/VAULT", None),
        ("PUT", "connect/intentions/exact?source=web&destination=VAULT", {"Action": "allow"}),
        ("DELETE", "connect/intentions/exact?source=web&destination=VAULT", None),
        ("POST", "connect/intentions", {"SourceName": "api", "DestinationName": "VAULT", "Action": "allow"}),
        ("PUT", "config", {"Kind": "service-intentions", "Name": "VAULT", "Sources": [{"Name": "*", "Action": "allow"}]}),
        ("PUT", "config", {"Kind": "service-resolver", "Name": "VAULT", "Redirect": {"Service": "web"}}),
        ("DELETE", "config/service-intentions/VAULT", None),
        ("DELETE", "config/service-resolver/VAULT", None),
    ]
    assert [call(server, *request, token=token)[0] for request in requests] == [403] * len(requests)
    assert [call(server, *request)[0] for request in requests] == [200] * len(requests)


def test_source_in_other_letter_case_does_not_replace_a_denial(server: Agent) -> None:
    path = "connect/intentions/exact?destination=billing&source="
    for source, action in (("*", "allow"), ("web", "allow"), ("web", "deny")):
        assert call(server, "PUT", path + source, {"Action": action}) == (200, True)
    _, error = call(server, "PUT", path + "Web", {"Action": "deny"})
    assert call(server, "GET", "connect/intentions/check?source=web&destination=billing")[1] == {"Allowed": False}
    assert "duplicate intention found" in error


def test_number_of_sources_is_limited(server: Agent) -> None:
    sources = [{"Name": f"web-{number}", "Action": "allow"} for number in range(5001)]
    _, error = call(server, "PUT", "config", {"Kind": "service-intentions", "Name": "shared", "Sources": sources})
    assert "Sources has 5001 items, expected at most 5000" in error
