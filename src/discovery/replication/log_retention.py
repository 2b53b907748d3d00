"""Rules for the size of the Raft log: when to take a snapshot, and how many old entries to keep for slow followers.

A snapshot lets the server delete its log, but it costs a write of the whole state. Operators configure a *threshold*: the number
of commands after which a snapshot is taken. That number alone is not enough. A large state would be written again and again to
delete a small log, and a few large commands could fill the disk.

The rule: a snapshot is due when it frees about as many bytes as it writes. For example, with a state of 2 GiB:

1. The threshold is reached with 10 MiB of log. The server takes no snapshot, because it would write 2 GiB to free 10 MiB.
2. The log grows to about 2 GiB. Now the server takes a snapshot.

The server takes a snapshot earlier if the state is small, the last snapshot is a day old, or disk space is short.

The configured numbers count commands and not log entries, because one entry has between one and about a thousand commands.
"""

from array import array
from bisect import bisect_left
from collections.abc import Callable
from typing import Final

import msgspec

SMALL_STATE: Final = 128 << 20
"""Maximum bytes of a state for which reaching the configured number of commands always causes a snapshot.

Such a snapshot is cheap: it is written in about a second.
"""
LARGE_LOG: Final = 256 << 20
"""Minimum bytes that an early snapshot must free. A snapshot is early if the configured number of commands is not reached yet.

Early snapshots are needed when the log has few but large commands.
"""
COMMAND_COST: Final = 1024
"""Bytes that are added to the size of each command when the benefit of a snapshot is estimated.

They stand for the time that a restart needs to apply the command, which is longer than the time to read it.
"""
MIN_TRAILING_LIMIT: Final = 64 << 20
"""Lowest value of the limit on the bytes of old log entries that are kept for slow followers, given enough disk space.

If the snapshot is larger than this value, the limit is the size of the snapshot. Without this minimum, the followers of a small,
busy store would keep getting snapshots.
"""
_MAX_AGE: Final = 24 * 3600.0
"""Seconds after which a snapshot counts as old, and is replaced as soon as the configured number of commands is reached.

The new snapshot is taken even if it seems to free little space, because that estimate misses some deletions.
"""
_SHORT_SPACE_DIVISOR: Final = 8
MIN_DELETED: Final = 8 << 20
"""Minimum bytes of data that must have been deleted before a server shrinks its files, unless its disk space is low."""
MAX_SHRINK_COPY: Final = 8 << 20
"""Maximum bytes of log entries that may be copied to shrink the log file. The limit is low because writes wait for the copy."""
_MIN_SAVED: Final = 1 << 20
_RETRY_SHARE: Final = 0.8
"""Factor by which `Situation.share` (snapshot size / usable space) must fall before a failed snapshot is retried early.

For example, after a failure at a share of 1.1, the server retries without a pause once the share is below 0.88.
"""
_ROW_BYTES: Final = 48
"""Bytes of a small row in a snapshot, apart from its key and value."""


class StateSize(msgspec.Struct, frozen=True):
    """Cheap measures of the state's size: the number of its keys, nodes and instances, and the bytes of its values."""

    rows: int
    large_bytes: int


class LastSnapshot(msgspec.Struct, frozen=True):
    """Newest snapshot of a server. `time` is monotonic, in seconds."""

    bytes: int
    state: StateSize
    time: float

    def estimate_remaining_bytes(self, state: StateSize) -> int:
        """Estimate how many bytes of this snapshot's data have not been deleted since. `state` is the state's size now."""
        large_bytes = min(self.state.large_bytes, self.bytes)
        return int(
            large_bytes * _remaining_share(self.state.large_bytes, state.large_bytes)
            + (self.bytes - large_bytes) * _remaining_share(self.state.rows, state.rows)
        )

    def estimate_next_bytes(self, state: StateSize) -> int:
        """Estimate the bytes of a snapshot that would be taken now. `state` is the current size of the state."""
        added = max(0, state.large_bytes - self.state.large_bytes) + max(0, state.rows - self.state.rows) * _ROW_BYTES
        return self.estimate_remaining_bytes(state) + added

    def is_outdated(
        self, state: StateSize, *, commands: int, log_bytes: int, is_threshold_reached: bool, free_bytes: int, now: float
    ) -> bool:
        """Return whether a new snapshot is worth its cost, that is, whether it frees about as many bytes as it writes.

        A new snapshot frees the disk space of the log, and of the deleted data that the old snapshot still contains. Under this
        rule, the bytes written for snapshots stay proportional to the bytes written to the log, however large the state is.

        `commands` and `log_bytes` measure the log that follows this snapshot. `free_bytes` is the free disk space, minus the
        reserve that is kept for the log.
        """
        cost = self.estimate_remaining_bytes(state)
        saved = log_bytes + commands * COMMAND_COST + self.bytes - cost
        if free_bytes < 2 * (cost + log_bytes):
            # A later snapshot might not fit next to the log.
            cost //= _SHORT_SPACE_DIVISOR
        if is_threshold_reached:
            return saved >= cost - SMALL_STATE or now - self.time >= _MAX_AGE
        return saved - commands * COMMAND_COST >= max(cost, min(LARGE_LOG, max(free_bytes, _MIN_SAVED)))


