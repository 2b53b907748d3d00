"""Snapshot file of a gossip pool. Lines are appended, and the file is compacted when it has grown."""

import logging
from pathlib import Path
from typing import TextIO

from discovery.gossip.events import Event
from discovery.gossip.snapshot import LEAVE, Snapshot
from discovery.storage.files import atomic_write, make_directory
from discovery.telemetry import fields

log = logging.getLogger(__name__)


class SnapshotFile:
    """Snapshot file at `path`. Write errors are logged and do not affect the pool."""

    def __init__(self, path: Path, *, keep_on_leave: bool) -> None:
        self._path = path
        self._pending: list[str] = []
        self._file: TextIO | None = None
        self.content = Snapshot(keep_on_leave=keep_on_leave)

    def open(self) -> None:
        """Read the lines of an earlier run. Raises `OSError`."""
        make_directory(self._path.parent)
        text = self._path.read_text(encoding="utf-8", errors="replace") if self._path.exists() else ""
        *lines, incomplete = text.replace("\0", "").split("\n")
        self.content.read(lines)
        self._file = self._path.open("a", encoding="utf-8")
        if incomplete or "\0" in text:
            log.warning("gossip snapshot is incomplete, using the lines that remain", extra=fields(path=self._path))
            # Otherwise the next line would continue the incomplete one.
            self._append([], must_compact=True)

    def record(self, event: Event) -> None:
        self._pending += self.content.record(event)

    def has_changes(self, clocks: tuple[int, int, int]) -> bool:
        """Return whether `flush` would write something."""
        return bool(self._pending) or clocks != tuple(self.content.clocks.values())

    def flush(self, clocks: tuple[int, int, int]) -> None:
        """Write the recorded lines and the changed clocks."""
        self._pending += self.content.record_clocks(clocks)
        lines, self._pending = self._pending, []
        if lines:
            self._append(lines)

    def _append(self, lines: list[str], *, must_compact: bool = False) -> None:
        if self._file is None:
            return
        try:
            self._file.writelines(lines)
            self._file.flush()
            if must_compact or self._file.tell() > self.content.compaction_threshold_bytes:
                self._compact()
        except OSError as error:
            log.error("cannot write gossip snapshot", extra=fields(path=self._path, error=error))

    def _compact(self) -> None:
        atomic_write(self._path, "".join(self.content.lines()).encode(errors="replace"))
        file = self._path.open("a", encoding="utf-8")
        if self._file is not None:
            self._file.close()
        self._file = file

    def leave(self, clocks: tuple[int, int, int]) -> None:
        """Record a graceful leave and close the file.

        After a restart, the agent does not rejoin the former members unless `keep_on_leave` is set.
        """
        self.flush(clocks)
        self._append([LEAVE])
        self.close()

    def close(self) -> None:
        file, self._file = self._file, None
        if file is None:
            return
        try:
            file.close()
        except OSError as error:
            log.error("cannot write gossip snapshot", extra=fields(path=self._path, error=error))
