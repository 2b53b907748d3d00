"""What the leader knows about one peering. It outlives the streams, so a peer cannot reset its limits by connecting again."""

import asyncio
import math
from typing import Final

from discovery.syntax.timestamp import Timestamp
from discovery.tasks import runtime

MESSAGES_PER_SECOND: Final = 1000
WRITES_PER_SECOND: Final = 100
BYTES_PER_SECOND: Final = 2**20
"""Rates for one peer. They share one budget, and the bytes of a message count again if it is written to the log."""
ROWS_PER_SECOND: Final = 2000
"""Rate, from the same budget, for work that a write causes beyond its content: virtual IPs, and instances on changed nodes."""
BURST_SECONDS: Final = 30.0
"""Time for which a peer can save its budget."""

_MAX_PROBLEMS: Final = 64
_MAX_PROBLEM_LENGTH: Final = 400
_THROTTLED_SECONDS: Final = 30.0


class PeerStatus:
    """Times, problems and budget of one peering."""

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
        self._busy_until = -math.inf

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

    async def spend(self, *, messages: int = 0, writes: int = 0, size: int = 0, rows: int = 0) -> None:
        """Charge work to the peer, and wait if it has used up its budget. Its stream is not read meanwhile."""
        now = runtime.monotonic()
        cost = messages / MESSAGES_PER_SECOND + writes / WRITES_PER_SECOND + size / BYTES_PER_SECOND + rows / ROWS_PER_SECOND
        self._busy_until = max(self._busy_until, now - BURST_SECONDS) + cost
        if self._busy_until > now:
            text = (
                f"the peer sends more than {WRITES_PER_SECOND} changes, {MESSAGES_PER_SECOND} messages or "
                f"{BYTES_PER_SECOND} bytes per second, or changes too many names or nodes, so its updates are delayed"
            )
            self.set_problem("rate", "", text, self._busy_until - now + _THROTTLED_SECONDS)
            await asyncio.sleep(self._busy_until - now)
