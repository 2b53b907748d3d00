"""Logging in Consul's format: `2026-11-23T14:27:43.513Z [INFO]  agent.server.raft: election won: tally=2`.

Pass values as fields: `log.info("election won", extra=fields(tally=2))`. JSON logs contain them as separate keys. Any number
of subscribers (`agent/monitor`) can read the log, each at its own level and with a bounded queue.

Source: Consul documentation (logging options, `agent/monitor`).
"""

import asyncio
import errno
import io
import json
import logging
import math
import os
import re
import socket
import sys
import time
import weakref
from collections import deque
from collections.abc import AsyncGenerator, Callable, Mapping
from contextlib import suppress
from functools import lru_cache
from pathlib import Path
from typing import Final, TextIO

import msgspec

from discovery.tasks import runtime

TRACE: Final = 5
_LEVELS: Final = {
    "TRACE": TRACE,
    "DEBUG": logging.DEBUG,
    "INFO": logging.INFO,
    "WARN": logging.WARNING,
    "WARNING": logging.WARNING,
    "ERR": logging.ERROR,
    "ERROR": logging.ERROR,
}
_DEFAULT_PERMISSIONS: Final = 0o640
"""Permissions of new log files, which the umask reduces."""
_MONITOR_QUEUE: Final = 512
"""Maximum number of lines that are buffered for a slow reader of the log. Beyond it, the oldest lines are dropped."""
_BARE: Final = re.compile(r"[^\s\"=]*\Z")
_FOLDER: Final = re.compile(r"^discovery\.(?:features\.|transport\.(?=(?:grpc|listeners)\b))")
"""Pattern of the package names, such as `features`, that are left out when a logger's name becomes a subsystem's name."""
_AGENT_PACKAGES: Final = frozenset({"local", "daemon", "telemetry"})
_WARNING_PAUSE_SECONDS: Final = 3600.0
"""Time between two warnings about an output that fails."""
_SYSLOG_ADDRESS: Final = "/var/run/syslog" if sys.platform == "darwin" else "/dev/log"
_SYSLOG_SEVERITIES: Final = {logging.CRITICAL: 2, logging.ERROR: 3, logging.WARNING: 4, logging.INFO: 5, logging.DEBUG: 6}
"""Severities as Consul sends them: `notice` for INFO, `info` for DEBUG, and `debug` (7) for TRACE."""
_SYSLOG_TIMEOUT_SECONDS: Final = 0.05
"""Maximum time for which a line waits for a busy syslog daemon. If the previous line has failed, the next does not wait."""

_SILENT_ERRORS: Final = ((TimeoutError, "timeout"), (ConnectionError, "connection closed"), (EOFError, "connection closed"))
_REASON_FIELDS: Final = ("error", "reason")

_log = logging.getLogger(__name__)

logging.addLevelName(TRACE, "TRACE")


class LogOptions(msgspec.Struct, frozen=True, kw_only=True):
    """Options of the log. `file`: path of the log file, see `LogFile`. Empty texts disable the file and syslog."""

    level: str = "INFO"
    sublevels: dict[str, str] = {}
    """Levels that replace `level` for single loggers and their children, by the name of the logger."""
    json: bool = False
    file: str = ""
    rotate_bytes: int = 0
    rotate_seconds: float = 86400.0
    rotate_max_files: int = 0
    syslog_facility: str = ""


def fields(**values: object) -> dict[str, object]:
    """Return the argument `extra` of a logging call that adds `values` to the line."""
    return {"fields": values}


def describe_error(error: BaseException) -> str:
    """Return the text of an exception, which is never empty. Timeouts and closed connections often have none of their own."""
    return str(error) or next((text for kind, text in _SILENT_ERRORS if isinstance(error, kind)), type(error).__name__)


def parse_level(text: str) -> int:
    """Return the `logging` level of a Consul level name, in any letter case. Raises `ValueError` with Consul's text."""
    level = _LEVELS.get(text.upper())
    if level is None:
        raise ValueError(f"Invalid log level: {text}. Valid log levels are: [TRACE DEBUG INFO WARN ERR ERROR]")
    return level


class TextFormatter(logging.Formatter):
    """Formatter for lines like `time [LEVEL] agent.subsystem: event: key=value`."""

    def format(self, record: logging.LogRecord) -> str:
        level = f"[{_level_name(record.levelno).upper()}]"
        line = f"{_stamp(record.created, 3)} {level:<7} {_subsystem(record.name)}: {_escape(record.getMessage())}"
        values = _fields_of(record)
        if values:
            line += ": " + " ".join(f"{key}={_quoted(value)}" for key, value in values.items())
        if record.exc_info:
            # Indented, so that the text of an exception cannot look like a log line.
            line += "".join(f"\n  {_escape(text)}" for text in self.formatException(record.exc_info).split("\n"))
        return line


