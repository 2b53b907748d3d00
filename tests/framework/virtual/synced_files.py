"""Content of files as of their last sync, which is all that a power failure leaves of them.

This module does not know how the agents use their files. It follows the calls themselves: `os.fsync`, and the writes and syncs
of SQLite, through a copy of SQLite's own file system layer (https://www.sqlite.org/vfs.html). So a missing sync loses data,
whatever its cause.

The creation, renaming and removal of a file are durable only after a sync of its directory. Two kinds of names count as durable
at once: those of directories, and those of SQLite's files, because SQLite syncs their directory without calling this module.
"""

import _sqlite3
import contextlib
import ctypes
import os
import stat
import threading
from collections.abc import Iterator
from ctypes import CFUNCTYPE, c_char_p, c_int, c_int64, c_void_p
from functools import cache
from pathlib import Path
from typing import Any, Final
from unittest import mock

_Open: Final = CFUNCTYPE(c_int, c_void_p, c_void_p, c_void_p, c_int, c_void_p)
_Write: Final = CFUNCTYPE(c_int, c_void_p, c_void_p, c_int, c_int64)
_Truncate: Final = CFUNCTYPE(c_int, c_void_p, c_int64)
_Sync: Final = CFUNCTYPE(c_int, c_void_p, c_int)
_FSYNC: Final = os.fsync


class _FileSystem(ctypes.Structure):
    """`sqlite3_vfs`, version 3."""

    _fields_ = (
        ("numbers", c_int * 3),
        ("next", c_void_p),
        ("name", c_char_p),
        ("data", c_void_p),
        ("open", _Open),
        ("others", c_void_p * 15),
    )


class _Methods(ctypes.Structure):
    """`sqlite3_io_methods`, version 3."""

    _fields_ = (
        ("version", c_int),
        ("close_and_read", c_void_p * 2),
        ("write", _Write),
        ("truncate", _Truncate),
        ("sync", _Sync),
        ("others", c_void_p * 13),
    )


class _Content:
    def __init__(self, synced: bytes) -> None:
        self.synced = bytearray(synced)
        self.changes: list[tuple[int, bytes | None]] = []
        """Offsets and data of SQLite's writes since the last sync. None cuts the file off."""
        self.is_of_sqlite = False

    def sync(self) -> None:
        with _lock:
            while self.changes:
                offset, data = self.changes.pop(0)
                self.synced += bytes(max(0, offset - len(self.synced)))
                self.synced[offset : None if data is None else offset + len(data)] = data or b""


_lock: Final = threading.RLock()
"""Needed because checkpoints run in real threads."""
_by_inode: Final[dict[int, _Content]] = {}
_by_handle: Final[dict[int, _Content]] = {}
_held: Final[dict[int, int]] = {}
"""Open descriptors by inode."""
_names: Final[dict[int, dict[str, _Content]]] = {}
"""Files of each directory at its last sync, by the inode of the directory."""


@cache
def _wrap_methods(address: int) -> _Methods:
    real = _Methods.from_address(address)

    def write(handle: int, data: int, size: int, offset: int) -> Any:
        _by_handle[handle].changes.append((offset, ctypes.string_at(data, size)))
        return real.write(handle, data, size, offset)

    def truncate(handle: int, size: int) -> Any:
        _by_handle[handle].changes.append((size, None))
        return real.truncate(handle, size)

    def sync(handle: int, flags: int) -> Any:
        _by_handle[handle].sync()
        return real.sync(handle, flags)

    methods = _Methods.from_buffer_copy(real)
    methods.write, methods.truncate, methods.sync = _Write(write), _Truncate(truncate), _Sync(sync)
    return methods


