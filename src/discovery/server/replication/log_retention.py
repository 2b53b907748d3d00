"""Rules for the size of the log: when a snapshot is worth its cost, and how many entries remain behind it.

Operators configure numbers of commands, but an entry is a block of one to about a thousand commands, of any size.
"""

from array import array
from bisect import bisect_left
from collections.abc import Callable
from typing import Final

import msgspec

SMALL_STATE: Final = 128 << 20
"""Size of a state that is written in about a second. Up to this size, reaching the configured threshold causes a snapshot."""
LARGE_LOG: Final = 256 << 20
"""Minimum bytes that a snapshot must free to be taken before the configured number of commands is reached.

This case occurs with few but large commands.
"""
COMMAND_COST: Final = 1024
"""Bytes counted for each command in addition to its size, because a restart takes longer to apply it than to read it."""
MIN_TRAILING_LIMIT: Final = 1 << 30
"""Bytes of old entries that may stay in the log for slow followers, even if the snapshot is smaller than that."""
_MAX_AGE: Final = 24 * 3600.0
"""Age of the last snapshot from which the configured number of commands causes a new one, even if it seems to save little.

The estimate of the saving does not notice all deletions.
"""
_SHORT_SPACE_DIVISOR: Final = 8
MIN_DELETED: Final = 8 << 20
"""Minimum bytes of deleted data for which a server with enough free space makes its files smaller."""
MAX_SHRINK_COPY: Final = 8 << 20
"""Maximum bytes of entries that are copied to make the log file smaller. Other writes wait during the copy."""
_MIN_SAVED: Final = 1 << 20
_RETRY_SHARE: Final = 0.8
"""A failed snapshot is retried early if it now fits, and its size relative to the usable space has fallen by this factor."""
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
        """Estimate how many bytes of this snapshot's data are still part of a later `state`."""
        large_bytes = min(self.state.large_bytes, self.bytes)
        return int(
            large_bytes * _remaining_share(self.state.large_bytes, state.large_bytes)
            + (self.bytes - large_bytes) * _remaining_share(self.state.rows, state.rows)
        )

    def estimate_next_bytes(self, state: StateSize) -> int:
        """Estimate the size in bytes that a snapshot of a later `state` would have."""
        added = max(0, state.large_bytes - self.state.large_bytes) + max(0, state.rows - self.state.rows) * _ROW_BYTES
        return self.estimate_remaining_bytes(state) + added

    def is_outdated(
        self, state: StateSize, *, commands: int, log_bytes: int, is_threshold_reached: bool, free_bytes: int, now: float
    ) -> bool:
        """Return whether a new snapshot is worth its cost, that is, whether it frees about as many bytes as it writes.

        A snapshot frees the log and the deleted data, which then take no disk space and need not be read at a restart. With this
        rule, snapshots add a constant factor to the cost of writes, whatever the size of the state.

        `commands` and `log_bytes` measure the log after this snapshot. `free_bytes` is the disk space above the reserve.
        """
        cost = self.estimate_remaining_bytes(state)
        saved = log_bytes + commands * COMMAND_COST + self.bytes - cost
        if free_bytes < 2 * (cost + log_bytes):
            # A later snapshot might not fit beside the log.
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
    """False while a restarted server applies its log, or an entry is half applied. A small state then does not mean deletions."""
    peak_bytes: int
    """Largest size of the state since disk space was last returned to the file system."""
    commands: int
    """Number of commands that were applied after the last snapshot. `log_bytes` is their size."""
    log_bytes: int
    measure_reclaimable_bytes: Callable[[], int]
    """Returns the bytes of the log that only a new snapshot can return. It asks the disk, so it is called only if needed."""
    threshold: int | None
    """Configured number of commands that causes a snapshot. None if the configured interval for checking it has not passed."""
    is_space_low: bool
    spare_bytes: int
    """Free disk space beyond the reserve that is kept for the log."""
    share: float
    """Estimated size of a new snapshot divided by the disk space that it may use. Below 1, the snapshot fits."""
    refresh_at: float
    """Time from which an almost full disk causes a snapshot, even if no saving is expected."""
    retry_at: float
    """Time at which the pause after a failed snapshot ends. `failed_share` is the value that `share` had at that attempt."""
    failed_share: float


class Decision(msgspec.Struct, frozen=True):
    is_due: bool
    must_shrink: bool
    """Whether so much was deleted that the files must become smaller, with or without a new snapshot."""
    peak_bytes: int
    """Next value of `Situation.peak_bytes`."""


def decide_snapshot(situation: Situation) -> Decision:
    """Decide whether a snapshot is due. It never is without new commands, or during the pause after a failed snapshot."""
    last, state, now, commands = situation.last, situation.state, situation.now, situation.commands
    size, peak_bytes = last.estimate_next_bytes(state), situation.peak_bytes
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
    """Return the maximum bytes of entries to keep for slow followers although a snapshot covers them.

    `available_bytes` is the disk space that the log uses or could use. The limit grows with the snapshot, because only a follower
    that lacks more than the snapshot's size catches up faster with the snapshot.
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

        If all recorded entries fit, the entries from before the server's start count too, because they met the limit at that
        time.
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
