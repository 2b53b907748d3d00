"""Output and requests of the ACL commands. The expected texts are those of Consul 1.8.7."""

import json
import time
from contextlib import suppress
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

from discovery.api_client.client import Client
from tests.framework.command_line import FakeAgent, run

ACCESSOR, SECRET, POLICY_ID, ROLE_ID, RULE_ID = (f"{digit * 8}-aaaa-bbbb-cccc-{digit * 12}" for digit in "12345")
MANAGEMENT = "00000000-0000-0000-0000-000000000001"
ANONYMOUS = "00000000-0000-0000-0000-000000000002"
TOKEN = {
    "AccessorID": ACCESSOR,
    "SecretID": SECRET,
    "Description": "t1",
    "Policies": [{"ID": POLICY_ID, "Name": "p1"}],
    "Roles": [{"ID": ROLE_ID, "Name": "r1"}],
    "ServiceIdentities": [{"ServiceName": "web", "Datacenters": ["dc1", "dc2"]}, {"ServiceName": "db"}],
    "NodeIdentities": [{"NodeName": "n1", "Datacenter": "dc1"}],
    "Local": False,
    "AuthMethod": "ci",
    "ExpirationTime": "2026-12-17T15:02:44.728103444Z",
    "CreateTime": "2026-12-17T13:02:44.728103444Z",
    "Hash": "DbsNcN8ErqY=",
    "CreateIndex": 7,
    "ModifyIndex": 8,
}
PERMISSIONS = f"""Policies:
   {POLICY_ID} - p1
Roles:
   {ROLE_ID} - r1
Service Identities:
   web (Datacenters: dc1, dc2)
   db (Datacenters: all)
Node Identities:
   n1 (Datacenter: dc1)

"""
TOKEN_HEAD = f"AccessorID:       {ACCESSOR}\n"
TOKEN_REST = """Description:      t1
Local:            false
Auth Method:      ci
Create Time:      2026-12-17 13:02:44.728103444 +0000 UTC
Expiration Time:  2026-12-17 15:02:44.728103444 +0000 UTC
"""
METADATA = "Hash:             0dbb0d70df04aea6\nCreate Index:     7\nModify Index:     8\n"
TOKEN_TEXT = f"{TOKEN_HEAD}SecretID:         {SECRET}\n{TOKEN_REST}{PERMISSIONS}"
RULES = 'key "a" { policy = "read" }'
POLICY = {"ID": POLICY_ID, "Name": "p1", "Description": "d", "Rules": RULES, "Datacenters": ["dc1", "dc2"]}
ROLE = {name: TOKEN[name] for name in ("Policies", "ServiceIdentities")} | {"ID": ROLE_ID, "Name": "r1", "Description": "rd"}
METHOD = {"Name": "ci", "Type": "jwt", "Description": "am", "MaxTokenTTL": "5m0s", "Config": {"b": {"c": "d"}, "a": ["x"]}}
RULE = {
    "ID": RULE_ID, "AuthMethod": "ci", "Description": "br", "BindType": "service", "BindName": "${value.team}", "Selector": "",
}  # fmt: skip

