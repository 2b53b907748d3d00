"""Creation of the config entries in `config_entries.bootstrap`."""

import asyncio
from collections.abc import Sequence

from discovery.base.errors import DiscoveryError, RequestFailed
from discovery.features.mesh import MISSING_ENTRIES
from discovery.features.mesh.schema import ConfigEntryChange
from discovery.model.rpc.requests import ConfigEntryRequest
from discovery.server.context import ServerContext
from discovery.state.store import StateStore
from discovery.telemetry import fields

from .entry_writer import EntryWriter


class EntryBootstrap:
    """Creates the entries that do not exist, after an election and after a reload. `requests` have been validated."""

    def __init__(
        self, server: ServerContext, writer: EntryWriter, requests: Sequence[ConfigEntryRequest], *, is_primary: bool
    ) -> None:
        self._writer = writer
        self._requests = requests
        self._is_primary = is_primary
        self._reader = server.reader
        self._log = server.log
        self._reloaded = asyncio.Event()
        count_missing = server.reader.poll(self._count_missing, None)
        # A restarted server applies its log only when it has a leader.
        server.metrics.gauge(MISSING_ENTRIES).read = lambda: count_missing() if server.replica.known_leader else None

    def _count_missing(self, store: StateStore) -> int | None:
        if not (self._is_primary and self._requests):
            return None
        return sum(store.config_entries.find(request.kind, request.name) is None for request in self._requests)

    def reconfigure(self, requests: Sequence[ConfigEntryRequest]) -> None:
        self._requests = requests
        self._reloaded.set()

    async def run(self) -> None:
        """Create the missing entries, now and after each reload, until cancelled."""
        while True:
            self._reloaded.clear()
            for request, error in await self._create_all():
                self._log.error(
                    "config entry not created, correct config_entries.bootstrap and reload",
                    extra=fields(kind=request.kind, entry=request.name, error=error),
                )
            await self._reloaded.wait()

    async def _create_all(self) -> list[tuple[ConfigEntryRequest, DiscoveryError]]:
        """Return the rejected requests. Repeat them while others succeed, because an entry may depend on a later one."""
        pending = self._requests
        if pending and not self._is_primary:
            self._log.warning("config_entries.bootstrap has no effect in a secondary datacenter, set it in the primary one")
            return []
        while True:
            refused = [(request, error) for request in pending if (error := await self._create(request)) is not None]
            if len(refused) == len(pending):
                return refused
            pending = [request for request, _ in refused]

    async def _create(self, request: ConfigEntryRequest) -> DiscoveryError | None:
        if await self._reader.read(lambda store: store.config_entries.get(request.kind, request.name).value) is not None:
            return None
        try:
            await self._writer.write(ConfigEntryChange(request))
        except RequestFailed as error:
            return error
        return None
