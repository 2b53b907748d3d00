"""Runs the synchronization in an agent."""

import logging
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path

from discovery.base.errors import RequestFailed
from discovery.daemon.features import AgentContext
from discovery.syntax.user_files import InvalidFile, decode_text
from discovery.tasks import CONFIG_THREADS

from .api import connect
from .mirror import Mirror
from .registrations import NODE_ADDRESS_TYPES
from .synchronizer import Synchronizer


@asynccontextmanager
async def run(agent: AgentContext) -> AsyncIterator[None]:
    # The messages of the library quote responses and the output of credential plugins.
    logging.getLogger("kubernetes_asyncio").setLevel(logging.CRITICAL)
    options = agent.options
    settings = agent.options.kubernetes_sync
    if not agent.is_standby:
        mirror = Mirror(partial(connect, settings.kubeconfig), with_nodes=bool(NODE_ADDRESS_TYPES[settings.node_port_address]))
        read_token = partial(_read_token, agent, settings.token_file)
        synchronizer = Synchronizer(mirror, agent.delegate, settings, options.datacenter, read_token, agent.metrics)
        agent.start_task(mirror.run)
        agent.start_task(synchronizer.run)
        agent.readiness_checks.append(synchronizer.explain_unready)
    yield


async def _read_token(agent: AgentContext, path: str) -> str:
    if not path:
        return agent.tokens.node_token
    try:
        token = decode_text(path, await CONFIG_THREADS.run(Path(path).read_bytes)).strip()
    except (OSError, InvalidFile) as error:
        raise RequestFailed(f"cannot read kubernetes_sync.token_file: {error}") from None
    if not token:
        raise RequestFailed(f"{path} is empty, expected a token")
    return token
