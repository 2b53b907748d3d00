"""`AgentCommand.*`: delivery of commands to agents. `schema.py` describes the steps."""

import asyncio
import contextlib
from typing import Final

from discovery.acl.permissions import NODE, SERVICE, Access
from discovery.base.errors import DiscoveryError, InvalidRequest, NotFound
from discovery.base.identifiers import fold
from discovery.base.structs import replace
from discovery.model.agentless import has_controller
from discovery.model.authors import COMMAND_PREFIX
from discovery.model.records import Node
from discovery.model.rpc.requests import Empty, NodeSpecificRequest, QueryMeta
from discovery.model.server_members import ALIVE, STATUS_NAMES, parse_capabilities
from discovery.server.access.call import OPEN, Call, Rule
from discovery.server.access.catalog_writes import require_on_node
from discovery.server.context import ServerContext
from discovery.server.execution.blocking_queries import BlockingQueries
from discovery.state.store import StateStore
from discovery.tasks import authors, runtime

from . import schema as a
from .state import State as CommandState

_MAX_PENDING: Final = 1024
_CHANGE_POD: Final = "A controller writes its instances, and would undo a change in the catalog. Stop the pod or make it unready."


class _PendingCommand:
    """Command whose sender waits on this server."""

    def __init__(self, node: str) -> None:
        self.node = node
        self.deadline = runtime.monotonic() + a.MAX_AGE_SECONDS
        self.is_taken = False
        self.result: asyncio.Future[a.CommandResult] = asyncio.get_running_loop().create_future()

    def describe_timeout(self) -> str:
        agent = f'The agent of node "{self.node}"'
        limit = f"{a.MAX_AGE_SECONDS:g} s"
        if self.is_taken:
            return f"{agent} has received the command, but reported no result within {limit}. It may have been executed."
        return (
            f"{agent} has not received the command within {limit}, and will not execute it. "
            "Check that it reaches the servers and that its agent token has node:write, and try again."
        )


def install(server: ServerContext) -> None:
    commands = _Commands(server)
    for method in (a.AGENT_COMMAND_SEND, a.AGENT_COMMAND_OVERRIDE):
        server.add_endpoint(method, commands.send, rule=Rule(check=_check_send, prepare=_add_owner))
    # The reply has only an index. Agents without a token would otherwise be rejected all the time.
    server.add_endpoint(a.AGENT_COMMAND_WAIT, commands.wait, rule=OPEN, allow_stale=True)
    server.add_endpoint(a.AGENT_COMMAND_TAKE, commands.take, rule=Rule(check=_check_node))
    server.add_endpoint(a.AGENT_COMMAND_REPORT, commands.report, rule=Rule(check=_check_node))


