"""What an agent and its commands leave behind: audit events, files with secrets, and the permissions after `acl init`."""

import json
import os
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from tests.agents.security.helpers import read_audit
from tests.framework.agents import SHORT_TIMEOUTS, Agent
from tests.framework.operations.acls import MANAGEMENT, Operator, call, succeeds
from tests.framework.waiting import until

ANONYMOUS = "00000000-0000-0000-0000-000000000002"
SETTINGS = f"""
acl {{
  enabled = true
  default_policy = "deny"
  enable_token_persistence = true
  tokens {{ initial_management = "{MANAGEMENT}" }}
}}
audit {{ enabled = true }}
encrypt = "pUqJrVyVRj5jsiYEkM/tFQYfWyJIv4s3XkvDwy7Cu5s="
raft_snapshot_threshold = 20
raft_snapshot_interval = "1s"
"""
WITHOUT_SECRETS = {"agent.lock", "peers.info"}


def start(agent: Agent) -> None:
    previous = os.umask(0)
    try:
        agent.start()
    finally:
        os.umask(previous)
    until(partial(succeeds, agent, "GET", "acl/token/self", MANAGEMENT), "the management token")
    assert succeeds(agent, "PUT", "kv/public/a", MANAGEMENT)


@pytest.fixture(scope="module")
def agent(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Agent]:
    server = Agent(tmp_path_factory.mktemp("records"), "server", "-server", "-bootstrap", SHORT_TIMEOUTS, f"-hcl={SETTINGS}")
    (server.data_dir / "raft" / "snapshots").mkdir(parents=True)
    try:
        start(server)
        yield server
    finally:
        server.kill()


@pytest.mark.parametrize(
    ("query", "in_body"),
    [
        (f"token={MANAGEMENT}", False),
        (f"tok%65n={MANAGEMENT}", False),
        (f"token={MANAGEMENT}&token=anonymous", False),
        (f"token=&token={MANAGEMENT}", False),
        (f"pretty;token={MANAGEMENT}", False),
        (f"Token={MANAGEMENT}", False),
        ("", True),
    ],
)
def test_audit_log_names_the_token_that_was_used(agent: Agent, query: str, in_body: bool) -> None:
    mark = os.urandom(8).hex()
    body = {"Node": mark, "Address": "192.0.2.1", **({"Token": MANAGEMENT} if in_body else {})}
    status = agent.status_of("PUT", f"/v1/catalog/register?mark={mark}&{query}", json.dumps(body).encode())[0]
    (line,) = until(lambda: [line for line in read_audit(agent).splitlines() if mark in line], "the audit event")
    management = call(agent, "GET", "acl/token/self")[1]["AccessorID"]
    assert (json.loads(line)["payload"]["auth"]["accessor_id"] == management) == (status == 200)
    assert MANAGEMENT not in line


def list_exposed(directory: Path) -> list[Path]:
    return [file for file in directory.rglob("*") if file.is_file() and file.stat().st_mode & 0o77]


def test_files_with_secrets_are_private(agent: Agent) -> None:
    def list_exposed_secrets() -> list[str]:
        return [
            file.name for file in list_exposed(agent.data_dir) if file.name not in WITHOUT_SECRETS and file.suffix != ".snapshot"
        ]

    snapshots = agent.data_dir / "raft" / "snapshots"
    call(agent, "PUT", "agent/token/agent", {"Token": MANAGEMENT})
    call(agent, "PUT", "agent/service/register", {"Name": "web", "Check": {"TTL": "1h"}})
    until(lambda: all(succeeds(agent, "PUT", "kv/a", MANAGEMENT) for _ in range(10)) and list(snapshots.iterdir()), "a snapshot")
    assert (list_exposed_secrets(), list_exposed(snapshots)) == ([], [])

    agent.kill()
    for pattern in ("raft/**/*", "serf/*.keyring", "services/*", "checks/*", "acl-tokens.json"):
        files = [file for file in agent.data_dir.glob(pattern) if file.is_file()]
        assert files, pattern
        for file in files:
            file.chmod(0o644)
    start(agent)
    assert (list_exposed_secrets(), list_exposed(snapshots)) == ([], [])


def test_acl_init_opens_the_catalog_only_on_request(agent: Agent) -> None:
    def read_services() -> Any:
        return call(agent, "GET", "catalog/services", token="")[1]

    operator = Operator(agent, MANAGEMENT)
    call(agent, "PUT", "acl/policy", {"Name": "public", "Rules": 'key_prefix "public/" { policy = "read" }'})
    call(agent, "PUT", f"acl/token/{ANONYMOUS}", {"Policies": [{"Name": "public"}]})
    operator.run("acl", "init")
    assert read_services() == {}
    assert succeeds(agent, "GET", "kv/public/a", "")
    until(lambda: agent.dns("consul.service.consul").rr, "DNS to answer with its own token")

    assert 'Added the policy "dns" to the anonymous token' in operator.run("acl", "init", "-anonymous-read").err
    assert "consul" in read_services()
    assert succeeds(agent, "GET", "kv/public/a", "")
