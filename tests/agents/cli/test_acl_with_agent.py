"""ACL commands against a real agent whose default policy denies everything."""

import json
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.features.login.providers import Signer
from tests.framework.agents import Agent
from tests.framework.operations.acls import Operator

SETTINGS = 'acl { enabled = true default_policy = "deny" } audit { enabled = true }'


@pytest.fixture(scope="module")
def protected_agent(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Agent]:
    directory: Path = tmp_path_factory.mktemp("agent")
    started = Agent(directory, "node1", "-server", "-bootstrap-expect=1", f"-hcl={SETTINGS}").start()
    try:
        yield started.ready()
    finally:
        started.kill()


@pytest.fixture(scope="module")
def operator(protected_agent: Agent) -> Operator:
    """Return the operator who has initialized ACLs."""
    tokens = Operator(protected_agent).read("acl", "init")
    assert tokens["Agent"]["Policies"][0]["Name"] == "agents"
    return Operator(protected_agent, tokens["Management"]["SecretID"])


def test_refusal_can_be_explained_and_repaired(protected_agent: Agent, operator: Operator) -> None:
    operator.run("acl", "policy", "create", "-name=app", '-rules=key_prefix "app/" { policy = "read" }')
    token = operator.read("acl", "token", "create", "-policy-name=app")
    client = Operator(protected_agent, token["SecretID"])
    assert "lacks permission 'key:write' on \"app/a\"" in client.run("kv", "put", "app/a", "1", code=1).err
    why = operator.run("acl", "why", f"-accessor={token['AccessorID']}", "key:write", "app/a", code=1).out
    assert 'key_prefix "app/" { policy = "read" } (in app, line 1)' in why
    assert client.run("acl", "why", "key:read", "app/a").out.startswith("Allowed: ")
    denials = operator.run("acl", "denials").out
    assert f"key:write   app/a  {token['AccessorID']}" in denials
    assert "Permission denied" in client.run("acl", "denials", code=1).err


def test_login_gives_the_permissions_of_binding_rules(protected_agent: Agent, operator: Operator, tmp_path: Path) -> None:
    signer = Signer()
    config = json.dumps({"JWTValidationPubKeys": [signer.pem], "ClaimMappings": {"team": "team"}})
    operator.run("acl", "auth-method", "create", "-name=ci", "-type=jwt", "-max-token-ttl=5m", f"-config={config}")
    rule = ("-method=ci", "-bind-type=service", "-bind-name=${value.team}-web", '-selector=value.team == "Shop"')
    operator.run("acl", "binding-rule", "create", *rule)
    client = Operator(protected_agent)
    flags = ("login", "-method=ci", "-bearer-token-file=bearer", "-token-sink-file=sink")
    (tmp_path / "bearer").write_text(signer.sign(team="Shop", aud="x"))
    assert 'claim "aud"' in client.run(*flags, directory=tmp_path, code=1).err
    (tmp_path / "bearer").write_text(signer.sign(team="Shop"))
    client.run(*flags, directory=tmp_path)
    client.token = (tmp_path / "sink").read_text()
    assert client.read("acl", "token", "read", "-self")["ServiceIdentities"] == [{"ServiceName": "shop-web"}]
    client.run("logout")
    assert "ACL not found" in client.run("acl", "token", "read", "-self", code=1).err


def test_unused_tokens_are_listed(operator: Operator) -> None:
    unused = operator.read("acl", "token", "create")
    assert operator.read("acl", "token", "list", "-unused=1h") == []
    assert unused["AccessorID"] in operator.run("acl", "token", "list", "-unused=1ms").out


def test_reset_replaces_all_management_tokens(protected_agent: Agent, operator: Operator) -> None:
    result = Operator(protected_agent).read("acl", "reset", f"-data-dir={protected_agent.data_dir}", "-revoke")
    assert "ACL not found" in operator.run("acl", "token", "read", "-self", code=1).err
    operator.token = result["Token"]["SecretID"]
    assert operator.read("acl", "token", "read", "-self")["AccessorID"] == result["Token"]["AccessorID"]


def test_audit_log_names_the_token_of_each_request(protected_agent: Agent, operator: Operator) -> None:
    accessor = operator.read("acl", "token", "read", "-self")["AccessorID"]
    Operator(protected_agent, "unknown").run("kv", "put", "a", "1", code=1)
    (file,) = (protected_agent.data_dir / "audit").iterdir()
    assert file.stat().st_mode & 0o777 == 0o600
    events = [json.loads(line)["payload"] for line in file.read_text().splitlines()]
    read = next(event for event in reversed(events) if event["request"]["endpoint"] == "/v1/acl/token/self")
    assert (read["auth"]["accessor_id"], read["response"]["status"]) == (accessor, "200")
    write = next(event for event in reversed(events) if event["request"]["operation"] == "PUT")
    assert (write["auth"]["description"], write["response"]["status"]) == ("unknown token", "403")
    assert operator.token not in file.read_text()


