"""The endpoints below `/v1/acl/` of a running server. The statuses and texts are those of Consul 1.8.7."""

import contextlib
import http.client
import sqlite3
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from discovery.storage.files import LOG_FILE
from tests.framework.agents import HTTP_PORT, Agent
from tests.framework.operations.acl_api import BEARER, JWT, SETTINGS, UNKNOWN, call
from tests.framework.operations.acls import MANAGEMENT
from tests.framework.waiting import until

BUILTIN = "00000000-0000-0000-0000-000000000001"
ANONYMOUS = "00000000-0000-0000-0000-000000000002"


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Agent]:
    agent = Agent(tmp_path_factory.mktemp("acl"), "s1", "-server", "-bootstrap", f"-hcl={SETTINGS}")
    try:
        agent.start()
        until(lambda: call(agent, "GET", f"acl/token/{ANONYMOUS}")[0] == 200, "the built-in objects")
        call(agent, "PUT", "acl/policy", {"Name": "present"})
        call(agent, "PUT", "acl/role", {"Name": "present"})
        call(agent, "PUT", "acl/auth-method", {"Name": "ci", "Type": "jwt", "Config": JWT})
        yield agent
    finally:
        agent.kill()


@pytest.mark.parametrize(
    ("method", "path", "body", "status", "text"),
    [
        ("PUT", "policy", {}, 400, "Invalid Policy: no Name is set"),
        ("PUT", "policy", {"Name": "present"}, 500, 'Invalid Policy: A Policy with Name "present" already exists'),
        ("PUT", "policy", "", 400, "Policy decoding failed: EOF"),
        ("PUT", "policy/xx", {"Name": "p"}, 400, "Policy ID invalid UUID"),
        ("PUT", f"policy/{UNKNOWN}", {"Name": "p"}, 400, f"cannot find policy {UNKNOWN}"),
        ("PUT", f"policy/{UNKNOWN}", {"ID": BUILTIN}, 400, "Policy ID in URL and payload do not match"),
        (
            *("PUT", f"policy/{BUILTIN}", {"Name": "global-management"}, 400),
            "Changing the Rules for the builtin global-management policy is not permitted",
        ),
        ("GET", "policy/xx", None, 400, "failed acl policy lookup: index error: UUID must be 36 characters"),
        ("GET", "policy/name/unknown", None, 404, "Requested policy does not exist: ACL not found"),
        ("GET", "policy/", None, 400, "Missing policy ID"),
        ("PUT", "policy", {"Name": "a/b/c"}, 400, "Invalid Policy: invalid Name. Only alphanumeric characters, a single '/'"),
        ("PUT", "policy", {"Name": "builtin/a"}, 400, "Invalid Policy: invalid Name. Names cannot be prefixed"),
        ("GET", f"binding-rule/{UNKNOWN}", None, 404, "Requested binding rule does not exist: ACL not found"),
        ("DELETE", f"binding-rule/{UNKNOWN}", None, 404, "Cannot find binding rule to delete"),
        ("DELETE", "auth-method/unknown", None, 404, "Cannot find auth method to delete"),
        ("DELETE", f"role/{UNKNOWN}", None, 404, "Cannot find role to delete"),
        ("PUT", "role", {"Name": "a b"}, 400, "Invalid Role: invalid Name. Only alphanumeric characters, "),
        ("PUT", "role", {"Name": "present"}, 500, 'Invalid Role: A Role with Name "present" already exists'),
        ("PUT", "role", {"Name": "r", "Policies": [{"Name": "zz"}]}, 400, 'No such ACL policy with name "zz"'),
        ("GET", f"role/{UNKNOWN}", None, 404, "Requested role does not exist: ACL not found"),
        ("PUT", "token", {"AccessorID": ANONYMOUS}, 400, "Invalid Token: AccessorID is already in use"),
        ("PUT", "token", {"SecretID": "x"}, 400, "Invalid Token: SecretID is not a valid UUID"),
        ("PUT", "token", {"ExpirationTTL": "30s"}, 400, "ExpirationTime cannot be less than 1m0s in the future (was 30s)"),
        ("PUT", "token", {"ExpirationTime": "2020-01-01T00:00:00Z"}, 400, "ExpirationTime cannot be before CreateTime"),
        ("PUT", "token", {"AuthMethod": "ci"}, 400, "AuthMethod field is disallowed outside of Login"),
        ("PUT", f"token/{UNKNOWN}", {}, 400, f'Cannot find token "{UNKNOWN}"'),
        ("PUT", f"token/{ANONYMOUS}", {"SecretID": UNKNOWN}, 400, "Changing a tokens SecretID is not permitted"),
        ("PUT", f"token/{ANONYMOUS}", {"Local": True}, 400, f"cannot toggle local mode of {ANONYMOUS}"),
        ("PUT", f"token/{UNKNOWN}/clone", {}, 403, "token does not exist: ACL not found"),
        ("DELETE", f"token/{ANONYMOUS}", None, 400, "Delete operation not permitted on the anonymous token"),
        ("DELETE", "token/xx", None, 400, "Accessor ID is missing or an invalid UUID"),
        (
            "PUT",
            "auth-method",
            {"Name": "m", "Type": "zz"},
            400,
            "Invalid Auth Method: Type should be one of: [jwt kubernetes oidc]",
        ),
        ("PUT", "auth-method/ci", {"Type": "kubernetes"}, 400, "the Type field of an Auth Method is immutable"),
        ("PUT", "binding-rule", {"AuthMethod": "zz"}, 400, 'cannot find auth method with name "zz"'),
        ("PUT", "binding-rule", {"AuthMethod": "ci", "BindType": "service"}, 400, "Invalid Binding Rule: no BindName is set"),
        ("POST", "login", {"AuthMethod": "zz", "BearerToken": BEARER}, 403, "ACL not found"),
        ("POST", "logout", None, 403, "Permission denied"),
        ("POST", "rules/translate", 'key "a" { policy = "read" }', 200, 'key_prefix "a" {\n  policy = "read"\n}'),
        ("PUT", "update", {"Name": "x"}, 400, "ACL ID must be set"),
        ("GET", "templated-policy/name/zz", None, 400, "Invalid templated policy Name: zz"),
    ],
)  # fmt: skip
def test_answers_are_those_of_consul(server: Agent, method: str, path: str, body: Any, status: int, text: str) -> None:
    found_status, found = call(server, method, f"acl/{path}", body)
    assert found_status == status
    assert found == text or (text and found.startswith(text))


