"""Write throttling at the source of a move. Without it, a target that is slower than the writers would never catch up."""

from collections import deque
from collections.abc import Callable, Iterable
from typing import Final

from discovery.features.ranges.schema import COPYING, Chunk, Cursor
from discovery.features.ranges.schema.spans import Span
from discovery.features.ranges.state import GROUP, State, get_move_status
from discovery.features.ranges.state.source import CHUNK_BYTES, CHUNK_KEYS
from discovery.model.records import DirEntry
from discovery.state.kv import entry_size

from .group_leader import GroupLeader

_WRITE_SHARE: Final = 0.4
"""Bytes that clients may write per byte copied.

This is below half, because a write can cause a second change, such as the release of its lock.
"""
_BYTES_PER_KEY: Final = CHUNK_BYTES // CHUNK_KEYS
"""Fixed cost of each key, in addition to its size."""
_CHECK_SECONDS: Final = 0.25
_MAX_IDLE_CHECKS: Final = 4
"""Throttling stops after this many checks without a chunk, so that a failed target delays writes for only a second."""


class Throttle:
    """Queue on the source's leader for writes to a span that is being moved.

    Each chunk that the target reads earns credit for a smaller amount of writes. The throttle only delays writes, so it is needed
    for the move to finish but not for correctness. A new leader starts unthrottled.
    """

    def __init__(self, leader: GroupLeader) -> None:
        self._leader = leader
        self._is_leading = False
        self._span: Span | None = None
        """The throttled span, or None if writes are not throttled."""
        self._credit = 0.0
        self._idle_checks = 0
        self._last_start: Cursor | None = None
        self._waiting: deque[tuple[int, Callable[[], object]]] = deque()

    @property
    def is_active(self) -> bool:
        return self._span is not None

    def admit(self, entries: Iterable[DirEntry], proceed: Callable[[], object]) -> None:
        """Call `proceed` when a write of `entries` may be proposed, which can be immediately."""
        span = self._span
        if span is not None and (cost := sum(_BYTES_PER_KEY + entry_size(each) for each in entries if each.key in span)):
            self._waiting.append((cost, proceed))
            self._spend_credit()
        else:
            proceed()

    def on_chunk(self, state: State, chunk: Chunk) -> None:
        """Count a chunk that this leader has just read for the target."""
        # Give no credit for a repeated chunk. A target that cannot store it, for example on a full disk, keeps rereading it.
        if chunk.start == self._last_start:
            return
        self._last_start = chunk.start
        if self._is_leading and state.move and state.status.phase == COPYING and (self.is_active or not chunk.is_current):
            keys = chunk.end.changes - chunk.start.changes or len(chunk.rows)
            copied = keys * _BYTES_PER_KEY + sum(map(entry_size, chunk.rows))
            self._span = state.move.span
            self._idle_checks = 0
            self._credit = min(self._credit, 0) + _WRITE_SHARE * copied
            self._spend_credit()

    async def run(self) -> None:
        """Lift the throttle whenever the move changes phase or the target stops reading. Runs as a leader task."""
        self._is_leading = True
        try:
            while True:
                status = await self._leader.read(get_move_status)
                await self._leader.wait([GROUP], _CHECK_SECONDS if status.phase == COPYING else None)
                self._idle_checks += 1
                if status != await self._leader.read(get_move_status) or self._idle_checks >= _MAX_IDLE_CHECKS:
                    self._open()
        finally:
            self._is_leading = False
            self._open()

    def _spend_credit(self) -> None:
        while self._waiting and self._credit > 0:
            cost, proceed = self._waiting.popleft()
            self._credit -= cost
            proceed()

    def _open(self) -> None:
        self._span = None
        self._credit = 0
        while self._waiting:
            self._waiting.popleft()[1]()
