"""Startup of the history in an agent: sets up the file, the recorder and the reader."""

import logging
import sqlite3
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from discovery.config.options import History
from discovery.daemon.errors import StartFailed
from discovery.daemon.features import AgentContext
from discovery.daemon.kept_limits import keep_limit
from discovery.model.rpc.requests import QueryOptions
from discovery.tasks import load_module
from discovery.telemetry import fields

from . import records as r
from .http import OwnHistory
from .reading.reader import HistoryReader
from .recording.followers import Source
from .recording.recorder import Recorder
from .schema import HISTORY_ERASURES, SERVER_ERASURES, Erasures, ErasuresRequest
from .store import FILE_NAME, HistoryStore

_MIN_SQLITE: Final = (3, 35)
"""First release with `AS MATERIALIZED`. Source: SQLite's documentation of the WITH clause."""


def prepare(agent: AgentContext) -> None:
    """Raise `StartFailed` if SQLite is too old. With pipx, it is that of the system."""
    if sqlite3.sqlite_version_info >= _MIN_SQLITE:
        return
    text = (
        f"the history needs SQLite {'.'.join(map(str, _MIN_SQLITE))} or later, but this Python uses {sqlite3.sqlite_version}: "
        'install the deb or rpm package, which has its own SQLite, or set history.retention = "0s"'
    )
    if not agent.options.dev_mode:
        raise StartFailed(text)
    # Development mode enables the history by itself, and must start without a configuration.
    logging.getLogger(__package__).error("some history queries will fail", extra=fields(error=text))


@asynccontextmanager
async def run(agent: AgentContext) -> AsyncIterator[None]:
    # A kept limit of 0 means none, but the recorder would take it literally.
    history = replace(
        agent.options.history,
        max_rows=keep_limit(agent, "history.max_rows", agent.options.history.max_rows, History().max_rows) or sys.maxsize,
        max_bytes=keep_limit(agent, "history.max_bytes", agent.options.history.max_bytes, History().max_bytes) or sys.maxsize,
    )
    options = replace(agent.options, history=history)
    store = HistoryStore(None if options.dev_mode else Path(options.data_dir, FILE_NAME))
    source: Source
    copy = None
    if agent.server is None:
        source = _Servers(agent)
    else:
        await load_module("discovery.features.history.recording.source")
        from .recording.source import ServerSource

        await load_module("discovery.features.history.recording.copying")
        from .recording.copying import Copier

        source = ServerSource(agent.server)
        copy = Copier(agent.server, store, options.history).run
    agent.start_task(Recorder(store, source, options.history, agent.metrics, partial(_report, agent), copy).run)
    await _offer(agent, HistoryReader(store, options))
    try:
        yield
    finally:
        await store.stop()


async def _offer(agent: AgentContext, reader: HistoryReader) -> None:
    """Give the reader to this agent's HTTP API. On a server, also give it to the RPC endpoint that other agents query."""
    agent.http.api.share(OwnHistory).reader = reader
    if agent.server is not None:
        await load_module("discovery.features.history.rpc")
        from .rpc import install

        (await agent.server.load_feature(install)).reader = reader


async def _report(agent: AgentContext, request: ErasuresRequest) -> Erasures:
    request = replace(request, node=agent.options.node_name, datacenter=agent.options.datacenter)
    if agent.server is not None:
        return await agent.server.dispatcher.call(SERVER_ERASURES, request)
    request = replace(request, token=agent.tokens.history_token, node_token=agent.tokens.node_token)
    return await agent.delegate.call(HISTORY_ERASURES, request)


class _Servers:
    """Source of changes for a recorder that runs on a client agent.

    It queries the leader, because a lagging follower could be behind the index that has already been recorded.
    """

    def __init__(self, agent: AgentContext) -> None:
        self._agent = agent

    async def is_current(self) -> bool:
        return True

    async def read_catalog(self, request: r.CatalogChangesRequest) -> r.CatalogChanges:
        return await self._agent.delegate.call(r.HISTORY_CATALOG_CHANGES, self._add_token(request))

    async def read_objects(self, request: QueryOptions) -> r.ObjectChanges:
        return await self._agent.delegate.call(r.HISTORY_OBJECT_CHANGES, self._add_token(request))

    async def read_keys(self, request: r.KeyChangesRequest) -> r.KeyChanges:
        return await self._agent.delegate.call(r.HISTORY_KEY_CHANGES, self._add_token(request))

    async def list_keys(self, request: r.KeyValuesRequest) -> r.KeyValues:
        return await self._agent.delegate.call(r.HISTORY_KEY_VALUES, self._add_token(request))

    def _add_token[RequestT: QueryOptions](self, request: RequestT) -> RequestT:
        return replace(request, datacenter=self._agent.options.datacenter, token=self._agent.tokens.history_token)
