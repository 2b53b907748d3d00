"""Reads of lists, once or as a sequence of blocking queries.

A watch yields the current value, and then each different one. A slow consumer gets the latest value and misses those before it.
While the agent is unavailable or responds with status 429 or 5xx, the watch tries again. It raises any other `AgentError`.

Source: Consul documentation, "Blocking Queries".
"""

import math
import random
import time
from collections.abc import AsyncGenerator, Awaitable, Callable, Mapping
from contextlib import aclosing
from copy import copy
from typing import Any, Final

from .connection import Connection, Response, log
from .errors import AgentError, ApiError, ClientClosed, is_temporary
from .runtime import LimitReached

ErrorHandler = Callable[[AgentError], object]

_WAIT_SECONDS: Final = 60
_LONGEST_WAIT_SECONDS: Final = _WAIT_SECONDS * 17 / 16
"""The agent adds up to a sixteenth to the wait."""
_MIN_PAUSE_SECONDS: Final = 0.1
_MAX_PAUSE_SECONDS: Final = 3.0


async def read(connection: Connection, path: str, params: Mapping[str, str]) -> list[Any]:
    """Return the items of a response. Empty parameters are left out."""
    query = {name: value for name, value in params.items() if value}
    return get_items(path, await connection.request("GET", path, params=query))


def get_items(path: str, response: Response) -> list[Any]:
    """Return the items of the response to a read. Raises `ApiError` if it is not from an agent."""
    # The status 404 of a different server must not look like a missing key.
    if "x-consul-index" not in response.headers:
        raise ApiError(response.status, f"the response for {path} has no index; check the name and the agent's address")
    return [] if response.status == 404 else response.body or []


def watch[T](
    connection: Connection,
    path: str,
    params: Mapping[str, str],
    parse: Callable[[list[Any]], T],
    on_error: ErrorHandler | None,
    timeout: float | None,
    *,
    may_start_stale: bool = False,
    verify: Callable[[Response], Awaitable[None]] | None = None,
    extract: Callable[[str, Response], list[Any]] = get_items,
    poll_seconds: float = 0,
) -> AsyncGenerator[T]:
    """Yield each different result of `parse`, until the client is closed. `verify` can reject a response with an `AgentError`.

    With `may_start_stale`, the first result may come from a server without a leader. Raises `TimeoutError` after `timeout`
    seconds without a new result, and `AgentError` if a retry would not help. `poll_seconds` is the pause between the requests to
    an endpoint that cannot block.
    """
    runtime = connection.runtime
    closings = runtime.closings

    async def follow() -> AsyncGenerator[T]:
        index = 0
        is_failing = False
        pause = _MIN_PAUSE_SECONDS
        last: tuple[T] | None = None
        tries_stale = False
        while True:
            query = {name: value for name, value in params.items() if value}
            if index:
                query |= {"index": str(index), "wait": f"{_WAIT_SECONDS}s"}
            elif tries_stale:
                query["stale"] = ""
            started_at = time.monotonic()
            try:
                response = await connection.request(
                    "GET", path, params=query, timeout=connection.timeout + (_LONGEST_WAIT_SECONDS if index else 0)
                )
                if verify:
                    await verify(response)
            except AgentError as error:
                if not is_temporary(error):
                    raise
                if not is_failing:
                    log.warning("watch of %s failed, will retry: %s", path, error)
                if on_error:
                    on_error(error)
                # An agent that has restarted may have other data under the same index or a lower one.
                index = 0
                is_failing = True
                tries_stale = may_start_stale and last is None
                await runtime.sleep(pause * random.uniform(0.5, 1))
                pause = min(2 * pause, _MAX_PAUSE_SECONDS)
                continue
            items = extract(path, response)
            if tries_stale:
                tries_stale = False
                # A server that has just started may not have loaded its data yet.
                if not items:
                    continue
            if is_failing:
                log.warning("watch of %s works again", path)
            is_failing = False
            pause = _MIN_PAUSE_SECONDS
            value = parse(items)
            if last != (value,):
                last = (value,)
                # The consumer gets its own copy, because it may change it.
                yield copy(value)
            if poll_seconds:
                await runtime.sleep(poll_seconds)
                continue
            if response.index <= index:
                # Without this pause, an agent that does not block would get requests as fast as it can answer.
                await runtime.sleep(started_at + _MIN_PAUSE_SECONDS - time.monotonic())
            index = 0 if 0 < response.index < index else max(response.index, 1)

    async def follow_within_limits() -> AsyncGenerator[T]:
        async with aclosing(follow()) as values:
            while True:
                try:
                    async with runtime.limit(closings, math.inf if timeout is None else time.monotonic() + timeout):
                        value = await anext(values)
                except ClientClosed:
                    return
                except LimitReached:
                    raise TimeoutError(f"the watch of {path} got no new value within {timeout} s") from None
                yield value

    return follow_within_limits()
