"""Test rig for log files: logs on real disks, their state after a crash, and ways to damage them."""

import contextlib
import os
import random
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from discovery.base.identifiers import Address, ServerId
from discovery.raft.messages import Configuration, Entry, EntryKind, HardState, Server, SnapshotMeta
from discovery.storage.log import LogStore, StoredLog

SERVER = "11111111-1111-1111-1111-111111111111"


def entry(index: int, term: int = 1, data: bytes | None = None) -> Entry:
    return Entry(index, term, EntryKind.COMMAND, data if data is not None else f"entry {index} of term {term}".encode())


def entries(first: int, last: int, term: int = 1) -> list[Entry]:
    return [entry(index, term) for index in range(first, last + 1)]


def meta(index: int, term: int = 1) -> SnapshotMeta:
    return SnapshotMeta(index, term, Configuration((Server(ServerId("a"), Address("127.0.0.1:1")),)), 1)


def open_log(directory: Path) -> LogStore:
    return LogStore(directory / "raft.db")


def read_log(directory: Path) -> StoredLog:
    """Open the log in `directory` and return its content."""
    store = open_log(directory)
    try:
        return store.load()
    finally:
        store.close()


def write_log(directory: Path, writes: int, *, size: int = 200, close: bool = False) -> Path:
    """Create a log of `writes` single entries of term 3. Unless `close` is set, return a copy of the files as after a crash."""
    store = open_log(directory)
    for index in range(1, writes + 1):
        data = random.Random(index).randbytes(size)
        store.append([entry(index, 3, data)], HardState(3, SERVER) if index == 1 else None)
    if close:
        store.close()
        return directory
    image = directory.with_name(directory.name + "-crashed")
    crash_image(directory, image)
    store.close()
    return image


def crash_image(directory: Path, image: Path) -> Path:
    """Copy the files while their writer is still running, as a SIGKILL would leave them."""
    shutil.rmtree(image, ignore_errors=True)
    image.mkdir()
    for path in directory.iterdir():
        if path.is_file() and not path.name.endswith("-shm"):
            shutil.copy(path, image / path.name)
    return image


def flip_bit(path: Path, position: int, bit: int = 0) -> None:
    with path.open("r+b") as file:
        file.seek(position)
        (byte,) = file.read(1)
        file.seek(position)
        file.write(bytes((byte ^ 1 << bit,)))


def cut(path: Path, size: int) -> None:
    os.truncate(path, size)


@contextlib.contextmanager
def small_disk(directory: Path, size: str) -> Iterator[Path]:
    """Mount a file system of `size` (such as `256k`) at `directory`. Skip the test if mounting is not permitted."""
    directory.mkdir(parents=True)
    mounted = subprocess.run(
        ["mount", "-t", "tmpfs", "-o", f"size={size}", "tmpfs", str(directory)], capture_output=True, check=False
    )
    if mounted.returncode:
        pytest.skip(f"needs the right to mount a file system: {mounted.stderr.decode().strip()}")
    try:
        yield directory
    finally:
        subprocess.run(["umount", "-l", str(directory)], check=True)


def needs_strace() -> str:
    """Return the path of strace. Skip the test if it is missing or not permitted to trace."""
    strace = shutil.which("strace")
    if strace is None:
        pytest.skip("needs strace")
    result = subprocess.run([strace, "-o", os.devnull, "true"], capture_output=True, check=False)
    if result.returncode:
        pytest.skip(f"strace may not trace here: {result.stderr.decode().strip()}")
    return strace


def list_raft_files(directory: Path) -> list[Path]:
    """Return the log files and snapshots in a Raft directory that have content."""
    files = [directory / name for name in ("raft.db", "raft.db-wal", "raft.db.mark")] + sorted(directory.glob("snapshots/*"))
    return [path for path in files if path.exists() and path.stat().st_size]


def corrupt_file(path: Path, kind: str, place: float) -> None:
    """Flip a bit, or cut the file off. `place` is a fraction of its size, below 1."""
    position, bit = divmod(int(place * 8 * path.stat().st_size), 8)
    if kind == "flip":
        flip_bit(path, position, bit)
    else:
        cut(path, position)


def flip_in(directory: Path, text: bytes) -> None:
    """Flip a bit in each copy of `text` in the log files of a Raft directory."""
    contents = {path: path.read_bytes() for path in directory.glob("raft.db*")}
    assert any(text in content for content in contents.values())
    for path, content in contents.items():
        path.write_bytes(content.replace(text, bytes([text[0] ^ 1]) + text[1:]))


def fill_file_system(path: Path) -> None:
    with contextlib.suppress(OSError), path.open("ab", buffering=0) as file:
        while file.write(bytes(4096)):
            pass
