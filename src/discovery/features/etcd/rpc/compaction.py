"""Automatic compaction. Every server notes the age of revisions, so that a new leader continues where the last one stopped."""

import asyncio
import logging
from collections import deque
from typing import Final

from discovery.features.etcd.state import operations as o
from discovery.features.etcd.state.backend import Backend
from discovery.features.etcd.state.errors import EtcdError
from discovery.tasks import runtime
from discovery.telemetry import fields

_MIN_INTERVAL: Final = 1.0
_MAX_INTERVAL: Final = 300.0
_CHECKS_PER_RETENTION: Final = 10


class Compactor:
    def __init__(self, backend: Backend, log: logging.Logger) -> None:
        self._backend = backend
        self._log = log
        self._samples: deque[tuple[float, int]] = deque()
        """Monotonic times, and the revision at each."""

    async def run(self) -> None:
        """Check the history regularly, and compact it while this server leads."""
        checked_at = runtime.monotonic()
        while True:
            await asyncio.sleep(_MIN_INTERVAL)
            settings = self._find_settings()
            interval = min(_MAX_INTERVAL, settings.retention_seconds / _CHECKS_PER_RETENTION or _MAX_INTERVAL)
            if runtime.monotonic() - checked_at >= interval:
                checked_at = runtime.monotonic()
                await self._check(settings)

    def _find_settings(self) -> o.PublishMember:
        """Return the settings of this server. If etcd is off here, return those of another one."""
        members = sorted(self._backend.roster.members, key=lambda member: member.id != self._backend.member_id)
        return next(filter(None, map(self._backend.find_published, members)), o.PublishMember(0))

    async def _check(self, settings: o.PublishMember) -> None:
        backend = self._backend
        revision = self._find_by_age(settings.retention_seconds) if settings.retention_seconds else 0
        if backend.status().leader_id != backend.member_id:
            return
        if settings.retention_revisions:
            revision = backend.store.revision - settings.retention_revisions
        try:
            if revision > max(1, backend.store.compact_revision):
                [result] = await backend.write([o.encode(o.Request(o.Compact(revision, disarms=True), caller=o.SERVER))])
                if isinstance(result, o.Failure):
                    raise EtcdError(result)
                self._log.info("etcd history compacted", extra=fields(revision=revision))
        except EtcdError as error:
            self._log.warning("failed to compact the etcd history, will retry", extra=fields(error=error))

    def _find_by_age(self, seconds: float) -> int:
        """Note the current revision. Return the newest one that was current `seconds` ago, or 0."""
        samples = self._samples
        now = runtime.monotonic()
        samples.append((now, self._backend.store.revision))
        while len(samples) > 1 and samples[1][0] <= now - seconds:
            samples.popleft()
        return samples[0][1] if samples[0][0] <= now - seconds else 0
