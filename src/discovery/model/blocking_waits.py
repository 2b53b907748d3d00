"""Wait time of blocking queries: its default, cap and jitter, and what remains of it when a query is repeated."""

import random
from collections.abc import Awaitable, Callable
from typing import Any, Final

from msgspec.structs import replace

_JITTER_FRACTION: Final = 16
MAX_JITTER_FACTOR: Final = 1 + 1 / _JITTER_FRACTION
"""Maximum factor by which the jitter extends a wait time."""
DEFAULT_WAIT_SECONDS: Final = 300.0
_MIN_WAIT_SECONDS: Final = 0.001
RECOVERY_WAIT_NS: Final = 5 * 10**9
"""Maximum wait time of a blocking query that is repeated after an outage.

The cluster may have been rebuilt meanwhile, with different data at a lower index. A lower index does not end the wait, so with a
long wait time the client would keep its outdated data for long.
"""


def draw_wait(requested: float, rng: random.Random, *, default: float, limit: float) -> float:
    """Return the seconds for which a blocking query waits, including random jitter as in Consul.

    The jitter is added to `requested`, which is capped at `limit`. If `requested` is 0, it is added to `default`. It keeps
    many clients from repeating their queries at the same moment.
    """
    wait = min(requested, limit) if requested > 0 else default
    return wait + rng.uniform(0, wait / _JITTER_FRACTION)


def limit_forwarded_wait(requested_ns: int, *, default: float, limit: float) -> int:
    """Return the nanoseconds of wait time that an agent puts into a blocking query: `requested_ns`, capped at `limit` seconds.

    If `requested_ns` is 0, use `default` seconds. If the agent's options do not change the usual default, return 0 instead, so
    that the server applies its own `default_query_time`.
    """
    if requested_ns <= 0 and default == DEFAULT_WAIT_SECONDS <= limit:
        return 0
    wanted_ns = requested_ns if requested_ns > 0 else round(default * 1e9)
    return max(1, min(wanted_ns, round(limit * 1e9)))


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
