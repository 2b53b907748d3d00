"""Upgrade and rollback of a secondary datacenter that has a root and intentions of its own."""

import contextlib
from pathlib import Path

from tests.cluster.agents import Agent, until
from tests.cluster.test_mesh_datacenters import (
    Service,
    connect_all,
    create_servers,
    is_allowed,
    read_roots,
    send,
    wait_for_same_root,
)
from tests.cluster.test_replaced_primary import check_copies_survive_until_the_restore
from tests.cluster.test_replication import ACL, check_restore, run_datacenters

from .releases import Release


def restart(agent: Agent, prefix: list[str]) -> None:
    agent.kill()
    agent.prefix = prefix
    agent.start().ready()


def deny(agent: Agent, source: str) -> None:
    send(agent, "POST", "connect/intentions", {"SourceName": source, "DestinationName": "db", "Action": "deny"})


def test_primary_of_the_previous_release_is_recognized_also_after_its_upgrade(tmp_path: Path, previous: Release) -> None:
    primary, secondary = create_servers(tmp_path, ACL)
    primary.prefix = previous.prefix
    with run_datacenters(primary, secondary):
        check_copies_survive_until_the_restore(primary, secondary)
        restart(primary, [])
        check_restore(primary, secondary)


def test_secondary_keeps_its_services_and_denials(tmp_path: Path, previous: Release) -> None:
    primary, secondary = create_servers(tmp_path)
    secondary.prefix = previous.prefix
    with contextlib.ExitStack() as stack:
        for agent in (primary, secondary):
            stack.callback(agent.start().kill)
        remote, before = Service(primary.ready()), Service(secondary.ready())
        domain = read_roots(primary)["TrustDomain"]
        assert domain not in before.leaf["ServiceURI"]
        deny(secondary, "web")
        deny(primary, "job")

        restart(secondary, [])
        wait_for_same_root(primary, secondary)
        after = Service(secondary)
        assert domain in after.leaf["ServiceURI"]
        connect_all(before, after)
        connect_all(remote, after)

        until(lambda: "delete them here: web => db (deny)" in secondary.log(), "the warning")
        deny(secondary, "api")
        assert [is_allowed(secondary, source, "db") for source in ("web", "api", "job")] == [False, False, True]
        deny(primary, "web")
        deny(primary, "api")
        until(lambda: not is_allowed(secondary, "job", "db"), "the replication")
        assert not is_allowed(secondary, "web", "db")

        restart(secondary, previous.prefix)
        # Release 0.2.0 would take the trust domain from a partly replayed log. This read waits for the end of the replay.
        assert read_roots(secondary)["TrustDomain"] == domain
        connect_all(remote, after, Service(secondary))
        assert not is_allowed(secondary, "web", "db")
