"""Watches of the config entries that apply to the proxies of this agent. The first such proxy loads this module.

The entries are stored in the data directory, so that proxies have the same settings after a restart without servers.
"""

import asyncio
import logging
from collections.abc import Callable, Set
from functools import partial
from typing import Any, Final, NamedTuple

import msgspec

from discovery.acl.identity import is_lasting_refusal
from discovery.base.errors import DiscoveryError
from discovery.model.mesh.central_merge import EntryName, list_entry_names, merge_defaults
from discovery.model.rpc import methods
from discovery.model.rpc.delegate import Delegate
from discovery.model.rpc.requests import ConfigEntryQuery
from discovery.tasks import BackgroundTasks, Pacing, Pauses, cancel_task, follow, keep_running
from discovery.telemetry.rate_limited_log import RateLimitedLog

from .entries import FILE, ServiceEntry
from .persist import RecordStore, SavedDefaults, file_name
from .settings import Settings

_log = RateLimitedLog(logging.getLogger(__name__))

_PACING: Final = Pacing(max_retry_seconds=2.0)


class _Key(NamedTuple):
    """Key that identifies the watch of one config entry.

    `name` names the entry. `token` and `is_from_file` come from the proxy's registration, and decide which token reads the entry.
    """

    name: EntryName
    token: str
    is_from_file: bool

    @property
    def storage_key(self) -> str:
        return msgspec.json.encode(self).decode()


class _Watch(msgspec.Struct):
    entry: dict[str, Any]
    task: asyncio.Task[None]
    service_ids: set[str]


class CentralConfig:
    """Watched config entries (defaults) of all proxies of this agent.

    When an entry changes, `on_change` is called with the ID of each proxy that uses it. The caller then calls `merge` again.
    """

    def __init__(
        self,
        settings: Settings,
        delegate: Delegate,
        store: RecordStore[SavedDefaults],
        saved: dict[str, SavedDefaults],
        tasks: BackgroundTasks,
        on_change: Callable[[str], None],
    ) -> None:
        """Start with the entries in `saved`, which is the result of `store.load_by_name`."""
        self._settings = settings
        self._delegate = delegate
        self._store = store
        self._saved = saved
        self._tasks = tasks
        self._on_change = on_change
        self._watches: dict[_Key, _Watch] = {}
        self._keys: dict[str, Set[_Key]] = {}

    def merge(self, registered: ServiceEntry) -> ServiceEntry:
        """Return a proxy's registration with the defaults of its config entries merged in.

        Start to watch these entries.
        """
        service = registered.service
        keys = {_Key(name, registered.token, registered.source == FILE) for name in list_entry_names(service)}
        self._release(service.id, self._keys.get(service.id, set()) - keys)
        self._keys[service.id] = keys
        for key in keys:
            if key not in self._watches:
                saved = self._saved.pop(file_name(key.storage_key), SavedDefaults())
                self._watches[key] = _Watch(saved.entry, self._tasks.spawn(keep_running(self._watch, key)), set())
            self._watches[key].service_ids.add(service.id)
        proxy = merge_defaults(service, {key.name: self._watches[key].entry for key in keys})
        return msgspec.structs.replace(registered, service=msgspec.structs.replace(service, proxy=proxy), unmerged=registered)

    def remove(self, service_id: str) -> None:
        self._release(service_id, self._keys.pop(service_id, set()))

    def _release(self, service_id: str, keys: Set[_Key]) -> None:
        for key in keys:
            self._watches[key].service_ids.discard(service_id)
            if not self._watches[key].service_ids:
                cancel_task(self._watches.pop(key).task)
                self._store.remove(key.storage_key)

    async def _watch(self, key: _Key) -> None:
        def warn(error: DiscoveryError, seconds: float) -> None:
            _log.warning(
                "central configuration not read, will retry", entry="/".join(key.name), error=error, retry_seconds=seconds
            )

        await follow(partial(self._read, key), _PACING, warn, is_refusal=is_lasting_refusal)

    async def _read(self, key: _Key, index: int) -> int:
        """Wait for an entry that is newer than `index`, apply it, and return its index."""
        tokens = self._settings.tokens
        token = key.token or (tokens.file_token if key.is_from_file else tokens.default)
        kind, name = key.name
        query = ConfigEntryQuery(
            datacenter=self._settings.datacenter, token=token, kind=kind, name=name, allow_stale=True, min_query_index=index
        )
        reply = await self._delegate.call(methods.CONFIG_ENTRY_GET, query)
        await self._apply(key, reply.entries[0] if reply.entries else {})
        return reply.index

    async def _apply(self, key: _Key, entry: dict[str, Any]) -> None:
        watch = self._watches[key]
        if entry == watch.entry:
            return
        watch.entry = entry
        self._store.save(key.storage_key, SavedDefaults(entry=entry))
        pauses = Pauses()
        for service_id in sorted(watch.service_ids):
            if service_id in watch.service_ids:
                self._on_change(service_id)
            await pauses.pause_if_due()
