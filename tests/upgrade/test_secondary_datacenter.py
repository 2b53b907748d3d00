"""Upgrade and rollback of one of two datacenters."""

from pathlib import Path

from tests.cluster.test_acl_datacenters import call
from tests.cluster.test_mesh_datacenters import Service, connect_all, create_servers, is_allowed, wait_for_same_root
from tests.cluster.test_replaced_primary import (
    REPLACED,
    check_copies_survive_until_the_restore,
    rebuild,
    started,
    wait_for_errors,
    write_denial,
)
from tests.cluster.test_replication import ACL, check_restore, run_datacenters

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
