"""Monitoring of the certificate files: renewed ones are used without a restart, and the log warns before they expire."""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterable, Mapping
from pathlib import Path
from typing import Final

import msgspec

from discovery.config.sources.read import read_file_versions
from discovery.config.sources.tree import ConfigError
from discovery.daemon.certificates import Certificates
from discovery.model.certificate_roles import is_ca
from discovery.syntax.pem import extract_blocks, load_certificates
from discovery.tasks import CONFIG_THREADS, keep_running, runtime, start_task
from discovery.tasks.ticks import sleep_until_tick
from discovery.telemetry import Gauge, Metrics, fields

_log = logging.getLogger(__name__)

_REPORT_SECONDS: Final = 24 * 3600.0
_DAY_SECONDS: Final = 24 * 3600.0
WARNING_DAYS: Final = 30.0
_WARNING_SHARE: Final = 0.25
"""Fraction of a certificate's lifetime that is left when the warnings begin. They begin at most `WARNING_DAYS` before the end."""
_ISSUED: Final = "auto_encrypt"
"""Text that stands in for the file name of certificates from `auto_encrypt`, which have no file."""
_ISSUED_WARNING_SHARE: Final = 0.1
"""Fraction of its lifetime that a certificate from `auto_encrypt` has left when the warnings begin.

Normally, the agent has renewed the certificate before then.
"""

_RENEW_ISSUED: Final = "see the warnings about its renewal in this log; replace a root with PUT /v1/connect/ca/configuration"
_RENEW: Final = 'renew it with "discovery tls cert renew", the agent picks up the new one automatically'
_REPLACE: Final = "rotate the CA as docs/operations/rotate-credentials.md describes, which takes several steps"


class Expiry(msgspec.Struct, frozen=True):
    """Validity of one certificate. `not_before` and `not_after` are Unix times in seconds."""

    file: str
    subject: str
    not_before: float
    not_after: float
    is_ca: bool

    def days_left(self) -> float:
        """Return the days until the certificate expires. Negative if it has expired."""
        return (self.not_after - runtime.time()) / _DAY_SECONDS

    def is_due(self) -> bool:
        """Return whether it is time to renew the certificate."""
        validity_days = (self.not_after - self.not_before) / _DAY_SECONDS
        share = _ISSUED_WARNING_SHARE if self.file == _ISSUED else _WARNING_SHARE
        return self.days_left() < min(WARNING_DAYS, validity_days * share)

    def suggest_action(self) -> str:
        """Return what the operator must do when the certificate is due."""
        if self.file == _ISSUED:
            return _RENEW_ISSUED
        return _REPLACE if self.is_ca else _RENEW

    def find_due_action(self) -> str:
        """Return what the operator must do now, or an empty text."""
        return self.suggest_action() if self.is_due() else ""

    def log(self) -> None:
        """Log how many days the certificate has left, and what to do if it is due."""
        values = {"file": self.file, "subject": self.subject, "days_left": int(self.days_left())}
        if not self.is_due():
            _log.info("certificate is valid", extra=fields(**values))
            return
        values["action"] = self.suggest_action()
        if self.days_left() > 0:
            _log.warning("certificate expires soon", extra=fields(**values))
        else:
            _log.error("certificate has expired, other agents reject it", extra=fields(**values))


class CertificateMonitor:
    """Task that watches the certificate files for changes and expiry. It runs only while the agent uses such files.

    The callback `reload` reads all files again and applies them. If they are unusable, it raises `ConfigError` and changes
    nothing.
    """

    def __init__(self, certificates: Certificates, reload: Callable[[], Awaitable[None]], metrics: Metrics) -> None:
        self._certificates = certificates
        self._reload = reload
        self._days_left = metrics.certificate_days_left
        self._actions = metrics.certificate_actions
        self._rpc_expiry: Expiry | None = None
        metrics.certificate_expiry.read = lambda: self._rpc_expiry.days_left() * _DAY_SECONDS if self._rpc_expiry else None
        self._task: asyncio.Task[None] | None = None

    def start(self) -> None:
        """Start the task if it is not running and there are files. Call this again after a reload."""
        if self._certificates.files and (self._task is None or self._task.done()):
            self._task = start_task(keep_running(self._run))

    async def stop(self) -> None:
        if self._task is not None:
            self._task.cancel()
            await asyncio.gather(self._task, return_exceptions=True)

    async def _run(self) -> None:
        reported: object = None
        next_report = 0.0
        previous = self._certificates.files
        unusable: Mapping[str, object] = {}
        while files := self._certificates.files:
            current = files, self._certificates.without_files
            if current != reported or runtime.monotonic() >= next_report:
                await self._report(*current)
                reported = current
                next_report = runtime.monotonic() + _REPORT_SECONDS
            await sleep_until_tick()
            found = await CONFIG_THREADS.run(read_file_versions, files)
            # An operator may copy a certificate and its key one after the other, so wait until no file changes any more.
            if found == previous and found not in (self._certificates.files, unusable):
                unusable = {} if await self._use_changed_files() else found
            previous = found
        self._days_left.clear()
        self._rpc_expiry = None

    async def _use_changed_files(self) -> bool:
        """Reload the certificate files after a change. If they are unusable, keep the previous certificates and return False."""
        try:
            await self._reload()
        except ConfigError as error:
            _log.error(
                "changed certificates cannot be used, still using the previous ones; correct the files", extra=fields(error=error)
            )
            return False
        _log.info("certificates changed, using the new ones")
        return True

    async def _report(self, files: Iterable[str], issued: str) -> None:
        """Update the metrics, and log how long each certificate is valid."""
        found = await CONFIG_THREADS.run(_read_all, files, issued)
        self._rpc_expiry = await asyncio.to_thread(_parse_leaf_expiry, self._certificates.rpc_certificate)
        self._days_left.clear()
        self._actions.clear()
        for expiry in found:
            self._actions[expiry.file, expiry.subject] = expiry.find_due_action
            self._days_left[expiry.file, expiry.subject] = Gauge(expiry.days_left)
            expiry.log()


def _read_all(files: Iterable[str], issued: str) -> list[Expiry]:
    # After the first issued certificate come retired roots, or the chain with a retired root's signature. These may expire.
    return [expiry for file in files for expiry in read_expiry(Path(file))] + _parse_expiry(issued.encode(), _ISSUED)[:1]


def _parse_leaf_expiry(chain: bytes) -> Expiry | None:
    try:
        return next(iter(_parse_expiry(chain, "cert_file")), None)
    except ValueError as error:
        # OpenSSL accepts some certificates that this parser rejects.
        _log.warning("cannot read when the RPC certificate expires", extra=fields(error=error))
        return None


def read_expiry(path: Path) -> list[Expiry]:
    """Return the validity of all certificates in a file. Directories and files with only a key have none."""
    try:
        return _parse_expiry(path.read_bytes() if path.is_file() else b"", str(path))
    except (OSError, ValueError) as error:
        _log.warning("cannot read when a certificate expires", extra=fields(file=str(path), error=error))
        return []


def _parse_expiry(data: bytes, file: str) -> list[Expiry]:
    certificates = load_certificates(data) if extract_blocks(data, "CERTIFICATE") else []
    return [
        Expiry(
            file=file,
            subject=one.subject.rfc4514_string(),
            not_before=one.not_valid_before_utc.timestamp(),
            not_after=one.not_valid_after_utc.timestamp(),
            is_ca=is_ca(one),
        )
        for one in certificates
    ]
