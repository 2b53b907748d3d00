"""Readiness probe of a pod, and the removal of servers whose pods are gone."""

import asyncio
import logging
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, closing
from functools import partial
from typing import TYPE_CHECKING, Final, cast

from discovery.base.errors import DiscoveryError
from discovery.base.identifiers import join_host_port
from discovery.daemon.errors import opening
from discovery.daemon.features import AgentContext
from discovery.model.rpc import methods
from discovery.model.rpc.requests import DCSpecificRequest
from discovery.model.server_members import FAILED, find_servers
from discovery.tasks import load_module, runtime
from discovery.telemetry import fields

if TYPE_CHECKING:
    from discovery.server.context import ServerContext

_log = logging.getLogger(__name__)

_CHECK_SECONDS: Final = 0.5
_READY_CLIENT_SECONDS: Final = 10.0
"""Pause between the checks of a client agent that is ready. There may be thousands, and no budget depends on them."""
_REQUEST_SECONDS: Final = 1.0
_ABSENCE_SECONDS: Final = 60.0
_JOIN_SECONDS: Final = 30.0
"""Time after its start in which a server deregisters no unknown node. With a new address, it may lead before it has joined."""
_RESPONSE: Final = b"HTTP/1.1 %b\r\nContent-Length: 0\r\nConnection: close\r\n\r\n"


class _Readiness:
    """Result of the latest check. Probes only read it, so that callers of the open port cause no work in the cluster."""

    def __init__(self, explain_unready: Callable[[], Awaitable[str]], ready_seconds: float) -> None:
        self._explain_unready = explain_unready
        self._ready_seconds = ready_seconds
        self.reason = "not checked yet"

    async def run(self) -> None:
        while True:
            previous = self.reason
            self.reason = await self._explain_unready()
            if self.reason and self.reason != previous:
                _log.info("pod is not ready", extra=fields(reason=self.reason))
            elif previous and not self.reason:
                _log.info("pod is ready")
            await asyncio.sleep(_CHECK_SECONDS if self.reason else self._ready_seconds)


class _Probe(asyncio.Protocol):
    """Connection that gets an HTTP status in response to any data."""

    def __init__(self, readiness: _Readiness) -> None:
        self._readiness = readiness

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        self._timer = asyncio.get_running_loop().call_later(_REQUEST_SECONDS, self._transport.abort)

    def data_received(self, data: bytes) -> None:
        self._transport.write(_RESPONSE % (b"503 Service Unavailable" if self._readiness.reason else b"200 OK"))
        self._transport.close()

    def connection_lost(self, exc: Exception | None) -> None:
        self._timer.cancel()


async def _explain_unready_client(agent: AgentContext) -> str:
    for check in agent.readiness_checks:
        if reason := check():
            return reason
    try:
        leader = await agent.mode.call_unmetered(methods.STATUS_LEADER, DCSpecificRequest(datacenter=agent.options.datacenter))
    except DiscoveryError as error:
        return error.text
    return "" if leader else "the servers have no leader"


async def _remove_absent_servers(agent: AgentContext, server: ServerContext) -> None:
    """Mark failed servers as left a minute or two after their removal from Raft. That deregisters their nodes."""
    # Client agents load this module too.
    from discovery.server.leader.reconcile_members import has_ttl_session

    previous: set[str] = set()
    while True:
        peers = server.replica.configuration.ids()
        datacenter = server.options.datacenter
        absent = {
            each.name
            for each in find_servers(server.members.list_all(), datacenter)
            if each.status == FAILED and each.id not in peers
        }
        for name in sorted(absent & previous):
            if not await server.reader.read(has_ttl_session, name):
                _log.info("marking server as left, it has failed and is no longer in Raft", extra=fields(server=name))
                agent.gossip.lan.force_leave(name)
        previous = absent
        await asyncio.sleep(_ABSENCE_SECONDS)


@asynccontextmanager
async def run(agent: AgentContext) -> AsyncIterator[None]:
    if (server := agent.server) is None:
        readiness = _Readiness(partial(_explain_unready_client, agent), _READY_CLIENT_SECONDS)
        agent.before_terminate.append(agent.announce_restart)
    else:
        await load_module("discovery.features.pods.rpc")
        from .rpc import install

        pod = await server.load_feature(install)
        readiness = _Readiness(pod.explain_unready, _CHECK_SECONDS)
        agent.before_terminate.append(pod.wait_until_dispensable)
        joined_at = runtime.monotonic() + _JOIN_SECONDS
        server.autopilot.hooks.awaits_members = lambda: max(0.0, joined_at - runtime.monotonic())
        server.add_leader_task(partial(_remove_absent_servers, agent, server))
    host = agent.options.bind_addr
    port = agent.options.pod.probe_port
    with opening(f"the readiness probe on {join_host_port(host, port)}"):
        listener = await asyncio.get_running_loop().create_server(partial(_Probe, readiness), host, port)
    agent.start_task(readiness.run)
    with closing(listener):
        yield