def test_life_of_a_token(server: Agent) -> None:
    _, token = call(server, "PUT", "acl/token", {"Description": "one", "Policies": [{"Name": "present"}], "ExpirationTTL": "1h"})
    accessor, secret = token["AccessorID"], token["SecretID"]
    assert call(server, "GET", "acl/token/self", token=secret) == (200, token)
    assert call(server, "GET", f"acl/token/{accessor}", token=secret)[0] == 403
    changed = call(server, "PUT", f"acl/token/{accessor}", {"Description": "two"})[1]
    assert (changed["SecretID"], changed["ExpirationTime"]) == (secret, token["ExpirationTime"])
    assert "Policies" not in changed
    copy = call(server, "PUT", f"acl/token/{accessor}/clone", {})[1]
    assert copy["Description"] == "two"
    listed = {each["AccessorID"]: each for each in call(server, "GET", "acl/tokens")[1]}
    assert {accessor, copy["AccessorID"], ANONYMOUS} <= set(listed)
    assert listed[accessor]["SecretID"] == secret
    assert call(server, "DELETE", f"acl/token/{accessor}") == (200, True)
    assert call(server, "GET", "acl/token/self", token=secret) == (403, "token does not exist: ACL not found")


def test_secrets_are_hidden_without_write_access(server: Agent) -> None:
    call(server, "PUT", "acl/policy", {"Name": "auditor", "Rules": 'acl = "read"'})
    auditor = call(server, "PUT", "acl/token", {"Policies": [{"Name": "auditor"}]})[1]["SecretID"]
    assert call(server, "GET", f"acl/token/{ANONYMOUS}", token=auditor)[1]["SecretID"] == "<hidden>"
    assert call(server, "PUT", "acl/token", {}, token=auditor)[0] == 403


def test_expanded_token_contains_its_policies(server: Agent) -> None:
    call(server, "PUT", "acl/role", {"Name": "keepers", "Policies": [{"Name": "present"}]})
    links = {"Roles": [{"Name": "keepers"}], "ServiceIdentities": [{"ServiceName": "shelf"}]}
    token = call(server, "PUT", "acl/token", links)[1]
    own = call(server, "GET", "acl/token/self?expanded=true", token=token["SecretID"])[1]
    linked, synthetic = own["ExpandedPolicies"]
    assert (linked["Name"], synthetic["Name"]) == ("present", f"synthetic-policy-{synthetic['ID']}")
    assert [role["Name"] for role in own["ExpandedRoles"]] == ["keepers"]
    listed = call(server, "GET", "acl/tokens?servicename=shelf")[1]
    assert [each["AccessorID"] for each in listed] == [token["AccessorID"]]


def test_expanded_token_shows_the_datacenters_of_its_identities(server: Agent) -> None:
    services = [{"ServiceName": "everywhere"}, {"ServiceName": "here", "Datacenters": ["dc1"]}]
    links = {"ServiceIdentities": services, "NodeIdentities": [{"NodeName": "n", "Datacenter": "dc1"}]}
    token = call(server, "PUT", "acl/token", links)[1]
    policies = call(server, "GET", f"acl/token/{token['AccessorID']}?expanded=true")[1]["ExpandedPolicies"]
    assert [each.get("Datacenters") for each in policies] == [None, ["dc1"], ["dc1"]]


