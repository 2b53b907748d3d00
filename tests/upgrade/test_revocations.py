"""A revoked management secret across a rollback and another upgrade."""

from pathlib import Path

import pytest

from tests.cluster.agents import Agent
from tests.cluster.test_acl_datacenters import MANAGEMENT, RAFT, call
from tests.security.test_revoked_management import (
    LEAKED,
    add_operator,
    configure,
    find_path,
    is_management,
    run_command,
    wait_for_leader,
)

from .releases import CURRENT, FREQUENT_SNAPSHOTS, Release, stop, wait_for_snapshot


@pytest.mark.long
def test_upgrade_deletes_the_token_that_a_rollback_has_revived(tmp_path: Path, previous: Release) -> None:
    default = f'-hcl=acl {{ tokens {{ default = "{MANAGEMENT}" }} }}'
    server = Agent(tmp_path, "s1", "-server", "-bootstrap", RAFT, FREQUENT_SNAPSHOTS, configure(LEAKED), default)
    try:
        add_operator(server.start(), LEAKED)
        call(server, "DELETE", find_path(server, LEAKED))
        wait_for_leader(previous.start(server))
        accessor = find_path(server, LEAKED).rpartition("/")[2]
        assert "Consul or an older release: s1." in run_command(server, "acl", "token", "delete", f"-id={accessor}").err
        wait_for_leader(previous.start(server))
        assert is_management(server, LEAKED)
        wait_for_snapshot(server)
        stop(server)
        wait_for_leader(CURRENT.start(server))
        assert not is_management(server, LEAKED)
    finally:
        server.kill()