class _Commands:
    """Handlers for senders and for agents."""

    def __init__(self, server: ServerContext) -> None:
        self._replica = server.replica
        self._reader = server.reader
        self._find_members = server.members.find
        self._authors = server.hooks.command_authors
        self._build_reply = server.build_reply
        # Every agent waits for commands all the time, which must not count in the metric of blocking queries.
        self._blocking_queries = BlockingQueries(
            server.reader, server.rng, catch_up=server.dispatcher.confirm_consistency, is_frozen=lambda: False
        )
        self._pending: dict[str, _PendingCommand] = {}

    async def send(self, request: a.SendRequest) -> a.CommandResult:
        stored = await self._reader.read(lambda store: store.catalog.find_node(request.node))
        try:
            a.validate_command(request.command)
            self._require_agent(request.node, stored, request.command)
        except DiscoveryError as error:
            return a.CommandResult(error=error.text, status=error.status)
        if len(self._pending) >= _MAX_PENDING:
            return a.CommandResult(error=f"{_MAX_PENDING} commands are waiting for their agents, try again later", status=429)
        row = a.StoredCommand(id=runtime.create_uuid(), node=fold(request.node), command=request.command, owner=request.owner)
        command_ids = await self._reader.read(lambda store: list(store.feature(CommandState).table.rows))
        abandoned = [each for each in command_ids if each not in self._pending]
        pending = self._pending[row.id] = _PendingCommand(request.node)
        self._authors[COMMAND_PREFIX + row.id] = authors.get_author()
        try:
            await self._replica.propose(a.AgentCommandChange(abandoned, row))
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(pending.deadline - runtime.monotonic()):
                    return await pending.result
            return a.CommandResult(error=pending.describe_timeout(), status=504)
        finally:
            del self._pending[row.id], self._authors[COMMAND_PREFIX + row.id]

    def _require_agent(self, node: str, stored: Node | None, command: a.AgentCommand) -> None:
        """Raise `DiscoveryError` unless the node has a live agent that can execute the command."""
        members = list(self._find_members(node))
        if not members:
            if stored is None:
                raise NotFound(f'Unknown node "{node}"')
            step = _CHANGE_POD if has_controller(stored) else "Change it in the catalog instead."
            raise InvalidRequest(f'Node "{node}" has no agent that could execute the command. {step}')
        member = min(members, key=lambda each: each.status != ALIVE)
        if member.status != ALIVE:
            status = STATUS_NAMES.get(member.status, "unknown")
            raise DiscoveryError(f'The agent of node "{node}" has the status "{status}". Start it and try again.', status=503)
        if command.override is not None and a.OVERRIDES.name not in parse_capabilities(member):
            raise InvalidRequest(
                f'Node "{node}" runs Consul or a release without overrides. Upgrade its agent, or change the definition there.'
            )
        if a.AGENT_COMMANDS.name not in parse_capabilities(member):
            raise InvalidRequest(
                f'Node "{node}" runs Consul, which takes no commands through other agents. '
                "Run the command on that node, or replace its agent."
            )

    async def wait(self, request: NodeSpecificRequest) -> QueryMeta:
        result = await self._blocking_queries.run_request(
            request, lambda store: store.feature(CommandState).list_for_node(request.node)
        )
        return self._build_reply(QueryMeta, request, result.index)

    async def take(self, request: a.TakeRequest) -> a.TakenCommands:
        rows = await self._reader.read(lambda store: store.feature(CommandState).list_for_node(request.node).value)
        if rows:
            await self._replica.propose(a.AgentCommandChange([row.id for row in rows]))
        taken = []
        for row in rows:
            pending = self._pending.get(row.id)
            if pending is not None and not pending.is_taken:
                pending.is_taken = True
                taken.append(a.TakenCommand(stored=row, remaining_seconds=pending.deadline - runtime.monotonic()))
        return a.TakenCommands(commands=taken)

    async def report(self, request: a.ReportRequest) -> Empty:
        pending = self._pending.get(request.id)
        if pending is not None and fold(pending.node) == fold(request.node) and not pending.result.done():
            pending.result.set_result(request.result)
        return Empty()


# --- Rules: a command needs the same permission as the request to the agent itself ---


def _check_node(store: StateStore, call: Call[a.SendRequest | a.TakeRequest | a.ReportRequest]) -> None:
    require_on_node(store, call, NODE, Access.WRITE, call.request.node)


def _check_send(store: StateStore, call: Call[a.SendRequest]) -> None:
    if owner := _find_owner(store, call):
        call.require_stored(SERVICE, Access.WRITE, owner, call.request.command.service_id)
    else:
        _check_node(store, call)


def _add_owner(store: StateStore, call: Call[a.SendRequest]) -> a.SendRequest:
    """Tell the agent what `_check_send` has permitted, because the catalog may differ from the agent's own services."""
    request = call.request
    return replace(request, owner=_find_owner(store, call))


def _find_owner(store: StateStore, call: Call[a.SendRequest]) -> str:
    """Return the name of the service that the command applies to. Empty: the catalog has none."""
    request = call.request
    check = store.catalog.find_check(request.node, request.command.check_id)
    service = store.catalog.find_service(request.node, (check or request.command).service_id)
    return service.service if service is not None else ""
