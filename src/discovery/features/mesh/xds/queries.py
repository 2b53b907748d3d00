"""Blocking queries that the proxies of an agent share. Each keeps its last value while no server is reachable.

Which queries a proxy needs depends on the results of other queries. So its configuration is computed in *passes*. A pass calls
`QuerySet.watch` for each value that it needs, and never waits for a result. For example:

1. The first pass watches the discovery chain of `db`. The query starts, and has no value yet.
2. The chain arrives, which sets `QuerySet.changed`. The second pass watches the chain again, and the instances of its target.
3. The instances arrive, and the third pass has all that it needs.
4. An operator removes the upstream `db`. The next pass does not watch these queries, so `release_unused` unsubscribes from them.
   They stop unless another proxy uses them.

Two proxies share a query if they watch the same function with the same arguments, which include the token.
"""

import asyncio
from collections.abc import Awaitable, Callable, Hashable
from functools import partial
from typing import Any, Concatenate, Final

from discovery.acl.identity import is_lasting_refusal
from discovery.base.errors import DiscoveryError, InvalidRequest, RequestFailed
from discovery.tasks import OrderedSet, Pacing, cancel_task, follow, keep_running, report_failure, start_task
from discovery.telemetry.logs import describe_error

from .turns import charge_to_xds, wait_for_turn

_PACING: Final = Pacing(max_retry_seconds=2.0, refusal_seconds=15.0)
_CHANGED_INDEX_SECONDS: Final = 0.05
"""Minimum time between any two reads, so that a burst of changes causes few updates."""


class Query[T]:
    """Task that repeats a blocking read, with its latest result.

    `value` is None before the first success. `error` is None if the last read succeeded. The function `read` receives the index
    to wait for, and returns the next index and the value.
    """

    def __init__(self, read: Callable[[int], Awaitable[tuple[int, T]]]) -> None:
        self.value: T | None = None
        self.error: DiscoveryError | None = None
        self.subscribers: OrderedSet[asyncio.Event] = OrderedSet()
        self.retention: asyncio.TimerHandle | None = None
        """Timer until which the query continues without a subscriber."""
        self.release: Callable[[], None] = lambda: None
        self._task = start_task(charge_to_xds(keep_running(self._run, read)))

    @property
    def is_loading(self) -> bool:
        return self.value is None and self.error is None

    @property
    def is_refused(self) -> bool:
        """Whether the token has never been allowed to read the value.

        A rejection after a success does not count. It means that the token has changed, and the proxy's stream handles that.
        """
        return self.value is None and self.error is not None and is_lasting_refusal(self.error)

    @property
    def is_invalid(self) -> bool:
        """Whether the servers have answered that there is no value, such as for a chain with contradictory entries."""
        return self.value is None and self.error is not None and self.error.status == InvalidRequest.status

    def get(self) -> T | None:
        """Return the value, or None while the first read runs. Raises the last error if no read has succeeded."""
        if self.value is None and self.error is not None:
            raise self.error.with_traceback(None)
        return self.value

    def stop(self) -> None:
        cancel_task(self._task)
        self.release()

    async def _run(self, read: Callable[[int], Awaitable[tuple[int, T]]]) -> None:
        await follow(
            partial(self._update, read),
            _PACING,
            lambda error, _: self._publish(
                self.value, RequestFailed(describe_error(error), status=error.status, kind=error.kind)
            ),
            is_refusal=lambda error: self.value is None and is_lasting_refusal(error),
        )

    async def _update(self, read: Callable[[int], Awaitable[tuple[int, T]]], index: int) -> int:
        await wait_for_turn()
        clock = asyncio.get_running_loop().time
        started = clock()
        try:
            index, value = await read(index)
        except DiscoveryError:
            raise
        except Exception as error:
            report_failure("query for a proxy failed, will retry", error)
            raise RequestFailed(describe_error(error)) from None
        self._publish(value, None)
        await asyncio.sleep(started + _CHANGED_INDEX_SECONDS - clock())
        return index

    def _publish(self, value: T | None, error: DiscoveryError | None) -> None:
        if value != self.value or str(error) != str(self.error):
            self.value = value
            self.error = error
            for subscriber in self.subscribers:
                subscriber.set()


type SharedQueries = dict[Hashable, Query[Any]]
type Acquire = Callable[[], Callable[[], None]]
"""Function that counts a new query in a limit, or raises `DiscoveryError`. Its result is called when the query ends."""


