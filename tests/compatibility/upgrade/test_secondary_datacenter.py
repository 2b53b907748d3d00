"""Upgrade and rollback of one of two datacenters."""

from pathlib import Path

import pytest

from tests.framework.agents import Agent
from tests.framework.operations.acls import call, send
from tests.framework.operations.datacenters import (
    ACL,
    REPLACED,
    Service,
    check_copies_survive_until_the_restore,
    check_restore,
    connect_all,
    create_servers,
    is_allowed,
    rebuild,
    run_datacenters,
    started,
    wait_for_errors,
    wait_for_same_root,
    write_denial,
)
from tests.framework.waiting import until

from . import judged_writes
from .releases import CURRENT, FREQUENT_SNAPSHOTS, Release, stop, wait_for_snapshot


def test_primary_of_the_previous_release_is_recognized_also_after_its_upgrade(tmp_path: Path, previous: Release) -> None:
    primary, secondary = create_servers(tmp_path, ACL)
    primary.prefix = previous.prefix
    with run_datacenters(primary, secondary):
        check_copies_survive_until_the_restore(primary, secondary)
        primary.kill()
        primary.prefix = CURRENT.prefix
        check_restore(primary.start().ready(), secondary)


def test_secondary_keeps_its_copies_and_their_origin(tmp_path: Path, previous: Release) -> None:
    """The primary datacenter is replaced, so that the secondary one cannot copy anything again."""
    primary, secondary = create_servers(tmp_path, FREQUENT_SNAPSHOTS)
    secondary.prefix = previous.prefix
    with started(primary, secondary):
        wait_for_same_root(primary.ready(), secondary.ready())
        write_denial(primary, secondary)
        services = Service(primary), Service(secondary)
        wait_for_snapshot(secondary)
        stop(secondary)
        rebuild(primary, secondary)
        for release in (CURRENT, previous):
            wait_for_errors(release.start(secondary), REPLACED)
            assert not is_allowed(secondary, "web", "db")
            assert REPLACED in call(secondary, "PUT", "config", {"Kind": "service-defaults", "Name": "lost"})[1]
            connect_all(*services, Service(secondary))
            wait_for_snapshot(secondary)


def read_copies(agent: Agent) -> list[object]:
    """Return the entries without their indexes, which differ between datacenters."""
    entries = (entry for kind in judged_writes.KINDS for entry in send(agent, "GET", f"config/{kind}"))
    return [{field: value for field, value in entry.items() if not field.endswith("Index")} for entry in entries]


def write_split_services(agent: Agent, protocol: str) -> None:
    """Give two services with a common splitter this protocol."""
    send(agent, "DELETE", "config/service-splitter/shop")
    for name in ("shop", "cart"):
        send(agent, "PUT", "config", {"Kind": "service-defaults", "Name": name, "Protocol": protocol})
    splits = [{"Weight": 50}, {"Weight": 50, "Service": "cart"}]
    send(agent, "PUT", "config", {"Kind": "service-splitter", "Name": "shop", "Splits": splits})


@pytest.mark.long
def test_secondary_copies_from_an_upgraded_primary_in_both_releases_and_rolls_back(tmp_path: Path, previous: Release) -> None:
    def wait_for_copies() -> None:
        until(lambda: read_copies(secondary) == read_copies(primary), "the copies")

    primary, secondary = create_servers(tmp_path)
    primary.prefix = secondary.prefix = previous.prefix
    with started(primary, secondary):
        wait_for_same_root(primary.ready(), secondary.ready())
        write_split_services(primary, "http")
        outcomes = judged_writes.send_all(primary, "before")
        wait_for_copies()

        proxy = judged_writes.create_proxy("web", ("/health", 21500), ("/health", 21501))
        registration = judged_writes.create_registration("node", Service=proxy)
        CURRENT.start(primary)
        until(lambda: call(primary, "PUT", "catalog/register", registration)[0] == 200, "the registration")
        assert judged_writes.send_all(primary, "after") == outcomes
        wait_for_copies()
        send(secondary, "PUT", "config", {"Kind": "service-defaults", "Name": "forwarded"})
        send(primary, "GET", "config/service-defaults/forwarded")
        wait_for_copies()

        # The upgraded server finds all these changes at once.
        stop(secondary)
        write_split_services(primary, "grpc")
        judged_writes.send_all(primary, "meanwhile")
        CURRENT.start(secondary)
        wait_for_copies()
        expected = judged_writes.read_state(secondary)

        # Without the primary datacenter, only its own log can give the server this state.
        primary.kill()
        secondary.kill()
        assert judged_writes.read_state(previous.start(secondary)) == expected
        assert not list(secondary.data_dir.glob("raft/snapshots/*.snapshot"))
