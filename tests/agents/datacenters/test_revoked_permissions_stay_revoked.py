"""No right comes back through the earlier state of a secondary datacenter: a backup, entries of its own, or unused copies."""

from functools import partial
from pathlib import Path

import pytest

from tests.framework.agents import Agent
from tests.framework.operations.acls import MANAGEMENT, call, send, succeeds
from tests.framework.operations.datacenters import (
    ACL,
    REMOTE_TOKENS,
    REPLACED,
    create,
    create_servers,
    is_allowed,
    operate,
    restore,
    run_datacenters,
    save,
    started,
    wait_for_access,
    wait_for_errors,
)
from tests.framework.waiting import until

ALL = [{"Name": "global-management"}]
OWN = "these exist only in this datacenter"
NO_ACLS = "-hcl=acl { enabled = false }"
DELETED = "copies of global tokens deleted"


def name_primary(name: str) -> str:
    return f'-hcl=primary_datacenter = "{name}"'


def restart(agent: Agent, *flags: str) -> None:
    agent.kill()
    agent.flags += flags
    agent.start()


def write(agent: Agent, source: str, destination: str, action: str) -> None:
    send(agent, "PUT", f"connect/intentions/exact?source={source}&destination={destination}", {"Action": action})


def delete(agent: Agent, source: str, destination: str) -> None:
    send(agent, "DELETE", f"connect/intentions/exact?source={source}&destination={destination}")


def has_complete_copy(secondary: Agent) -> bool:
    """Return whether each replication has had a round, which a datacenter needs to be followed after its promotion."""
    status = send(secondary, "GET", "acl/replication")
    has_acls = all(status[f"Replicated{kind}Index"] for kind in ("", "Role", "Token"))
    has_root = succeeds(secondary, "GET", "agent/connect/ca/leaf/web", MANAGEMENT)
    return has_acls and has_root and is_allowed(secondary, "web", "db")


def create_copied_token(primary: Agent, secondary: Agent) -> dict[str, str]:
    token: dict[str, str] = create(primary, "token", Policies=ALL)
    until(partial(succeeds, secondary, "GET", f"acl/token/{token['AccessorID']}", MANAGEMENT), "the copy of the token")
    return token


@pytest.mark.parametrize(
    "has_origin", [pytest.param(True, id="recent backup"), pytest.param(False, id="backup without marks", marks=pytest.mark.long)]
)
def test_restored_former_primary_follows_the_promoted_one(tmp_path: Path, has_origin: bool) -> None:
    first, second = create_servers(tmp_path, ACL)
    again = Agent(tmp_path, "again", *first.flags, name_primary("dc2"), f"-retry-join-wan={second.address}")
    with started(first):
        wait_for_access(first, MANAGEMENT, is_granted=True)
        for destination, action in (("db", "allow"), ("pay", "allow"), ("mail", "deny")):
            write(first, "web", destination, action)
        send(first, "PUT", "kv/first", 1)
        backup = save(first)
        with started(second):
            wait_for_access(second, MANAGEMENT, is_granted=True)
            create_copied_token(first, second)
            until(partial(has_complete_copy, second), "the copies")
            backup = save(first) if has_origin else backup
            first.kill()
            restart(second, name_primary("dc2"))
            wait_for_access(second, MANAGEMENT, is_granted=True)
            delete(second, "web", "db")
            write(second, "web", "mail", "allow")
            with started(again):
                wait_for_access(again, MANAGEMENT, is_granted=True)
                create_copied_token(second, again)
                restore(again, backup)
                write(second, "web", "pay", "deny")
                until(lambda: not is_allowed(again, "web", "pay"), "the denial")
                assert not is_allowed(again, "web", "db")
                assert succeeds(again, "GET", "kv/first", MANAGEMENT)
                # Only the marks show that this denial is not one of its own.
                assert is_allowed(again, "web", "mail") == has_origin
                write(again, "web", "mail", "deny")
                assert not is_allowed(second, "web", "mail")


