"""What a login can store or show, and what a token that reads auth methods sees."""

import json
import math
import unicodedata
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.framework import command_line
from tests.framework.agents import HTTP_PORT, Agent, run_agent
from tests.framework.certificates import Ca

from .providers import Signer
from .sso import ACL, ROOT, call

SIGNER = Signer()
BIDI = {"LRE", "RLE", "PDF", "LRO", "RLO", "LRI", "RLI", "FSI", "PDI"}
CONTROLS = "".join(
    each for each in map(chr, range(0x3000)) if unicodedata.category(each) == "Cc" or unicodedata.bidirectional(each) in BIDI
).translate({ord("\n"): None, ord("\t"): None})


@pytest.fixture(scope="module")
def agent(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Agent]:
    with run_agent(tmp_path_factory.mktemp("login"), "dev", "-dev", ACL) as agent:
        mappings = {"ClaimMappings": {"user": "user"}, "ListClaimMappings": {"groups": "groups"}}
        method = {"Name": "ci", "Type": "jwt", "TokenNameFormat": "${value.user}", "MaxTokenTTL": "1h"}
        agent.http(
            "PUT", f"/v1/acl/auth-method?token={ROOT}", method | {"Config": {"JWTValidationPubKeys": [SIGNER.pem], **mappings}}
        )
        rule = {"AuthMethod": "ci", "Selector": '"contractors" not in list.groups', "BindType": "service", "BindName": "web"}
        agent.http("PUT", f"/v1/acl/binding-rule?token={ROOT}", rule)
        yield agent


def log_in(agent: Agent, claims: dict[str, Any], **fields: object) -> tuple[int, Any]:
    return call(agent, "POST", "acl/login", {"AuthMethod": "ci", "BearerToken": SIGNER.sign(**claims), **fields})


@pytest.mark.parametrize(
    ("claims", "reason"),
    [
        ({"_claim_names": {"groups": "src1"}}, "only as a reference"),
        ({"_claim_names": {"groups": "src1"}, "groups": []}, "only as a reference"),
        ({"hasgroups": True}, "only as a reference"),
        *(
            ({name: value}, f'claim "{name}"')
            for name in ("user", "exp", "nbf", "iat")
            for value in (math.inf, -math.inf, math.nan)
        ),
        ({"groups": ["a", math.inf]}, 'claim "groups"'),
        ({"exp": None, "iat": 10**400}, 'claim "iat"'),
        ({"user": "\ud800"}, 'claim "user"'),
        ({"user": "a" * 1025}, "at most 1024"),
    ],
)
def test_unusable_claim_refuses_the_login(agent: Agent, claims: dict[str, Any], reason: str) -> None:
    status, text = log_in(agent, claims)
    assert status == 403
    assert reason in text


def test_reference_beside_the_values_is_accepted(agent: Agent) -> None:
    assert log_in(agent, {"groups": ["ops"], "hasgroups": True, "_claim_names": {"groups": "src1", "other": "src2"}})[0] == 200


@pytest.mark.parametrize(
    ("field", "value"),
    [("Meta", {"a": "b" * 1024}), ("Meta", dict.fromkeys(map(str, range(500)), "")), ("AuthMethod", "a" * 2000)],
    ids=["long value", "many keys", "method"],
)
def test_long_field_is_refused_by_name(agent: Agent, field: str, value: object) -> None:
    status, text = log_in(agent, {}, **{field: value})
    assert status == 400
    assert f"{field} has" in text
    assert "at most 1024" in text


def test_reviewer_token_needs_acl_write(agent: Agent, tmp_path: Path) -> None:
    secret = SIGNER.sign(sub="reviewer")
    config = {"Host": "https://127.0.0.1:1", "CACert": Path(Ca(tmp_path).file).read_text(), "serviceaccountJWT": secret}
    agent.http("PUT", f"/v1/acl/auth-method?token={ROOT}", {"Name": "k8s", "Type": "kubernetes", "Config": config})
    agent.http("PUT", f"/v1/acl/policy?token={ROOT}", {"Name": "auditor", "Rules": 'acl = "read"'})
    reader = agent.http("PUT", f"/v1/acl/token?token={ROOT}", {"Policies": [{"Name": "auditor"}]})["SecretID"]
    shown = call(agent, "GET", "acl/auth-method/k8s", token=reader)[1]
    assert secret not in str(shown)
    status, text = call(agent, "PUT", "acl/auth-method/k8s", shown, ROOT)
    assert status == 400
    assert "set the secret" in text
    assert run(agent, "acl auth-method update -name=k8s -description=new").code == 0
    assert secret in str(call(agent, "GET", "acl/auth-method/k8s", token=ROOT))


def run(agent: Agent, command: str) -> command_line.Result:
    return command_line.run(*command.split(), address=f"{agent.address}:{HTTP_PORT}", variables={"CONSUL_HTTP_TOKEN": ROOT})


def test_commands_print_no_control_characters_of_others(agent: Agent) -> None:
    token = log_in(agent, {}, Meta={"a": CONTROLS})[1]
    agent.http("PUT", f"/v1/txn?token={ROOT}", [{"KV": {"Verb": "set", "Key": "k\x1b\x9b\u202e", "Value": "dg=="}}])
    node = {"Node": "n", "Address": "192.0.2.1", "NodeMeta": {"a": CONTROLS}, "Service": {"Service": "s", "Tags": [CONTROLS]}}
    agent.http("PUT", f"/v1/catalog/register?token={ROOT}", node)
    commands = ("acl token list", "catalog services -tags", "catalog nodes -detailed", "kv get -keys", "kv get -recurse")
    for command in (*commands, *(f"{each} -format=json" for each in commands), "kv get -recurse -detailed", "kv export"):
        result = run(agent, command)
        assert "\\u202e" in result.out, command
        assert not set(result.out) & set(CONTROLS), command
    assert token["Description"] in [each["Description"] for each in json.loads(run(agent, "acl token list -format=json").out)]
