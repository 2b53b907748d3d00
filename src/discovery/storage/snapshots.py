"""Snapshot files named `<index>-<term>.snapshot`: the state, followed by a trailer with its metadata.

    state bytes | SnapshotMeta as msgpack | CRC-32 and length of the metadata (4 bytes each, big-endian) | 8 bytes of magic

A file gets its final name when it is complete and durable. Until then it has a temporary name. The next start deletes temporary
files that a crash left behind.
"""

import hashlib
import itertools
import logging
import os
import struct
import zlib
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack
from pathlib import Path

import msgspec

from discovery.base.errors import NewerFormat, RequestFailed
from discovery.raft.messages import SnapshotMeta
from discovery.tasks import RAFT_THREADS

from .errors import CorruptSnapshot, UnsupportedFormat
from .files import LargeFile, fsync_dir, make_directory, remove_large_file

log = logging.getLogger(__name__)

CHUNK_SIZE = 256 * 1024
MAX_META_SIZE = 1 << 20
SUFFIX = ".snapshot"
TEMPORARY = ".partial"
TRAILER = struct.Struct(">II8s")
MAGIC = b"dscsnap1"

type Load = Callable[[Iterator[bytes]], object]
"""Function that reads all chunks of a snapshot. Raises `RequestFailed` if they are not a valid state."""


def read_all(chunks: Iterator[bytes]) -> None:
    for _ in chunks:
        pass


class SnapshotStore:
    """Snapshot files of one server. Only the newest `retain` snapshots are kept. Methods may run in worker threads."""

    def __init__(self, directory: Path, retain: int = 2) -> None:
        self.directory = directory
        self._retain = retain
        self._numbers = itertools.count()
        make_directory(directory)
        for leftover in directory.glob("*" + TEMPORARY):
            leftover.unlink()

    def save(self, meta: SnapshotMeta, chunks: Iterable[bytes]) -> SnapshotMeta:
        """Store the state at `meta.index` durably as a snapshot. Return `meta` with the size and checksum filled in.

        Raise `OSError` if the snapshot cannot be written. The older snapshots are kept in that case.
        """
        file = _SnapshotFile(self._temporary(meta))
        try:
            for chunk in chunks:
                file.write(chunk)
            finished = msgspec.structs.replace(meta, size=file.size, checksum=file.checksum())
            self._publish(file, finished)
        except BaseException:
            file.discard()
            raise
        return finished

    def receive(self, meta: SnapshotMeta) -> Receiver:
        """Start to receive a snapshot that another server announced as `meta`."""
        return Receiver(self, meta, _SnapshotFile(self._temporary(meta)))

    def list(self) -> list[SnapshotMeta]:
        """Return the metadata of the stored snapshots, newest first. Skip and log files with corrupt metadata."""
        metas = []
        for path in sorted(self.directory.glob("*" + SUFFIX), reverse=True):
            try:
                metas.append(_read_meta(path))
            except CorruptSnapshot as error:
                _log_corrupt(error)
        return metas

    def newest(self, load: Load = read_all) -> SnapshotMeta | None:
        """Load the newest snapshot whose content is intact, and return its metadata, or None. Skip and log corrupt ones."""
        for meta in self.list():
            try:
                self._load(meta, load)
            except (CorruptSnapshot, RequestFailed) as error:
                _log_corrupt(error)
            else:
                return meta
        return None

    def _load(self, meta: SnapshotMeta, load: Load) -> None:
        """Load a snapshot. Raise `UnsupportedFormat` if it needs a later release."""
        try:
            load(self.read_chunks(meta))
        except NewerFormat as error:
            # Corruption can look like a newer format. Only the checksum at the end distinguishes them.
            read_all(self.read_chunks(meta))
            raise UnsupportedFormat(f"{self._path(meta)}: {error}") from None

    def read_chunks(self, meta: SnapshotMeta) -> Iterator[bytes]:
        """Yield the state in chunks. A started read can be finished even if the snapshot is deleted meanwhile.

        Raise `FileNotFoundError`, or after the last chunk `CorruptSnapshot` if size or checksum are wrong.
        """
        return _read_state(self._path(meta), meta)

    def remove_older(self, meta: SnapshotMeta) -> None:
        """Delete the snapshots before `meta`, to free their space. Raise `OSError`."""
        for path in self.directory.glob("*" + SUFFIX):
            if path < self._path(meta):
                remove_large_file(path)

    def _path(self, meta: SnapshotMeta) -> Path:
        return self.directory / f"{meta.index:020d}-{meta.term:020d}{SUFFIX}"

    def _temporary(self, meta: SnapshotMeta) -> Path:
        return self.directory / f"{meta.index:020d}-{meta.term:020d}-{next(self._numbers)}{TEMPORARY}"

    def _publish(self, file: _SnapshotFile, meta: SnapshotMeta) -> None:
        file.seal(meta)
        file.path.rename(self._path(meta))
        fsync_dir(self.directory)
        for retired in sorted(self.directory.glob("*" + SUFFIX), reverse=True)[self._retain :]:
            remove_large_file(retired)


