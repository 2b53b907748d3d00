"""Running proxy: starts the watches, and opens and closes listeners when the settings change."""

import asyncio
import gc
import logging
import signal
from typing import Final

import uvloop

from discovery.api_client.client import Client
from discovery.cli.errors import CommandError
from discovery.daemon.open_files import raise_limit
from discovery.tasks.event_loop import EventLoop
from discovery.telemetry import fields

from .certificates import Certificates
from .intentions import Intentions
from .listeners import InboundListener, UpstreamListener
from .protections import Protections
from .registration import Registration, run_tcp_checks
from .settings import Inbound, Settings, Upstream, parse_registration
from .watches import Watch, run_in_thread

_log = logging.getLogger("discovery.cli")

_COLLECTION_THRESHOLD: Final = 2000
"""Threshold of the garbage collector. With that of short commands, the memory of failed connections would be freed very late."""


class Proxy:
    """Proxy for one service. With `proxy_id`, changes of that registration replace `settings`."""

    def __init__(self, client: Client, settings: Settings, proxy_id: str, registration: Registration | None) -> None:
        self._client = client
        self._settings = settings
        self._proxy_id = proxy_id
        self._registration = registration
        self._certificates = Certificates(client, settings.service)
        self._intentions = Intentions(client, settings.service)
        self._protections = Protections(client, settings.service, self._certificates)
        self._protections.set_registration(settings.proxy or {})
        self._listeners: dict[Inbound | Upstream, asyncio.Task[None]] = {}
        # If a watch fails unexpectedly, the group ends the process, which must not continue with outdated intentions.
        self._tasks = asyncio.TaskGroup()

    def run(self) -> None:
        """Forward connections until SIGINT or SIGTERM. Raises `CommandError`."""
        raise_limit()
        gc.freeze()
        gc.set_threshold(_COLLECTION_THRESHOLD)
        try:
            uvloop.run(self._serve(), loop_factory=EventLoop)
        except asyncio.CancelledError:
            _log.info("proxy stopped")
        except ExceptionGroup as errors:
            raise errors.exceptions[0] from None

    async def _serve(self) -> None:
        task = asyncio.current_task()
        assert task is not None
        for number in (signal.SIGINT, signal.SIGTERM):
            asyncio.get_running_loop().add_signal_handler(number, task.cancel)
        _log.info("proxy starting", extra=fields(service=self._settings.service))
        async with self._tasks:
            self._tasks.create_task(self._certificates.watch_roots())
            self._tasks.create_task(self._certificates.watch_leaf())
            if self._settings.inbound is not None:
                self._tasks.create_task(self._intentions.watch())
            for kind, name in self._protections.entry_names:
                self._tasks.create_task(self._protections.watch_entry(kind, name))
            await self._protections.loaded.wait()
            await self._certificates.loaded.wait()
            await self._apply(self._settings)
            if self._proxy_id:
                await self._watch_registration()

    async def _watch_registration(self) -> None:
        watch = Watch(self._client, f"/v1/agent/service/{self._proxy_id}", by_hash=True)
        while True:
            registration = await watch.read_with_retries()
            # New protections apply even if the rest is invalid.
            self._protections.set_registration(registration.get("Proxy") or {})
            try:
                settings = parse_registration(registration)
            except ValueError as error:
                _log.error("registration is invalid, the previous settings still apply", extra=fields(error=error))
                continue
            if settings.service != self._settings.service:
                raise CommandError(f'The proxy is now registered for the service "{settings.service}". Start it again.')
            await self._apply(settings)

    async def _apply(self, settings: Settings) -> None:
        wanted: set[Inbound | Upstream] = {*settings.upstreams}
        if settings.inbound is not None:
            wanted.add(settings.inbound)
        for removed in self._listeners.keys() - wanted:
            task = self._listeners.pop(removed)
            task.cancel()
            await asyncio.wait([task])
        for added in wanted - self._listeners.keys():
            if isinstance(added, Inbound):
                work = InboundListener(added, self._certificates, self._intentions, self._protections).run(self._announce)
            else:
                work = UpstreamListener(added, self._certificates, self._client, self._protections).run()
            self._listeners[added] = self._tasks.create_task(work)

    def _announce(self) -> None:
        """Make the inbound listener visible to other proxies."""
        if self._registration is not None:
            self._tasks.create_task(self._registration.maintain())
        elif self._proxy_id:
            self._tasks.create_task(run_in_thread(run_tcp_checks, self._client, self._proxy_id))
