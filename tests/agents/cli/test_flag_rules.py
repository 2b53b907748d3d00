"""Tests that each command applies a flag or rejects it before the first request."""

import shlex
from pathlib import Path

import pytest

from discovery.__main__ import load_schema, main
from discovery.cli import surplus_arguments
from discovery.cli.action import Action
from discovery.cli.flags import ARGUMENTS
from discovery.cli.main import iterate_commands
from tests.framework.command_line import FakeAgent, run_in_process


@pytest.mark.parametrize(
    ("line", "error"),
    [
        ("services register web.hcl -tag=a", "Too many arguments: -tag follows an argument"),
        ("services deregister -id=a -datacenter=dc2", "-datacenter may only be provided with -node"),
        ("services deregister -id=a -node=", "-node is empty"),
        ("kv delete -recurse ''", "Error! The prefix is empty"),
        ("kv delete -modify-index=5 a", "Cannot specify -modify-index without -cas!"),
        ("kv delete -recurse -cas -modify-index=5 a", "Cannot specify both -cas and -recurse!"),
        ("kv put a -cas", "Too many arguments: -cas follows an argument"),
        ("kv put -acquire -release -session=s a", "Cannot specify both -acquire and -release!"),
        ("config delete -kind=k -name=n -modify-index=5", "Cannot specify -modify-index without -cas!"),
        ("acl policy delete -id=a -name=b", "Cannot specify both -name and -id!"),
        ("acl token delete -id=a b", "Too many arguments (expected 0, got 1)"),
        ("acl token delete -id=a -accessor-id=b", "flag provided twice with different values: -id"),
        ("acl token update -id=a -policy-id=b -append-policy-name=c", "Cannot specify both -append-policy-name and -policy-id!"),
        ("acl token create -var=name:web", "Cannot specify -var without -templated-policy!"),
        ("login -aws-auto-bearer-token", "-aws-auto-bearer-token is not available: the aws-iam auth method"),
        ("connect envoy -prometheus-key-file=a", "-prometheus-key-file is not available: "),
        ("intention create -file -deny a.json", "Cannot specify both -file and -deny!"),
        ("intention create -allow=false a b", "-allow=false selects nothing"),
        ("acl token create a -expires-ttl=1h", "Too many arguments: -expires-ttl follows an argument"),
        ("acl binding-rule create -method=m -bind-name=a -selector b==c and d==e", "Too many arguments (expected 0, got 2)"),
        ("acl binding-rule update -id=a -selector=b==c -selector=d==e", "flag provided twice with different values: -selector"),
        ("""acl policy create -name=a -rules 'operator="write"' 'mesh="deny"'""", "Too many arguments (expected 0, got 1)"),
        ("acl policy update -name=a -rules=@grants.hcl -rules=@denials.hcl", "flag provided twice with different values: -rules"),
        ("acl token update -id=a -policy-name=b -merge-policies false", "Too many arguments (expected 0, got 1)"),
        ("leave a", "Too many arguments (expected 0, got 1)"),
        ("maint -enable web", "Too many arguments (expected 0, got 1)"),
        ("maint -enable -service=", "-service is empty"),
        ("maint -enable=false", "-enable=false and -disable=false change nothing"),
        ("join a -wan", "Too many arguments: -wan follows an argument"),
        ("lock job -n=2 true", "Too many arguments: -n follows an argument"),
    ],
)
def test_command_is_refused(line: str, error: str, fake_agent: FakeAgent, capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("CONSUL_HTTP_ADDR", fake_agent.address)
        try:
            code: object = main(shlex.split(line))
        except SystemExit as stopped:
            code = stopped.code
    assert (code, fake_agent.request_lines) == (1, [])
    assert capsys.readouterr().err.startswith(error)


@pytest.mark.parametrize(
    ("line", "first_request"),
    [
        ("kv delete -recurse=false a", "DELETE /v1/kv/a"),
        ("kv delete -recurse /", "DELETE /v1/kv/?recurse="),
        ("kv delete 'a?recurse'", "DELETE /v1/kv/a%3Frecurse"),
        ("kv delete 'a#b%2F'", "DELETE /v1/kv/a%23b%252F"),
        ("kv put -- a -cas", "PUT /v1/kv/a"),
        ("kv put a -5", "PUT /v1/kv/a"),
        ("kv get -keys -recurse a", "GET /v1/kv/a?keys="),
        ("acl binding-rule list -method=a", "GET /v1/acl/binding-rules?authmethod=a"),
        ("config list -kind=mesh -filter=a", "GET /v1/config/mesh?filter=a"),
        ("kv get -keys -recurse -detailed a", "GET /v1/kv/a?recurse="),
        ("join -partition=default a", "PUT /v1/agent/join/a?partition=default"),
        ("lock job df -h -n", "PUT /v1/session/create"),
    ],
)
def test_command_sends_what_was_asked(line: str, first_request: str, fake_agent: FakeAgent) -> None:
    fake_agent.set_response(first_request, b"", 500)
    run_in_process(*shlex.split(line), address=fake_agent.address, variables={})
    assert fake_agent.request_lines == [first_request]


@pytest.mark.parametrize(("program", "requests"), [("consul", ["DELETE /v1/kv/?recurse="]), ("discovery", [])])
def test_only_the_name_consul_deletes_all_keys_without_an_argument(
    program: str, requests: list[str], fake_agent: FakeAgent, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("sys.argv", [program])
    fake_agent.set_response("DELETE /v1/kv/?recurse=", b"true", 200)
    code, _, error = run_in_process("kv", "delete", "-recurse", address=fake_agent.address, variables={})
    assert (fake_agent.request_lines, code == 0, 'use the prefix "/"' in error) == (requests, bool(requests), not requests)


def test_rules_name_existing_flags() -> None:
    for action in (command for _, command in iterate_commands(load_schema) if isinstance(command, Action)):
        names = {ARGUMENTS, *(flag.name for flag in action.flags)}
        assert all(names.issuperset((*flag.needs, *flag.excludes)) for flag in action.flags), action.usage


@pytest.mark.parametrize(
    ("line", "meaning"),
    [
        ("members extra", "members"),
        ("members extra -wan", "members"),
        ("members -wan -segment=a", "members -wan"),
        ("reload now", "reload"),
        ("keyring -list a", "keyring -list"),
        ("acl policy list a", "acl policy list"),
        ("acl policy create -name=a -description two words", "acl policy create -name=a -description two"),
        ("maint -enable -reason two words", "maint -enable -reason two"),
        ("services register -tag=a -port=1 web.hcl", "services register web.hcl"),
        ("kv get -datacenter=a -datacenter=b k", "kv get -datacenter=b k"),
        ("kv delete -recurse -recurse=false a", "kv delete a"),
        ("kv put -session=s a b", "kv put a b"),
        ("kv get -separator=: a", "kv get a"),
        ("kv get -keys -detailed a", "kv get -keys a"),
        ("kv get -token=a -token-file=token k", "kv get -token-file=token k"),
        ("catalog services -node=a -node-meta=a=b", "catalog services -node=a"),
    ],
)
def test_what_consul_ignores_causes_a_warning(
    line: str, meaning: str, fake_agent: FakeAgent, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "web.hcl").write_text('service { name = "web" }')
    (tmp_path / "token").write_text("secret")
    expected, result = (run_in_process(*each.split(), address=fake_agent.address, variables={}) for each in (meaning, line))
    first, second = fake_agent.request_lines
    assert (result.code, second) == (expected.code, first)
    assert result.err.startswith("Warning: ")


def test_commands_that_ignore_arguments_exist() -> None:
    names = {command.name for _, command in iterate_commands(load_schema) if isinstance(command, Action)}
    assert names >= surplus_arguments.READING_COMMANDS | surplus_arguments.WRITING_COMMANDS
