"""RPC methods for the web interface. They load `ui_reads` with the first call."""

from collections.abc import Awaitable, Callable
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from discovery.acl.resolver import Identities
from discovery.acl.settings import AccessOptions
from discovery.lazy_imports import load_module
from discovery.model import methods
from discovery.state.store import StateStore

from .endpoints.blocking_queries import BlockingQueries
from .endpoints.dispatch import Dispatcher
from .replication.replica import Replica

if TYPE_CHECKING:
    from .ui_reads.reader import UiReader

_Handler = Callable[["UiReader", Any], Awaitable[Any]]

_HANDLERS: Final[dict[methods.Method[Any, Any], _Handler]] = {
    methods.INTERNAL_SERVICE_HEALTH: lambda reader, request: reader.list_services(request),
    methods.INTERNAL_NODE_HEALTH: lambda reader, request: reader.list_nodes(request),
    methods.INTERNAL_RECENT_CHANGES: lambda reader, request: reader.list_changes(request),
    methods.INTERNAL_WRITE_ACCESS: lambda reader, request: reader.read_write_access(request),
    methods.KVS_LOCKS: lambda reader, request: reader.list_locks(request),
    methods.KVS_SEARCH: lambda reader, request: reader.search_keys(request),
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
        self._reader_arguments = (replica, store, blocking_queries, identities, access)
        self._reader: UiReader | None = None

    def add_to(self, dispatcher: Dispatcher) -> None:
        for method, handler in _HANDLERS.items():
            dispatcher.add_endpoint(method, partial(self._execute, handler), allow_stale=True)

    async def _execute(self, handler: _Handler, request: Any) -> Any:
        await load_module("discovery.server.ui_reads.reader")
        from .ui_reads.reader import UiReader

        self._reader = self._reader or UiReader(*self._reader_arguments)
        return await handler(self._reader, request)
