"""TTL checks: the service reports its own status. The check becomes critical if no report arrives in time.

Time in which the agent cannot accept reports does not count. That applies to a pause, to a restart, and to an outage in which
the agent cannot check tokens. A check that is due in such an outage keeps its status, and gets one TTL from the outage's end. It
gets no second one before its next report, so that repeated outages cannot keep a dead instance healthy.
"""

import asyncio
import math
from collections.abc import Awaitable, Callable
from typing import Final, NamedTuple

from discovery.acl.identity import TokenUnchecked
from discovery.base.errors import DiscoveryError
from discovery.model.records import CRITICAL
from discovery.tasks import Guard, running_time, runtime
from discovery.tasks.ticks import sleep_until_tick

from .result import Publish, Spawn, critical_on_failure, truncate

_EXPIRED: Final = "TTL expired"
_RETRY_SECONDS: Final = 2.0
_RESOLUTION_SECONDS: Final = 0.002
"""Time by which a timer may be early."""


class TokenAccess(NamedTuple):
    """Means to find out whether an agent with ACLs can accept reports. `resolve` raises `TokenUnchecked` while it cannot."""

    resolve: Callable[[str], Awaitable[object]]
    spawn: Spawn

    async def is_blocked(self, token: str) -> bool:
        with Guard("failed to look up the token of a TTL check"):
            try:
                await self.resolve(token)
            except DiscoveryError as error:
                return isinstance(error, TokenUnchecked)
        return False


class TtlCheck:
    """Runner of a TTL check. `ttl` is in seconds. `output` is the last reported output, with at most `limit` bytes."""

    def __init__(
        self, ttl: float, limit: int, publish: Publish, output: str = "", access: TokenAccess | None = None, token: str = ""
    ) -> None:
        self.ttl = ttl
        self._limit = limit
        self._publish = publish
        self._last_output = output
        self._access = access
        self.token = token
        """Token that the next report will probably have."""
        self._timer: running_time.Timer | None = None
        self._outage_wait: asyncio.Task[None] | None = None
        self._may_wait = False
        self.due_at = math.inf
        """Monotonic time at which the last report is `ttl` old. A pause, a restart or an outage extends the timer beyond it."""

    def start(self) -> None:
        """Start or restart the timer."""
        self.due_at = runtime.monotonic() + self.ttl
        self._set_timer(self.ttl, may_wait=True)

    def resume(self, seconds: float, due_in_seconds: float) -> None:
        """Continue with the rest of the TTL after a restart. `due_in_seconds` is that rest without the agent's downtime."""
        self.due_at = runtime.monotonic() + min(self.ttl, due_in_seconds)
        self._set_timer(min(self.ttl, seconds), may_wait=True)
        self._start_outage_wait()

    def take_over(self, previous: TtlCheck) -> None:
        """Continue the timer of an earlier definition of this check. Only a longer TTL moves the deadline back."""
        self.token = previous.token
        added_seconds = max(0.0, self.ttl - previous.ttl)
        if previous.due_at < math.inf and previous._timer is not None:
            self.due_at = min(self.due_at, previous.due_at + added_seconds)
            seconds = previous._timer.when() - running_time.now() + added_seconds
            self._set_timer(min(self.ttl, seconds), may_wait=previous._may_wait)

    def revoke_extension(self) -> None:
        """Let the check expire at `due_at`, or now if that time has passed."""
        self.stop()
        if (seconds := self.due_at - runtime.monotonic()) <= 0:
            self._expire()
        elif seconds < math.inf:
            self._set_timer(seconds, may_wait=self._may_wait)

    def stop(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        if self._outage_wait is not None:
            self._outage_wait.cancel()
            self._outage_wait = None

    def update(self, status: str, output: str) -> str:
        """Publish a report and restart the timer. Return the output, cut to `limit` bytes."""
        self._last_output = truncate(output, self._limit)
        self.start()
        with critical_on_failure(self._publish):
            self._publish(status, self._last_output)
        return self._last_output

    def _set_timer(self, seconds: float, *, may_wait: bool) -> None:
        self.stop()
        self._may_wait = may_wait
        self._timer = running_time.Timer(seconds, self._on_timer)

    def _on_timer(self) -> None:
        self._start_outage_wait()
        if self._outage_wait is None:
            self._expire()

    def _start_outage_wait(self) -> None:
        if self._access is not None and self._may_wait and self._outage_wait is None:
            self._outage_wait = self._access.spawn(self._wait_for_end_of_outage(self._access))

    async def _wait_for_end_of_outage(self, access: TokenAccess) -> None:
        """Wait until the agent can accept reports. Then extend the timer, or let the check expire if it is due."""
        started = running_time.now()
        was_blocked = False
        while await access.is_blocked(self.token):
            was_blocked = True
            # Checks with the same token then share one lookup.
            await sleep_until_tick(_RETRY_SECONDS)
        self._outage_wait = None
        assert self._timer is not None
        deadline = self._timer.when()
        is_due = deadline <= running_time.now() + _RESOLUTION_SECONDS
        if was_blocked:
            self._set_timer(self.ttl if is_due else deadline - started, may_wait=not is_due)
        elif is_due:
            self.stop()
            self._expire()

    def _expire(self) -> None:
        self.due_at = math.inf
        text = f"{_EXPIRED} (last output before timeout follows): {self._last_output}" if self._last_output else _EXPIRED
        with critical_on_failure(self._publish):
            self._publish(CRITICAL, text)