def test_backup_of_another_cluster_gets_denials_after_the_consent(tmp_path: Path) -> None:
    primary, secondary = create_servers(tmp_path, ACL)
    with started(other := Agent(tmp_path, "other", *primary.flags)):
        wait_for_access(other, MANAGEMENT, is_granted=True)
        write(other, "web", "db", "allow")
        write(other, "job", "*", "deny")
        backup = save(other)
    with run_datacenters(primary, secondary):
        create_copied_token(primary, secondary)
        write(primary, "*", "db", "allow")
        write(primary, "web", "db", "deny")
        restore(secondary, backup)
        wait_for_errors(secondary, REPLACED)
        assert REPLACED in call(secondary, "PUT", "connect/intentions/exact?source=a&destination=b", {"Action": "deny"})[1]
        assert operate(secondary, "accept-primary").code == 0
        # The other cluster has the same secret in another token, which the copy replaces.
        create_copied_token(primary, secondary)
        until(lambda: is_allowed(secondary, "api", "db"), "the copies")
        assert [is_allowed(secondary, source, "db") for source in ("web", "job")] == [False, False]
        until(lambda: OWN in operate(secondary, "status").out, "the report of the own denial")

        for destination in ("*", "db"):
            delete(secondary, "job", destination)
        until(lambda: is_allowed(secondary, "job", "db"), "the plain copy")
        wait_for_errors(secondary, None)


@pytest.mark.parametrize(
    "flag", [pytest.param(REMOTE_TOKENS, id="remote tokens"), pytest.param(NO_ACLS, id="no ACLs", marks=pytest.mark.long)]
)
def test_promotion_does_not_revive_a_token_that_was_no_longer_copied(tmp_path: Path, flag: str) -> None:
    with run_datacenters(*create_servers(tmp_path, ACL)) as (primary, secondary):
        token = create_copied_token(primary, secondary)
        restart(secondary, flag)
        send(primary, "DELETE", f"acl/token/{token['AccessorID']}")
        wait_for_access(secondary, MANAGEMENT, is_granted=True)
        write(primary, "web", "db", "allow")
        until(lambda: is_allowed(secondary, "web", "db"), "the contact of the leader with the primary datacenter")
        primary.kill()
        restart(secondary, name_primary("dc2"), "-hcl=acl { enabled = true }")
        wait_for_access(secondary, MANAGEMENT, is_granted=True)
        assert call(secondary, "PUT", "kv/a", token=token["SecretID"])[0] == 403
        assert call(secondary, "PUT", "acl/bootstrap", token="")[0] == 403


def test_copies_are_deleted_after_a_restore_and_return_with_the_replication(tmp_path: Path) -> None:
    with run_datacenters(*create_servers(tmp_path, ACL)) as (primary, secondary):
        revoked, kept = (create_copied_token(primary, secondary) for _ in range(2))
        local, unwanted = (create(secondary, "token", Local=True, Policies=ALL) for _ in range(2))
        backup = save(secondary)
        restart(secondary, REMOTE_TOKENS)
        until(lambda: DELETED in secondary.log(), "the deletion")
        send(primary, "DELETE", f"acl/token/{revoked['AccessorID']}")
        restore(secondary, backup)
        until(lambda: secondary.log().count(DELETED) == 2, "the deletion after the restore")
        send(secondary, "DELETE", f"acl/token/{unwanted['AccessorID']}")

        primary.kill()
        restart(secondary, "-hcl=acl { enable_token_replication = true }")
        wait_for_access(secondary, local["SecretID"], is_granted=True)
        assert not any(succeeds(secondary, "PUT", "kv/a", token["SecretID"]) for token in (revoked, unwanted))
        primary.start()
        until(partial(succeeds, secondary, "GET", f"acl/token/{kept['AccessorID']}", MANAGEMENT), "the new copy")


def test_wrong_primary_datacenter_deletes_no_token(tmp_path: Path) -> None:
    with run_datacenters(*create_servers(tmp_path, ACL, REMOTE_TOKENS)) as (primary, secondary):
        secret = create(primary, "token", Policies=ALL)["SecretID"]
        wait_for_access(secondary, secret, is_granted=True)
        restart(primary, name_primary("dc2"), f"-retry-join-wan={secondary.address}")
        until(lambda: "not the primary datacenter" in primary.log(), "the rejection")
        restart(primary, name_primary("dc1"))
        wait_for_access(primary, secret, is_granted=True)
