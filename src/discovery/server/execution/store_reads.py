"""Types of the reads that need only the state store, and the limit for long lists."""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Any, Final
from weakref import WeakValueDictionary

import msgspec

from discovery.model.query_results import QueryResult
from discovery.state.catalog_state import CatalogState
from discovery.state.containers.chunks import Chunks
from discovery.state.containers.tables import Steps
from discovery.state.store import StateStore
from discovery.tasks import Pauses, client_address
from discovery.tasks.response_memory import LimitReached, response_share
from discovery.transport.rpc.backlog import caller_backlog

from .filter_and_sort import FilterAndSort

_MAX_READS: Final = 4
"""Maximum number of long lists that are read at once. They share one CPU, so more would only use more memory."""
_MAX_READS_PER_CLIENT: Final = 2
_LARGE_ROWS: Final = 4096
"""Length above which a list counts as a large response before it is encoded."""


def _no_steps(_store: CatalogState, _request: object) -> Steps[None]:
    """Do nothing. This is the default for a long read that needs no preparation."""
    yield from ()


class LongRead[Request: msgspec.Struct](msgspec.Struct, frozen=True):
    """Read of a list that may be too long to build without pausing for other tasks.

    `is_long` returns whether a request needs this kind of read. `prepare` does any slow work that the store needs first, in
    steps. `query` then returns the list in chunks. `convert` turns the complete list into the value for the reply.
    """

    query: Callable[[StateStore, Request], QueryResult[Chunks[Any]]]
    prepare: Callable[[StateStore, Request], Steps[None]] = _no_steps
    is_long: Callable[[StateStore, Request], bool] = lambda store, request: True
    convert: Callable[[list[Any]], Any] = lambda items: items


class LongCatalogRead[Request: msgspec.Struct](LongRead[Request], frozen=True):
    """Long read that needs no keys or sessions."""

    query: Callable[[CatalogState, Request], QueryResult[Chunks[Any]]]
    prepare: Callable[[CatalogState, Request], Steps[None]] = _no_steps
    is_long: Callable[[CatalogState, Request], bool] = lambda store, request: True


def _no_short_read(_store: StateStore, _request: object) -> QueryResult[Any]:
    raise AssertionError("this method is always a long read")


class StoreRead[Request: msgspec.Struct](msgspec.Struct, frozen=True):
    """RPC method that only reads the store. The result of `query` becomes the reply's field `field`.

    `long` is used instead of `query` for long lists. Without `filter_and_sort`, the method ignores filter expressions and does
    not sort by distance.
    """

    field: str
    query: Callable[[StateStore, Request], QueryResult[Any]] = _no_short_read
    long: LongRead[Request] | None = None
    filter_and_sort: FilterAndSort[Request, Any] | None = None


class LongReadLimit:
    """Limit on how many long lists are read at once. A client that sends thousands of such reads delays only itself."""

    def __init__(self) -> None:
        self._slots = asyncio.Semaphore(_MAX_READS)
        self._client_slots: WeakValueDictionary[str, asyncio.Semaphore] = WeakValueDictionary()

    @asynccontextmanager
    async def acquire(self) -> AsyncIterator[None]:
        """Wait until another long list may be read. For an RPC client, also wait until it has received its previous lists."""
        backlog = caller_backlog.get()
        own_slots = self._client_slots.setdefault(client_address.get(), asyncio.Semaphore(_MAX_READS_PER_CLIENT))
        while True:
            async with own_slots, self._slots:
                if backlog is None or backlog.accepts_long_reply.is_set():
                    yield
                    return
            # A connection that does not read must not occupy a slot.
            await backlog.accepts_long_reply.wait()


async def join_rows(chunks: Chunks[Any]) -> list[Any]:
    """Join the chunks into one list, pausing for other tasks.

    Raises `LimitReached` if the memory for large responses is used up.
    """
    pauses = Pauses()
    share = response_share.get()
    rows: list[Any] = []
    for chunk in chunks:
        rows += chunk
        if len(rows) > _LARGE_ROWS and not share.try_acquire():
            raise LimitReached
        await pauses.pause_if_due()
    return rows


def as_list[T](result: QueryResult[T | None]) -> QueryResult[list[T]]:
    """Convert an optional object to a list with the object, or an empty list."""
    return QueryResult(result.index, [] if result.value is None else [result.value], result.topics)
