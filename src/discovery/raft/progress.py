"""Replication state of one follower, as seen by the leader, and limits on the data in flight.

    PROBE      one append at a time, at a guessed position         --first success-->                REPLICATE
    REPLICATE  appends without waiting, limited by the window      --refusal, connection failure-->  PROBE
    SNAPSHOT   only heartbeats: the follower needs compacted entries   --success or failure-->       PROBE

Always 0 <= match < next. Entries up to `match` are durable on the follower and equal to the leader's; `next` is sent next.
"""

from __future__ import annotations

import enum
from collections import deque

from .errors import InvariantViolated


class ProgressState(enum.StrEnum):
    PROBE = "probe"
    REPLICATE = "replicate"
    SNAPSHOT = "snapshot"


class Window:
    """Appends in flight, oldest first, limited in number and bytes."""

    def __init__(self, max_messages: int, max_bytes: int) -> None:
        self._max_messages = max_messages
        self._max_bytes = max_bytes
        self._sent: deque[tuple[int, int]] = deque()
        self.bytes = 0

    def __len__(self) -> int:
        return len(self._sent)

    def is_full(self) -> bool:
        return len(self._sent) >= self._max_messages or self.bytes >= self._max_bytes

    def add(self, last_index: int, size: int) -> None:
        self._sent.append((last_index, size))
        self.bytes += size

    def free_to(self, index: int) -> None:
        while self._sent and self._sent[0][0] <= index:
            self.bytes -= self._sent.popleft()[1]

    def clear(self) -> None:
        self._sent.clear()
        self.bytes = 0


class Progress:
    def __init__(self, *, next_index: int, now: float, window: Window) -> None:
        self.state = ProgressState.PROBE
        self.match = 0
        self.next = next_index
        self.window = window
        self.last_contact = now
        """Time of the last reply. For a new follower, the time when it was added."""
        self.acked_round = 0
        """Newest heartbeat round that the follower has replied to."""
        self.resume_round = 0
        """First timed heartbeat round since the last `resume`, or 0. A reply to it or to a later round calls `resume` again."""
        self.sent_commit = 0
        """Highest commit index sent to the follower."""
        self.append_due = True
        """Whether to send one append even if it is empty, to check the follower's log or whether earlier appends arrived."""
        self.pending_snapshot = 0
        self._probe_paused = False

    def __repr__(self) -> str:
        return f"Progress({self.state}, match {self.match}, next {self.next}, {len(self.window)} in flight)"

    def is_paused(self) -> bool:
        """Return whether no append may be sent now."""
        match self.state:
            case ProgressState.PROBE:
                return self._probe_paused
            case ProgressState.REPLICATE:
                return self.window.is_full() and not self.append_due
            case ProgressState.SNAPSHOT:
                return True

    def sent(self, last_index: int, size: int, commit: int) -> None:
        """Record that an append up to `last_index` was sent. `size` is 0 if it had no entries."""
        self.sent_commit = max(self.sent_commit, commit)
        self.append_due = False
        if self.state is ProgressState.PROBE:
            self._probe_paused = True
        elif size:
            self.next = last_index + 1
            self.window.add(last_index, size)

    def succeeded(self, index: int) -> bool:
        """Record that the follower has all entries up to `index`. Return whether `match` has advanced."""
        self.window.free_to(index)
        if index <= self.match:
            return False
        self.match = index
        self.next = max(self.next, index + 1)
        return True

    def refused(self, prev_index: int, probe_next: int) -> None:
        """Record that the follower refused the append at `prev_index`, and continue at `probe_next`. Ignore outdated refusals."""
        if prev_index <= self.match or self.state is ProgressState.SNAPSHOT:
            return
        if self.state is ProgressState.REPLICATE:
            self.become_probe(self.match + 1)
        elif prev_index == self.next - 1:
            self.become_probe(max(min(prev_index, probe_next), self.match + 1))

    def resume(self, last_index: int) -> None:
        """Allow another append after a reply to a heartbeat, because earlier appends may be lost.

        A probe may be repeated. A full window allows one more append, which reveals lost ones. A follower that has all
        entries leaves the PROBE state.
        """
        self._probe_paused = False
        if self.match < last_index:
            self.append_due = True
        elif self.state is ProgressState.PROBE:
            self.become_replicate()

    def become_probe(self, next_index: int, *, wait: bool = False) -> None:
        """Send one append at a time from `next_index`. With `wait`, send the first one only after a reply to a heartbeat."""
        if next_index <= self.match:
            raise InvariantViolated(f"next {next_index} not above match {self.match}")
        self.state = ProgressState.PROBE
        self.next = next_index
        self.pending_snapshot = 0
        self.window.clear()
        self._probe_paused = wait

    def become_replicate(self) -> None:
        self.become_probe(self.match + 1)
        self.state = ProgressState.REPLICATE

    def become_snapshot(self, index: int) -> None:
        self.become_probe(self.next)
        self.state = ProgressState.SNAPSHOT
        self.pending_snapshot = index
