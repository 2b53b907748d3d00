"""Snapshot file of a gossip pool. A thread appends lines to it, and compacts it when it has grown."""

import asyncio
import logging
from pathlib import Path

from discovery.gossip.events import Event
from discovery.gossip.snapshot import LEAVE, Snapshot
from discovery.storage.files import atomic_write, make_directory
from discovery.storage.pending_files import CLOSE_SECONDS
from discovery.tasks import DATA_THREADS, start_task
from discovery.telemetry import fields

log = logging.getLogger(__name__)


class SnapshotFile:
    """Snapshot file at `path`. A disk that fails or hangs does not affect the pool."""

    def __init__(self, path: Path, *, keep_on_leave: bool) -> None:
        self._path = path
        self._pending: list[str] = []
        self._size = 0
        """Number of characters in the file and in `_pending`."""
        self._must_compact = False
        self._has_left = False
        self._writer: asyncio.Task[None] | None = None
        self.content = Snapshot(keep_on_leave=keep_on_leave)

    def open(self) -> None:
        """Read the lines of an earlier run. This method blocks, and raises `OSError`."""
        make_directory(self._path.parent)
        self._append("")
        text = self._path.read_text(encoding="utf-8", errors="replace")
        *lines, incomplete = text.replace("\0", "").split("\n")
        self.content.read(lines)
        self._size = len(text)
        if incomplete or "\0" in text:
            log.warning("gossip snapshot is incomplete, using the lines that remain", extra=fields(path=self._path))
            # Otherwise the next line would continue the incomplete one.
            self._must_compact = True

    def record(self, event: Event) -> None:
        if not self._has_left:
            self._add(self.content.record(event))

    def has_changes(self, clocks: tuple[int, int, int]) -> bool:
        """Return whether `flush` has something new to write."""
        return not self._has_left and (bool(self._pending) or clocks != tuple(self.content.clocks.values()))

    def flush(self, clocks: tuple[int, int, int]) -> None:
        """Start to write the recorded lines and the changed clocks."""
        if not self._has_left:
            self._add(self.content.record_clocks(clocks))
        if (self._pending or self._must_compact) and (self._writer is None or self._writer.done()):
            self._writer = start_task(self._write())

    def leave(self, clocks: tuple[int, int, int]) -> None:
        """Record a graceful leave, and ignore all later changes.

        After a restart, the agent does not rejoin the former members unless `keep_on_leave` is set.
        """
        self._add([*self.content.record_clocks(clocks), LEAVE])
        self._has_left = True
        self.flush(clocks)

    async def close(self) -> None:
        """Wait a limited time for the last `flush`."""
        if self._writer is not None and not self._writer.done():
            await asyncio.wait([self._writer], timeout=CLOSE_SECONDS)
            if not self._writer.done():
                log.error("cannot write gossip snapshot, the disk does not respond", extra=fields(path=self._path))

    def _add(self, lines: list[str]) -> None:
        self._pending += lines
        self._size += sum(map(len, lines))
        if self._size > self.content.compaction_threshold_bytes:
            self._must_compact = True
            # Compaction does not need the lines, so they cannot pile up while the disk hangs. One remains for `has_changes`.
            del self._pending[:-1]

    async def _write(self) -> None:
        try:
            while self._pending or self._must_compact:
                text = "".join(self._pending)
                self._pending.clear()
                if self._must_compact:
                    await self._compact()
                else:
                    await DATA_THREADS.run(self._append, text)
        except OSError as error:
            log.error("cannot write gossip snapshot", extra=fields(path=self._path, error=error))
            self._must_compact = True

    async def _compact(self) -> None:
        text = "".join(self.content.lines()) + (LEAVE if self._has_left else "")
        self._size = len(text)
        self._must_compact = False
        await DATA_THREADS.run(atomic_write, self._path, text.encode(errors="replace"))

    def _append(self, text: str) -> None:
        with self._path.open("a", encoding="utf-8", errors="replace") as file:
            file.write(text)