OUTPUTS: list[tuple[str, str, Any, str]] = [
    (f"acl token read -id={ACCESSOR}", f"GET /v1/acl/token/{ACCESSOR}", TOKEN, TOKEN_TEXT),
    ("acl token read -self", "GET /v1/acl/token/self", TOKEN, TOKEN_TEXT),
    ("acl token list", "GET /v1/acl/tokens", [TOKEN], TOKEN_TEXT.replace(SECRET, "<hidden>")),
    ("acl bootstrap", "PUT /v1/acl/bootstrap", TOKEN, TOKEN_TEXT),
    (
        f"acl token read -meta -id={ACCESSOR}",
        f"GET /v1/acl/token/{ACCESSOR}",
        TOKEN,
        TOKEN_TEXT.replace(
            "Policies:", "Hash:             0dbb0d70df04aea6\nCreate Index:     7\nModify Index:     8\nPolicies:"
        ),
    ),
    (
        "acl policy read -name=p1",
        "GET /v1/acl/policy/name/p1",
        POLICY,
        f"ID:           {POLICY_ID}\nName:         p1\nDescription:  d\nDatacenters:  dc1, dc2\nRules:\n{RULES}\n",
    ),
    (
        "acl policy list",
        "GET /v1/acl/policies",
        [POLICY, {**POLICY, "Name": "p2", "Datacenters": None}],
        f"p1:\n   ID:           {POLICY_ID}\n   Description:  d\n   Datacenters:  dc1, dc2\n"
        f"p2:\n   ID:           {POLICY_ID}\n   Description:  d\n   Datacenters:  \n\n",
    ),
    (
        "acl role list",
        "GET /v1/acl/roles",
        [ROLE],
        f"r1:\n   ID:           {ROLE_ID}\n   Description:  rd\n   Policies:\n      {POLICY_ID} - p1\n   Service Identities:\n"
        "      web (Datacenters: dc1, dc2)\n      db (Datacenters: all)\n\n",
    ),
    (
        "acl auth-method read -name=ci",
        "GET /v1/acl/auth-method/ci",
        METHOD,
        "Name:          ci\nType:          jwt\nDescription:   am\nMaxTokenTTL:   5m0s\nConfig:\n"
        '{\n  "a": [\n    "x"\n  ],\n  "b": {\n    "c": "d"\n  }\n}\n',
    ),
    (
        "acl auth-method list",
        "GET /v1/acl/auth-methods",
        [METHOD],
        "ci:\n   Type:         jwt\n   DisplayName:  \n   Description:  am\n\n",
    ),
    (
        "acl binding-rule list",
        "GET /v1/acl/binding-rules",
        [RULE],
        f"{RULE_ID}:\n   AuthMethod:   ci\n   Description:  br\n   BindType:     service\n   BindName:     ${{value.team}}\n"
        "   Selector:     \n\n",
    ),
]


@pytest.mark.parametrize(("arguments", "request_line", "response", "text"), OUTPUTS, ids=lambda value: str(value)[:40])
def test_objects_are_printed_like_by_consul(
    arguments: str, request_line: str, response: Any, text: str, fake_agent: FakeAgent
) -> None:
    fake_agent.set_response(request_line, response)
    assert fake_agent.run(*arguments.split(" ")) == (0, text, "")
    document = fake_agent.run(*arguments.split(" "), "-format=json").out
    assert json.loads(document) == response


def test_partial_ids_are_completed(fake_agent: FakeAgent) -> None:
    fake_agent.set_response("GET /v1/acl/tokens", [TOKEN, {**TOKEN, "AccessorID": ANONYMOUS}, {**TOKEN, "AccessorID": "0" * 36}])
    fake_agent.set_response(f"DELETE /v1/acl/token/{ACCESSOR}", True)
    assert fake_agent.run("acl", "token", "delete", "-id=11").out == f'Token "{ACCESSOR}" deleted successfully\n'
    prefix = "Error determining token ID: "
    assert fake_agent.run("acl", "token", "delete", "-id=9").err == f"{prefix}No such token ID with prefix: 9\n"
    assert fake_agent.run("acl", "token", "delete", "-id=0").err == f"{prefix}Partial token ID is not unique: 0\n"


def sent_body(agent: FakeAgent) -> Any:
    return json.loads(agent.requests[-1].body)


def test_create_sends_only_given_fields(fake_agent: FakeAgent) -> None:
    fake_agent.set_response("PUT /v1/acl/token", TOKEN)
    flags = (
        "-policy-name=p1",
        "-service-identity=web:dc1,dc2",
        "-node-identity=n1:dc1",
        "-expires-ttl=2h",
        f"-role-id={ROLE_ID}",
    )
    assert fake_agent.run("acl", "token", "create", *flags).code == 0
    assert sent_body(fake_agent) == {
        "ExpirationTTL": "2h0m0s",
        "Policies": [{"Name": "p1"}],
        "Roles": [{"ID": ROLE_ID}],
        "ServiceIdentities": [{"ServiceName": "web", "Datacenters": ["dc1", "dc2"]}],
        "NodeIdentities": [{"NodeName": "n1", "Datacenter": "dc1"}],
    }