def test_login_binds_and_logout_revokes(server: Agent) -> None:
    rule = {"AuthMethod": "ci", "BindType": "service", "BindName": "${value.user}-web"}
    login = {"AuthMethod": "ci", "BearerToken": BEARER, "Meta": {"pod": "x"}}
    assert call(server, "POST", "acl/login", login, token="")[0] == 403
    rule_id = call(server, "PUT", "acl/binding-rule", rule)[1]["ID"]
    token = call(server, "POST", "acl/login", login, token="")[1]
    assert (token["ServiceIdentities"], token["Local"]) == ([{"ServiceName": "ann-web"}], True)
    assert token["Description"] == 'token created via login: {"pod":"x"}'
    assert call(server, "POST", "acl/logout", token=token["SecretID"]) == (200, True)
    assert call(server, "GET", "acl/token/self", token=token["SecretID"])[0] == 403
    assert call(server, "DELETE", f"acl/binding-rule/{rule_id}") == (200, True)


def test_old_endpoints_create_tokens_with_rules(server: Agent) -> None:
    secret = call(server, "PUT", "acl/create", {"Name": "old", "Rules": 'key "a" { policy = "write" }'})[1]["ID"]
    questions = [{"Resource": "key", "Access": "write", "Segment": "a/b"}, {"Resource": "key", "Access": "write", "Segment": "b"}]
    answers = call(server, "POST", "internal/acl/authorize", questions, token=secret)[1]
    assert [answer["Allow"] for answer in answers] == [True, False]
    assert call(server, "GET", f"acl/info/{secret}")[1][0]["Name"] == "old"
    assert call(server, "PUT", f"acl/destroy/{secret}") == (200, True)
    assert call(server, "GET", f"acl/info/{secret}") == (200, [])


def test_secrets_are_listed_only_for_acl_write(server: Agent, tmp_path: Path) -> None:
    flags = (f"-retry-join={server.address}", f"-hcl={SETTINGS}")
    client = Agent(tmp_path, "c1", *flags)
    try:
        client.start().ready()
        call(client, "PUT", "acl/policy", {"Name": "auditor", "Rules": 'acl = "read"'})
        reader = call(client, "PUT", "acl/token", {"Policies": [{"Name": "auditor"}]})[1]["SecretID"]
        assert {MANAGEMENT, reader} <= {token["SecretID"] for token in call(client, "GET", "acl/tokens")[1]}
        assert {token["SecretID"] for token in call(client, "GET", "acl/tokens", token=reader)[1]} == {"<hidden>"}
        assert call(client, "GET", f"acl/policy/{UNKNOWN}")[0] == 404
        call(client, "PUT", "acl/auth-method", {"Name": "brief", "Type": "jwt", "Config": JWT, "MaxTokenTTL": "5m"})
        assert call(client, "GET", "acl/auth-methods")[1][0]["MaxTokenTTL"] == "5m0s"
    finally:
        client.kill()


@pytest.mark.parametrize("method", ["GET", "DELETE"])
@pytest.mark.parametrize(("description", "name"), [("ci", 'token "ci"'), ("", "token")])
def test_refusal_names_where_the_token_came_from(server: Agent, method: str, description: str, name: str) -> None:
    secret = call(server, "PUT", "acl/token", {"Description": description})[1]["SecretID"]
    assert f"({name} from parameter token; grant it with: " in call(server, method, "kv/a", token=secret)[1]
    with contextlib.closing(http.client.HTTPConnection(server.address, HTTP_PORT)) as connection:
        for header, value in (("X-Consul-Token", secret), ("Authorization", f"Bearer {secret}")):
            connection.request(method, "/v1/kv/a", headers={header: value})
            assert f"({name} from header {header}; grant it with: " in connection.getresponse().read().decode()


def test_tokens_of_writes_stay_out_of_the_raft_log(server: Agent) -> None:
    """The secret itself is stored once, with its token. So count it before and after the writes."""

    def count_in_log(text: str) -> int:
        with contextlib.closing(sqlite3.connect(server.data_dir / "raft" / LOG_FILE)) as database:
            return sum(text in str(row) for row in database.execute("SELECT * FROM entries"))

    before = count_in_log(MANAGEMENT)
    node = {"Node": "logged", "Address": "10.0.0.1"}
    writes = (
        ("PUT", "kv/logged", "1"),
        ("PUT", "txn", [{"KV": {"Verb": "set", "Key": "logged"}}]),
        ("PUT", "catalog/register", node),
        ("PUT", "catalog/register/bulk", [node | {"Address": "10.0.0.2"}]),
        ("PUT", "session/create", {"Name": "logged"}),
        ("POST", "query", {"Name": "logged", "Service": {"Service": "web"}}),
        ("PUT", "config", {"Kind": "service-defaults", "Name": "logged"}),
        ("POST", "connect/intentions", {"SourceName": "logged", "DestinationName": "b", "Action": "allow"}),
        ("PUT", "catalog/deregister", {"Node": "logged"}),
    )
    assert [call(server, *write)[0] for write in writes] == [200] * len(writes)
    assert count_in_log("logged") >= len(writes)
    assert count_in_log(MANAGEMENT) == before


def test_token_may_live_for_years(server: Agent) -> None:
    assert call(server, "PUT", "acl/token", {"ExpirationTTL": "87600h"})[0] == 200
    status, text = call(server, "PUT", "acl/token", {"ExpirationTTL": "2500000h"})
    assert (status, text) == (400, "ExpirationTime cannot be more than 876000h0m0s in the future (was 2500000h0m0s)")
