"""Invented servers in the places that cannot confirm them: client agents and the WAN pool."""

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any
from unittest import mock

import pytest
from msgspec.structs import replace

from discovery.base.identifiers import Address, join_child_address
from discovery.features.agent_commands.agent import CommandReceiver
from discovery.features.ranges.process import addresses
from discovery.features.ranges.schema import Range, RangeReplica
from discovery.features.ui import agent as ui_agent
from discovery.model.server_members import CAPABILITIES_TAG, ENTRY_INTENTIONS_TAG, find_servers
from discovery.server.execution.datacenters import Datacenters, WanPool
from discovery.tasks import cancel_task
from tests.framework.schema import SCHEMA
from tests.framework.server_rig import FakeMember, node_id
from tests.framework.waiting import wait_until

TAGS = {"role": "consul", "dc": "dc1", "id": node_id(1), "port": "8300", "vsn": "2"}
REAL = FakeMember(name="s1", address="10.0.0.1", tags=TAGS | {CAPABILITIES_TAG: SCHEMA.encode_capabilities()})
INVENTED = FakeMember(name="x", address="10.0.0.66", tags=TAGS)


@pytest.mark.parametrize("run", [lambda agent: CommandReceiver(agent).run(), ui_agent._request_recording], ids=["commands", "ui"])
async def test_client_still_calls_the_real_servers(
    run: Callable[[Any], Coroutine[Any, Any, None]], monkeypatch: pytest.MonkeyPatch
) -> None:
    async def hold(*_arguments: object) -> None:
        await asyncio.Event().wait()

    monkeypatch.setattr(ui_agent, "_FIRST_PAUSE_SECONDS", 0.01)
    agent = mock.Mock(options=mock.Mock(datacenter="dc1", node_name="c1"))
    agent.gossip.servers.return_value = [REAL, INVENTED]
    agent.mode.call_unmetered = mock.AsyncMock(side_effect=hold)
    task = asyncio.create_task(run(agent))
    try:
        await wait_until(lambda: agent.mode.call_unmetered.called, "a call to the servers")
    finally:
        cancel_task(task)
        await asyncio.wait([task])


@pytest.mark.parametrize("members", [[REAL, INVENTED], [INVENTED, REAL]])
def test_copied_id_does_not_hide_the_replica_of_a_range(members: list[FakeMember]) -> None:
    row = Range(id=1, prefix="a", replicas=(RangeReplica(id=1, server=node_id(1), started=True),))
    found = addresses.list_claimed_addresses(row, find_servers(members, "dc1"))
    assert join_child_address(Address("10.0.0.1:8300"), 0) in found


@pytest.mark.parametrize("has_tag", [True, False])
def test_only_accepted_servers_decide_about_a_tag_in_the_wan_pool(has_tag: bool) -> None:
    members = [
        replace(REAL, name="s1.dc1", tags=TAGS | ({ENTRY_INTENTIONS_TAG: "1"} if has_tag else {})),
        replace(INVENTED, name="x.dc1"),
    ]
    datacenters = Datacenters("dc1", "s1.dc1", WanPool(lambda: members), mock.Mock())
    assert datacenters.has_tag_on_all_servers(ENTRY_INTENTIONS_TAG, find_servers([REAL], "dc1")) == has_tag