class JsonFormatter(logging.Formatter):
    """Formatter for one JSON object per line.

    `redact` removes secrets from each value before it is encoded, because in the finished line it could damage JSON escapes.
    """

    def __init__(self, redact: Callable[[str], str] = str) -> None:
        super().__init__()
        self._redact = redact

    def format(self, record: logging.LogRecord) -> str:
        line: dict[str, object] = {
            "@level": _level_name(record.levelno),
            "@message": self._redact(record.getMessage()),
            "@module": _subsystem(record.name),
            "@timestamp": _stamp(record.created, 6),
            **{key: self._convert_field(key, value) for key, value in _fields_of(record).items()},
        }
        if record.exc_info:
            line["stacktrace"] = self._redact(self.formatException(record.exc_info))
        return json.dumps(line, default=str)

    def _convert_field(self, key: str, value: object) -> object:
        # The name of a field can show that its value is a secret.
        text = f"{key}={json.dumps(value, default=str) if isinstance(value, list | tuple | dict) else value}"
        if (redacted := self._redact(text)) != text:
            return redacted.partition("=")[2]
        # JSON has no infinite numbers.
        return str(value) if isinstance(value, float) and not math.isfinite(value) else value


class _RedactingFormatter(TextFormatter):
    """Formatter that removes secrets from each line, including tracebacks."""

    def __init__(self, redact: Callable[[str], str]) -> None:
        super().__init__()
        self._redact = redact

    def format(self, record: logging.LogRecord) -> str:
        return self._redact(super().format(record))


class JsonLines(io.TextIOBase):
    """Replacement for standard output or standard error, which writes each line of text to `stream` as a JSON log line."""

    def __init__(self, stream: TextIO, level: int, redact: Callable[[str], str]) -> None:
        self._stream = stream
        self._level = level
        self._formatter = JsonFormatter(redact)
        self._incomplete_line = ""

    def write(self, text: str) -> int:
        *lines, self._incomplete_line = (self._incomplete_line + text).split("\n")
        for line in lines:
            if message := line.removeprefix("==>").strip():
                record = logging.LogRecord(__name__, self._level, "", 0, message, None, None)
                self._stream.write(self._formatter.format(record) + "\n")
                self._stream.flush()
        return len(text)

    def fileno(self) -> int:
        return self._stream.fileno()