@pytest.mark.parametrize(
    ("flags", "names"),
    [((), ["p2"]), (("-merge-policies", "-policy-name=p1"), ["p1", "p2"])],
)
def test_token_update_replaces_or_merges_policies(flags: tuple[str, ...], names: list[str], fake_agent: FakeAgent) -> None:
    fake_agent.set_response(f"GET /v1/acl/token/{ACCESSOR}", TOKEN)
    fake_agent.set_response(f"PUT /v1/acl/token/{ACCESSOR}?cas=8", TOKEN)
    assert fake_agent.run("acl", "token", "update", f"-id={ACCESSOR}", "-policy-name=p2", *flags).code == 0
    body = sent_body(fake_agent)
    assert [policy["Name"] for policy in body["Policies"]] == names
    assert body["Roles"] == TOKEN["Roles"]


def test_policy_with_useless_rule_causes_warning(fake_agent: FakeAgent) -> None:
    fake_agent.set_response("PUT /v1/acl/policy", POLICY)
    result = fake_agent.run("acl", "policy", "create", "-name=p1", "-rules=-", stdin='key "" { policy = "read" }')
    assert result.code == 0
    assert result.err.startswith("Warning: line 1")


def test_login_writes_a_private_token_file(fake_agent: FakeAgent, tmp_path: Path) -> None:
    fake_agent.set_response("POST /v1/acl/login", TOKEN)
    fake_agent.set_response("POST /v1/acl/logout", b"")
    (tmp_path / "bearer").write_text("jwt\n")
    flags = ("-method=ci", "-bearer-token-file=bearer", "-token-sink-file=sink", "-meta=pod=x")
    assert fake_agent.run("login", *flags, directory=tmp_path) == (0, "", "")
    assert sent_body(fake_agent) == {"AuthMethod": "ci", "BearerToken": "jwt", "Meta": {"pod": "x"}}
    sink = tmp_path / "sink"
    assert (sink.read_text(), sink.stat().st_mode & 0o777) == (SECRET, 0o600)
    assert fake_agent.run("logout", "-token-file=sink", directory=tmp_path) == (0, "", "")
    assert fake_agent.requests[-1].headers["X-Consul-Token"] == SECRET
    assert run("login").err == "Missing required '-method' flag\n"


def test_init_creates_tokens_for_agents(fake_agent: FakeAgent) -> None:
    fake_agent.set_response("PUT /v1/acl/bootstrap", TOKEN)
    fake_agent.set_response("GET /v1/acl/policies", [{"Name": "dns"}])
    fake_agent.set_response("PUT /v1/acl/policy", POLICY)
    fake_agent.set_response("PUT /v1/acl/token", {**TOKEN, "SecretID": "new"})
    for slot in ("agent", "dns"):
        fake_agent.set_response(f"PUT /v1/agent/token/{slot}", b"")
    result = fake_agent.run("acl", "init")
    assert result.code == 0
    assert result.err == 'The new token has the existing policy "dns". Check its rules with `acl policy read`.\n'
    assert result.out.startswith(f"Management token:  {SECRET}\nAgent token:       new\nDNS token:         new\n")
    assert {request.headers.get("X-Consul-Token") for request in fake_agent.requests[1:]} == {SECRET}
    assert fake_agent.request_lines.count("PUT /v1/acl/policy") == 1, "the policy dns exists already"


