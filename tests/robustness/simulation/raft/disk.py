"""Simulated disks that lose unsynced writes in a crash. `storage.recovery` reads them like real ones.

A write only starts when the previous one is durable. A crash can therefore interrupt at most one write. Each of its sectors may
be on disk or not.
"""

import math
import random
import struct
import zlib
from abc import ABC, abstractmethod
from collections import Counter, deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path

import msgspec

from discovery.raft.messages import UNKNOWN_VOTE, Entry, HardState, SnapshotMeta
from discovery.raft.restart import outline
from discovery.storage.errors import CorruptLog
from discovery.storage.log import StoredLog

Done = Callable[[], None]


@dataclass(frozen=True, slots=True)
class Append:
    """Write that waits for its fsync."""

    entries: Sequence[Entry]
    hard_state: HardState | None


class Disk(ABC):
    """Durable data of one server, and the changes that wait for their fsync, in order. Snapshots are stored in memory."""

    def __init__(self, path: Path, counters: Counter[str]) -> None:
        self.path = path
        self.hard_state = HardState()
        self.base_index = 0
        self.entries: list[Entry] = []
        self.snapshots: dict[int, tuple[SnapshotMeta, bytes]] = {}
        self._counters = counters
        self._queue: deque[tuple[Append | Done, Done]] = deque()

    @property
    def last_index(self) -> int:
        return self.base_index + len(self.entries)

    @property
    def has_work(self) -> bool:
        return bool(self._queue)

    @property
    def is_complete(self) -> bool:
        """Whether a server that starts from this disk knows all its votes and acknowledgements."""
        return self.hard_state.term > 0 and self.hard_state.vote != UNKNOWN_VOTE

    def has_entry(self, index: int, term: int) -> bool:
        """Return whether the entry is durable, in the log or in a snapshot."""
        if self.base_index < index <= self.last_index:
            return self.entries[index - self.base_index - 1].term == term
        return index <= max(self.snapshots, default=0)

    # --- Changes waiting for fsync ---

    def append(self, entries: Sequence[Entry], hard_state: HardState | None, done: Done) -> None:
        self._queue.append((Append(entries, hard_state), done))

    def compact(self, up_to: int) -> None:
        self._queue.append((lambda: self._compact(up_to), _nothing))

    def restart_after(self, meta: SnapshotMeta, done: Done) -> None:
        self._queue.append((lambda: self.reset(meta), done))

    def finish_one(self) -> Done:
        """Make the oldest change durable, and return its callback."""
        change, done = self._queue.popleft()
        if isinstance(change, Append):
            self._store(change)
            self._update_image(change)
        else:
            change()
        return done

    def crash(self, rng: random.Random) -> None:
        """Lose all unsynced changes except a random number of the oldest ones. Parts of the next one may be on disk."""
        for _ in range(rng.randint(0, len(self._queue))):
            self.finish_one()
        change = self._queue[0][0] if self._queue else None
        self._queue.clear()
        self._crash_during(change if isinstance(change, Append) else None, rng)

    def lose_log(self, *, with_snapshots: bool) -> None:
        """Delete the log, the term and the vote of a server that has crashed."""
        self.hard_state, self.base_index, self.entries = HardState(), 0, []
        if with_snapshots:
            self.snapshots = {}
        self._delete_files()

    def _update_image(self, write: Append) -> None:
        """Apply a write to the image of the durable data."""
        if write.entries:
            first = write.entries[0].index
            if not self.base_index < first <= self.last_index + 1:
                raise CorruptLog(self.path, first, f"append at {first} to {self.base_index}..{self.last_index}")
            self._counters["writes over other entries"] += first <= self.last_index
            self.entries[first - self.base_index - 1 :] = write.entries
        self.hard_state = write.hard_state or self.hard_state

    # --- Snapshots ---

    def save(self, meta: SnapshotMeta, state: bytes) -> None:
        """Store a snapshot. Like the real store, keep only the newest two."""
        self.snapshots[meta.index] = (meta, state)
        for index in sorted(self.snapshots)[:-2]:
            del self.snapshots[index]

    def newest(self, load: object = None) -> SnapshotMeta | None:
        return self.snapshots[max(self.snapshots)][0] if self.snapshots else None

    # --- Implementation ---

    @abstractmethod
    def load(self, recent_bytes: float = math.inf) -> StoredLog:
        """Return the stored log after a restart. Raise `CorruptLog`."""

    def read(self, low: int, high: int, max_bytes: int) -> list[Entry]:
        """Return durable entries like `LogStore.read`."""
        found = self.entries[low - self.base_index - 1 : high - self.base_index] if low > self.base_index else []
        return found[: max(1, max_bytes // 100)]

    @abstractmethod
    def reset(self, meta: SnapshotMeta) -> None: ...

    @abstractmethod
    def _compact(self, up_to: int) -> None: ...

    @abstractmethod
    def _delete_files(self) -> None: ...

    @abstractmethod
    def _store(self, write: Append) -> None: ...

    @abstractmethod
    def _crash_during(self, write: Append | None, rng: random.Random) -> None:
        """Stop the server while `write` is in progress, or without a write if it is None."""


FRAME = struct.Struct("<II")
SECTOR = 16


class Frame(msgspec.Struct, array_like=True, frozen=True):
    """One write. `base_index` is only set in the first frame of a file."""

    base_index: int | None
    hard_state: HardState | None
    entries: Sequence[Entry]


_encoder = msgspec.msgpack.Encoder()
_decoder = msgspec.msgpack.Decoder(Frame)


class FramedDisk(Disk):
    """Disk whose log is a file in memory. Each frame has a length, a CRC-32 and one write as msgpack.

    Compaction and log resets replace the whole file.
    """

    def __init__(self, name: str, counters: Counter[str], *, ignores_checksums: bool = False) -> None:
        super().__init__(Path(name), counters)
        self._ignores_checksums = ignores_checksums
        self._rewrite()

    def load(self, recent_bytes: float = math.inf) -> StoredLog:
        """Read the file from the start. Remove an incomplete frame at the end, and raise `CorruptLog` for any other damage."""
        self.hard_state, self.base_index, self.entries = HardState(), 0, []
        offset = 0
        while (end := self._frame_end(offset)) is not None:
            frame = _decoder.decode(self._file[offset + FRAME.size : end])
            self.base_index = self.base_index if frame.base_index is None else frame.base_index
            self._update_image(Append(frame.entries, frame.hard_state))
            offset = end
        if offset < len(self._file):
            self._counters["torn writes dropped"] += 1
            del self._file[offset:]
        return StoredLog(self.hard_state, self.base_index, outline(self.entries, recent_bytes))

    def reset(self, meta: SnapshotMeta) -> None:
        self.entries = []
        self.base_index = meta.index
        self._rewrite()

    def _compact(self, up_to: int) -> None:
        if up_to > self.base_index:
            del self.entries[: up_to - self.base_index]
            self.base_index = up_to
            self._rewrite()

    def _delete_files(self) -> None:
        self._rewrite()

    def _store(self, write: Append) -> None:
        self._file += _encode_frame(Frame(None, write.hard_state, write.entries))

    def _crash_during(self, write: Append | None, rng: random.Random) -> None:
        if write is not None:
            self._file += tear(_encode_frame(Frame(None, write.hard_state, write.entries)), SECTOR, rng)

    def _rewrite(self) -> None:
        self._file = bytearray(_encode_frame(Frame(self.base_index, self.hard_state, self.entries)))

    def _frame_end(self, offset: int) -> int | None:
        """Return the end of the frame at `offset`, or None if there is no complete frame."""
        if offset + FRAME.size > len(self._file):
            return None
        length, checksum = FRAME.unpack_from(self._file, offset)
        end = offset + FRAME.size + length
        if not length or end > len(self._file):
            return None
        is_valid = zlib.crc32(self._file[offset + FRAME.size : end]) == checksum
        return end if is_valid or self._ignores_checksums else None


def _encode_frame(frame: Frame) -> bytes:
    payload = _encoder.encode(frame)
    return FRAME.pack(len(payload), zlib.crc32(payload)) + payload


def tear(data: bytes, sector: int, rng: random.Random) -> bytes:
    """Return the data on disk after a crash while `data` was being written. It is never complete."""
    sectors = [data[start : start + sector] for start in range(0, len(data), sector)]
    written = [piece if rng.random() < 0.8 else bytes(len(piece)) for piece in sectors]
    if written == sectors:
        written[-1] = b""
    return b"".join(written)[: rng.choice((len(data), rng.randint(1, len(data))))]


def _nothing() -> None:
    return
