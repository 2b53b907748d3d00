"""Graceful removal of services: maintenance mode first, deregistration later.

Maintenance mode removes a draining service from health queries and DNS, so that existing clients have time to switch to another
instance. The time of the deregistration is on disk, so that a restart of the agent does not leave the service in maintenance.
"""

import asyncio
from collections.abc import Callable
from typing import Protocol

from discovery.base.identifiers import FoldedDict

from .persist import RecordStore, SavedDrain


class Services(Protocol):
    """Registry of the services that can drain."""

    def has_service(self, service_id: str) -> bool: ...
    def remove_service(self, service_id: str) -> None: ...


class DrainTimers:
    """Timers that deregister draining services. `wall_clock` returns the time in seconds since the epoch."""

    def __init__(self, store: RecordStore[SavedDrain], services: Services, wall_clock: Callable[[], float]) -> None:
        self._store = store
        self._services = services
        self._wall = wall_clock
        self._timers: FoldedDict[asyncio.TimerHandle] = FoldedDict()

    def start(self, service_id: str, wait: float) -> None:
        """Remove the service in `wait` seconds. This replaces an earlier timer."""
        service_id = self._timers.spelling(service_id)
        self._store.save(service_id, SavedDrain(service_id=service_id, until=self._wall() + wait))
        self._schedule(service_id, wait)

    def restore(self) -> None:
        """Restore the timers from before a restart."""
        for saved in self._store.load_all():
            if self._services.has_service(saved.service_id):
                self._schedule(saved.service_id, max(0.0, saved.until - self._wall()))
            else:
                self._store.remove(saved.service_id)

    def cancel(self, service_id: str) -> None:
        """Delete the timer of a service that was removed or left maintenance mode."""
        service_id = self._timers.spelling(service_id)
        timer = self._timers.pop(service_id, None)
        if timer is not None:
            timer.cancel()
            self._store.remove(service_id)

    def stop(self) -> None:
        """Stop all timers. They stay on disk for the next start."""
        for timer in self._timers.values():
            timer.cancel()
        self._timers.clear()

    def _schedule(self, service_id: str, wait: float) -> None:
        timer = self._timers.pop(service_id, None)
        if timer is not None:
            timer.cancel()
        self._timers[service_id] = asyncio.get_running_loop().call_later(wait, self._services.remove_service, service_id)
