"""Warnings for watches whose results are empty because of ACLs."""

import json
from collections.abc import Iterator
from typing import Any

import pytest

from discovery.acl.identity import ANONYMOUS_ACCESSOR
from discovery.model.watches import WatchProgress, build_query
from tests.framework.agents import Agent, Cluster, running
from tests.framework.command_line import run_in_process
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
        return code == 0 and (not json.loads(out), err.count(WARNING)) == (is_empty, warns)

    until(matches, f"{is_empty=} and {warns=} for {watch} at {agent.name}")


@pytest.mark.parametrize("token", ["", TOKEN])
@pytest.mark.parametrize("missing", sorted(RESOURCES))
def test_command_warns_when_missing_permission_empties_result(missing: str, token: str, cluster: Cluster) -> None:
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
def test_agent_warns_once_when_token_loses_permissions(source: str, cluster: Cluster) -> None:
    agent = cluster.clients[0]
    file = agent.log_file.parent / "watches.json"
    grant(agent, RESOURCES)
    for token in ("", TOKEN):
        expect(agent, {"type": "event"}, token, is_empty=False, warns=False)
    start = len(agent.log())

    def find_lines(text: str) -> list[str]:
        return [line for line in agent.log()[start:].splitlines() if text in line]

    watches = [watch | {"args": ["true"], "token": TOKEN if source == "the watch's token" else ""} for watch, _ in WATCHES]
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
    finally:
        file.unlink()
        put(agent, "agent/reload")


def test_warning_repeats_only_after_result_was_visible() -> None:
    progress = WatchProgress(build_query("nodes", {}))
    for index, (body, warns) in enumerate([(b"[]", True), (b"[]", False), (b"[{}]", False), (b"[]", True), (b"[]", False)]):
        progress.record_response(200, index, body)
        assert progress.record_filtering(True) == warns
        progress.record_failure()