@cache
def _wrap_file_system() -> tuple[ctypes.CDLL, _FileSystem]:
    """Return SQLite's library and the new file system. The cache keeps that alive for connections that are closed late."""
    library = ctypes.CDLL(getattr(_sqlite3, "__file__", None))
    library.sqlite3_vfs_find.restype = c_void_p
    real = _FileSystem.from_address(library.sqlite3_vfs_find(None))

    def open_file(system: int, name: int | None, handle: int, flags: int, used_flags: int) -> Any:
        status = real.open(system, name, handle, flags, used_flags)
        if status == 0 and name:
            path = Path(os.fsdecode(ctypes.string_at(name)))
            content = _by_handle[handle] = _find_content(path)
            content.is_of_sqlite = True
            if not path.stat().st_size:
                content.changes.append((0, None))
            methods = c_void_p.from_address(handle)
            methods.value = ctypes.addressof(_wrap_methods(methods.value))
        return status

    system = _FileSystem.from_buffer_copy(real)
    system.name, system.open = b"followed", _Open(open_file)
    return library, system


def _fsync(descriptor: int) -> None:
    _FSYNC(descriptor)
    path, mode = Path(f"/proc/self/fd/{descriptor}"), os.fstat(descriptor).st_mode
    if stat.S_ISREG(mode):
        _mark_file(path)
    elif stat.S_ISDIR(mode):
        _mark_names(path)


def _hold_inode(path: Path) -> int:
    """Return the inode of a file or directory, and keep the file system from giving it to another one."""
    inode = path.stat().st_ino
    if inode not in _held:
        # To close any other kind of descriptor would release the locks of SQLite.
        _held[inode] = os.open(path, os.O_PATH)
    return inode


def _find_content(path: Path) -> _Content:
    inode = _hold_inode(path)
    if inode not in _by_inode:
        _by_inode[inode] = _Content(b"")
    return _by_inode[inode]


def _mark_names(directory: Path) -> None:
    _names[_hold_inode(directory)] = {path.name: _find_content(path) for path in directory.iterdir() if path.is_file()}


def _mark_file(path: Path) -> None:
    content = _find_content(path)
    with _lock:
        content.synced, content.changes = bytearray(path.read_bytes()), []


def _list_files(root: Path) -> list[Path]:
    return sorted(path for path in root.rglob("*") if path.is_file())


def _list_directories(root: Path) -> list[Path]:
    return sorted(path for path in (root, *root.rglob("*")) if path.is_dir())


@contextlib.contextmanager
def follow_syncs() -> Iterator[None]:
    """Follow the syncs of all files that are opened within the context."""
    library, system = _wrap_file_system()
    previous = c_void_p(library.sqlite3_vfs_find(None))
    library.sqlite3_vfs_register(ctypes.byref(system), 1)
    try:
        with mock.patch.object(os, "fsync", _fsync):
            yield
    finally:
        library.sqlite3_vfs_register(previous, 1)
        _by_inode.clear()
        _names.clear()
        while _held:
            os.close(_held.popitem()[1])


def mark_as_synced(root: Path) -> None:
    """Count the files in a directory as durable, because the test has written them. No agent may have them open."""
    if os.fsync is _fsync:
        for path in _list_files(root):
            _mark_file(path)
        for directory in _list_directories(root):
            _mark_names(directory)


def read_synced(root: Path) -> dict[Path, bytes]:
    """Return the files that a directory would have after a power failure at this moment, with their content."""
    files = {
        directory / name: content
        for directory in _list_directories(root)
        for name, content in _names.get(directory.stat().st_ino, {}).items()
        if not content.is_of_sqlite
    }
    files |= {path: content for path in _list_files(root) if (content := _find_content(path)).is_of_sqlite}
    with _lock:
        return {path: bytes(content.synced) for path, content in files.items()}


def read_renamed(root: Path) -> dict[Path, bytes]:
    """Return the files as `read_synced` does, but for a disk that has written all changes of the directories early."""
    with _lock:
        return {path: bytes(_find_content(path).synced) for path in _list_files(root)}


def replace_files(root: Path, files: dict[Path, bytes]) -> None:
    """Give a directory the files that `read_synced` has returned, and no others."""
    for path in _list_files(root):
        if path not in files:
            path.unlink()
    for path, data in files.items():
        path.write_bytes(data)
