"""Waiting for a condition, in real or virtual time: `until` blocks, and `wait_until` is for coroutines."""

import asyncio
import contextlib
import inspect
import time
import urllib.error
from collections.abc import Callable, Iterator
from typing import Final

TIMEOUT_SECONDS: Final = 30.0
_MIN_PAUSE_SECONDS: Final = 0.05


class Clock:
    """The real clock. The virtual back end overrides it, and runs its agents during `sleep`."""

    def now(self) -> float:
        return time.monotonic()

    def sleep(self, seconds: float) -> None:
        time.sleep(seconds)

    def choose_pause(self, waited_seconds: float) -> float:
        """Return the seconds until the next probe of `until`."""
        return _MIN_PAUSE_SECONDS


_clock = Clock()


@contextlib.contextmanager
def use_clock(clock: Clock) -> Iterator[None]:
    """Let `until` use this clock."""
    global _clock
    previous = _clock
    _clock = clock
    try:
        yield
    finally:
        _clock = previous


def until[T](probe: Callable[[], T], what: str, timeout: float = TIMEOUT_SECONDS) -> T:
    """Call `probe` until its result is true, and return the result. Ignore connection and HTTP errors.

    `what` completes the error message "waited 30 s for ...". `timeout` is in seconds.
    """
    started = _clock.now()
    last: object = None
    is_last = False
    while not is_last:
        # The last call begins after the deadline, so that a pause of this process cannot use up the time.
        is_last = _clock.now() >= started + timeout
        try:
            result = probe()
            if result:
                return result
            last = result
        except (OSError, ValueError) as error:
            last = error
        waited = _clock.now() - started
        _clock.sleep(max(_MIN_PAUSE_SECONDS, min(_clock.choose_pause(waited), timeout - waited)))
    body = f" {last.read(2000)!r}" if isinstance(last, urllib.error.HTTPError) else ""
    raise AssertionError(f"waited {timeout:.0f} s for {what}; last result: {last!r}{body}")


async def wait_until(probe: Callable[[], object], what: str, timeout: float = 20.0, *, pause_seconds: float = 0.005) -> None:
    """Call `probe`, which may be async, until its result is true. Unlike `until`, do not ignore any errors.

    `timeout` is in seconds on the event loop's clock. With `pause_seconds=0`, the probe sees every iteration of the loop.
    """
    loop = asyncio.get_running_loop()
    deadline = loop.time() + timeout
    while True:
        result = probe()
        if inspect.iscoroutine(result):
            result = await asyncio.wait_for(result, timeout)
        if result:
            return
        assert loop.time() < deadline, f"waited {timeout:g} s for {what}; last result: {result!r}"
        await asyncio.sleep(pause_seconds)
