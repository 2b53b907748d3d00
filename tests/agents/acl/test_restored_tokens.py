"""`snapshot restore` revives no deleted token, and locks out neither the operator nor the agents."""

import os
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.framework.agents import Agent, run_agent
from tests.framework.operations import datacenters
from tests.framework.operations.acls import ACL, MANAGEMENT, SERVER_ACL, Operator, call, send, succeeds
from tests.framework.waiting import until

ALL = {"Policies": [{"Name": "global-management"}]}
NODE = {"NodeIdentities": [{"NodeName": "a", "Datacenter": "dc1"}]}
FLAGS = ("-server", "-bootstrap", f"-hcl={ACL}", f"-hcl={SERVER_ACL}")


@pytest.fixture
def server(tmp_path: Path) -> Iterator[Agent]:
    with run_agent(tmp_path, "s1", *FLAGS) as agent:
        yield agent


def create(server: Agent, **fields: Any) -> Any:
    return send(server, "PUT", "acl/token", fields)


def delete(server: Agent, token: Any) -> None:
    send(server, "DELETE", f"acl/token/{token['AccessorID']}")


def list_valid(server: Agent, *tokens: Any) -> list[bool]:
    return [succeeds(server, "GET", "acl/token/self", token["SecretID"]) for token in tokens]


def save(server: Agent, path: Path) -> str:
    Operator(server, MANAGEMENT).run("snapshot", "save", str(path))
    return str(path)


def test_deleted_token_stays_deleted_unless_the_operator_revives_it(server: Agent, tmp_path: Path) -> None:
    kept, recreated, leaked = (create(server, Description=name, **ALL) for name in ("kept", "recreated", "leaked"))
    send(server, "PUT", "kv/a", 1)
    backup = save(server, tmp_path / "backup")
    send(server, "PUT", "kv/a", 2)
    delete(server, leaked)
    delete(server, recreated)
    create(server, SecretID=recreated["SecretID"])
    for _ in range(2):
        assert leaked["AccessorID"] in Operator(server, MANAGEMENT).run("snapshot", "restore", backup).err
        assert list_valid(server, kept, recreated, leaked) == [True, True, False]
    assert send(server, "GET", "kv/a?raw") == 1
    Operator(server, MANAGEMENT).run("snapshot", "restore", "-revive-tokens", backup)
    assert list_valid(server, leaked) == [True]


def test_snapshot_from_a_pipe_is_compared_too(server: Agent, tmp_path: Path) -> None:
    leaked = create(server)
    reader, writer = os.pipe()
    with open(reader, "rb"):
        with open(writer, "wb") as pipe:
            pipe.write(Path(save(server, tmp_path / "backup")).read_bytes())
        delete(server, leaked)
        Operator(server, MANAGEMENT).run("snapshot", "restore", f"/dev/fd/{reader}")
    assert list_valid(server, leaked) == [False]


def test_operator_and_agents_keep_their_newer_tokens(server: Agent, tmp_path: Path) -> None:
    send(server, "PUT", "acl/policy", {"Name": "agents", "Rules": 'node_prefix "" { policy = "write" }'})
    send(server, "PUT", "acl/role", {"Name": "agents", "Policies": [{"Name": "agents"}]})
    initial, rotated = send(server, "GET", "acl/token/self"), create(server, Description="DNS")
    backup = save(server, tmp_path / "backup")
    own, other = create(server, **ALL), create(server, Description="other", **ALL)
    needed = [
        create(server, **NODE),
        create(server, ServiceIdentities=[{"ServiceName": "web"}]),
        create(server, Description="default token"),
        create(server, Roles=[{"Name": "agents"}]),
        send(server, "PUT", f"acl/token/{rotated['AccessorID']}/clone", {}),
    ]
    delete(server, rotated)
    operator = Operator(server, own["SecretID"])
    operator.run("acl", "token", "delete", f"-id={initial['AccessorID']}")
    assert f"no longer work:\n  {other['AccessorID']}" in operator.run("snapshot", "restore", backup).err
    until(lambda: call(server, "PUT", "acl/token", {}, own["SecretID"])[0] == 200, "the leader to accept changes")
    assert list_valid(server, *needed) == [True] * 5
    assert list_valid(server, initial, rotated, other) == [False] * 3


def test_restore_that_would_lock_out_the_operator_changes_nothing(server: Agent, tmp_path: Path) -> None:
    backup = save(server, tmp_path / "backup")
    send(server, "PUT", "acl/policy", {"Name": "newer", "Rules": 'acl = "write"'})
    own = create(server, Policies=[{"Name": "newer"}])
    error = Operator(server, own["SecretID"]).run("snapshot", "restore", backup, code=1).err
    assert own["AccessorID"] in error
    assert "-revive-tokens" in error
    assert list_valid(server, own) == [True]


