"""Watches whose results are empty because of ACLs."""

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from discovery.acl.identity import ANONYMOUS_ACCESSOR
from discovery.base.identifiers import compute_event_index
from discovery.model.watches import WatchProgress, build_query
from tests.framework.agents import Agent, Cluster, running
from tests.framework.command_line import run_in_process, start
from tests.framework.waiting import until

pytestmark = pytest.mark.processes("child processes")

ROOT = "root-secret"
TOKEN = "5ec2e700-0000-4000-8000-000000000001"
WARNING = "may be filtered by ACLs"
RESOURCES = {"key", "service", "node", "event"}
WATCHES = [
    ({"type": "keyprefix", "prefix": "app/"}, {"key"}),
    ({"type": "services"}, {"service"}),
    ({"type": "nodes"}, {"node"}),
    ({"type": "service", "service": "web"}, {"service", "node"}),
    ({"type": "checks", "service": "web"}, {"service", "node"}),
    ({"type": "checks", "state": "warning"}, {"service", "node"}),
    ({"type": "event"}, {"event"}),
    ({"type": "event", "name": "deploy"}, {"event"}),
]
"""Watches that have a result, and the resources that each must be able to read."""
EMPTY_WATCHES = [
    {"type": "key", "key": "none"},
    {"type": "keyprefix", "prefix": "none/"},
    {"type": "nodes", "filter": "Node == none"},
    {"type": "service", "service": "none"},
    {"type": "service", "service": "web", "tag": "none"},
    {"type": "checks", "state": "critical"},
    {"type": "event", "name": "none"},
]


def put(agent: Agent, path: str, body: object = None) -> Any:
    return agent.http("PUT", f"/v1/{path}?token={ROOT}", body)


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    directory = tmp_path_factory.mktemp("hidden")
    acl = f'-hcl=acl {{ enabled = true default_policy = "deny" tokens {{ master = "{ROOT}" agent = "{ROOT}" }} }}'
    with running(Cluster(directory, 1, clients=1, flags=[acl, f"-config-dir={directory}"])) as cluster:
        agent = cluster.clients[0]
        policies = [{"ID": put(agent, "acl/policy", {"Name": "watch"})["ID"]}]
        put(agent, "acl/token", {"SecretID": TOKEN, "Policies": policies})
        put(agent, f"acl/token/{ANONYMOUS_ACCESSOR}", {"Policies": policies})
        put(agent, "kv/app/private", b"1")
        check = {"Name": "private", "ServiceID": "web", "Status": "warning"}
        put(agent, "catalog/register", {"Node": "private", "Address": "127.0.0.9", "Service": {"Service": "web"}, "Check": check})
        put(agent, "event/fire/deploy")
        yield cluster


def grant(agent: Agent, resources: set[str], further_rules: str = "") -> None:
    """Replace the rules of `TOKEN` and of the anonymous token."""
    policy = agent.http("GET", f"/v1/acl/policy/name/watch?token={ROOT}")
    rules = "".join(f'{resource}_prefix "" {{ policy = "read" }}\n' for resource in ("agent", *resources))
    put(agent, f"acl/policy/{policy['ID']}", {"Name": "watch", "Rules": rules + further_rules})


def expect(agent: Agent, watch: dict[str, str], token: str, *, is_empty: bool, warns: bool) -> None:
    def matches() -> bool:
        flags = (f"-{name}={value}" for name, value in watch.items())
        code, out, err = run_in_process("watch", *flags, f"-token={token}", address=f"{agent.address}:8500")
        assert "private" not in err
        assert TOKEN not in err
        if warns:
            return (code, out, err.count(WARNING)) == (1, "", 1)
        return (code, err) == (0, "") and (not json.loads(out)) == is_empty

    until(matches, f"{is_empty=} and {warns=} for {watch} at {agent.name}")


@pytest.mark.parametrize("token", ["", TOKEN])
@pytest.mark.parametrize("missing", sorted(RESOURCES))
def test_command_fails_when_missing_permission_empties_result(missing: str, token: str, cluster: Cluster) -> None:
    grant(cluster.servers[0], RESOURCES - {missing})
    for agent in cluster.agents:
        for watch, needed in WATCHES:
            expect(agent, watch, token, is_empty=missing in needed, warns=missing in needed)


@pytest.mark.parametrize("token", ["", TOKEN])
def test_command_does_not_warn_for_truly_empty_result(token: str, cluster: Cluster) -> None:
    grant(cluster.servers[0], RESOURCES)
    for watch in EMPTY_WATCHES:
        expect(cluster.clients[0], watch, token, is_empty=True, warns=False)


def test_anonymous_warning_does_not_depend_on_hidden_data(cluster: Cluster) -> None:
    grant(cluster.servers[0], RESOURCES, 'node "private" { policy = "deny" }')
    for service in ("web", "none"):
        expect(cluster.clients[0], {"type": "service", "service": service}, "", is_empty=True, warns=True)


