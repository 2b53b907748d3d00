"""A revoked secret of `acl.tokens.initial_management` stays revoked, and one that was never revoked works."""

import contextlib
import hashlib
import uuid
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest

from tests.framework.agents import HTTP_PORT, SHORT_TIMEOUTS, Agent, Cluster, running
from tests.framework.command_line import Result, run_in_process
from tests.framework.operations.acls import MANAGEMENT, call, succeeds
from tests.framework.waiting import until

LEAKED = "7c1e9b40-52d6-4a83-b0f7-3e8a6d2c9f15"
OTHER = "e4b7a2c9-0d15-4f68-9a3e-6c5d8b1f7a20"
ALL = {"Policies": [{"Name": "global-management"}]}
ADVICE = "the secret in acl.tokens.initial_management is revoked"


def configure(secret: str, settings: str = "") -> str:
    tokens = f'initial_management = "{secret}" agent = "{MANAGEMENT}" replication = "{MANAGEMENT}"'
    return f'-hcl=acl {{ enabled = true default_policy = "deny" tokens {{ {tokens} }} {settings} }}'


def is_management(agent: Agent, secret: str) -> bool:
    return succeeds(agent, "GET", "acl/tokens", secret)


def wait_for_leader(agent: Agent, secret: str = MANAGEMENT) -> None:
    """Wait until the leader has created what its configuration names. It accepts no change of ACLs before."""
    until(lambda: call(agent, "PUT", "acl/token", {}, secret)[0] == 200, "the leader to accept changes")


def restart(server: Agent, *flags: str, token: str = MANAGEMENT) -> None:
    server.kill()
    server.flags += flags
    wait_for_leader(server.start(), token)


def find_path(agent: Agent, secret: str) -> str:
    return f"acl/token/{call(agent, 'GET', 'acl/token/self', token=secret)[1]['AccessorID']}"


def run_command(agent: Agent, *arguments: str, token: str = MANAGEMENT) -> Result:
    result = run_in_process(*arguments, address=f"{agent.address}:{HTTP_PORT}", variables={"CONSUL_HTTP_TOKEN": token})
    assert result.code == 0, result
    return result


def add_operator(agent: Agent, secret: str) -> None:
    wait_for_leader(agent, secret)
    assert call(agent, "PUT", "acl/token", {"SecretID": MANAGEMENT, **ALL}, secret)[0] == 200


@contextlib.contextmanager
def run_server(directory: Path, name: str, *flags: str) -> Iterator[Agent]:
    agent = Agent(directory, name, "-server", "-bootstrap", SHORT_TIMEOUTS, *flags)
    try:
        yield agent.start()
    finally:
        agent.kill()


@pytest.fixture
def server(tmp_path: Path) -> Iterator[Agent]:
    with run_server(tmp_path, "s1", configure(LEAKED)) as agent:
        add_operator(agent, LEAKED)
        yield agent


def test_reset_revokes_the_secret_for_every_later_leader(tmp_path: Path) -> None:
    with running(Cluster(tmp_path, 3, flags=(configure(LEAKED), SHORT_TIMEOUTS))) as cluster:
        leader = cluster.leader()
        wait_for_leader(leader, LEAKED)
        result = run_command(leader, "acl", "reset", f"-data-dir={leader.data_dir}", "-revoke", token="")
        secret = result.out.partition("SecretID:")[2].split()[0]
        leader.kill()
        successor = cluster.leader()
        wait_for_leader(successor, secret)
        assert call(successor, "GET", "acl/tokens", token=LEAKED) == (403, "ACL not found")
        assert ADVICE in successor.log()
        assert "remove the deleted secret from all configuration files" in result.err
        assert "not complete" not in result.err


@pytest.mark.parametrize("way", ["delete", "legacy", "policy", "renamed"])
def test_revoked_secret_stays_revoked_and_a_new_one_works(server: Agent, way: str) -> None:
    path = find_path(server, LEAKED)
    # The leader that revokes the token has another secret in its file.
    restart(server, configure(OTHER))
    if way in ("policy", "renamed"):
        assert call(server, "PUT", path, {"Description": "new", **(ALL if way == "renamed" else {})})[0] == 200
    assert succeeds(server, *(("PUT", f"acl/destroy/{LEAKED}") if way == "legacy" else ("DELETE", path)), MANAGEMENT)
    restart(server, configure(LEAKED))
    assert not is_management(server, LEAKED)
    assert is_management(server, OTHER)
    assert call(server, "GET", "acl/roles") == (200, [])


@pytest.mark.parametrize(
    ("path", "body"),
    [
        pytest.param("acl/token", {"SecretID": LEAKED, "Description": "Initial Management Token", **ALL}, id="as it was"),
        pytest.param("acl/token", {"SecretID": LEAKED, **ALL}, id="plain", marks=pytest.mark.long),
        pytest.param(
            "acl/create", {"ID": LEAKED, "Name": "Master Token", "Type": "management"}, id="legacy", marks=pytest.mark.long
        ),
    ],
)
def test_operator_can_give_a_revoked_secret_its_permissions_again(server: Agent, path: str, body: dict[str, object]) -> None:
    call(server, "DELETE", find_path(server, LEAKED))
    assert call(server, "PUT", path, body)[0] == 200
    restart(server)
    assert is_management(server, LEAKED)


