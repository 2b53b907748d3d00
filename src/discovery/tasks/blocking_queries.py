"""The loop that repeats a blocking query, with pauses after errors."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import NamedTuple

from discovery.base.backoff import Backoff
from discovery.base.errors import DiscoveryError

from . import runtime


class Pacing(NamedTuple):
    """Pauses between the queries of `follow`, in seconds.

    The pause after an error or a rejection is random, between half of the value given here and the full value.
    """

    max_retry_seconds: float = 1.0
    first_retry_seconds: float = 0.25
    """Pause after the first error. It doubles with each consecutive error, up to `max_retry_seconds`."""
    refusal_seconds: float = 30.0
    unchanged_seconds: float = 1.0
    """Minimum time between the starts of two reads if the server repeatedly replies early with an unchanged index."""
    keeps_index: bool = False
    """Whether the read after an error still waits for a change after the last index, instead of starting again at 0.

    This keeps a lagging server from returning older data.
    """


async def follow(
    read: Callable[[int], Awaitable[int | None]],
    pacing: Pacing,
    on_error: Callable[[DiscoveryError, float], object] | None = None,
    *,
    index: int = 0,
    is_refusal: Callable[[DiscoveryError], bool] = lambda _: False,
    is_fatal: Callable[[DiscoveryError], bool] = lambda _: False,
) -> None:
    """Repeat a blocking query in a loop, starting at `index`.

    `read(index)` sends one query that waits for a change after `index`, and processes the reply. With index 0, the query does not
    wait. `read` returns the index of the reply, or None to end the loop. If the index has changed, the next read starts at once.
    That includes a lower index, which a snapshot restore can cause.

    If `read` raises a `DiscoveryError`, `on_error` gets the error and the seconds until the next read. That pause is based on
    `pacing.refusal_seconds` if `is_refusal(error)` is true. Unless `pacing.keeps_index` is set, the next read uses index 0,
    because another server may have different data at the same index.

    Raises the `DiscoveryError` instead if `is_fatal(error)` is true or `on_error` is None. Other exceptions always propagate.
    """
    clock = asyncio.get_running_loop().time
    backoff = Backoff(first_seconds=pacing.first_retry_seconds, max_seconds=pacing.max_retry_seconds)
    was_early = False
    while True:
        started = clock()
        try:
            reached = await read(index)
        except DiscoveryError as error:
            if on_error is None or is_fatal(error):
                raise
            retry_seconds = backoff.advance()
            longest = pacing.refusal_seconds if is_refusal(error) else retry_seconds
            # All agents lose a server at the same moment, and must not return together.
            pause = runtime.current().rng.uniform(longest / 2, longest)
            on_error(error, round(pause, 2))
            index = index if pacing.keeps_index else 0
            was_early = False
        else:
            if reached is None:
                return
            # With index 0, the next query would not block.
            reached = max(1, reached)
            pause = started + pacing.unchanged_seconds - clock()
            is_early = reached == index and pause > 0
            # One early reply is normal, for example after a change of permissions, and must not delay the next change.
            must_pause = is_early and was_early
            index = reached
            backoff.reset()
            was_early = is_early
            if not must_pause:
                continue
        await asyncio.sleep(pause)
