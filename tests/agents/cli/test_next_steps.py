"""Commands explain empty results and rejections, and name the next step."""

import io
import sys
from collections.abc import Iterator
from pathlib import Path
from unittest.mock import patch

import pytest

from discovery.__main__ import load_schema
from discovery.cli.commands.snapshot import SNAPSHOT
from tests.framework.agents import HTTP_PORT, Agent, Cluster, running
from tests.framework.command_line import FakeAgent, Result, run

ACL = '-hcl=acl { enabled = true default_policy = "deny" tokens { initial_management = "root" agent = "root" } }'
LISTS = {
    "members": 2,
    "catalog nodes": 0,
    "catalog services": 0,
    "catalog services -node=s1": 0,
    "kv get -keys": 0,
    "kv get -recurse": 0,
    "kv export": 1,
    "intention list": 2,
    "config list -kind=service-defaults": 0,
}
"""Exit codes of commands with an empty result."""


@pytest.fixture(scope="module")
def client(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Agent]:
    with running(Cluster(tmp_path_factory.mktemp("acl"), 1, clients=1, flags=[ACL])) as cluster:
        client = cluster.clients[0]
        client.http("PUT", "/v1/kv/app/a?token=root", b"1")
        client.http("PUT", "/v1/config?token=root", {"Kind": "service-defaults", "Name": "web"})
        client.http("PUT", "/v1/connect/intentions/exact?source=web&destination=db&token=root", {"Action": "allow"})
        yield client


def call(agent: Agent, command: str, token: str = "") -> Result:
    return run(*command.split(), address=f"{agent.address}:{HTTP_PORT}", variables={"CONSUL_HTTP_TOKEN": token})


@pytest.mark.parametrize("command", LISTS)
def test_result_that_acls_made_empty_is_explained(client: Agent, command: str) -> None:
    weak = client.http("PUT", "/v1/acl/token?token=root", {})["SecretID"]
    anonymous, limited = call(client, command), call(client, command, weak)
    assert (anonymous.code, limited.code, anonymous.out) == (LISTS[command], LISTS[command], limited.out)
    assert "ACLs" not in anonymous.out
    assert anonymous.err.count("filtered by ACLs, and no token was given") == 1
    assert limited.err.count("filtered by ACLs: the token from CONSUL_HTTP_TOKEN") == 1
    assert "ACLs" not in call(client, command, "root").err


def test_other_results_do_not_mention_acls(client: Agent) -> None:
    assert call(client, "kv get -keys missing/", "root") == (0, "", "")
    assert call(client, "catalog datacenters") == (0, "dc1\n", "")


def test_unknown_token_is_named_by_its_source(client: Agent, tmp_path: Path) -> None:
    (file := tmp_path / "token").write_text("wrong-secret")
    for command, source in (
        ("members", "CONSUL_HTTP_TOKEN"),
        ("kv export -token=wrong-secret", "-token"),
        (f"acl token read -self -token-file={file}", f"-token-file={file}"),
    ):
        error = call(client, command, "wrong-secret").err
        assert f"ACL not found). The token from {source} is unknown" in error
        assert "wrong-secret" not in error
    assert "No token was given. Set -token-file" in call(client, "kv put a 1").err
    other = call(client, "acl token clone -id=11111111-1111-1111-1111-111111111111", "root")
    assert (other.code, "is unknown" in other.err) == (1, False)


class Terminal(io.StringIO):
    def isatty(self) -> bool:
        return True


@pytest.mark.parametrize(
    ("arguments", "stdin", "is_asked", "code"),
    [
        (["discovery"], Terminal("no\n"), True, 1),
        (["discovery"], Terminal("yes\n"), True, 0),
        (["discovery", "-yes"], Terminal(), False, 0),
        (["discovery"], io.StringIO(), False, 0),
        (["consul"], Terminal(), False, 0),
    ],
)
def test_restore_asks_only_on_a_terminal(
    fake_agent: FakeAgent, tmp_path: Path, arguments: list[str], stdin: io.StringIO, is_asked: bool, code: int
) -> None:
    fake_agent.set_response("PUT /v1/snapshot", b"")
    (file := tmp_path / "file").write_bytes(b"archive")
    screen = Terminal()
    with patch.multiple(sys, argv=arguments, stdin=stdin, stdout=screen):
        assert SNAPSHOT(["restore", f"-http-addr={fake_agent.address}", *arguments[1:], str(file)], load_schema) == code
    assert (f"tokens in the datacenter of {fake_agent.address}" in screen.getvalue()) == is_asked
    assert fake_agent.request_lines == ([] if code else ["PUT /v1/snapshot"])


@pytest.mark.parametrize("reason", [b"No known Consul servers", b"rpc error getting client: 10.0.0.1:8300: dial timed out"])
def test_status_without_a_server_names_doctor(fake_agent: FakeAgent, reason: bytes) -> None:
    fake_agent.set_response("GET /v1/status/leader", reason, 500)
    result = run("status", address=fake_agent.address)
    assert (result.code, 'Run "discovery doctor"' in result.out) == (1, True)


def test_ignored_text_of_a_policy_is_reported_once(client: Agent, tmp_path: Path) -> None:
    (file := tmp_path / "rules.hcl").write_text('service "a" { policy = "write" intention = "read" }')
    result = call(client, f"acl policy create -name=misspelled -rules=@{file}", "root")
    assert (result.code, result.err.count('unknown field "intention"')) == (0, 1)


def test_missing_token_before_the_bootstrap_names_the_bootstrap(tmp_path: Path) -> None:
    (file := tmp_path / "backup").write_text("x")
    with running(Cluster(tmp_path, 1, clients=1, flags=['-hcl=acl { enabled = true default_policy = "deny" }'])) as cluster:
        client = cluster.clients[0]
        for command in (f"snapshot restore {file}", "kv put a 1"):
            assert "must be bootstrapped first" in call(client, command).err
        client.http("PUT", "/v1/acl/bootstrap")
        assert "No token was given" in call(client, "kv put a 1").err
