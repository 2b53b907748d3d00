"""Check results on disk, so that a short restart of the agent does not make its services critical.

The result of a TTL check is valid until the TTL expires, as in Consul. The results of other checks are valid after a short
restart: the agent was stopped for at most `MAX_DOWNTIME_SECONDS`. No result is valid after a reboot of the machine.

Applications cannot report to a stopped agent, so a TTL does not expire during a short restart that the agent has announced.
A valid result continues with the part of its TTL that remained when the agent stopped.
"""

import math
import zlib
from collections.abc import Callable, Container
from pathlib import Path
from typing import Final

from discovery.base.identifiers import fold
from discovery.model.definitions import CheckSpec
from discovery.model.records import CRITICAL, PASSING, HealthCheck
from discovery.tasks.ticks import sleep_until_tick

from .persist import RegistrationStore, SavedHeartbeat, SavedState, file_name

HEARTBEAT_SECONDS: Final = 10.0
"""Interval at which the agent records on disk that it is alive."""
MAX_DOWNTIME_SECONDS: Final = 60.0
"""Longest time since the last heartbeat for which the results of checks without TTL stay valid."""
_HEARTBEAT_KEY: Final = "agent"
_BOOT_ID: Final = Path("/proc/sys/kernel/random/boot_id")


class CheckStates:
    """Check results in a `RegistrationStore`. `wall_clock` returns the time in seconds since the epoch."""

    def __init__(self, store: RegistrationStore, wall_clock: Callable[[], float]) -> None:
        self._results = store.states
        self._heartbeats = store.heartbeats
        self._wall = wall_clock
        self._saved_statuses: dict[str, tuple[str, bool]] = {}
        """Status of each check's last stored result, and whether that result has a TTL."""
        self._restored = {result.check_id: result for result in self._results.load_all()}
        """Results from before the start that have not been replaced or removed since."""
        self._boot_id = _read_boot_id()
        has_run_before = self._heartbeats.has_file(_HEARTBEAT_KEY)
        heartbeat = self._heartbeats.load_by_name().get(file_name(_HEARTBEAT_KEY))
        self._is_short_restart = heartbeat is not None and 0 <= self._wall() - heartbeat.at <= MAX_DOWNTIME_SECONDS
        self._stopped_at = min(heartbeat.at if heartbeat else math.inf, self._wall())
        self._is_announced = heartbeat is not None and heartbeat.is_restarting and self._is_short_restart
        self.is_restarting = False
        # A corrupt heartbeat is the sign of a power failure, and so of a reboot.
        if has_run_before and (heartbeat is None or heartbeat.boot != self._boot_id):
            self.remove_except(())

    def load_valid(self, spec: CheckSpec) -> tuple[str, str] | None:
        """Return the status and output from before the start, or None if they are no longer valid."""
        result = self._restored.get(spec.check_id)
        # A file may have given the ID to a check of another service.
        if result is None or (result.service_id is not None and fold(result.service_id) != fold(spec.service_id)):
            return None
        if result.status == PASSING and result.target not in (None, hash_target(spec)):
            return None
        if spec.ttl > 0 and result.expires <= (self._stopped_at if self._is_announced else self._wall()):
            # A short restart must not bring back the initial status of the definition.
            return (CRITICAL, "") if result.expires and spec.status and self._is_short_restart else None
        return (result.status, result.output) if spec.ttl > 0 or self._is_short_restart else None

    def count_remaining_seconds(self, check_id: str) -> tuple[float, float]:
        """Return the rest of the TTL of a result from before the start: when the agent stopped, and now. Both may be negative."""
        expires = self._restored[check_id].expires
        return expires - self._stopped_at, expires - self._wall()

    def save_ttl(self, check: HealthCheck, status: str, output: str, ttl: float) -> bool:
        """Store the result of a TTL check in the background, and return whether it is the first one or has a new status.

        Other results are frequent and only extend the expiry, so they are written in batches.
        """
        is_new = check.status != status or self._saved_statuses.get(check.check_id) != (status, True)
        self._store(check, status, output, int(self._wall() + ttl), is_lazy=not is_new)
        return is_new

    def save(self, check: HealthCheck, status: str, output: str, spec: CheckSpec | None = None) -> None:
        """Store the result of a check without TTL in the background, if it is the first one or has a new status."""
        if self._saved_statuses.get(check.check_id) != (status, False):
            self._store(check, status, output, 0, hash_target(spec) if spec else None)

    def _store(
        self, check: HealthCheck, status: str, output: str, expires: int, target: int | None = None, *, is_lazy: bool = False
    ) -> None:
        self._restored.pop(check.check_id, None)
        self._saved_statuses[check.check_id] = (status, expires > 0)
        state = SavedState(
            check_id=check.check_id, output=output, status=status, expires=expires, service_id=check.service_id, target=target
        )
        self._results.save(check.check_id, state, is_lazy=is_lazy)

    def remove(self, check_id: str) -> None:
        self._restored.pop(check_id, None)
        self._saved_statuses.pop(check_id, None)
        self._results.remove(check_id)

    def remove_except(self, check_ids: Container[str]) -> None:
        """Remove the results from before the start, except for those of `check_ids`."""
        for check_id in [key for key in self._restored if key not in check_ids]:
            self.remove(check_id)

    def save_heartbeat(self) -> None:
        """Store the current time as the last one at which the agent was alive."""
        heartbeat = SavedHeartbeat(at=int(self._wall()), boot=self._boot_id, is_restarting=self.is_restarting)
        self._heartbeats.save(_HEARTBEAT_KEY, heartbeat)

    async def save_heartbeats_forever(self) -> None:
        while True:
            await sleep_until_tick(HEARTBEAT_SECONDS)
            self.save_heartbeat()


def hash_target(spec: CheckSpec) -> int:
    """Return a checksum of the address, command or service that a check examines.

    The checksum is stored instead of the target itself, because a URL may contain a password.
    """
    addresses = (spec.http, spec.tcp, spec.udp, spec.grpc, spec.h2ping, spec.alias_node, spec.alias_service)
    programs = (spec.args, spec.script_args, spec.docker_container_id, spec.os_service)
    return zlib.crc32(ascii([each or None for each in (*addresses, *programs)]).encode())


def _read_boot_id() -> str:
    try:
        return _BOOT_ID.read_text().strip()
    except OSError:
        return ""