def test_outage_is_no_reason_to_revive_tokens(server: Agent, tmp_path: Path) -> None:
    backup = save(server, tmp_path / "backup")
    leaderless = Agent(tmp_path, "s2", "-server", "-bootstrap-expect=3", f"-hcl={ACL}").start()
    try:
        until(lambda: succeeds(leaderless, "GET", "status/leader", MANAGEMENT), "the agent to start")
        error = Operator(leaderless, MANAGEMENT).run("snapshot", "restore", backup, code=1).err
    finally:
        leaderless.kill()
    assert ("No cluster leader" in error, "-revive-tokens" in error) == (True, False)


def test_expired_token_does_not_count_as_deleted(server: Agent, tmp_path: Path) -> None:
    expiring = create(server, ExpirationTTL="1m")
    backup = save(server, tmp_path / "backup")
    until(lambda: list_valid(server, expiring) == [False], "the token to expire", 90)
    assert expiring["AccessorID"] not in Operator(server, MANAGEMENT).run("snapshot", "restore", backup).err


def test_new_cluster_gets_all_tokens_even_after_an_older_backup(server: Agent, tmp_path: Path) -> None:
    first = create(server)
    older = save(server, tmp_path / "older")
    second = create(server)
    newer = save(server, tmp_path / "newer")
    with run_agent(tmp_path, "s2", *FLAGS) as rebuilt:
        for target in (rebuilt, server):
            for _ in range(10):
                create(target)
            # In its own cluster, the second token would otherwise remain.
            Operator(target, MANAGEMENT).run("snapshot", "restore", *["-revive-tokens"] * (target is server), older)
            assert list_valid(target, first, second) == [True, False]
            Operator(target, MANAGEMENT).run("snapshot", "restore", newer)
            assert list_valid(target, first, second) == [True, True]


@pytest.mark.parametrize("is_restarted", [False, pytest.param(True, marks=pytest.mark.long)])
def test_restore_of_an_emptied_primary_keeps_the_deletions_that_a_secondary_knows(tmp_path: Path, is_restarted: bool) -> None:
    with datacenters.run_datacenters(*datacenters.create_servers(tmp_path, datacenters.ACL)) as (primary, secondary):
        kept, local, leaked = create(primary), create(primary, Local=True), create(primary, **ALL)
        backup = save(primary, tmp_path / "backup")
        delete(primary, leaked)
        newer = create(primary, **NODE)
        until(lambda: list_valid(secondary, leaked) == [False] and newer["AccessorID"] in list_copies(secondary), "the copies")
        if is_restarted:
            secondary.kill()
        datacenters.rebuild(primary, secondary)
        datacenters.wait_for_errors(secondary.start() if is_restarted else secondary, datacenters.REPLACED)
        until(lambda: succeeds(primary, "GET", "acl/replication?dc=dc2", MANAGEMENT), "the federation")

        # The secondary datacenter has never had this token.
        operator = Operator(primary, create(primary, **ALL)["SecretID"])
        assert leaked["AccessorID"] in operator.run("snapshot", "restore", backup).err
        datacenters.wait_for_errors(secondary, None)
        assert list_valid(primary, kept, local, newer, leaked) == [True, True, not is_restarted, False]
        assert list_valid(secondary, kept, leaked) == [True, False]


def list_copies(secondary: Agent) -> list[str]:
    return [token["AccessorID"] for token in send(secondary, "GET", "acl/tokens")]


@pytest.mark.parametrize("is_running", [True, pytest.param(False, marks=pytest.mark.long)])
def test_outdated_copies_neither_drop_nor_revive_a_token(tmp_path: Path, is_running: bool) -> None:
    with datacenters.run_datacenters(*datacenters.create_servers(tmp_path, datacenters.ACL)) as (primary, secondary):
        leaked = create(primary, **NODE)
        until(lambda: leaked["AccessorID"] in list_copies(secondary), "the copies")
        send(secondary, "PUT", "agent/token/replication", {"Token": "wrong"})
        create(primary)
        until(lambda: send(secondary, "GET", "acl/replication").get("LastErrorMessage"), "the replication to fail")
        late = create(primary)
        delete(primary, leaked)
        backup = save(primary, tmp_path / "backup")
        datacenters.rebuild(primary, secondary)
        until(lambda: succeeds(primary, "GET", "acl/replication?dc=dc2", MANAGEMENT), "the federation")
        assert late["AccessorID"] not in list_copies(secondary)
        if not is_running:
            secondary.kill()
        Operator(primary, MANAGEMENT).run("snapshot", "restore", backup)
        assert list_valid(primary, late, leaked) == [True, False]
