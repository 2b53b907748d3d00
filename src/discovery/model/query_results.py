"""Results of queries on the state store."""

import random
from collections.abc import Awaitable, Callable
from typing import Any, Final, Generic, TypeVar

import msgspec
from msgspec.structs import replace

T = TypeVar("T")

_JITTER_FRACTION: Final = 16
DEFAULT_WAIT_SECONDS: Final = 300.0
_MIN_WAIT_SECONDS: Final = 0.001
RECOVERY_WAIT_NS: Final = 5 * 10**9
"""Maximum wait time of a blocking query that is repeated after an outage.

The cluster may have been rebuilt meanwhile, with different data at a lower index. A lower index does not end the wait, so with a
long wait time the client would keep its outdated data for long.
"""

Topic = tuple[str, ...]
"""Part of the state that a watch can observe: a table, or an object in it, such as `("kv", key)`, `("kv-prefix", prefix)` or
`("service", name)`."""


class QueryResult(msgspec.Struct, Generic[T], frozen=True):
    """Result of a query.

    `index` is the state index of the last change to the result (Consul's X-Consul-Index). `topics` are the parts of the state
    whose changes can change the result.
    """

    index: int
    value: T
    topics: tuple[Topic, ...]


def draw_wait(requested: float, rng: random.Random, *, default: float, limit: float) -> float:
    """Return the seconds for which a blocking query waits, including random jitter as in Consul.

    The jitter is added to `requested`, which is capped at `limit`. If `requested` is 0, it is added to `default`.
    """
    wait = min(requested, limit) if requested > 0 else default
    return wait + rng.uniform(0, wait / _JITTER_FRACTION)


def is_blocking(request: object) -> bool:
    return getattr(request, "min_query_index", 0) > 0


def get_wait_seconds(request: Any) -> float:
    """Return the time for which a server may delay the reply to a blocking query."""
    return float(request.max_query_time / 1e9 or DEFAULT_WAIT_SECONDS)


def reduce_wait(request: Any, elapsed_seconds: float) -> Any:
    """Return a blocking query with `elapsed_seconds` subtracted from its wait time. Return other requests unchanged."""
    if not is_blocking(request):
        return request
    remaining_seconds = max(get_wait_seconds(request) - elapsed_seconds, _MIN_WAIT_SECONDS)
    return replace(request, max_query_time=int(remaining_seconds * 1e9))


def ask_leader_at_once(request: Any) -> Any:
    """Return a copy of a blocking query that the leader answers without waiting.

    Use it when a cached result has changed, but its index is still lower than the index that the query waits for. Either the
    cache lags, or the query's index comes from another cluster. With the original request, a server would wait for a further
    change.
    """
    return replace(request, allow_stale=False, max_stale_duration=0, max_query_time=1)


async def resume_query(execute: Callable[[Any], Awaitable[Any]], request: Any) -> Any:
    """Repeat a request with `execute`, after the Raft group that was serving the request could not finish it.

    A blocking query first reads without waiting, and returns at once if the result's index differs from `min_query_index`. The
    reason is that a snapshot restore replaces the Raft groups of key ranges, and may lower their indexes. Without the first read,
    the query would keep waiting and miss the restored data.
    """
    if is_blocking(request) and get_wait_seconds(request) > _MIN_WAIT_SECONDS:
        reply = await execute(replace(request, max_query_time=1))
        if reply.index != request.min_query_index:
            return reply
    return await execute(request)
