"""Replication state of one follower, as seen by the leader, and limits on the data in flight.

    PROBE      one append at a time, at a guessed position         --first success-->                REPLICATE
    REPLICATE  appends without waiting, limited by the window      --refusal, connection failure-->  PROBE
    SNAPSHOT   only heartbeats: the follower needs compacted entries   --success or failure-->       PROBE

Always 0 <= match < next. Entries up to `match` are durable on the follower and equal to the leader's; `next` is sent next.
"""

import enum
from collections import deque
from typing import NamedTuple

from .errors import InvariantViolated
from .messages import DiskReport


class ProgressState(enum.StrEnum):
    PROBE = "probe"
    REPLICATE = "replicate"
    SNAPSHOT = "snapshot"


class Window:
    """Appends in flight, oldest first, limited in number and bytes.

    The limit is `min_bytes` plus twice the bytes that the follower acknowledges in one round trip, and at most `max_bytes`. It
    doubles with each round trip until the link or the follower is busy. Then appends take longer and the limit stops growing, so
    a heartbeat waits behind no more than `min_bytes`, one append, and the data of one more round trip.
    """

    def __init__(self, max_messages: int, min_bytes: int, max_bytes: int) -> None:
        self._max_messages = max_messages
        self._min_bytes = min_bytes
        self._max_bytes = max_bytes
        self._sent: deque[tuple[int, int, int, float]] = deque()
        """Last index and size of each append, the bytes in flight including it, and the time when it was sent."""
        self._bytes_per_round_trip = 0.0
        self.bytes = 0
        self.round_trip = 0.0
        """Seconds for a message and its reply, if they do not wait behind appends. 0 until it is measured."""

    def __len__(self) -> int:
        return len(self._sent)

    def is_full(self) -> bool:
        limit = min(self._min_bytes + 2 * self._bytes_per_round_trip, self._max_bytes)
        return len(self._sent) >= self._max_messages or self.bytes >= limit

    def add(self, last_index: int, size: int, now: float) -> None:
        self.bytes += size
        self._sent.append((last_index, size, self.bytes, now))

    def free_to(self, index: int, now: float) -> None:
        while self._sent and self._sent[0][0] <= index:
            _, size, delivered, sent_at = self._sent.popleft()
            self.bytes -= size
            if now > sent_at:
                self._bytes_per_round_trip = delivered * min(1.0, self.round_trip / (now - sent_at))

    def clear(self) -> None:
        self._sent.clear()
        self._bytes_per_round_trip = 0.0
        self.bytes = 0


class _AwaitedRound(NamedTuple):
    """Periodic heartbeat round that a follower has not replied to yet.

    `is_behind_appends` is true if appends were in flight when the heartbeat was sent.
    """

    number: int
    sent_at: float
    is_behind_appends: bool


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
        self.disk: DiskReport | None = None
        """Follower's report about its disk, from its last reply to a heartbeat."""
        self.sent_commit = 0
        """Highest commit index sent to the follower."""
        self.append_due = True
        """Whether to send one append even if it is empty, to check the follower's log or whether earlier appends arrived."""
        self.pending_snapshot = 0
        self.rebuild_id = 0
        """ID of the follower's latest rebuild (see `core`), or 0."""
        self.is_rebuilding = False
        """Whether the follower is being rebuilt after the loss of its log. It then counts towards no majority."""
        self._probe_paused = False
        self._awaited: _AwaitedRound | None = None

    def __repr__(self) -> str:
        return f"Progress({self.state}, match {self.match}, next {self.next}, {len(self.window)} in flight)"

    @property
    def counted_match(self) -> int:
        """Highest index that counts as stored by this follower when the leader decides what to commit."""
        return 0 if self.is_rebuilding else self.match

    def is_paused(self) -> bool:
        """Return whether no append may be sent now."""
        match self.state:
            case ProgressState.PROBE:
                return self._probe_paused
            case ProgressState.REPLICATE:
                return self.window.is_full() and not self.append_due
            case ProgressState.SNAPSHOT:
                return True

    def sent(self, last_index: int, size: int, commit: int, now: float) -> None:
        """Record that an append up to `last_index` was sent. `size` is 0 if it had no entries."""
        self.sent_commit = max(self.sent_commit, commit)
        self.append_due = False
        if self.state is ProgressState.PROBE:
            self._probe_paused = True
        elif size:
            self.next = last_index + 1
            self.window.add(last_index, size, now)

    def succeeded(self, index: int, now: float) -> bool:
        """Record that the follower has all entries up to `index`. Return whether `match` has advanced."""
        self.window.free_to(index, now)
        if index <= self.match:
            return False
        self.match = index
        self.next = max(self.next, index + 1)
        return True

    def refused(self, prev_index: int, probe_next: int) -> None:
        """Record that the follower rejected the append at `prev_index`, and continue at `probe_next`.

        Ignore outdated rejections.
        """
        if prev_index <= self.match or self.state is ProgressState.SNAPSHOT:
            return
        if self.state is ProgressState.REPLICATE:
            self.become_probe(self.match + 1)
        elif prev_index == self.next - 1:
            self.become_probe(max(min(prev_index, probe_next), self.match + 1))

    def await_round(self, number: int, now: float) -> None:
        """Start waiting for the follower's reply to a periodic heartbeat round, unless an earlier round is still awaited.

        The earlier round is not replaced, because on a slow network a newer round always begins before the reply arrives.
        """
        if self._awaited is None:
            self._awaited = _AwaitedRound(number, now, is_behind_appends=len(self.window) > 0)

    def finish_round(self, number: int, now: float) -> bool:
        """Record a reply to a heartbeat, and return whether it answers the awaited round or a later one.

        The result is true at most once per round trip, and at most once per heartbeat interval.
        """
        awaited = self._awaited
        if awaited is None or number < awaited.number:
            return False
        self._awaited = None
        if number == awaited.number:
            seconds = now - awaited.sent_at
            known = self.window.round_trip
            # A longer time may be caused by the window itself, which would then grow without end.
            self.window.round_trip = min(seconds, known) if awaited.is_behind_appends and known else seconds
        return True

    def resume(self, last_index: int) -> None:
        """Allow one more append after the follower has replied to a heartbeat, because earlier appends may have been lost.

        In the PROBE state, the probe may be sent again. In the REPLICATE state, one append is allowed even if the window is full:
        the follower rejects it if earlier appends were lost. A follower that already has all entries changes from PROBE to
        REPLICATE.
        """
        self._probe_paused = False
        if self.match < last_index:
            self.append_due = True
        elif self.state is ProgressState.PROBE:
            self.become_replicate()

    def become_probe(self, next_index: int, *, wait: bool = False) -> None:
        """Send one append at a time from `next_index`. With `wait`, send the first one only after a reply to a heartbeat.

        Raises `InvariantViolated` unless `next_index` is above the last matching entry.
        """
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
