"""Destinations of the audit log. The keys are those of Consul Enterprise (`audit.sink`)."""

import re
from pathlib import Path
from typing import Final

import msgspec

from discovery.syntax.duration import Duration, InvalidDuration, decode_duration
from discovery.syntax.field_names import match_fields

from .options import Options

_DEFAULT_PATH: Final = "audit/audit.json"
_DAY: Final = Duration.from_seconds(86400)
_FIXED: Final = {"type": "file", "format": "json", "delivery_guarantee": "best-effort"}
"""Keys of an audit sink for which only one value is supported, with that value."""
_MODE: Final = re.compile(r"0?[0-7]{3}")


class AuditSink(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Settings for one series of audit log files.

    Each file's name contains the time at which it was begun. If `rotate_max_files` is 0, no old file is deleted.
    """

    path: str = ""
    type: str = "file"
    format: str = "json"
    delivery_guarantee: str = "best-effort"
    mode: str = "0600"
    rotate_bytes: int = 0
    rotate_duration: Duration = _DAY
    rotate_max_files: int = 0


def read_audit_sinks(options: Options) -> list[AuditSink]:
    """Return the destinations of the audit log, or an empty list if it is disabled. Raises `ValueError` for an invalid one."""
    if not options.audit.enabled:
        return []
    default = {"audit": {"path": str(Path(options.data_dir) / _DEFAULT_PATH)}}
    return [_read_sink(name, sink) for name, sink in (options.audit.sink or default).items()]


def _read_sink(name: str, values: object) -> AuditSink:
    try:
        sink = msgspec.convert(match_fields(values, AuditSink), AuditSink, dec_hook=decode_duration, strict=False)
    except (msgspec.ValidationError, InvalidDuration) as error:
        raise ValueError(f'audit.sink "{name}": {error}') from None
    for key, expected in _FIXED.items():
        if getattr(sink, key) != expected:
            raise ValueError(f'audit.sink "{name}": {key} cannot be {getattr(sink, key)!r}, only "{expected}" is available')
    if not sink.path:
        raise ValueError(f'audit.sink "{name}": path is missing')
    if not _MODE.fullmatch(sink.mode):
        raise ValueError(f'audit.sink "{name}": mode cannot be {sink.mode!r}, expected an octal number such as "0600"')
    return sink
