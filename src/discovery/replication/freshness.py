"""Freshness of a replica's state: its condition (see `condition`) and its age. This module does no I/O and has no timers."""

import math
from collections.abc import Callable
from typing import Final

from discovery.base.identifiers import ServerId
from discovery.raft.core import Raft, Role
from discovery.tasks.runtime import Clock

from .condition import Condition, Source
from .disk_space import DiskSpace
from .log_writer import HANG_SECONDS, LogWriter

OUTAGE_SECONDS: Final = 10.0
"""Time without a leader above which the cluster has an outage, and not just an election."""
_UNKNOWN_AGE_SECONDS: Final = 365 * 86_400.0
"""Age to report for a state whose true age is unknown, because it may have stopped updating before this server started."""
_CATCH_UP_SECONDS: Final = 30.0
"""Time within which a follower usually receives the entries that it has missed while it was stopped or cut off."""
_OUTLAST_SECONDS: Final = 3.0
"""Seconds after which a frozen state, one that cannot follow the log, counts as outdated if a leader is still working.

The delay is needed because the leader may fail at the same log entry. It then stops within this time, and nothing was missed.
"""


class Freshness:
    """Condition and age of one replica's state. `on_frozen` is called when the state becomes unable to follow the log."""

    def __init__(self, raft: Raft, space: DiskSpace, writer: LogWriter, clock: Clock, on_frozen: Callable[[], None]) -> None:
        self._raft = raft
        self._timings = raft.options.timings()
        self._space = space
        self._writer = writer
        self._clock = clock
        self._on_frozen = on_frozen
        self.had_leader = False
        self._is_stopped = False
        self._started_at = clock.monotonic()
        self._failed_at: float | None = None
        """If an entry cannot be applied, the last monotonic time at which the state was known to be up to date."""
        self.recovered_index = raft.last_index
        """Index of the last entry that was in the log when this server started."""
        self._rebuilt_index = 0
        """Commit index at the time when the leader had finished resending a lost log to this server (a rebuild).

        Until this entry is applied, the state is missing data that it had before the loss.
        """
        self._noted_condition = self.condition
        self._condition_since = clock.time()
        self._changed_at = self._started_at
        """Monotonic time of the last change of the condition or of the leader."""
        self._is_outlasted = False
        """Whether this state may be missing writes, because a leader continued to work while it could not follow the log."""
        self._gap_start = self._gap_end = -math.inf
        """Monotonic start and end of the latest period in which this server received no updates from a leader."""
        self._outage_end = self._started_at

    @property
    def condition(self) -> Condition:
        """Current condition of this replica, such as up to date or catching up. See the table in the module `condition`."""
        raft = self._raft
        if self._is_stopped:
            return Condition.STOPPED
        if raft.installing is not None:
            return Condition.CATCHING_UP
        if self._failed_at is not None:
            return Condition.CANNOT_APPLY
        applied = raft.applied_index
        is_replaying = applied < self.recovered_index and applied < raft.last_index
        is_missing_earlier_state = is_replaying or raft.is_rebuilding or applied < self._rebuilt_index
        if raft.leader_id is None and (is_missing_earlier_state or not self.had_leader):
            return Condition.STARTING if self.had_leader or self.recovered_index else Condition.NEW
        if is_missing_earlier_state:
            return Condition.STALLED if self._space.is_full else Condition.CATCHING_UP
        if (self._space.is_full or self._writer.hanging_seconds) and raft.role is not Role.LEADER:
            return Condition.DISK_FULL if self._space.is_full else Condition.DISK_HANGS
        return Condition.CURRENT

    def update(self) -> None:
        """Record the time at which the condition changes."""
        condition = self.condition
        if condition is not self._noted_condition:
            self._noted_condition = condition
            self._condition_since = self._clock.time()
            self._changed_at = self._clock.monotonic()
            if condition.is_frozen:
                self._on_frozen()
        outlasted_at = self._changed_at + _OUTLAST_SECONDS
        if condition is Condition.DISK_HANGS:
            # With shared storage, the leader's disk hangs too. It commits nothing, but sends heartbeats until its write timeout.
            outlasted_at += max(0.0, self._timings.write_timeout - HANG_SECONDS)
        self._is_outlasted = condition.is_frozen and (self._is_outlasted or self._raft.leader_contact > outlasted_at)

    def find_condition(self) -> tuple[Condition, float]:
        """Return the condition, and the Unix time at which it began."""
        self.update()
        return self._noted_condition, self._condition_since

    def record_contact(self, now: float) -> None:
        """Record a period without contact to a leader, before a new message resets the time of the last contact.

        The next entries may have been written at any time in that period, so receiving them does not prove that the state is
        recent.
        """
        if (age := self.last_contact()) > self._timings.election_timeout:
            if now > self._gap_end + _CATCH_UP_SECONDS:
                self._gap_start = now - age
            self._gap_end = now
        if age > OUTAGE_SECONDS:
            self._outage_end = now

    def measure_led_seconds(self) -> float:
        """Return for how long this server has known a leader, without a break of more than `OUTAGE_SECONDS`."""
        return self._clock.monotonic() - self._outage_end if self.had_leader and self.last_contact() <= OUTAGE_SECONDS else 0.0

    def may_apply_old_entries(self, seconds: float) -> bool:
        """Return whether this server replays its log, or catches up after more than `seconds` without a leader."""
        is_after_gap = self._clock.monotonic() < self._gap_end + _CATCH_UP_SECONDS and self._gap_end - self._gap_start > seconds
        return self.condition.is_missing_state or is_after_gap

    @property
    def is_left_behind(self) -> bool:
        """Whether this state cannot follow the log and may have missed writes.

        It may have missed writes if there is a leader now, or if a leader has continued to work after the state stopped.
        """
        return self.condition.is_frozen and (self.leader_id is not None or self._is_outlasted)

    def find_token_source(self) -> Source:
        """Return whose state must be used to check tokens: that of this replica, that of the leader, or neither.

        If a leader has continued to work after this state stopped following the log, this state may contain revoked tokens.
        """
        return "leader" if self._is_outlasted else self.condition.tokens

    def last_contact(self) -> float:
        """Return the age of the state in seconds, usually the time since the last message from the leader.

        On the leader, it is 0 until the lease expires. While the disk is full or hangs, an entry cannot be applied, or the leader
        gets no replies, the age keeps growing even if messages arrive.
        """
        if self._raft.role is Role.LEADER and not self._is_stopped:
            return self._raft.measure_isolation(self._clock.monotonic())
        failed_seconds = self._clock.monotonic() - self._failed_at if self._failed_at is not None else 0.0
        # A former leader received no message from a leader during its term, but its state was current until it lost quorum.
        heard_at = max(min(self._raft.leader_contact, self._raft.unanswered_since), self._started_at)
        isolated_seconds = self._clock.monotonic() - max(heard_at, self._raft.quorum_contact)
        return max(self._space.full_seconds, self._writer.hanging_seconds, failed_seconds, isolated_seconds)

    def measure_silence(self) -> float:
        """Return the seconds since the last message from the leader, or since the start. 0 on the leader itself."""
        if self._raft.role is Role.LEADER and not self._is_stopped:
            return 0.0
        return self._clock.monotonic() - max(self._raft.leader_contact, self._started_at)

    @property
    def leader_id(self) -> ServerId | None:
        # A frozen replica starts no election, so Raft would never forget its last leader.
        if self._noted_condition.is_frozen and self.measure_silence() > self._timings.election_timeout:
            return None
        return self._raft.leader_id

    def may_be_old(self, index: int) -> bool:
        """Return whether the entry at `index` may have been written before this server started."""
        is_catching_up = self._raft.role is not Role.LEADER and self._clock.monotonic() - self._started_at < _CATCH_UP_SECONDS
        return is_catching_up or index <= self.recovered_index

    def record_leader_change(self) -> None:
        self._changed_at = self._clock.monotonic()
        if not self.had_leader:
            self.had_leader = self._raft.leader_id is not None
            self._outage_end = self._changed_at

    def record_rebuild_progress(self) -> None:
        self._rebuilt_index = self._raft.commit_index

    def record_apply_failure(self, index: int) -> None:
        self._failed_at = self._clock.monotonic()
        if self.may_be_old(index):
            self._failed_at -= _UNKNOWN_AGE_SECONDS
        elif self._failed_at < self._gap_end + _CATCH_UP_SECONDS:
            self._failed_at = self._gap_start

    def record_snapshot(self) -> None:
        self._failed_at = None

    def stop(self) -> None:
        self._is_stopped = True
