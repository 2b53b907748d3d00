"""Logging in Consul's format: `2026-11-23T14:27:43.513Z [INFO]  agent.server.raft: election won: tally=2`.

Pass values as fields: `log.info("election won", extra=fields(tally=2))`. JSON logs contain them as separate keys. Any number
of subscribers (`agent/monitor`) can read the log, each at its own level and with a bounded queue. Logging never waits
for an output, see `log_writer.py`.

Source: Consul documentation (logging options, `agent/monitor`).
"""

import asyncio
import io
import json
import logging
import math
import os
import re
import sys
import time
import weakref
from collections import deque
from collections.abc import AsyncGenerator, Callable, Mapping
from functools import lru_cache, partial
from typing import Final, TextIO

import msgspec

from discovery.tasks import runtime

from .log_outputs import LogFile, LogStream, Syslog
from .log_writer import LogOutput, LogWriter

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
_MONITOR_QUEUE: Final = 512
"""Maximum number of lines that are buffered for a slow reader of the log. Beyond it, the oldest lines are dropped."""
_BARE: Final = re.compile(r"[^\s\"=]*\Z")
_LOGGER_PREFIXES: Final = {
    "features.": "",
    "transport.grpc.": "grpc.",
    "transport.listeners.": "listeners.",
    "client.": "daemon.client.",
    "replication.": "server.replication.",
}
"""Packages that log under another name. Operators filter by subsystem, so a subsystem must not change when a module moves."""
_AGENT_PACKAGES: Final = frozenset({"local", "daemon", "telemetry"})
_WARNING_PAUSE_SECONDS: Final = 3600.0
"""Time between two warnings about an output that fails."""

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

    `redact` removes secrets from each value before it is encoded, because in the finished line it could corrupt JSON escapes.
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

    def format_message(self, message: str, level: int) -> str:
        """Return the line for a text that does not come from a logger."""
        return self.format(logging.LogRecord(__name__, level, "", 0, message, None, None))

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


