"""Content of files as of their last sync, which is all that a power failure leaves of them.

This module does not know how the agents use their files. It follows the calls themselves: `os.fsync`, and the writes and syncs
of SQLite, through a copy of SQLite's own file system layer (https://www.sqlite.org/vfs.html). So a missing sync loses data,
whatever its cause.

Names are not followed: the creation, renaming and removal of a file count as durable at once.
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
            found = path.stat()
            # A new file may have the inode of a deleted one.
            if found.st_ino not in _by_inode or not found.st_size:
                _by_inode.setdefault(found.st_ino, _Content(b"")).changes.append((0, None))
            _by_handle[handle] = _by_inode[found.st_ino]
            methods = c_void_p.from_address(handle)
            methods.value = ctypes.addressof(_wrap_methods(methods.value))
        return status

    system = _FileSystem.from_buffer_copy(real)
    system.name, system.open = b"followed", _Open(open_file)
    return library, system


def _fsync(descriptor: int) -> None:
    _FSYNC(descriptor)
    if stat.S_ISREG(os.fstat(descriptor).st_mode):
        _mark_file(Path(f"/proc/self/fd/{descriptor}"))


def _mark_file(path: Path) -> None:
    content = _by_inode.setdefault(path.stat().st_ino, _Content(b""))
    with _lock:
        content.synced, content.changes = bytearray(path.read_bytes()), []


def _list_files(folder: Path) -> list[Path]:
    return sorted(path for path in folder.rglob("*") if path.is_file())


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


def mark_as_synced(folder: Path) -> None:
    """Count the content of the files in a folder as durable, because the test has written them. No agent may have them open."""
    if os.fsync is _fsync:
        for path in _list_files(folder):
            _mark_file(path)


def read_synced(folder: Path) -> dict[Path, bytes]:
    """Return the content that each file in a folder would have after a power failure at this moment."""
    inodes = {path: path.stat().st_ino for path in _list_files(folder)}
    with _lock:
        return {path: bytes(_by_inode[inode].synced) if inode in _by_inode else b"" for path, inode in inodes.items()}
