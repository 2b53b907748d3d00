"""`snapshot restore` revives no deleted token, and locks out neither the operator nor the agents."""

import os
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.framework.agents import Agent, run_agent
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