class _LineStream(io.TextIOBase):
    """Replacement for the standard output or standard error `stream`, which passes each complete line to `write_line`."""

    def __init__(self, stream: TextIO, write_line: Callable[[str], None]) -> None:
        self._stream = stream
        self._write_line = write_line
        self._incomplete_line = ""

    def write(self, text: str) -> int:
        *lines, self._incomplete_line = (self._incomplete_line + text).split("\n")
        for line in lines:
            self._write_line(line)
        return len(text)

    def fileno(self) -> int:
        return self._stream.fileno()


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
        self.redact = redact
        self._own_level = parse_level(options.level)
        self._sublevels = _parse_sublevels(options.sublevels)
        self._subscribers: weakref.WeakSet[_Subscriber] = weakref.WeakSet()
        self._warned_at: dict[str, float] = {}
        self._root = logging.getLogger()
        self._previous_level = self._root.level
        syslog = Syslog(options.syslog_facility) if options.syslog_facility else None
        file = _open_file(options) if options.file else None
        # This registers the handler to be flushed at exit, so it follows everything that can fail.
        super().__init__(0)
        self.setFormatter(self._create_formatter(as_json=options.json))
        self._is_closed = False
        self._writers: list[LogWriter] = []
        self._stream_writers: list[LogWriter] = []
        """Writers behind `sys.stdout` and `sys.stderr`. They stay open, because the interpreter prints until it exits."""
        self._stdout = self._start_writer("standard output", LogStream(stream or sys.stdout))
        self._file = self._start_writer(f"log_file {options.file}", file) if file else None
        self._syslog = (syslog, self._start_writer(syslog.name, syslog)) if syslog else None
        self._root.addHandler(self)
        self._apply_levels()

    def _start_writer(self, name: str, output: LogOutput) -> LogWriter:
        self._writers.append(LogWriter(name, output, self._warn_of_failure, _report_loss))
        return self._writers[-1]

    def capture_standard_streams(self) -> None:
        """Replace `sys.stdout` and `sys.stderr` until the process exits, so that prints, warnings and tracebacks never block."""
        # Two threads that write to the same pipe would mix their lines.
        is_shared = _is_same_file(sys.stdout, sys.stderr)
        stderr = self._stdout if is_shared else self._start_writer("standard error", LogStream(sys.stderr))
        self._stream_writers = [self._stdout, stderr]
        sys.stdout = _LineStream(sys.stdout, partial(self._print, self._stdout, logging.INFO))
        sys.stderr = _LineStream(sys.stderr, partial(self._print, stderr, logging.ERROR))

    def _print(self, writer: LogWriter, level: int, line: str) -> None:
        if sys.is_finalizing():
            # The interpreter has stopped the writer's thread, which may hold its lock.
            return
        if not isinstance(self.formatter, JsonFormatter):
            writer.write(_encode(line))
        elif message := line.removeprefix("==>").strip():
            writer.write(_encode(self.formatter.format_message(message, level)))
        if self._is_closed:
            # The process is exiting, and no later flush may follow.
            writer.flush(runtime.monotonic())

    def count_dropped_lines(self) -> int:
        """Return the number of lines that were dropped or could not be written, summed over all outputs."""
        return sum(writer.dropped_lines for writer in self._writers)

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
        name = f"{_translate_name(logger)}."
        return next((level for prefix, level in self._sublevels.items() if name.startswith(prefix)), self._own_level)

    def handle(self, record: logging.LogRecord) -> bool:
        """Emit a record without the handler's lock, which could deadlock with a finalizer that logs in a writer's thread."""
        is_accepted = bool(self.filter(record))
        if is_accepted:
            self.emit(record)
        return is_accepted

    def emit(self, record: logging.LogRecord) -> None:
        if record.levelno >= self._find_level(record.name):
            try:
                self._write(_encode(self.format(record)), record.levelno)
            except Exception as error:
                self._warn_of_failure("all", error)
        for subscriber in list(self._subscribers):
            subscriber.offer(record)

    def _write(self, line: bytes, level: int) -> None:
        self._stdout.write(line)
        if self._file is not None:
            self._file.write(line)
        if self._syslog is not None:
            syslog, writer = self._syslog
            writer.write(syslog.encode(line, level))

    def _warn_of_failure(self, output: str, error: Exception) -> None:
        """Log a warning about a failed output to the other outputs. The code that wrote the line must never see the failure."""
        now = runtime.monotonic()
        if output not in self._warned_at or now - self._warned_at[output] >= _WARNING_PAUSE_SECONDS:
            self._warned_at[output] = now
            _log.warning("log output fails and may lose lines, will keep trying", extra=fields(output=output, error=error))

    async def lines(self, level: str, *, as_json: bool) -> AsyncGenerator[str]:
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

    def flush(self) -> None:
        """Block until the queued lines are written, with the time limits of `LogWriter.flush`."""
        started_at = runtime.monotonic()
        for writer in self._writers:
            writer.flush(started_at)

    def close(self) -> None:
        """Write the queued lines, report the dropped ones, and remove the handler. A stalled output delays this by 2 s."""
        if self._is_closed:
            return
        self.flush()
        for writer in self._writers:
            writer.report_dropped_lines()
        self.flush()
        self._is_closed = True
        self._root.removeHandler(self)
        self._root.setLevel(self._previous_level)
        for writer in self._writers:
            if writer not in self._stream_writers:
                writer.close()
        super().close()


def _parse_sublevels(sublevels: Mapping[str, str]) -> dict[str, int]:
    """Return the levels by the prefix of logger names, children before their parents."""
    return {f"{name}.": parse_level(sublevels[name]) for name in sorted(sublevels, key=len, reverse=True)}


def _open_file(options: LogOptions) -> LogFile:
    return LogFile(
        options.file, max_bytes=options.rotate_bytes, max_age=options.rotate_seconds, max_files=options.rotate_max_files
    )


def _is_same_file(first: TextIO | None, second: TextIO | None) -> bool:
    """Return whether two standard streams have the same destination. A stream is None if the process started without it."""
    try:
        return first is not None and second is not None and os.path.sameopenfile(first.fileno(), second.fileno())
    except OSError:
        return False


def _encode(line: str) -> bytes:
    return f"{line}\n".encode(errors="backslashreplace")


def _report_loss(output: str, count: int) -> None:
    _log.error("log lines were dropped", extra=fields(output=output, lines=count))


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
def _translate_name(logger: str) -> str:
    """Return a logger's name with `_LOGGER_PREFIXES` applied. The keys of `LogOptions.sublevels` have this form."""
    name = f"{logger}."
    for prefix, replacement in _LOGGER_PREFIXES.items():
        if name.startswith(f"discovery.{prefix}"):
            return name.replace(prefix, replacement, 1).removesuffix(".")
    return logger


@lru_cache(maxsize=512)
def _subsystem(name: str) -> str:
    """Return the name of the subsystem: `agent.http` for `discovery.http.errors`. Other names are unchanged."""
    parts = _translate_name(name).split(".")
    if parts[0] != "discovery":
        return name
    return "agent" if len(parts) == 1 or parts[1] in _AGENT_PACKAGES else f"agent.{parts[1]}"