class LogFile(logging.Handler):
    """Handler that writes log files, and rotates them by size and age.

    The newest lines are in `path`, such as `logs/agent.log`. A rotation renames that file to `logs/agent-<time>.log`, with the
    Unix time in nanoseconds, as Consul does since 1.16.2. With `always_dated`, each file has such a name from its creation.

    The default name is `consul.log`, for a path that ends in `/`. At most `max_files` older files are kept (0: all, -1: none).
    The folder must exist.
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
        super().__init__()
        self._permissions, self._always_dated = permissions, always_dated
        self._path = Path(f"{path}consul.log" if path.endswith("/") else path)
        stem, dot, extension = self._path.name.rpartition(".")
        self._stem, self._suffix = (f"{stem}-", f".{extension}") if dot else (f"{extension}-", ".log")
        if self._path.is_dir():
            # Release 0.4.0 took such a path as the prefix of files beside the folder, so it must not stop the start.
            self._path = Path(f"{self._path}.log")
        self._max_bytes, self._max_age, self._max_files = max_bytes, max_age, max_files
        if not always_dated and (self._path.parent == Path("/dev") or (self._path.exists() and not self._path.is_file())):
            # A rotation must not rename a device or a pipe.
            self._max_bytes, self._max_age = 0, 0
        self._last_time_ns = 0
        self._open_next()

    def _create_dated_path(self) -> Path:
        self._last_time_ns = max(runtime.time_ns(), self._last_time_ns + 1)
        return self._path.parent / f"{self._stem}{self._last_time_ns}{self._suffix}"

    def _open_next(self) -> None:
        path = self._create_dated_path() if self._always_dated else self._path
        self._file = _open_log(path, self._permissions)
        self._opened_at = runtime.time()
        self._written = os.fstat(self._file.fileno()).st_size
        self._prune(path)

    def emit(self, record: logging.LogRecord) -> None:
        self.write_line(self.format(record), runtime.time())

    def write_line(self, text: str, now: float) -> None:
        """Write a line at the Unix time `now`.

        Raises `OSError`. If rotation cannot create a new file, keep using the current one.
        """
        line = text + "\n"
        try:
            if 0 < self._max_bytes <= self._written or now - self._opened_at >= self._max_age > 0:
                previous = self._file
                if not self._always_dated:
                    # A program such as logrotate may have moved the file.
                    with suppress(FileNotFoundError):
                        self._path.rename(self._create_dated_path())
                self._open_next()
                previous.close()
        finally:
            self._file.write(line)
            self._file.flush()
            self._written += len(line.encode())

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
        # Closing repeats a failed write.
        with suppress(OSError):
            self._file.close()
        super().close()


class _Stream(logging.Handler):
    """Output to a stream. Unlike `logging.StreamHandler`, it raises its errors."""

    def __init__(self, stream: TextIO) -> None:
        super().__init__()
        self._stream = stream

    def emit(self, record: logging.LogRecord) -> None:
        self._stream.write(self.format(record) + "\n")
        self._stream.flush()


class _Syslog(logging.Handler):
    """Output to the local syslog daemon. Unlike `SysLogHandler`, it raises its errors and does not wait for a stuck daemon."""

    def __init__(self, facility: str) -> None:
        from logging.handlers import SysLogHandler

        super().__init__()
        if facility.lower() not in SysLogHandler.facility_names:
            raise ValueError(f"invalid syslog_facility {facility}, expected a name such as LOCAL0 or DAEMON")
        self._facility = SysLogHandler.facility_names[facility.lower()]
        self._timeout = _SYSLOG_TIMEOUT_SECONDS

    def emit(self, record: logging.LogRecord) -> None:
        priority = self._facility * 8 + _SYSLOG_SEVERITIES.get(record.levelno, 7)
        # The rules of syslog daemons select the lines by Consul's tag.
        message = f"<{priority}>consul[{os.getpid()}]: {self.format(record)}\0".encode()
        timeout, self._timeout = self._timeout, 0.0
        try:
            _send_to_syslog(socket.SOCK_DGRAM, message, timeout)
        except OSError as error:
            if error.errno != errno.EPROTOTYPE:
                raise
            _send_to_syslog(socket.SOCK_STREAM, message, timeout)
        self._timeout = _SYSLOG_TIMEOUT_SECONDS


def _send_to_syslog(kind: socket.SocketKind, message: bytes, timeout: float) -> None:
    """Send one message to syslog. Each message uses a new socket, so that it also reaches a daemon that has restarted."""
    with socket.socket(socket.AF_UNIX, kind) as connection:
        connection.settimeout(timeout)
        connection.connect(_SYSLOG_ADDRESS)
        connection.sendall(message)


def _open_log(path: Path, permissions: int) -> TextIO:
    return open(path, "a", encoding="utf-8", opener=lambda name, flags: os.open(name, flags, permissions))


class _Subscriber:
    """Reader of the log. Lines may arrive from any thread."""

    def __init__(self, level: int, formatter: logging.Formatter, loop: asyncio.AbstractEventLoop) -> None:
        self.level = level
        self._formatter = formatter
        self._loop = loop
        self._lines: deque[str] = deque(maxlen=_MONITOR_QUEUE)
        self._arrived = asyncio.Event()

    def offer(self, record: logging.LogRecord) -> None:
        if record.levelno >= self.level and not self._loop.is_closed():
            self._loop.call_soon_threadsafe(self._append, self._formatter.format(record))

    def _append(self, line: str) -> None:
        self._lines.append(line)
        self._arrived.set()

    async def next(self) -> str:
        while not self._lines:
            self._arrived.clear()
            await self._arrived.wait()
        return self._lines.popleft()


class Logs(logging.Handler):
    """Log handler of the whole process, with its outputs and subscribers. Only one may exist at a time; `close` removes it.

    `redact` removes secrets from each line. It can be replaced at any time.
    """

    def __init__(self, options: LogOptions, stream: TextIO | None = None, redact: Callable[[str], str] = str) -> None:
        """Raise `ValueError` for an unknown level, and `OSError` if the log file cannot be opened."""
        super().__init__(0)
        self.redact = redact
        self._own_level = parse_level(options.level)
        self._sublevels = _parse_sublevels(options.sublevels)
        self._subscribers: weakref.WeakSet[_Subscriber] = weakref.WeakSet()
        self._warned_at: dict[str, float] = {}
        self._root = logging.getLogger()
        self._previous_level = self._root.level
        formatter = self._create_formatter(as_json=options.json)
        self._outputs = _outputs(options, stream or sys.stdout)
        for output in self._outputs.values():
            output.setFormatter(formatter)
        self._root.addHandler(self)
        self._apply_levels()

    def _create_formatter(self, *, as_json: bool) -> logging.Formatter:
        def redact(text: str) -> str:
            return self.redact(text)

        return JsonFormatter(redact) if as_json else _RedactingFormatter(redact)

    def set_level(self, level: str) -> None:
        """Change the level of the outputs. Raises `ValueError` for an unknown level."""
        self._own_level = parse_level(level)
        self._apply_levels()

    def set_sublevels(self, sublevels: Mapping[str, str]) -> None:
        """Replace `LogOptions.sublevels`. Raises `ValueError` for an unknown level."""
        self._sublevels = _parse_sublevels(sublevels)
        self._apply_levels()

    def _find_level(self, logger: str) -> int:
        name = f"{_shorten(logger)}."
        return next((level for prefix, level in self._sublevels.items() if name.startswith(prefix)), self._own_level)

    def emit(self, record: logging.LogRecord) -> None:
        if record.levelno >= self._find_level(record.name):
            for name, output in self._outputs.items():
                try:
                    output.handle(record)
                except Exception as error:
                    self._warn_of_failure(name, error)
        for subscriber in list(self._subscribers):
            subscriber.offer(record)

    def _warn_of_failure(self, output: str, error: Exception) -> None:
        """Log a warning about a failed output to the other outputs. The code that wrote the line must never see the failure."""
        now = runtime.monotonic()
        if output not in self._warned_at or now - self._warned_at[output] >= _WARNING_PAUSE_SECONDS:
            self._warned_at[output] = now
            _log.warning("log output fails and may lose lines, will keep trying", extra=fields(output=output, error=error))

    async def lines(self, level: str, *, as_json: bool) -> AsyncGenerator[str, None]:
        """Yield new lines at `level` or above until the generator is closed. A slow reader loses the oldest lines."""
        subscriber = _Subscriber(parse_level(level), self._create_formatter(as_json=as_json), asyncio.get_running_loop())
        self._subscribers.add(subscriber)
        self._apply_levels()
        try:
            while True:
                yield await subscriber.next()
        finally:
            self._subscribers.discard(subscriber)
            self._apply_levels()

    def _apply_levels(self) -> None:
        self._root.setLevel(
            min([self._own_level, *self._sublevels.values(), *(subscriber.level for subscriber in self._subscribers)])
        )

    def close(self) -> None:
        self._root.removeHandler(self)
        self._root.setLevel(self._previous_level)
        for output in self._outputs.values():
            output.close()
        super().close()


def _parse_sublevels(sublevels: Mapping[str, str]) -> dict[str, int]:
    """Return the levels by the prefix of logger names, children before their parents."""
    return {f"{name}.": parse_level(sublevels[name]) for name in sorted(sublevels, key=len, reverse=True)}


def _outputs(options: LogOptions, stream: TextIO) -> dict[str, logging.Handler]:
    """Create the outputs of the log, and return them by the names that warnings use for them."""
    outputs: dict[str, logging.Handler] = {"standard output": _Stream(stream)}
    if options.syslog_facility:
        outputs[f"syslog at {_SYSLOG_ADDRESS}"] = _Syslog(options.syslog_facility)
    if options.file:
        outputs[f"log_file {options.file}"] = LogFile(
            options.file, max_bytes=options.rotate_bytes, max_age=options.rotate_seconds, max_files=options.rotate_max_files
        )
    return outputs


def _fields_of(record: logging.LogRecord) -> Mapping[str, object]:
    values: Mapping[str, object] = getattr(record, "fields", {})
    return {key: _fill_empty_reason(key, value) for key, value in values.items()}


def _fill_empty_reason(key: str, value: object) -> object:
    if isinstance(value, BaseException):
        return describe_error(value)
    return "none given" if key in _REASON_FIELDS and value in ("", None) else value


def _quoted(value: object) -> str:
    text = str(value)
    return text if _BARE.match(text) and text.isprintable() else f'"{_escape(text)}"'


def _escape(text: str) -> str:
    """Escape control characters, so that text from other hosts can neither forge a line nor control a terminal."""
    if text.isprintable():
        return text
    return "".join(
        character if character.isprintable() else character.encode("unicode_escape").decode("ascii") for character in text
    )


def _stamp(created: float, digits: int) -> str:
    whole = int(created)
    fraction = int((created - whole) * 10**digits)
    return f"{_second(whole)}.{fraction:0{digits}}Z"


@lru_cache(maxsize=4)
def _second(second: int) -> str:
    return time.strftime("%Y-%m-%dT%H:%M:%S", time.gmtime(second))


def _level_name(level: int) -> str:
    if level >= logging.ERROR:
        return "error"
    if level >= logging.WARNING:
        return "warn"
    if level >= logging.INFO:
        return "info"
    return "debug" if level >= logging.DEBUG else "trace"


@lru_cache(maxsize=512)
def _shorten(logger: str) -> str:
    """Return a logger's name without the package names that `_FOLDER` matches, such as `features`.

    The keys of `LogOptions.sublevels` have this short form.
    """
    return _FOLDER.sub("discovery.", logger)


@lru_cache(maxsize=512)
def _subsystem(name: str) -> str:
    """Return the name of the subsystem: `agent.http` for `discovery.http.errors`. Other names are unchanged."""
    parts = _shorten(name).split(".")
    if parts[0] != "discovery":
        return name
    return "agent" if len(parts) == 1 or parts[1] in _AGENT_PACKAGES else f"agent.{parts[1]}"
