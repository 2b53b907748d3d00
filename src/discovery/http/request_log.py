"""Log lines about HTTP requests: failed and slow ones, and all at the level DEBUG.

Lines contain neither query strings nor bodies, which may contain secrets.
"""

import logging
from functools import partial
from typing import Final
from urllib.parse import unquote

from discovery.base.redaction import hide_secret_in_path
from discovery.tasks import runtime
from discovery.telemetry import fields
from discovery.telemetry.delays import ReportSlowRequest, RequestKind, SlowRequest
from discovery.telemetry.rate_limited_log import RateLimitedLog

from .routes import split_target

_log = logging.getLogger(__name__)

_LINES_PER_SECOND: Final = 100
"""Maximum number of requests per second that are logged at the level DEBUG. A line costs more than serving a fast request."""
_FAILURES_AT_ONCE: Final = 10
_MAX_TEXT_LENGTH: Final = 256
_PATHS_WITHOUT_SECRETS: Final = ("/v1/kv/", "/v1/health/", "/v1/session/", "/v1/status/")
"""Paths for which the text of an error is logged. For other paths it is not, because it may quote a secret from the request."""
FAILURES: Final = frozenset({403, 429, *range(500, 600)})
"""Statuses that an operator may have to act on."""


class RequestLog:
    """Log of one HTTP server. `client` is an IP address, or empty for a socket file."""

    def __init__(self, report_slow: ReportSlowRequest | None = None) -> None:
        self.is_verbose = partial(_log.isEnabledFor, logging.DEBUG)
        """Function that returns whether DEBUG logging is on. Otherwise calls of `finished` log nothing."""
        self._report_slow = report_slow
        self._failures = RateLimitedLog(_log, burst=_FAILURES_AT_ONCE)
        self._second_ends = 0.0
        self._count = 0
        """Requests in the current second."""

    def admit(self) -> bool:
        """Count a request, and return whether the limit of lines per second allows logging it with `finished`."""
        now = runtime.monotonic()
        if now >= self._second_ends:
            if self._count > _LINES_PER_SECOND:
                _log.debug("too many requests to log each", extra=fields(suppressed=self._count - _LINES_PER_SECOND))
            self._second_ends = now + 1
            self._count = 0
        self._count += 1
        return self._count <= _LINES_PER_SECOND

    def finished(self, method: str, target: str, client: str, status: int, seconds: float | None = None) -> None:
        """Log a request at the level DEBUG. `seconds` is None if no handler was called."""
        duration = {} if seconds is None else {"total_ms": round(seconds * 1000, 1)}
        _log.debug("request finished", extra=fields(**_describe(method, target, client), status=status, **duration))

    def failed(self, method: str, target: str, client: str, status: int, body: bytes) -> None:
        is_safe = split_target(target)[0].startswith(_PATHS_WITHOUT_SECRETS)
        error = {"error": body[:_MAX_TEXT_LENGTH].decode(errors="replace")} if is_safe else {}
        self._failures.warning("request failed", **_describe(method, target, client), status=status, **error)

    def slow(self, method: str, target: str, client: str, kind: RequestKind, seconds: float, server_seconds: float) -> None:
        if self._report_slow is not None:
            self._report_slow(SlowRequest(_describe(method, target, client), kind, seconds, min(seconds, server_seconds)))


def read_status(response: bytes) -> int:
    """Return the status of an encoded response."""
    return int(response[len(b"HTTP/1.1 ") : len(b"HTTP/1.1 200")])


def _describe(method: str, target: str, client: str) -> dict[str, object]:
    path = hide_secret_in_path(unquote(split_target(target)[0][:_MAX_TEXT_LENGTH]))
    return {"method": method, "path": path, "client": client}
