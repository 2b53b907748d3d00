"""Destinations of log lines: streams, rotated files and syslog. Their writes block, so only a `LogWriter` calls them."""

import errno
import io
import logging
import os
import re
import select
import socket
import sys
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final, TextIO
lazy from logging.handlers import SysLogHandler

from discovery.tasks import runtime

from .log_writer import WriteFailure

_DEFAULT_PERMISSIONS: Final = 0o640
"""Permissions of new log files, which the umask reduces."""
_SYSLOG_ADDRESS: Final = "/var/run/syslog" if sys.platform == "darwin" else "/dev/log"
_SYSLOG_SEVERITIES: Final = {logging.CRITICAL: 2, logging.ERROR: 3, logging.WARNING: 4, logging.INFO: 5, logging.DEBUG: 6}
"""Severities as Consul sends them: `notice` for INFO, `info` for DEBUG, and `debug` (7) for TRACE."""


class LogStream:
    """Output to an open stream, which its owner closes.

    It writes to the file descriptor. A thread that hangs in a buffered stream holds a lock that the interpreter needs at exit.
    """

    def __init__(self, stream: TextIO) -> None:
        self._stream = stream
        self._line_end = b""
        """Rest of a line that a full disk has cut off. Without it, the next line would be unreadable too."""

    def write(self, lines: Sequence[bytes]) -> Iterator[WriteFailure]:
        pending = [self._line_end, *lines]
        data = memoryview(b"".join(pending))
        written = 0
        self._line_end = b""
        try:
            while written < len(data):
                written += self._write_part(data[written:])
        except OSError as error:
            for index, line in enumerate(pending):
                if written <= len(line):
                    self._line_end = line[written:]
                    yield WriteFailure(error, len(lines) - index)
                    return
                written -= len(line)

    def _write_part(self, data: memoryview) -> int:
        try:
            return os.write(self._stream.fileno(), data)
        except io.UnsupportedOperation:
            # The stream has no file descriptor.
            self._stream.write(str(data, "utf-8"))
            self._stream.flush()
            return len(data)
        except BlockingIOError:
            # Another process that shares the pipe has made it non-blocking.
            select.select([], [self._stream], [])
            return 0

    def close(self) -> None:
        """Leave the stream open."""