def test_reset_writes_the_file_for_the_leader(fake_agent: FakeAgent, tmp_path: Path) -> None:
    refusal = b"Permission denied: ACL bootstrap no longer allowed (reset index: 15)"
    fake_agent.set_response("PUT /v1/acl/bootstrap", refusal, 403)
    fake_agent.set_response("GET /v1/status/leader", "10.0.0.1:8300")
    result = fake_agent.run("acl", "reset", f"-data-dir={tmp_path}")
    assert "Run this command on the leader, 10.0.0.1:8300" in result.err
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize("failure", [TimeoutError, ConnectionResetError, KeyboardInterrupt])
def test_reset_without_a_response_removes_its_file(fake_agent: FakeAgent, tmp_path: Path, failure: type[BaseException]) -> None:
    """The file would give a management token to the next caller."""
    refusal = b"Permission denied: ACL bootstrap no longer allowed (reset index: 15)"
    fake_agent.set_response("PUT /v1/acl/bootstrap", refusal, 403)
    file, send, contents = tmp_path / "acl-bootstrap-reset", Client._send, []

    def fail_after_the_write(client: Client, *arguments: Any) -> Any:
        if file.exists():
            contents.append(file.read_text())
            raise failure
        return send(client, *arguments)

    with mock.patch.object(Client, "_send", fail_after_the_write), suppress(KeyboardInterrupt):
        assert fake_agent.run("acl", "reset", f"-data-dir={tmp_path}").code != 0
    assert contents == ["15"]
    assert not file.exists()


def test_unused_tokens_are_those_that_no_datacenter_uses(fake_agent: FakeAgent) -> None:
    now = time.time()
    tokens = [TOKEN | {"AccessorID": name, "CreateTime": "2026-01-01T00:00:00Z"} for name in ("in dc1", "in dc2", "long ago")]
    new = TOKEN | {"AccessorID": "new", "CreateTime": "2999-01-01T00:00:00Z"}
    fake_agent.set_response("GET /v1/acl/tokens", [*tokens, new])
    fake_agent.set_response("GET /v1/catalog/datacenters", ["dc1", "dc2"])
    for name, uses, since in (("dc1", {"in dc1": now, "long ago": now - 7300}, 0), ("dc2", {"in dc2": now - 100}, now)):
        record: Any = {"RecordedSince": since, "LastUses": uses, "Unreachable": []}
        fake_agent.set_response(f"GET /v1/internal/acl/token-use?dc={name}", record)
    result = fake_agent.run("acl", "token", "list", "-unused=2h", "-format=json")
    assert [token["AccessorID"] for token in json.loads(result.out)] == ["long ago"]
    assert result.err.startswith("Warning: dc2 has recorded the use of tokens only since 2")


def test_why_prints_the_deciding_rule(fake_agent: FakeAgent) -> None:
    explanation = {
        "Allow": False,
        "Summary": 'service:write on "web": service_prefix "" grants read',
        "DecidedBy": {"Rule": 'service_prefix "" { policy = "read" }', "Policy": "p1", "Role": "r1", "Line": 3},
        "Overridden": [{"Rule": "x", "Policy": "p2", "Reason": "shorter"}],
        "Grant": 'service "web" { policy = "write" }',
    }
    answer = {"Resource": "service", "Access": "write", "Segment": "web", "Allow": False, "Explanation": explanation}
    fake_agent.set_response(f"POST /v1/internal/acl/authorize?accessor={ACCESSOR}&explain=", [answer])
    result = fake_agent.run("acl", "why", f"-accessor={ACCESSOR}", "service:write", "web")
    assert result.code == 1
    assert result.out == (
        'Denied: service:write on "web": service_prefix "" grants read\n'
        '   service_prefix "" { policy = "read" } (in p1, line 3, through role r1)\n'
        'Overridden:\n   x (in p2): shorter\nGrant it with:\n   service "web" { policy = "write" }\n'
    )
    assert run("acl", "why", "web").code == 2


def test_bootstrap_sends_the_secret_of_a_file(fake_agent: FakeAgent, tmp_path: Path) -> None:
    (tmp_path / "secret").write_text("abc\n")
    fake_agent.set_response("PUT /v1/acl/bootstrap", b"", 500)
    run("acl", "bootstrap", str(tmp_path / "secret"), address=fake_agent.address)
    assert json.loads(fake_agent.requests[0].body) == {"BootstrapSecret": "abc"}
