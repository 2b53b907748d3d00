"""Free disk space for the Raft log, and the writes that are rejected when little is left.

A server with a full disk cannot even delete data. A deletion is a new log entry, and the space of the deleted data returns only
after a new snapshot has been written. So the server must stop growing while it still has space for both.

Terms:

- The *reserve* is free space for the log: by default 64 MiB, but at most 5 % of the file system.
- The *snapshot reserve* is further free space for a snapshot of half of the data, at most 768 MiB.
- Space is *low* when less than both reserves together is free. The disk is *full* when a write of the log has failed for lack of
  space.

The rule: while space is low, the server rejects commands that may add data. It accepts deletions. It also accepts results of
health checks, so that clients do not use failed instances. For example, on a single server with 200 MiB of data:

1. The free space falls below 164 MiB (64 + 100). Writes of keys now fail with "no space for new data".
2. The operator deletes 100 MiB of keys. The deletions fit into the reserve, but free no disk space yet.
3. The server writes a snapshot of the remaining 100 MiB, and deletes the older snapshots and the log.
4. More than the snapshot reserve and 1.25 times the reserve is free, so all writes are accepted again.

A check once a second would not be enough, because fast writers can use up the reserve between two checks. So the accepted
commands are counted too (`record_proposal`).
"""

import asyncio
import contextlib
import errno
import logging
import sys
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import Final

from discovery.base.errors import RequestFailed
from discovery.model import commands as c
from discovery.model.feature import Schema
from discovery.state.growth import needs_space
from discovery.storage.disk import SpaceReserve, measure_space
from discovery.tasks import RAFT_THREADS, BackgroundTasks, keep_running, runtime
from discovery.telemetry import Metrics, fields

_CHECK_INTERVAL: Final = 1.0
_RETRY_PAUSE: Final = 30.0
_RECOVERY_FACTOR: Final = 1.25
"""Multiple of the reserve that must be free before a server that was low on space accepts all writes again."""
_MIN_UNCHECKED_BYTES: Final = 64 << 10
_MAX_SNAPSHOT_RESERVE: Final = 768 << 20
"""Maximum bytes that are kept free for a snapshot.

With a larger reserve, writes could be rejected before the alert about a filling disk has warned the operator.
"""