class Situation(msgspec.Struct, frozen=True, kw_only=True):
    """Everything that decides whether a server takes a snapshot now. Times are monotonic, in seconds."""

    now: float
    last: LastSnapshot
    state: StateSize
    is_state_complete: bool
    """Whether the store has all its data. False while a restarted server applies its log, or while an entry is half applied.

    An incomplete state may be small although nothing was deleted, so its size must not cause the files to be shrunk.
    """
    peak_bytes: int
    """Largest size of the state since disk space was last returned to the file system."""
    commands: int
    """Number of commands that were applied after the last snapshot. `log_bytes` is their size."""
    log_bytes: int
    measure_reclaimable_bytes: Callable[[], int]
    """Returns the bytes of the log that only a new snapshot can free."""
    threshold: int | None
    """Configured number of commands after which a snapshot is taken.

    None means that the number is ignored this time, because it is checked only once in each configured interval.
    """
    is_space_low: bool
    spare_bytes: int
    """Free disk space beyond the reserve that is kept for the log."""
    share: float
    """Estimated size of a new snapshot divided by the disk space that it may use. Below 1, the snapshot fits."""
    refresh_at: float
    """Earliest time for the next snapshot that is taken only because the disk is almost full, without an expected saving."""
    retry_at: float
    """Time at which the pause after a failed snapshot ends. `failed_share` is the value that `share` had at that attempt."""
    failed_share: float


class Decision(msgspec.Struct, frozen=True):
    is_due: bool
    must_shrink: bool
    """Whether so much was deleted that the files must become smaller, with or without a new snapshot."""
    peak_bytes: int
    """Largest size of the state in bytes, which the caller must pass as `Situation.peak_bytes` for the next decision."""


def decide_snapshot(situation: Situation) -> Decision:
    """Decide whether to take a snapshot now, and whether to shrink the files.

    A snapshot needs at least one new command. After a failed snapshot, the next one waits until `retry_at`, unless it now fits on
    the disk much better.
    """
    last = situation.last
    state = situation.state
    now = situation.now
    commands = situation.commands
    size = last.estimate_next_bytes(state)
    peak_bytes = situation.peak_bytes
    must_shrink = returns_space = False
    if situation.is_state_complete:
        peak_bytes = max(peak_bytes, size)
        must_shrink = is_mostly_deleted(peak_bytes, size)
        if must_shrink or situation.is_space_low:
            if commands and can_save_space(last.bytes + situation.measure_reclaimable_bytes(), size):
                returns_space = situation.share < 1
            else:
                peak_bytes = size
    is_worth_its_cost = last.is_outdated(
        state,
        commands=commands,
        log_bytes=situation.log_bytes,
        is_threshold_reached=situation.threshold is not None and commands >= situation.threshold,
        free_bytes=situation.spare_bytes,
        now=now,
    )
    # A migration waits for a snapshot of the last entry, however large the state is.
    is_demanded = situation.threshold == 1
    must_refresh = situation.is_space_low and now >= situation.refresh_at
    may_try = now >= situation.retry_at or situation.share < min(1.0, _RETRY_SHARE * situation.failed_share)
    is_due = commands > 0 and may_try and (returns_space or is_worth_its_cost or is_demanded or must_refresh)
    return Decision(is_due, must_shrink, peak_bytes)


def is_mostly_deleted(peak_bytes: int, state_bytes: int) -> bool:
    """Return whether the state has shrunk to at most half of its largest size, and by at least `MIN_DELETED` bytes."""
    return peak_bytes - state_bytes >= max(state_bytes, MIN_DELETED)


def can_save_space(stored_bytes: int, state_bytes: int) -> bool:
    """Return whether a snapshot of `state_bytes` is noticeably smaller than the `stored_bytes` that it would replace."""
    return stored_bytes - state_bytes >= max(state_bytes // _SHORT_SPACE_DIVISOR, _MIN_SAVED)


def _remaining_share(before: int, now: int) -> float:
    return now / before if now < before else 1.0


def compute_trailing_limit(snapshot_bytes: int, available_bytes: int) -> int:
    """Return the maximum bytes of old log entries to keep after a snapshot, so that slow followers can still get them.

    The limit is the size of the snapshot, because a follower that is missing fewer bytes catches up faster from the log than from
    the snapshot. It is raised to `MIN_TRAILING_LIMIT`, and then capped at a quarter of `available_bytes`, the disk space that the
    log uses or could use.
    """
    return min(max(MIN_TRAILING_LIMIT, snapshot_bytes), max(0, available_bytes) // 4)


class AppliedEntries:
    """Running totals of the commands and bytes in the log entries that were applied after the entry at `index`."""

    def __init__(self, index: int) -> None:
        self._base = index
        self._commands = array("q", [0])
        self._bytes = array("q", [0])

    def add(self, commands: int, size: int) -> None:
        """Record that the next entry was applied. `size` is in bytes."""
        self._commands.append(self._commands[-1] + commands)
        self._bytes.append(self._bytes[-1] + size)

    def measure_after(self, index: int) -> tuple[int, int]:
        """Return the commands and the bytes of the entries after `index`."""
        position = self._find(index)
        return self._commands[-1] - self._commands[position], self._bytes[-1] - self._bytes[position]

    def count_by_commands(self, end: int, commands: int) -> int:
        """Return how many entries, counted backwards from the index `end`, together contain at most `commands` commands."""
        position = self._find(end)
        return position - bisect_left(self._commands, self._commands[position] - commands, hi=position)

    def count_by_bytes(self, end: int, size: int) -> int:
        """Return how many entries, counted backwards from the index `end`, together have at most `size` bytes.

        The sizes of older entries, such as those from before the server's start, are unknown. If all entries of known size fit,
        the older entries are assumed to fit too, because an earlier compaction has kept them.
        """
        position = self._find(end)
        first = bisect_left(self._bytes, self._bytes[position] - size, hi=position)
        return position - first if first else end

    def discard(self, index: int) -> None:
        """Forget the entries up to `index`."""
        position = self._find(index)
        del self._commands[:position], self._bytes[:position]
        self._base += position

    def _find(self, index: int) -> int:
        return min(max(0, index - self._base), len(self._bytes) - 1)
