"""Files of the audit log."""

import logging
from collections.abc import Callable, Sequence
from pathlib import Path

from discovery.config.audit import AuditSink
from discovery.tasks import runtime
from discovery.telemetry.logs import LogFile
from discovery.telemetry.rate_limited_log import RateLimitedLog

_log = RateLimitedLog(logging.getLogger(__name__))


def open_audit_files(sinks: Sequence[AuditSink]) -> tuple[Callable[[str], None], Callable[[], None]]:
    """Create the files. Return a function that writes a line to all of them, and one that closes them. Raises `OSError`."""
    files: list[LogFile] = []
    for sink in sinks:
        Path(sink.path).parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        files.append(
            LogFile(
                sink.path,
                max_bytes=sink.rotate_bytes,
                max_age=sink.rotate_duration.seconds,
                max_files=sink.rotate_max_files,
                permissions=int(sink.mode, 8),
                always_dated=True,
            )
        )

    def write(line: str) -> None:
        for file in files:
            try:
                file.write_line(line, runtime.time())
            except OSError as error:
                _log.error("audit event lost, the file cannot be written", error=error)

    def close() -> None:
        for file in files:
            file.close()

    return write, close