def test_clients_cannot_change_the_record_of_a_revocation(server: Agent) -> None:
    call(server, "DELETE", find_path(server, LEAKED))
    # Consul's agents show this ID in their list of roles.
    path = f"acl/role/{uuid.UUID(bytes=hashlib.pbkdf2_hmac('sha256', LEAKED.encode(), b'revoked secret', 20_000, 16))}"
    assert "records a revoked management secret" in str(call(server, "PUT", path, {"Name": "renamed"})[1])
    assert "records a revoked management secret" in str(call(server, "DELETE", path)[1])
    assert call(server, "PUT", "acl/role", {"Name": "builtin/revoked-forged"})[0] != 200
    restart(server)
    assert not is_management(server, LEAKED)


def test_restore_of_an_older_backup_warns_about_the_revived_token(server: Agent, tmp_path: Path) -> None:
    older, newer = str(tmp_path / "older"), str(tmp_path / "newer")
    run_command(server, "snapshot", "save", older)
    deletion = run_command(server, "acl", "token", "delete", f"-id={find_path(server, LEAKED).rpartition('/')[2]}")
    run_command(server, "snapshot", "save", newer)
    assert "are valid again" in run_command(server, "snapshot", "restore", "-revive-tokens", older).err
    restart(server)
    assert is_management(server, LEAKED)
    run_command(server, "snapshot", "restore", newer)
    wait_for_leader(server)
    assert not is_management(server, LEAKED)
    assert "remove the deleted secret from all configuration files" in deletion.err


def test_restore_of_a_backup_without_acls_warns_too(server: Agent, tmp_path: Path) -> None:
    with run_server(tmp_path, "other") as other:
        until(partial(succeeds, other, "PUT", "kv/a", ""), "the leader")
        run_command(other, "snapshot", "save", str(tmp_path / "backup"))
    assert "are valid again" in run_command(server, "snapshot", "restore", str(tmp_path / "backup")).err
    wait_for_leader(server, LEAKED)


@pytest.mark.parametrize("is_revoked", [False, True])
def test_backup_of_another_cluster_keeps_the_state_of_the_secret(server: Agent, tmp_path: Path, is_revoked: bool) -> None:
    with run_server(tmp_path, "other", configure(MANAGEMENT)) as other:
        wait_for_leader(other)
        run_command(other, "snapshot", "save", str(tmp_path / "backup"))
    if is_revoked:
        call(server, "DELETE", find_path(server, LEAKED))
    run_command(server, "snapshot", "restore", str(tmp_path / "backup"))
    wait_for_leader(server)
    restart(server)
    assert is_management(server, LEAKED) != is_revoked


@pytest.mark.parametrize("copies", ["none", "current", "outdated"])
def test_promoted_secondary_refuses_the_revoked_secret(server: Agent, tmp_path: Path, copies: str) -> None:
    def configure_secondary(replicates: bool) -> str:
        return configure(LEAKED, f"enable_token_replication = {str(replicates).lower()}")

    flags = ("-datacenter=dc2", f"-retry-join-wan={server.address}", "-retry-interval-wan=1s", '-hcl=primary_datacenter = "dc1"')
    with run_server(tmp_path, "s2", *flags, configure_secondary(copies != "none")) as secondary:
        until(partial(succeeds, secondary, "GET", "acl/policy/name/global-management", LEAKED), "the copies")
        if copies != "none":
            until(lambda: call(secondary, "GET", "acl/replication")[1]["ReplicatedTokenIndex"], "the copies of the tokens")
        if copies == "outdated":
            restart(secondary, configure_secondary(False))
        call(server, "DELETE", find_path(server, LEAKED))
        call(server, "PUT", "acl/role", {"Name": "later"})
        until(partial(succeeds, secondary, "GET", "acl/role/name/later", MANAGEMENT), "the copy of a later change")
        server.kill()
        secondary.kill()
        secondary.flags += ('-hcl=primary_datacenter = "dc2"',)
        secondary.start()
        until(lambda: "reset index" in call(secondary, "PUT", "acl/bootstrap", token="")[1], "the promotion")
        assert call(secondary, "GET", "acl/tokens", token=LEAKED) == (403, "ACL not found")


@pytest.mark.parametrize("replicates", ["true", pytest.param("false", marks=pytest.mark.long)])
def test_deletion_names_the_datacenter_that_may_keep_a_copy(server: Agent, tmp_path: Path, replicates: str) -> None:
    flags = ("-datacenter=dc2", f"-retry-join-wan={server.address}", "-retry-interval-wan=1s", '-hcl=primary_datacenter = "dc1"')
    with run_server(tmp_path, "s2", *flags, configure(LEAKED, f"enable_token_replication = {replicates}")) as secondary:

        def delete_token() -> str:
            return run_command(
                server, "acl", "token", "delete", f"-id={call(server, 'PUT', 'acl/token', {})[1]['AccessorID']}"
            ).err

        until(partial(succeeds, server, "GET", "acl/policy/name/global-management?dc=dc2", MANAGEMENT), "the copies")
        until(lambda: delete_token() == "", "a deletion without a warning")
        secondary.kill()
        assert "have not confirmed the deletion: dc2." in delete_token()


def test_reset_names_the_tokens_that_keep_all_permissions(server: Agent) -> None:
    assert call(server, "PUT", "acl/token/00000000-0000-0000-0000-000000000002", ALL)[0] == 200
    call(server, "PUT", "acl/role", {"Name": "admins", **ALL})
    token = call(server, "PUT", "acl/token", {"Roles": [{"Name": "admins"}]})[1]
    result = run_command(server, "acl", "reset", f"-data-dir={server.data_dir}", "-revoke", token="")
    assert token["AccessorID"] in result.err
    assert "requests without a token have all permissions" in result.err
    assert not is_management(server, LEAKED)