class _DerivedQuery[T](Query[T]):
    """Query whose value `compute` derives from other queries. It is computed again whenever one of them changes."""

    def __init__(self, inputs: QuerySet, compute: Callable[[QuerySet, T | None], Awaitable[T | None]]) -> None:
        self._inputs = inputs
        super().__init__(partial(self._compute, compute))

    def stop(self) -> None:
        super().stop()
        self._inputs.close()

    async def _compute(self, compute: Callable[[QuerySet, T | None], Awaitable[T | None]], index: int) -> tuple[int, T]:
        while True:
            if index:
                await self._inputs.changed.wait()
            index += 1
            self._inputs.changed.clear()
            self._inputs.mark_unused()
            try:
                value = await compute(self._inputs, self.value)
            except DiscoveryError as error:
                self._publish(self.value, error.with_traceback(None))
                continue
            if value is not None:
                self._inputs.release_unused()
                return index, value


class QuerySet:
    """Queries to which one proxy subscribes. `changed` is set when one of them has a new result.

    `acquire` is called before a query starts, even if a derived query starts it, and may reject it.
    """

    def __init__(self, shared: SharedQueries, acquire: Acquire = lambda: lambda: None) -> None:
        self.acquire = acquire
        self.changed = asyncio.Event()
        self._shared = shared
        self._subscribed: set[Hashable] = set()
        self._used: set[Hashable] = set()

    def watch[**P, T](
        self, read: Callable[Concatenate[int, P], Awaitable[tuple[int, T]]], *args: P.args, **kwargs: P.kwargs
    ) -> Query[T]:
        """Return the query with this function and these arguments. Start it if no proxy uses it yet."""
        return self._subscribe((read, args, *kwargs.items()), lambda: Query(lambda index: read(index, *args, **kwargs)))

    def is_running(self, read: Callable[..., object], *args: object) -> bool:
        """Return whether `watch` with these arguments would find a query instead of starting one."""
        return (read, args) in self._shared

    def derive[T, **P](
        self, compute: Callable[Concatenate[QuerySet, T | None, P], Awaitable[T | None]], *args: P.args, **kwargs: P.kwargs
    ) -> Query[T]:
        """Return a shared query whose value `compute` derives from other queries.

        `compute` receives a `QuerySet` of its own, its previous value, and the arguments. It returns the new value, or None if it
        has none yet. It may raise `DiscoveryError`.
        """
        return self._subscribe(
            (compute, args, *kwargs.items()),
            lambda: _DerivedQuery[T](
                QuerySet(self._shared, self.acquire), lambda queries, previous: compute(queries, previous, *args, **kwargs)
            ),
        )

    def _subscribe[T](self, key: Hashable, start: Callable[[], Query[T]]) -> Query[T]:
        if key not in self._shared:
            release = self.acquire()
            self._shared[key] = start()
            self._shared[key].release = release
        self._shared[key].subscribers.add(self.changed)
        self._subscribed.add(key)
        self._used.add(key)
        return self._shared[key]

    def list_errors(self) -> set[str]:
        return {error.text for key in self._subscribed if (error := self._shared[key].error)}

    def is_loading(self) -> bool:
        """Return whether any query of the latest pass has neither succeeded nor failed yet."""
        return any(self._shared[key].is_loading for key in self._used)

    def mark_unused(self) -> None:
        self._used = set()

    def release_unused(self) -> None:
        """Unsubscribe from the queries for which `watch` was not called since `mark_unused`."""
        for key in self._subscribed - self._used:
            self._shared[key].subscribers.discard(self.changed)
            _stop_if_unused(self._shared, key)
        self._subscribed &= self._used

    def close(self, retention_seconds: float = 0) -> None:
        """Unsubscribe from all queries. They continue for at least `retention_seconds`, in case the proxy reconnects.

        Each query has at most one such timer, so a client that reconnects often does not accumulate timers.
        """
        for key in self._subscribed if retention_seconds else ():
            query = self._shared[key]
            if query.retention is not None:
                query.retention.cancel()
            query.retention = asyncio.get_running_loop().call_later(retention_seconds, _end_retention, self._shared, key)
        self.mark_unused()
        self.release_unused()


def _end_retention(shared: SharedQueries, key: Hashable) -> None:
    shared[key].retention = None
    _stop_if_unused(shared, key)


def _stop_if_unused(shared: SharedQueries, key: Hashable) -> None:
    if not shared[key].subscribers and shared[key].retention is None:
        shared.pop(key).stop()
