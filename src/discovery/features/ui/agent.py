"""Task of an agent that serves the interface: it makes the servers record their metrics before a page requests them."""

import asyncio
import logging
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Final

from discovery.base.backoff import Backoff
from discovery.base.errors import DiscoveryError
from discovery.daemon.features import AgentContext
from discovery.features.status.schema import INTERNAL_START_RECORDING, UI, StartRecordingRequest
from discovery.model.server_members import ALIVE, find_servers
from discovery.telemetry import fields

_log = logging.getLogger(__name__)

_FIRST_PAUSE_SECONDS: Final = 5.0


@asynccontextmanager
async def run(agent: AgentContext) -> AsyncIterator[None]:
    agent.start_task(lambda: _request_recording(agent))
    yield


async def _request_recording(agent: AgentContext) -> None:
    """Repeat the request until cancelled, because servers join and restart. Consul's servers would log it."""
    backoff = Backoff(first_seconds=_FIRST_PAUSE_SECONDS, max_seconds=60.0)
    while True:
        await asyncio.sleep(backoff.advance())
        servers = [each for each in find_servers(agent.gossip.servers(), agent.options.datacenter) if each.status == ALIVE]
        if any(UI.name in server.capabilities for server in servers):
            try:
                await agent.mode.call_unmetered(INTERNAL_START_RECORDING, StartRecordingRequest())
            except DiscoveryError as error:
                values = fields(retry_seconds=backoff.seconds, error=error)
                _log.debug("recording of metrics not started, will retry", extra=values)