@pytest.mark.effect_of("acl.mode")
def test_running_cluster_gets_policies_from_report_mode(tmp_path: Path) -> None:
    agent = Agent(tmp_path, "node1", "-server", "-bootstrap-expect=1")
    agent.flags += (f"-hcl={SETTINGS}", '-hcl=acl { mode = "report" }')
    client = Operator(agent)
    workload = (("kv", "put", "app/a", "1"), ("kv", "delete", "-recurse", "app/"), ("services", "register", "-name=web"))
    try:
        agent.start().ready()
        for command in workload:
            client.run(*command)
        operator = Operator(agent, client.read("acl", "init", "-anonymous-read=false")["Management"]["SecretID"])
        rules = operator.run("acl", "suggest").out
        operator.run("acl", "policy", "create", "-name=old", f"-rules={rules}")
        agent.kill()
        agent.flags = agent.flags[:-1]
        agent.start().ready()
        assert "lacks permission 'key:write'" in client.run(*workload[0], code=1).err
        operator.run("acl", "token", "update", "-id=00000000-0000-0000-0000-000000000002", "-policy-name=old")
        for command in workload:
            client.run(*command)
    finally:
        agent.kill()


def test_token_flags_of_later_releases(operator: Operator, tmp_path: Path) -> None:
    for name in ("first", "second"):
        operator.run("acl", "policy", "create", f"-name={name}", f'-rules=key "{name}" {{ policy = "read" }}')
    token = operator.read("acl", "token", "create", "-policy-name=first", "-templated-policy=builtin/service", "-var=name:web")
    selector = f"-accessor-id={token['AccessorID']}"
    file = tmp_path / "templates.hcl"
    file.write_text('templated_policy "builtin/node" { name = "a" }\ntemplated_policy "builtin/dns" {}')
    token = operator.read(
        "acl", "token", "update", selector, "-append-policy-name=second", f"-append-templated-policy-file={file}"
    )
    assert [link["Name"] for link in token["Policies"]] == ["first", "second"]
    assert {each["TemplateName"] for each in token["TemplatedPolicies"]} == {"builtin/service", "builtin/node", "builtin/dns"}
    token = operator.read("acl", "token", "update", selector, "-replace-templated-policy=builtin/dns")
    assert [each["TemplateName"] for each in token["TemplatedPolicies"]] == ["builtin/dns"]
    assert 'key "second"' in operator.run("acl", "token", "read", selector, "-expanded").out
    operator.run("acl", "token", "delete", selector)


def test_expanded_token_shows_each_rule_below_its_source(operator: Operator) -> None:
    policy = operator.read("acl", "policy", "create", "-name=nested", '-rules=operator = "read"\nacl = "read"')["ID"]
    role = operator.read("acl", "role", "create", "-name=outer", "-policy-name=nested", "-node-identity=n:dc1")["ID"]
    sources = ("-role-name=outer", "-service-identity=web", "-service-identity=db:dc2", "-templated-policy=builtin/dns")
    selector = f"-accessor-id={operator.read('acl', 'token', 'create', *sources)['AccessorID']}"
    text = operator.run("acl", "token", "read", selector, "-expanded").out
    assert (
        f"Roles:\n\tRole Name: outer\n\t\tID: {role}\n\t\tDescription: \n\t\tPolicies:\n\t\t\tPolicy Name: nested\n"
        f"\t\t\t\tID: {policy}\n\t\t\t\tDescription: \n\t\t\t\tRules:\n"
        '\t\t\t\t\toperator = "read"\n\t\t\t\t\tacl = "read"\n\n\t\tNode Identities:\n\t\t\tName: n (Datacenter: dc1)\n'
    ) in text
    assert '\n\t\t\t\t\tnode "n" ' in text
    assert '\n\t\t\tservice "web" ' in text
    assert '\n\t\t\tquery_prefix "" ' in text
    assert "\tName: db (Datacenters: dc2)\n" in text
    assert 'service "db"' not in text
    assert "\nDefault Policy: deny\n" in text
    operator.run("acl", "token", "delete", selector)


def test_binding_rule_has_variables(operator: Operator) -> None:
    config = json.dumps({"Jwtvalidationpubkeys": [Signer().pem]})
    operator.run("acl", "auth-method", "create", "-name=vars", "-type=jwt", f"-config={config}")
    rule = ("-method=vars", "-bind-type=templated-policy", "-bind-name=builtin/service", "-bind-vars=Name=web")
    operator.run("acl", "binding-rule", "create", *rule)
    assert [each["BindVars"] for each in operator.read("acl", "binding-rule", "list", "-method=vars")] == [{"name": "web"}]


def test_snapshot_flags_of_later_releases(operator: Operator, tmp_path: Path) -> None:
    for key in ("size/a/1", "size/a/2", "size/b", "other"):
        operator.run("kv", "put", key, "xx")
    operator.run("snapshot", "save", "-append-filename=status,node", str(tmp_path / "a.snap"))
    inspect = ("snapshot", "inspect", "-format=json", "-kvdetails", "-kvfilter=size/", str(tmp_path / "a-node1-leader.snap"))
    expected = [{"Name": "size/a", "Count": 2, "Sum": 20}, {"Name": "size/b", "Count": 1, "Sum": 8}]
    assert json.loads(operator.run(*inspect).out)["StatsKV"] == expected
