"""`AgentCommand.*`: delivery of commands to agents. `model.agent_commands` describes the steps."""

import asyncio
import contextlib
import time
import uuid
from collections.abc import Callable, Iterable
from typing import Final

from discovery.features.agent_commands.schema import (
    AGENT_COMMAND_REPORT,
    AGENT_COMMAND_SEND,
    AGENT_COMMAND_TAKE,
    AGENT_COMMAND_WAIT,
    AGENT_COMMANDS,
    AgentCommandChange,
)
from discovery.features.agent_commands.state import State as CommandState
from discovery.model.errors import DiscoveryError, InvalidRequest, NotFound
from discovery.model.identifiers import fold
from discovery.model.requests import Empty, NodeSpecificRequest, QueryMeta
from discovery.model.server_members import ALIVE, STATUS_NAMES, Member, parse_capabilities
from discovery.server.endpoints.blocking_queries import BlockingQueries
from discovery.server.endpoints.dispatch import Dispatcher
from discovery.server.endpoints.replies import build_reply
from discovery.server.replication.replica import Replica
from discovery.state.store import StateStore

from . import schema as a

_MAX_PENDING: Final = 1024


class _PendingCommand:
    """Command whose sender waits on this server."""

    def __init__(self, node: str) -> None:
        self.node = node
        self.deadline = time.monotonic() + a.MAX_AGE_SECONDS
        self.is_taken = False
        self.result: asyncio.Future[a.CommandResult] = asyncio.get_running_loop().create_future()

    def describe_timeout(self) -> str:
        agent, limit = f'The agent of node "{self.node}"', f"{a.MAX_AGE_SECONDS:g} s"
        if self.is_taken:
            return f"{agent} has received the command, but reported no result within {limit}. It may have been executed."
        return (
            f"{agent} has not received the command within {limit}, and will not execute it. "
            "Check that it reaches the servers and that its agent token has node:write, and try again."
        )


class AgentCommandEndpoints:
    """Endpoints for senders and for agents. `members` returns the members of the LAN pool."""

    def __init__(
        self, replica: Replica, store: StateStore, blocking_queries: BlockingQueries, members: Callable[[], Iterable[Member]]
    ) -> None:
        self._replica = replica
        self._store = store
        self._blocking_queries = blocking_queries
        self._members = members
        self._pending: dict[str, _PendingCommand] = {}

    def add_to(self, dispatcher: Dispatcher) -> None:
        dispatcher.add_endpoint(AGENT_COMMAND_SEND, self._send)
        dispatcher.add_endpoint(AGENT_COMMAND_WAIT, self._wait, allow_stale=True)
        dispatcher.add_endpoint(AGENT_COMMAND_TAKE, self._take)
        dispatcher.add_endpoint(AGENT_COMMAND_REPORT, self._report)

    async def _send(self, request: a.SendRequest) -> a.CommandResult:
        try:
            a.validate_command(request.command)
            self._require_agent(request.node)
        except DiscoveryError as error:
            return a.CommandResult(error=error.text, status=error.status)
        if len(self._pending) >= _MAX_PENDING:
            return a.CommandResult(error=f"{_MAX_PENDING} commands are waiting for their agents, try again later", status=429)
        row = a.StoredCommand(id=str(uuid.uuid4()), node=fold(request.node), command=request.command, owner=request.owner)
        abandoned = [each for each in self._store.feature(CommandState).table.rows if each not in self._pending]
        pending = self._pending[row.id] = _PendingCommand(request.node)
        try:
            await self._replica.propose(AgentCommandChange(abandoned, row))
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(pending.deadline - time.monotonic()):
                    return await pending.result
            return a.CommandResult(error=pending.describe_timeout(), status=504)
        finally:
            del self._pending[row.id]

    def _require_agent(self, node: str) -> None:
        """Raise `DiscoveryError` unless the node has a live agent that takes commands."""
        folded = fold(node)
        members = [member for member in self._members() if fold(member.name) == folded]
        if not members and self._store.catalog.find_node(node) is None:
            raise NotFound(f'Unknown node "{node}"')
        if not members:
            raise InvalidRequest(f'Node "{node}" has no agent that could execute the command. Change it in the catalog instead.')
        member = min(members, key=lambda each: each.status != ALIVE)
        if member.status != ALIVE:
            status = STATUS_NAMES.get(member.status, "unknown")
            raise DiscoveryError(f'The agent of node "{node}" has the status "{status}". Start it and try again.', status=503)
        if AGENT_COMMANDS.name not in parse_capabilities(member):
            raise InvalidRequest(
                f'Node "{node}" runs Consul or an older release, which takes no commands through other agents. '
                "Run the command on that node, or upgrade its agent."
            )

    async def _wait(self, request: NodeSpecificRequest) -> QueryMeta:
        result = await self._blocking_queries.run_request(
            request, lambda: self._store.feature(CommandState).list_for_node(request.node)
        )
        return build_reply(self._replica, QueryMeta, request, result.index)

    async def _take(self, request: a.TakeRequest) -> a.TakenCommands:
        rows = self._store.feature(CommandState).list_for_node(request.node).value
        if rows:
            await self._replica.propose(AgentCommandChange([row.id for row in rows]))
        taken = []
        for row in rows:
            pending = self._pending.get(row.id)
            if pending is not None and not pending.is_taken:
                pending.is_taken = True
                taken.append(a.TakenCommand(stored=row, remaining_seconds=pending.deadline - time.monotonic()))
        return a.TakenCommands(commands=taken)

    async def _report(self, request: a.ReportRequest) -> Empty:
        pending = self._pending.get(request.id)
        if pending is not None and fold(pending.node) == fold(request.node) and not pending.result.done():
            pending.result.set_result(request.result)
        return Empty()