class DiskSpace:
    """Free space in the directory of the Raft log."""

    def __init__(
        self,
        schema: Schema,
        directory: Path,
        reserve: SpaceReserve,
        measure_growth: Callable[[], int],
        metrics: Metrics,
        log: logging.Logger,
    ) -> None:
        self._schema = schema
        self._directory = directory
        self._reserve = reserve
        self._log = log
        self._tasks = BackgroundTasks()
        self._free_bytes = self._required_bytes = 0
        self._growth_bytes = self._snapshot_reserve = 0
        self.new_snapshot_bytes = 0
        """Bytes written so far for the snapshot in progress. The space kept free for a snapshot is reduced by this amount."""
        self.estimate_snapshot: Callable[[], int] = lambda: 0
        """Returns how many bytes should be kept free for the next snapshot."""
        self._left_bytes = 0
        """Free space that remains when all accepted commands are stored."""
        self._unchecked_bytes = 0
        """Bytes that may still be proposed before the space is checked again."""
        self._proposed_bytes = 0
        """Total size of all commands that this server has accepted."""
        self._measured_bytes = 0
        """Part of `_proposed_bytes` that was already on the disk when the free space was last measured."""
        self._is_check_due = asyncio.Event()
        self.measure_proposals: Callable[[], int] = lambda: 0
        """Returns the bytes of the accepted commands that may not be on the disk yet."""
        self._measure_growth = measure_growth
        """Returns the bytes by which the files of the log will grow without further writes. May block."""
        self.is_low = False
        self.is_full = False
        """Whether the last write to the log failed for lack of space. It is repeated until it succeeds."""
        self._full_since = 0.0
        metrics.raft_disk_free_bytes.read = lambda: float(self._free_bytes)
        metrics.raft_disk_low.read = lambda: float(self.is_low or self.is_full)

    def start(self) -> None:
        self._tasks.spawn(keep_running(self._check_periodically))

    async def stop(self) -> None:
        await self._tasks.cancel_all()

    # --- Little space ---

    @property
    def spare_bytes(self) -> int:
        """Free space above the reserve at the last check. Negative below it."""
        return self._free_bytes - self._required_bytes

    @property
    def is_ample(self) -> bool:
        """Whether there is plenty of free space: twice the reserve for the log, plus the space that is kept for a snapshot."""
        return self._left_bytes >= 2 * self._required_bytes + self._snapshot_reserve and not (self.is_low or self.is_full)

    @property
    def snapshot_bytes(self) -> int:
        """Maximum size of a new snapshot, according to the last check of the free space.

        A snapshot may always use half of the free space, because it is the only way to shorten the log. While writes are
        rejected, it may also use half of the reserve.
        """
        return self._compute_snapshot_bytes(0.5 if self.is_low else _RECOVERY_FACTOR)

    def _compute_snapshot_bytes(self, kept_reserves: float) -> int:
        return max(self._free_bytes - int(self._required_bytes * kept_reserves), self._free_bytes // 2)

    def measure_snapshot_space(self) -> int:
        """Measure the free space now, and return the maximum size of a new snapshot. Blocks, and raises `OSError`."""
        self._measure()
        return self.snapshot_bytes

    def record_proposal(self, size: int) -> None:
        """Count a proposal of `size` bytes, and start the next check early if many bytes were proposed since the last one.

        Fast writers could otherwise fill the disk before the next periodic check, and a full disk does not even accept deletions.
        """
        self._proposed_bytes += size
        self._unchecked_bytes -= size
        if self._unchecked_bytes < 0:
            self._update()
            self._is_check_due.set()

    def guard(self, chunks: Iterable[bytes]) -> Iterator[bytes]:
        """Yield the chunks of a snapshot, but raise `OSError` before they take the space that the log needs. Blocks."""
        usable = self.measure_snapshot_space()
        limit = self._free_bytes - usable
        for chunk in chunks:
            if measure_space(self._directory).free_bytes - len(chunk) < limit:
                raise OSError(errno.ENOSPC, f"no space left in {self._directory}, except {limit} bytes for the Raft log")
            self.new_snapshot_bytes += len(chunk)
            yield chunk

    async def _check_periodically(self) -> None:
        while True:
            self._is_check_due.clear()
            stored_bytes = self._proposed_bytes - self.measure_proposals()
            try:
                await RAFT_THREADS.run(self._measure)
            except OSError as error:
                values = fields(error=error, retry_seconds=_RETRY_PAUSE)
                self._log.warning("cannot read the free disk space, will retry", extra=values)
                # Without measurements, the estimate would only fall, until the server rejects writes that the disk has space for.
                self._unchecked_bytes = sys.maxsize
                await asyncio.sleep(_RETRY_PAUSE)
                continue
            self._measured_bytes = stored_bytes
            self._update()
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(_CHECK_INTERVAL):
                    await self._is_check_due.wait()

    def _measure(self) -> None:
        self._growth_bytes = self._measure_growth()
        self._free_bytes, total_bytes = measure_space(self._directory)
        self._required_bytes = self._reserve.compute_bytes(total_bytes)

    def _update(self) -> None:
        unmeasured_bytes = self._proposed_bytes - self._measured_bytes
        # A command is written twice: to the write-ahead log, and to the database.
        free_bytes = self._left_bytes = max(0, self._free_bytes - self._growth_bytes - 2 * unmeasured_bytes)
        # Some network file systems report no sizes, and so have no reserve.
        limit = _MAX_SNAPSHOT_RESERVE if self._required_bytes else 0
        self._snapshot_reserve = max(0, min(self.estimate_snapshot(), limit) - self.new_snapshot_bytes)
        required_bytes = self._required_bytes + self._snapshot_reserve
        self._unchecked_bytes = max(_MIN_UNCHECKED_BYTES, (free_bytes - required_bytes) // 4)
        values = fields(directory=self._directory, free_bytes=free_bytes, required_bytes=required_bytes)
        if not self.is_low and free_bytes < required_bytes:
            self.is_low = True
            self._log.error("disk space is low, this server accepts only deletions; free disk space or delete data", extra=values)
        elif self.is_low and free_bytes >= self._recovery_bytes:
            self.is_low = False
            self._log.info("disk space is sufficient again, all writes are accepted", extra=values)

    @property
    def _recovery_bytes(self) -> int:
        return int(self._required_bytes * _RECOVERY_FACTOR) + self._snapshot_reserve

    def check(self, command: c.Command[object]) -> None:
        """Raise `RequestFailed` if the space is low and the command needs more of it."""
        if self.is_low and needs_space(self._schema, command):
            # A deletion may end the rejection before the snapshot begins.
            snapshot_bytes = self._compute_snapshot_bytes(_RECOVERY_FACTOR)
            raise RequestFailed(
                f"no space for new data: {self._directory} has {self._left_bytes} bytes left, expected at least "
                f"{self._recovery_bytes}; only deletions are accepted until there is more space. The "
                f"space of deleted data returns when the remaining data has at most {snapshot_bytes} bytes"
            )

    # --- No space ---

    @property
    def full_seconds(self) -> float:
        """Seconds for which the disk has been too full to write the log. 0 if it is not full."""
        return runtime.monotonic() - self._full_since if self.is_full else 0.0

    def describe(self) -> str:
        """Return why this server cannot write, or empty text."""
        return f"no space left on the disk with {self._directory}" if self.is_full else ""

    def on_full(self) -> None:
        self.is_full = True
        self._full_since = runtime.monotonic()
        self._log.error(
            "no space left for the Raft log, this server accepts no writes until there is space; free disk space",
            extra=fields(directory=self._directory),
        )

    def on_writable(self) -> None:
        self._log.info("the Raft log can be written again", extra=fields(seconds=round(self.full_seconds, 1)))
        self.is_full = False