class Receiver:
    """Snapshot that is being received. Call either `finish` or `abort` at the end."""

    def __init__(self, store: SnapshotStore, meta: SnapshotMeta, file: _SnapshotFile) -> None:
        self.meta = meta
        self._store = store
        self._file = file

    @property
    def offset(self) -> int:
        """Offset of the next expected chunk, in bytes."""
        return self._file.size

    def write(self, offset: int, data: bytes) -> None:
        """Append a chunk. Raise `OSError`, or `CorruptSnapshot` if a chunk is missing, repeated or larger than announced."""
        if offset != self._file.size or offset + len(data) > self.meta.size:
            raise CorruptSnapshot(
                f"unexpected chunk of {len(data)} bytes at {offset}: expected offset {self._file.size} of {self.meta.size}"
            )
        self._file.write(data)

    def read_chunks(self) -> Iterator[bytes]:
        """Yield the received state, before `finish`. Raise `CorruptSnapshot` as `SnapshotStore.read_chunks` does."""
        self._file.flush()
        return _read_state(self._file.path, self.meta)

    def finish(self) -> SnapshotMeta:
        """Verify the snapshot and make it durable. Raise `CorruptSnapshot` or `OSError`, and delete the partial file."""
        try:
            if self._file.size != self.meta.size or self._file.checksum() != self.meta.checksum:
                raise CorruptSnapshot(
                    f"received snapshot {self.meta.index} is corrupt: got {self._file.size} of {self.meta.size} bytes"
                )
            self._store._publish(self._file, self.meta)
        except BaseException:
            self.abort()
            raise
        return self.meta

    def abort(self) -> None:
        self._file.discard()


class _SnapshotFile(LargeFile):
    """Snapshot file that is being written under a temporary name."""

    def __init__(self, path: Path) -> None:
        # An operator may have deleted the directory, for example to free space.
        make_directory(path.parent)
        super().__init__(path)
        self.size = 0
        self._digest = hashlib.sha256()

    def write(self, data: bytes) -> None:
        super().write(data)
        self._digest.update(data)
        self.size += len(data)

    def checksum(self) -> str:
        return self._digest.hexdigest()

    def seal(self, meta: SnapshotMeta) -> None:
        encoded = msgspec.msgpack.encode(meta)
        super().write(encoded + TRAILER.pack(zlib.crc32(encoded), len(encoded), MAGIC))
        self.finish()


def _read_state(path: Path, meta: SnapshotMeta) -> Iterator[bytes]:
    digest = hashlib.sha256()
    left = meta.size
    with ExitStack() as cleanup:
        file = cleanup.enter_context(path.open("rb"))
        while left and (chunk := file.read(min(CHUNK_SIZE, left))):
            digest.update(chunk)
            left -= len(chunk)
            try:
                yield chunk
            except GeneratorExit:
                # The event loop finalizes the generator of an abandoned transfer, and even closing a file can hang.
                RAFT_THREADS.submit(cleanup.pop_all().close)
                raise
    if left or digest.hexdigest() != meta.checksum:
        raise CorruptSnapshot(f"{path} is corrupt: size or checksum do not match")


def _log_corrupt(error: Exception) -> None:
    # This package may not import `telemetry.fields`, which returns the same structure.
    log.error("skipping corrupt snapshot", extra={"fields": {"error": str(error)}})


def _read_meta(path: Path) -> SnapshotMeta:
    with path.open("rb") as file:
        file.seek(0, os.SEEK_END)
        total = file.tell()
        file.seek(max(total - TRAILER.size, 0))
        trailer = file.read()
        crc, length, magic = TRAILER.unpack(trailer) if len(trailer) == TRAILER.size else (0, 0, b"")
        state_size = total - TRAILER.size - length
        if magic != MAGIC or length > MAX_META_SIZE or state_size < 0:
            raise CorruptSnapshot(f"{path} is corrupt: invalid trailer")
        file.seek(state_size)
        encoded = file.read(length)
    if zlib.crc32(encoded) != crc:
        raise CorruptSnapshot(f"{path} is corrupt: invalid metadata")
    meta = msgspec.msgpack.decode(encoded, type=SnapshotMeta)
    if meta.size != state_size:
        raise CorruptSnapshot(f"{path} is corrupt: found {state_size} bytes of state, expected {meta.size}")
    return meta
