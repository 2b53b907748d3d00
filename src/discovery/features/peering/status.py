"""What the leader knows about one peering. It outlives the streams, so a peer cannot reset its limits by connecting again."""

import asyncio
import math
from typing import Final

from discovery.syntax.timestamp import Timestamp
from discovery.tasks import runtime

MESSAGES_PER_SECOND: Final = 1000
RECEIVED_BYTES_PER_SECOND: Final = 16 * 2**20
"""Rates at which the stream of one peer is read. They share one budget."""
WRITES_PER_SECOND: Final = 100
BYTES_PER_SECOND: Final = 2**20
ROWS_PER_SECOND: Final = 2000
"""Rates at which the messages of one peer are imported, from a second budget.

The bytes of a message count again if it is written to the log. Rows are the work that a message causes beyond its content:
virtual IPs, and instances on changed nodes.
"""
BURST_SECONDS: Final = 30.0
"""Time for which a peer can save a budget."""

_MAX_PROBLEMS: Final = 64
_MAX_PROBLEM_LENGTH: Final = 400
_THROTTLED_SECONDS: Final = 30.0


class _Budget:
    """Seconds of work that a peer may cause."""

    def __init__(self) -> None:
        self._busy_until = -math.inf

    def spend(self, seconds: float) -> float:
        """Subtract `seconds`, and return the rest. It is negative if the peer has to wait."""
        now = runtime.monotonic()
        self._busy_until = max(self._busy_until, now - BURST_SECONDS) + seconds
        return now - self._busy_until


class PeerStatus:
    """Times, problems and budgets of one peering."""

    def __init__(self) -> None:
        self.last_heartbeat: Timestamp | None = None
        self.last_receive: Timestamp | None = None
        self.last_send: Timestamp | None = None
        self.is_connected = False
        """Whether there is a stream on which the peer has sent a message."""
        self.heard_at = self.changed_at = runtime.monotonic()
        """Monotonic times of the last message, and of the last change of `is_connected`."""
        self.failure = ""
        """Reason why the last stream has ended, or why none can be opened."""
        self.lock = asyncio.Lock()
        """The running session holds it."""
        self._problems: dict[tuple[str, str], tuple[str, float]] = {}
        self._reading = _Budget()
        self._importing = _Budget()

    def note_message(self) -> None:
        self.last_receive = Timestamp(runtime.time_ns())
        self.heard_at = runtime.monotonic()
        if not self.is_connected:
            self.is_connected = True
            self.changed_at = self.heard_at
            self.failure = ""

    def note_end(self) -> None:
        """Forget the problems of a stream. The next one sends everything again."""
        self._problems.clear()
        if self.is_connected:
            self.is_connected = False
            self.changed_at = runtime.monotonic()

    def set_problem(self, source: str, subject: str, text: str, seconds: float = math.inf) -> None:
        """Remember for `seconds` why data is not exchanged. An empty text removes the problem with this source and subject."""
        key = (source, subject[:_MAX_PROBLEM_LENGTH])
        if not text:
            self._problems.pop(key, None)
            return
        if key not in self._problems and len(self._problems) >= _MAX_PROBLEMS:
            self._problems.popitem()
        self._problems[key] = ("".join(filter(str.isprintable, text[:_MAX_PROBLEM_LENGTH])), runtime.monotonic() + seconds)

    def list_subjects(self, source: str) -> list[str]:
        return [subject for each, subject in self._problems if each == source]

    def describe_problems(self) -> str:
        """Return the oldest current problem, or an empty text."""
        now = runtime.monotonic()
        self._problems = {key: problem for key, problem in self._problems.items() if problem[1] > now}
        texts = [text for text, _ in self._problems.values()]
        return "".join(texts[:1]) + (" (and other problems)" if len(texts) > 1 else "")

    async def charge_reading(self, messages: int, size: int = 0) -> None:
        """Charge received messages to the peer, and wait if it has used up that budget."""
        await self._spend(self._reading, messages / MESSAGES_PER_SECOND + size / RECEIVED_BYTES_PER_SECOND)

    async def charge_import(self, size: int, *, writes: int = 0, rows: int = 0) -> float:
        """Charge work to the peer, and wait if it has used up that budget.

        Return the cost in seconds if the budget is running out, or else 0.
        """
        cost = writes / WRITES_PER_SECOND + size / BYTES_PER_SECOND + rows / ROWS_PER_SECOND
        return cost if await self._spend(self._importing, cost) < BURST_SECONDS * 2 / 3 else 0.0

    async def _spend(self, budget: _Budget, seconds: float) -> float:
        if (rest := budget.spend(seconds)) < 0:
            text = (
                f"the peer sends more than {WRITES_PER_SECOND} changes, {MESSAGES_PER_SECOND} messages or "
                f"{BYTES_PER_SECOND} bytes per second, or changes too many names or nodes, so its updates are delayed"
            )
            self.set_problem("rate", "", text, _THROTTLED_SECONDS - rest)
            await asyncio.sleep(-rest)
        return rest
