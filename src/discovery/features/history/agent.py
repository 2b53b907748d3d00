"""Start of the recorder."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path
from typing import Final, TypeVar

from msgspec.structs import replace

from discovery.daemon.features import AgentContext
from discovery.model.requests import QueryOptions
from discovery.server.context import ServerContext

from . import records as r
from .recording.recorder import Recorder
from .recording.source import ChangeSource
from .store import FILE_NAME, HistoryStore

RequestT = TypeVar("RequestT", bound=QueryOptions)

_POLL_SECONDS: Final = 0.1


@asynccontextmanager
async def run(agent: AgentContext) -> AsyncIterator[None]:
    options = agent.options
    store = HistoryStore(None if options.dev_mode else Path(options.data_dir, FILE_NAME))
    server = agent.server
    source = _Servers(agent) if server is None else ChangeSource(server)
    agent.start_task(Recorder(store, source, partial(_catch_up, server), options.history, agent.metrics).run)
    try:
        yield
    finally:
        await store.close()


async def _catch_up(server: ServerContext | None, index: int) -> None:
    """Wait until a restarted server has applied its log. If its index is then still lower, its state was replaced."""
    while True:
        if server is None or server.store.index >= index or await server.dispatcher.confirm_consistency():
            return
        await asyncio.sleep(_POLL_SECONDS)


class _Servers:
    """Source of a client agent. It asks the leader, because the index of a follower could be below the recorded one."""

    def __init__(self, agent: AgentContext) -> None:
        self._agent = agent

    async def read_catalog(self, request: r.CatalogChangesRequest) -> r.CatalogChanges:
        return await self._agent.delegate.call(r.HISTORY_CATALOG_CHANGES, self._add_token(request))

    async def read_keys(self, request: r.KeyChangesRequest) -> r.KeyChanges:
        return await self._agent.delegate.call(r.HISTORY_KEY_CHANGES, self._add_token(request))

    async def list_keys(self, request: r.KeyValuesRequest) -> r.KeyValues:
        return await self._agent.delegate.call(r.HISTORY_KEY_VALUES, self._add_token(request))

    def _add_token(self, request: RequestT) -> RequestT:
        return replace(request, datacenter=self._agent.options.datacenter, token=self._agent.tokens.history_token)
