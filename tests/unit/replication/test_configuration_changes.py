"""Order and outcome of changes to the Raft configuration."""

import asyncio

import pytest

from discovery.base.errors import NoLeader, OutcomeUnknown, RequestFailed
from discovery.base.identifiers import Address
from discovery.replication.configuration_changes import ConfigurationChanges
from tests.framework.virtual.event_loop import in_virtual_time
from tests.unit.raft.rig import S1, S2, S3, as_leader, process_ready, raft


@in_virtual_time
async def test_configuration_change_waits_until_the_previous_one_is_applied() -> None:
    core = as_leader(raft(voters=[S1], learners=[S2]))
    changes = ConfigurationChanges(core, lambda: None)
    added = asyncio.create_task(changes.add_server(S3, Address("s3:1"), voter=False))
    removed = asyncio.create_task(changes.remove_server(S2))
    for change, servers in ((added, {S1, S2, S3}), (removed, {S1, S3})):
        await asyncio.sleep(1)
        changes.applied_to(core.applied_index)
        await asyncio.sleep(1)
        assert not change.done()
        assert set(core.configuration.ids()) == servers
        process_ready(core)
        changes.applied_to(core.applied_index)
        await change


@pytest.mark.parametrize("is_committed", [True, False])
@in_virtual_time
async def test_lost_leadership_fails_only_an_uncommitted_change(is_committed: bool) -> None:
    core = as_leader(raft(voters=[S1]))
    changes = ConfigurationChanges(core, lambda: None)
    change = asyncio.create_task(changes.set_cluster_id("id"))
    await asyncio.sleep(0)
    error = OutcomeUnknown()
    changes.fail(error, lambda index, term: is_committed)
    changes.applied_to(core.last_index)
    await asyncio.wait([change])
    assert change.exception() is (None if is_committed else error)


async def test_follower_rejects_a_configuration_change() -> None:
    with pytest.raises(NoLeader):
        await ConfigurationChanges(raft(), lambda: None).remove_server(S2)


async def test_last_voter_cannot_be_demoted() -> None:
    with pytest.raises(RequestFailed):
        await ConfigurationChanges(as_leader(raft(voters=[S1])), lambda: None).demote_server(S1)
