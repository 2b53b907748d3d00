"""RPC methods for the web interface. They load `ui_reads` with the first call."""

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from discovery.acl.resolver import Identities
from discovery.acl.settings import AccessOptions
from discovery.features.ui.schema import (
    INTERNAL_NODE_HEALTH,
    INTERNAL_RECENT_CHANGES,
    INTERNAL_SERVICE_HEALTH,
    INTERNAL_WRITE_ACCESS,
    KVS_LOCKS,
    KVS_SEARCH,
)
from discovery.model import methods
from discovery.server.endpoints.blocking_queries import BlockingQueries
from discovery.server.endpoints.dispatch import Dispatcher
from discovery.server.replication.replica import Replica
from discovery.state.store import StateStore
from discovery.tasks import load_module

if TYPE_CHECKING:
    from .reads.reader import UiReader

_POLL_SECONDS: Final = 0.5
_MANY_INSTANCES: Final = 5000
"""Number of instances whose rows would noticeably delay a page."""

_Handler = Callable[["UiReader", Any], Awaitable[Any]]

_HANDLERS: Final[dict[methods.Method[Any, Any], _Handler]] = {
    INTERNAL_SERVICE_HEALTH: lambda reader, request: reader.list_services(request),
    INTERNAL_NODE_HEALTH: lambda reader, request: reader.list_nodes(request),
    INTERNAL_RECENT_CHANGES: lambda reader, request: reader.list_changes(request),
    INTERNAL_WRITE_ACCESS: lambda reader, request: reader.read_write_access(request),
    KVS_LOCKS: lambda reader, request: reader.list_locks(request),
    KVS_SEARCH: lambda reader, request: reader.search_keys(request),
}


class UiEndpoints:
    def __init__(
        self,
        replica: Replica,
        store: StateStore,
        blocking_queries: BlockingQueries,
        identities: Identities,
        access: AccessOptions,
    ) -> None:
        self._store = store
        self._reader_arguments = (replica, store, blocking_queries, identities, access)
        self._reader: UiReader | None = None

    def add_to(self, dispatcher: Dispatcher) -> None:
        for method, handler in _HANDLERS.items():
            dispatcher.add_endpoint(method, partial(self._execute, handler), allow_stale=True)

    async def prepare_first_visit(self) -> None:
        """Build the rows of the services whenever many instances have been added, until cancelled."""
        prepared = count = 0
        while True:
            await asyncio.sleep(_POLL_SECONDS)
            previous, count = count, len(self._store.catalog.services.rows)
            if count == previous and count - prepared >= _MANY_INSTANCES:
                prepared = count
                await (await self._load_reader()).build_service_rows()

    async def _execute(self, handler: _Handler, request: Any) -> Any:
        return await handler(await self._load_reader(), request)

    async def _load_reader(self) -> "UiReader":
        await load_module("discovery.features.ui.reads.reader")
        from .reads.reader import UiReader

        self._reader = self._reader or UiReader(*self._reader_arguments)
        return self._reader
