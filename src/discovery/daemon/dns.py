"""Entry point of the DNS server. The start binds its ports, and the first query loads it."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterable
from itertools import chain
from typing import TYPE_CHECKING, Final

from discovery.dns.options import DnsOptions
from discovery.dns.sockets import Sockets, bind_all, close_all
from discovery.tasks import BackgroundTasks, load_module, stop_agent_on_failure
from discovery.telemetry import fields

if TYPE_CHECKING:
    from discovery.dns.server import DnsServer

_log = logging.getLogger(__name__)

_RETRY_SECONDS: Final = 1.0


class DeferredDnsServer:
    """Owns the DNS sockets. Queries wait in their buffers until `create` has returned the server for them.

    `on_failure` is called if the server cannot be created. No query is answered then.
    """

    def __init__(self, create: Callable[[DnsOptions], DnsServer], options: DnsOptions, on_failure: Callable[[], None]) -> None:
        self._on_failure = on_failure
        self._create = create
        self._options = options
        self._sockets: list[Sockets] = []
        self._server: DnsServer | None = None
        self._tasks = BackgroundTasks()

    def start(self, addresses: Iterable[tuple[str, int]]) -> None:
        """Bind each host and port. Raises `OSError`."""
        self._sockets = bind_all(addresses)
        self._tasks.spawn(stop_agent_on_failure(self._serve))

    def reconfigure(self, options: DnsOptions) -> None:
        self._options = options
        if self._server is not None:
            self._server.reconfigure(options)

    async def stop(self) -> None:
        await self._tasks.cancel_all()
        if self._server is not None:
            await self._server.stop()
        close_all(self._sockets)

    async def _serve(self) -> None:
        # With recursors, start at once: the server logs a warning if one of them is the agent's own address.
        if not self._options.recursors:
            await self._wait_for_query()
        await _load_server()
        try:
            self._server = self._create(self._options)
            await self._server.start(self._sockets)
        except Exception:
            _log.critical("failed to start the DNS server, the agent stops", exc_info=True)
            self._on_failure()

    async def _wait_for_query(self) -> None:
        loop, has_arrived = asyncio.get_running_loop(), asyncio.Event()
        for each in chain(*self._sockets):
            loop.add_reader(each, has_arrived.set)
        try:
            await has_arrived.wait()
        finally:
            for each in chain(*self._sockets):
                loop.remove_reader(each)


async def _load_server() -> None:
    """Import the server. Try again if that fails, for example because no file descriptor is free."""
    while True:
        try:
            await load_module("discovery.dns.server")
            await load_module("discovery.daemon.lookups")
        except (ImportError, OSError) as error:
            _log.error("failed to load the DNS server, queries get no response until a retry succeeds", extra=fields(error=error))
            await asyncio.sleep(_RETRY_SECONDS)
        else:
            return
