"""Blocking queries: repeat a query whenever its data changes, until the result is newer than the client's index.

The wait is 5 minutes by default and at most 10. A random time of up to a sixteenth is added, so that clients do not return all at
once. After the wait, the client gets the unchanged result. Source: Consul's documentation of blocking queries.

Indexes can go backwards, and a client must not wait for an index that may never come:

- If a restore replaces the whole state, all waiting queries return at once.
- A later query with an index from before the restore returns after a short wait. Without that wait, a client that keeps its old
  index would send requests in a tight loop.
- An index that even the leader has not reached comes from another cluster. Such a query returns with the next change of its
  result.
"""

import asyncio
import random
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import Final

from discovery.model.blocking_waits import draw_wait
from discovery.model.query_results import QueryResult
from discovery.model.rpc.requests import QueryOptions
from discovery.replication.store_reader import StoreReader
from discovery.state.catalog_state import CatalogState
from discovery.state.store import StateStore
from discovery.state.watches import Watch
from discovery.tasks import get_scheduler
from discovery.tasks.response_memory import response_share

_REPLACED_INDEX_SECONDS: Final = 1.0
_FROZEN_SECONDS: Final = 2.0
"""Maximum wait of a blocking query on a server whose state cannot follow the log. The client's next query may reach a leader."""


def _is_ahead(store: CatalogState, index: int) -> bool:
    return index > store.index


class BlockingQueries:
    """Runs the blocking queries of a server. `default_wait` and `max_wait` are seconds.

    `catch_up` waits until the store has all writes that have ended, and returns False if it cannot. `is_frozen` returns whether
    the store has stopped following the log.
    """

    def __init__(
        self,
        reader: StoreReader,
        rng: random.Random,
        *,
        default_wait: float = 300.0,
        max_wait: float = 600.0,
        catch_up: Callable[[], Awaitable[bool]],
        is_frozen: Callable[[], bool],
    ) -> None:
        self._reader = reader
        self._catch_up = catch_up
        self._is_frozen = is_frozen
        self._rng = rng
        self._default_wait = default_wait
        self._max_wait = max_wait
        self.waiting = 0
        """Number of queries that are waiting."""

    async def run_request[T](self, request: QueryOptions, query: Callable[[StateStore], QueryResult[T]]) -> QueryResult[T]:
        """Run a blocking query with the index and the wait time of a request."""
        return await self.run(query, request.min_query_index, request.max_query_time / 1e9)

    async def run[T](
        self,
        query: Callable[[StateStore], QueryResult[T]],
        min_index: int,
        wait: float,
        confirm: Callable[[], Awaitable[None]] | None = None,
    ) -> QueryResult[T]:
        """Return the first result with an index above `min_index`, or the current one after `wait` seconds (0: default time).

        For consistent reads, `confirm` is awaited before each repetition of the query.
        """
        return await self.run_long(partial(self._reader.read, query), min_index, wait, confirm)

    async def run_long[T](
        self,
        query: Callable[[], Awaitable[QueryResult[T]]],
        min_index: int,
        wait: float,
        confirm: Callable[[], Awaitable[None]] | None = None,
        *,
        for_catalog: bool = False,
    ) -> QueryResult[T]:
        """Run a blocking query like `run`, but with an asynchronous `query`.

        `query` may `await` before it reads from the store. It must not do so afterwards, or a change could be missed. With
        `for_catalog`, it reads only a `CatalogState`.
        """
        result = await query()
        if min_index == 0 or result.index > min_index:
            return result
        loop = asyncio.get_running_loop()
        deadline = self.deadline(loop.time(), wait)
        # The catalog is whole after any query, so these reads do not wait, and no change precedes the watch.
        catalog = self._reader.catalog
        is_ahead = result.index < min_index and await catalog.read(_is_ahead, min_index)
        if result.index < min_index and await catalog.read(CatalogState.is_replaced, min_index):
            deadline = min(deadline, loop.time() + _REPLACED_INDEX_SECONDS)
        if self._is_frozen():
            deadline = min(deadline, loop.time() + _FROZEN_SECONDS)
        watches = self._reader.watches
        restores = watches.restores
        first_index = result.index
        self.waiting += 1
        try:
            while result.index <= min_index and loop.time() < deadline and watches.restores == restores:
                # While the query waits, it must not hold a long list.
                index = result.index
                watch = watches.watch(result.topics)
                del result
                response_share.get().release()
                if is_ahead and await self._is_from_other_cluster(min_index, deadline):
                    min_index = first_index
                if index <= min_index:
                    await self._wait_for_change(watch, loop, deadline)
                # A long entry wakes queries before its end. If they passed the scheduler now, they would all run at that end.
                is_ahead = await (catalog if for_catalog else self._reader).read(_is_ahead, min_index)
                scheduler = get_scheduler()
                if not scheduler.has_time():
                    # One write may wake thousands of queries.
                    await scheduler.wait()
                if confirm is not None:
                    await confirm()
                result = await query()
        finally:
            self.waiting -= 1
        return result

    async def _is_from_other_cluster(self, index: int, deadline: float) -> bool:
        """Return whether `index` is higher than any that the leader has reached, and so comes from another cluster.

        This server catches up with the leader first. If it merely lags, the client must keep waiting, and must not get older
        data.
        """
        with suppress(TimeoutError):
            async with asyncio.timeout_at(deadline):
                return await self._catch_up() and await self._reader.read(_is_ahead, index)
        return False

    def limit_wait(self, wait: float) -> float:
        """Return the seconds to wait, without the random part, for a query that requests `wait` seconds (0: default time)."""
        return min(wait, self._max_wait) if wait > 0 else self._default_wait

    def deadline(self, now: float, wait: float) -> float:
        """Return the time at which a query that starts at `now` times out, in seconds of the loop's clock."""
        return now + draw_wait(wait, self._rng, default=self._default_wait, limit=self._max_wait)

    async def _wait_for_change(self, watch: Watch, loop: asyncio.AbstractEventLoop, deadline: float) -> None:
        woken: asyncio.Future[None] = loop.create_future()

        def wake() -> None:
            if not woken.done():
                woken.set_result(None)

        watch.on_fire(wake)
        timer = loop.call_at(deadline, wake)
        try:
            await woken
        finally:
            timer.cancel()
            watch.cancel()
