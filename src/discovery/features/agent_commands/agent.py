"""Execution of the commands that reach this agent through the servers. `schema.py` describes the steps."""

import logging
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Final

from discovery.acl.identity import is_lasting_refusal
from discovery.base.errors import DiscoveryError
from discovery.daemon.features import AgentContext
from discovery.daemon.settings import find_remote_refusal
from discovery.features.agent_commands.schema import AGENT_COMMAND_REPORT, AGENT_COMMAND_TAKE, AGENT_COMMAND_WAIT, AGENT_COMMANDS
from discovery.model.agent import parse_drain_seconds
from discovery.model.authors import COMMAND_PREFIX
from discovery.model.records import NODE_MAINTENANCE
from discovery.model.rpc.requests import NodeSpecificRequest
from discovery.model.server_members import ALIVE, find_servers
from discovery.syntax.duration import Nanoseconds
from discovery.tasks import Pacing, follow, runtime
from discovery.telemetry import fields

from . import schema as a

_log = logging.getLogger("discovery.daemon")

_WAIT_NS: Final = 300 * 10**9
"""The query can wait long, because heartbeats reveal a server that is silent or has no leader."""
_PACING: Final = Pacing(max_retry_seconds=3.0, first_retry_seconds=0.1, unchanged_seconds=0.05, keeps_index=True)
"""The index returns to `NO_COMMANDS_INDEX` after each command, so that consecutive ones count as unchanged replies."""


@asynccontextmanager
async def run(agent: AgentContext) -> AsyncIterator[None]:
    if not agent.is_standby:
        agent.start_task(lambda: CommandReceiver(agent).run())
    yield


def _find_path(command: a.AgentCommand) -> tuple[str, str]:
    """Return the route of the agent's own API that has the same effect, and the rest of the path."""
    if command.action == a.RUN_CHECK:
        return "/v1/agent/check/run/", command.check_id
    if command.action == a.OVERRIDE:
        return "/v1/agent/service/override/", command.service_id
    if command.action == a.DRAIN:
        return "/v1/agent/service/drain/", command.service_id
    return ("/v1/agent/service/maintenance/", command.service_id) if command.service_id else ("/v1/agent/maintenance", "")


class CommandReceiver:
    """Waits for commands and executes them."""

    def __init__(self, agent: AgentContext) -> None:
        self._agent = agent
        self._services = agent.local
        self._call = agent.mode.call_unmetered
        self._node = agent.options.node_name
        self._datacenter = agent.options.datacenter

    async def run(self) -> None:
        """Receive commands until cancelled. Consul's servers get no request, because they would log it."""

        def on_error(error: DiscoveryError, seconds: float) -> None:
            _log.debug("waiting for commands failed, will retry", extra=fields(retry_seconds=seconds, error=error))

        await follow(self._receive, _PACING, on_error, index=a.NO_COMMANDS_INDEX)

    def _has_capable_servers(self) -> bool:
        """Return whether any server may know commands. The servers decide about the others, whose tags may be invented."""
        servers = [server for server in find_servers(self._agent.gossip.servers(), self._datacenter) if server.status == ALIVE]
        return any(AGENT_COMMANDS.name in server.capabilities for server in servers)

    async def _receive(self, refused_index: int) -> int:
        """Wait for commands, and take them. Return their index after a rejection, so that they are not requested again."""
        if not self._has_capable_servers():
            raise DiscoveryError("no live server supports commands")
        query = NodeSpecificRequest(
            node=self._node, min_query_index=refused_index, max_query_time=Nanoseconds(_WAIT_NS), allow_stale=True
        )
        index = (await self._call(AGENT_COMMAND_WAIT, query)).index
        if index in (refused_index, a.NO_COMMANDS_INDEX):
            return index
        try:
            await self._take()
        except DiscoveryError as error:
            if not is_lasting_refusal(error):
                raise
            _log.warning("command not received, give the agent token node:write for this node", extra=fields(error=error))
            return index
        return a.NO_COMMANDS_INDEX

    async def _take(self) -> None:
        # The time of the call counts towards the age, because the reply may have been delayed.
        started = runtime.monotonic()
        reply = await self._call(AGENT_COMMAND_TAKE, a.TakeRequest(node=self._node, token=self._agent.tokens.node_token))
        for taken in reply.commands:
            self._agent.tasks.spawn(self._execute_and_report(taken.stored, started + taken.remaining_seconds))

    async def _execute_and_report(self, stored: a.StoredCommand, deadline: float) -> None:
        try:
            if runtime.monotonic() >= deadline:
                raise DiscoveryError("The command reached its agent too late and was not executed. Try again.", status=504)
            a.validate_command(stored.command)
            if setting := find_remote_refusal(self._agent.options, *_find_path(stored.command)):
                raise DiscoveryError(f"The agent takes no such command from others, because of its {setting}.", status=403)
            self._require_owner(stored)
            result = await self._execute(stored.command, COMMAND_PREFIX + stored.id)
            await self._agent.syncer.wait_for_sync()
            service_id = stored.command.service_id
            check_id = stored.command.check_id or ("" if service_id else NODE_MAINTENANCE)
            await self._services.wait_until_stored(service_id=service_id, check_id=check_id)
        except DiscoveryError as error:
            result = a.CommandResult(error=error.text, status=error.status)
        report = a.ReportRequest(node=self._node, token=self._agent.tokens.node_token, id=stored.id, result=result)
        try:
            await self._call(AGENT_COMMAND_REPORT, report)
        except DiscoveryError as error:
            _log.warning("result of a command not reported", extra=fields(action=stored.command.action, error=error))

    def _require_owner(self, stored: a.StoredCommand) -> None:
        """Reject a command whose ID belongs to a different service here than the one for which the server has permitted it."""
        check = self._services.checks().get(stored.command.check_id)
        service = self._services.service((check or stored.command).service_id)
        if (check or service) and stored.owner not in (None, service.service if service else ""):
            raise DiscoveryError("The catalog differs from the agent for this ID. Try again after the agent's sync.", status=409)

    async def _execute(self, command: a.AgentCommand, switched_by: str) -> a.CommandResult:
        target = command.check_id or command.service_id or self._node
        _log.info("executing a remote command", extra=fields(action=command.action, target=target))
        if command.action == a.RUN_CHECK:
            run = await self._services.run_check(command.check_id)
            # The sender is on another machine, and looks at the catalog.
            self._agent.syncer.push_output(command.check_id)
            return a.CommandResult(check=run)
        if command.override is not None:
            return a.CommandResult(service=self._services.override_service(command.service_id, command.override, switched_by))
        enable = command.action == a.ENABLE_MAINTENANCE
        if command.action == a.DRAIN:
            self._services.drain_service(command.service_id, parse_drain_seconds(command.wait), command.reason, switched_by)
        elif command.service_id:
            self._services.set_service_maintenance(command.service_id, enable, command.reason, switched_by)
        else:
            self._services.set_node_maintenance(enable, command.reason, switched_by)
        return a.CommandResult()