class LogFile:
    """Output that writes log files, and rotates them by size and age.

    The newest lines are in `path`, such as `logs/agent.log`. A rotation renames that file to `logs/agent-<time>.log`, with the
    Unix time in nanoseconds, as Consul does since 1.16.2. With `always_dated`, each file has such a name from its creation.

    The default name is `consul.log`, for a path that ends in `/`. At most `max_files` older files are kept (0: all, -1: none).
    The directory must exist.
    """

    def __init__(
        self,
        path: str,
        *,
        max_bytes: int,
        max_age: float,
        max_files: int,
        permissions: int = _DEFAULT_PERMISSIONS,
        always_dated: bool = False,
    ) -> None:
        self._permissions = permissions
        self._always_dated = always_dated
        self._path = Path(f"{path}consul.log" if path.endswith("/") else path)
        stem, dot, extension = self._path.name.rpartition(".")
        self._stem, self._suffix = (f"{stem}-", f".{extension}") if dot else (f"{extension}-", ".log")
        if self._path.is_dir():
            # Without a trailing slash, the path is a prefix for files next to the directory.
            self._path = Path(f"{self._path}.log")
        self._max_bytes = max_bytes
        self._max_age = max_age
        self._max_files = max_files
        if not always_dated and (self._path.parent == Path("/dev") or (self._path.exists() and not self._path.is_file())):
            # A rotation must not rename a device or a pipe.
            self._max_bytes = 0
            self._max_age = 0
        self._last_time_ns = 0
        self._open_next()

    def _create_dated_path(self) -> Path:
        self._last_time_ns = max(runtime.time_ns(), self._last_time_ns + 1)
        return self._path.parent / f"{self._stem}{self._last_time_ns}{self._suffix}"

    def _open_next(self) -> None:
        path = self._create_dated_path() if self._always_dated else self._path
        self._file = _open_log(path, self._permissions)
        self._stream = LogStream(self._file)
        self._opened_at = runtime.time()
        self._written = os.fstat(self._file.fileno()).st_size
        self._prune(path)

    def write(self, lines: Sequence[bytes]) -> Iterator[WriteFailure]:
        """Write the lines. If rotation cannot create a new file, keep using the current one."""
        batch: list[bytes] = []
        for line in lines:
            if self._is_rotation_due():
                yield from self._append(batch)
                batch = []
                if self._is_rotation_due():
                    yield from self._rotate()
            batch.append(line)
            self._written += len(line)
        yield from self._append(batch)

    def _append(self, lines: Sequence[bytes]) -> Iterator[WriteFailure]:
        for failure in self._stream.write(lines):
            # If lost lines counted, rotations on a full disk would replace the older files with empty ones.
            self._written -= sum(map(len, lines[len(lines) - failure.lost_lines :]))
            yield failure

    def _is_rotation_due(self) -> bool:
        return 0 < self._max_bytes <= self._written or runtime.time() - self._opened_at >= self._max_age > 0

    def _rotate(self) -> Iterator[WriteFailure]:
        previous = self._file
        try:
            if not self._always_dated:
                # A tool such as logrotate may have moved the file.
                with suppress(FileNotFoundError):
                    self._path.rename(self._create_dated_path())
            self._open_next()
            previous.close()
        except OSError as error:
            yield WriteFailure(error, 0)

    def _prune(self, current: Path) -> None:
        """Delete the oldest files of this log. Other files may have similar names, and the clock may have been set back."""
        if self._max_files == 0:
            return
        own_name = re.compile(rf"{re.escape(self._stem)}[0-9]{{19}}{re.escape(self._suffix)}")
        older = sorted(path for path in self._path.parent.glob("*") if own_name.fullmatch(path.name) and path != current)
        for path in older[: max(0, len(older) - max(0, self._max_files))]:
            # The file may belong to another user. That must not stop the log.
            with suppress(OSError):
                path.unlink()

    def close(self) -> None:
        # A network file system may repeat the error of a failed write.
        with suppress(OSError):
            self._file.close()


def _open_log(path: Path, permissions: int) -> TextIO:
    return open(path, "a", encoding="utf-8", opener=lambda name, flags: os.open(name, flags, permissions))


class Syslog:
    """Output to the local syslog daemon. Unlike `SysLogHandler`, it reports its errors."""

    def __init__(self, facility: str) -> None:
        if facility.lower() not in SysLogHandler.facility_names:
            raise ValueError(f"invalid syslog_facility {facility}, expected a name such as LOCAL0 or DAEMON")
        self.name = f"syslog at {_SYSLOG_ADDRESS}"
        self._facility = SysLogHandler.facility_names[facility.lower()]
        self._connection: socket.socket | None = None

    def encode(self, line: bytes, level: int) -> bytes:
        """Return the message for a line with a `logging` level."""
        priority = self._facility * 8 + _SYSLOG_SEVERITIES.get(level, 7)
        # The rules of syslog daemons select the lines by Consul's tag.
        return b"<%d>consul[%d]: %b\0" % (priority, os.getpid(), line.removesuffix(b"\n"))

    def write(self, lines: Sequence[bytes]) -> Iterator[WriteFailure]:
        for message in lines:
            try:
                self._send(message)
            except OSError as error:
                self.close()
                yield WriteFailure(error, 1)

    def _send(self, message: bytes) -> None:
        if self._connection is not None:
            # If the daemon has restarted, a new connection reaches it.
            with suppress(OSError):
                self._connection.sendall(message)
                return
        try:
            self._connect(socket.SOCK_DGRAM).sendall(message)
        except OSError as error:
            if error.errno != errno.EPROTOTYPE:
                raise
            self._connect(socket.SOCK_STREAM).sendall(message)

    def _connect(self, kind: socket.SocketKind) -> socket.socket:
        self.close()
        self._connection = socket.socket(socket.AF_UNIX, kind)
        self._connection.connect(_SYSLOG_ADDRESS)
        return self._connection

    def close(self) -> None:
        if self._connection is not None:
            self._connection.close()
            self._connection = None