@pytest.mark.parametrize("source", ["anonymous", "the watch's token", "acl.tokens.default"])
def test_agent_warns_once_and_skips_handler_without_permissions(source: str, cluster: Cluster, tmp_path: Path) -> None:
    agent = cluster.clients[0]
    file = agent.log_file.parent / "watches.json"
    grant(agent, RESOURCES)
    for token in ("", TOKEN):
        expect(agent, {"type": "event"}, token, is_empty=False, warns=False)
    offset = len(agent.log())

    def find_lines(text: str) -> list[str]:
        return [line for line in agent.log()[offset:].splitlines() if text in line]

    results = tmp_path / "results"
    handler = {"args": ["sh", "-c", f"cat >> {results}"]}
    watches = [watch | handler | {"token": TOKEN if source == "the watch's token" else ""} for watch, _ in WATCHES]
    tokens = {"default": TOKEN if source == "acl.tokens.default" else ""}
    file.write_text(json.dumps({"watches": watches, "acl": {"tokens": tokens}}))
    try:
        put(agent, "agent/reload")
        until(lambda: len(find_lines("watch handler finished")) >= len(WATCHES), "the first results")
        assert not find_lines(WARNING)
        grant(agent, set())
        until(lambda: put(agent, "event/fire/deploy") and len(find_lines(WARNING)) >= len(WATCHES), "the warnings")
        assert [source in line and "private" not in line for line in find_lines(WARNING)] == [True] * len(WATCHES)
        assert TOKEN not in agent.log()
        assert results.read_text().count("\n") >= len(WATCHES)
        assert all(map(json.loads, results.read_text().splitlines()))
    finally:
        file.unlink()
        put(agent, "agent/reload")


def test_handler_learns_that_the_readable_part_is_gone(cluster: Cluster, tmp_path: Path) -> None:
    """Each result is filtered, because the token may read only one key and one node."""
    agent = cluster.clients[0]
    grant(agent, {"service"}, 'key "app/own" { policy = "read" } node "own" { policy = "read" }')
    put(agent, "kv/app/own", b"1")
    put(agent, "catalog/register", {"Node": "own", "Address": "127.0.0.8", "Service": {"Service": "web"}})
    watches = [WATCHES[0][0], WATCHES[3][0]]
    results = tmp_path / "results"
    results.touch()
    handler = {"args": ["sh", "-c", f"cat >> {results}"]}
    for watch in watches:
        expect(agent, watch, TOKEN, is_empty=False, warns=False)
    file = agent.log_file.parent / "watches.json"
    file.write_text(json.dumps({"watches": [watch | handler | {"token": token} for watch in watches for token in ("", TOKEN)]}))
    try:
        put(agent, "agent/reload")
        until(lambda: results.read_text().count("\n") == 4, "the first results")
        agent.http("DELETE", f"/v1/kv/app/own?token={ROOT}")
        put(agent, "catalog/deregister", {"Node": "own"})
        until(lambda: sorted(results.read_text().splitlines()[4:]) == ["[]", "[]", "null", "null"], "the empty results")
    finally:
        file.unlink()
        put(agent, "agent/reload")


def test_command_skips_handler_until_permission_returns(cluster: Cluster) -> None:
    agent = cluster.clients[0]
    watch = WATCHES[0][0]
    grant(agent, RESOURCES)
    expect(agent, watch, TOKEN, is_empty=False, warns=False)
    arguments = ("watch", "-type=keyprefix", "-prefix=app/", f"-token={TOKEN}", "cat")
    with start(*arguments, address=f"{agent.address}:8500") as process:
        assert process.stdout is not None
        assert process.stderr is not None
        try:
            assert "app/private" in process.stdout.readline()
            grant(agent, set())
            assert WARNING in process.stderr.readline()
            grant(agent, RESOURCES)
            put(agent, "kv/app/private", b"2")
            assert "Mg==" in process.stdout.readline()
        finally:
            process.kill()


@pytest.mark.parametrize("is_reporting", [False, True])
def test_anonymous_watch_waits_for_a_late_header(is_reporting: bool) -> None:
    """The header never comes if ACLs only report what they would deny."""
    progress = WatchProgress(build_query("nodes", {}), is_anonymous=True)
    assert progress.record_response(200, 1, b'[{"Node":"a"}]')
    assert progress.record_response(200, 2, b"[]") is None
    assert progress.record_permission(False) > 1
    assert progress.record_response(200, 2, b"[]", is_marked=not is_reporting) == ("[]\n" if is_reporting else None)


def test_old_events_are_not_repeated_when_permission_returns() -> None:
    old, new = ({"ID": f"{number:08}-0000-4000-8000-000000000000", "Name": "deploy"} for number in (1, 2))
    progress = WatchProgress(build_query("event", {}))
    assert progress.record_response(200, compute_event_index(old["ID"]), json.dumps([old]).encode())
    assert progress.record_response(200, 1, b"[]", is_marked=True) is None
    progress.record_permission(False)
    assert progress.is_hidden
    assert json.loads(progress.record_response(200, 2, json.dumps([old, new]).encode()) or "") == [new]
