"""Delivery of commands to agents: at most once, and only while the sender waits."""

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from discovery.features.agent_commands import schema as a
from discovery.features.agent_commands.schema import (
    AGENT_COMMAND_REPORT,
    AGENT_COMMAND_SEND,
    AGENT_COMMAND_TAKE,
    AGENT_COMMAND_WAIT,
    AgentCommandChange,
)
from discovery.features.agent_commands.state import State as CommandState
from discovery.model.rpc.requests import NodeSpecificRequest
from discovery.model.server_members import FAILED
from discovery.state.store import StateStore
from tests.framework.schema import SCHEMA
from tests.framework.server_rig import Node, client_member, start_cluster

COMMAND = a.AgentCommand(action=a.ENABLE_MAINTENANCE)


@pytest.fixture
async def server(tmp_path: Path) -> AsyncIterator[Node]:
    async with start_cluster(tmp_path, 1) as cluster:
        cluster.pool.put(client_member("n1", features="commands"))
        yield await cluster.leader()


async def send(server: Node, node: str = "n1") -> a.CommandResult:
    return await server.call(AGENT_COMMAND_SEND, a.SendRequest(node=node, command=COMMAND))


async def take(server: Node) -> list[a.TakenCommand]:
    return (await server.call(AGENT_COMMAND_TAKE, a.TakeRequest(node="n1"))).commands


async def test_command_is_delivered_once_and_reported_by_its_node(server: Node) -> None:
    sending = asyncio.create_task(send(server))
    await server.call(AGENT_COMMAND_WAIT, NodeSpecificRequest(node="n1", min_query_index=a.NO_COMMANDS_INDEX))
    first, second = await asyncio.gather(take(server), take(server))
    (taken,) = first + second
    assert 0 < taken.remaining_seconds < 30
    for node in ("n2", "n1", "n1"):
        report = a.ReportRequest(node=node, id=taken.stored.id, result=a.CommandResult(error=node))
        await server.call(AGENT_COMMAND_REPORT, report)
    assert (await sending).error == "n1"
    assert not server.server.store.feature(CommandState).table.rows


async def test_expired_commands_are_removed_and_not_delivered(server: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(a, "MAX_AGE_SECONDS", 0.01)
    for _ in range(2):
        result = await send(server)
        assert result.status == 504
        assert "will not execute it" in result.error
    assert len(server.server.store.feature(CommandState).table.rows) == 1
    assert await take(server) == []


async def test_command_from_before_a_restart_is_not_delivered(server: Node) -> None:
    await server.server.replica.propose(AgentCommandChange([], a.StoredCommand(id="1", node="n1", command=COMMAND)))
    await server.restart()
    await server.cluster.leader()
    copy = StateStore(SCHEMA)
    copy.restore(server.server.store.capture().chunks())
    assert list(copy.feature(CommandState).table.rows) == ["1"]
    assert copy.used_capabilities <= {"rules"}
    assert await take(server) == []


async def test_foreign_and_failed_agents_are_refused(server: Node) -> None:
    server.cluster.pool.put(client_member("consul"))
    server.cluster.pool.set_status("n1", FAILED)
    assert "runs Consul, which" in (await send(server, "consul")).error
    assert (await send(server)).status == 503
