"""Installation of the features' `rpc.py` on a server.

The replicated state never depends on the configuration. So a server installs a feature at its start if `starts_on_server` says
so, and otherwise with the first call of one of its methods, or when the state first uses one of its capabilities.
"""

import asyncio
from collections.abc import Callable, Collection
from contextvars import Context
from typing import Any

from discovery.replication.store_reader import StoreReader
from discovery.state.store import StateStore
from discovery.tasks import load_module

from .external_data import ExternalData


class ServerFeatures:
    """Features of one server. `get_context` returns the `ServerContext`."""

    def __init__(self, store: StateStore, get_reader: Callable[[], StoreReader], get_context: Callable[[], object]) -> None:
        schema = store.schema
        self._features = {feature.name: feature for feature in schema.features}
        self.used = set(store.used_capabilities)
        """Capabilities that the state uses. It is a copy, because calls such as pings must not wait for a long entry."""
        self._get_reader = get_reader
        self._get_context = get_context
        self._installed: dict[object, Any] = {}
        self._by_method: dict[str, str] = {method: feature.name for feature in schema.features for method in feature.methods}
        self._waiting = {
            each.name: feature.name for feature in schema.features if feature.methods for each in feature.capabilities
        }
        """Names of the features that are not installed yet, by the names of their capabilities."""
        self._is_needed = asyncio.Event()

    async def install[T](self, install: Callable[[Any], T]) -> T:
        """Call a feature's `rpc.install` once, and return its result."""
        if install not in self._installed:
            # Install it between two log entries, so that `install` can get its first values from `follow`.
            await self._get_reader().read(lambda _store: None)
        return self._install_now(install)

    def _install_now[T](self, install: Callable[[Any], T]) -> T:
        if install not in self._installed:
            # The feature's tasks must not inherit the context, such as the caller, of the request that first needed the feature.
            self._installed[install] = Context().run(install, self._get_context())
        installed: T = self._installed[install]
        return installed

    async def load(self, name: str) -> Any:
        """Import and install a feature, and return the result of its `install`. Raises `ImportError` and `OSError`."""
        install = (await load_module(f"{self._features[name].package}.rpc")).install
        is_used = any(each.name in self.used for each in self._features[name].capabilities)
        # A feature without data needs no first values, so its first call does not have to wait for a snapshot.
        installed = await self.install(install) if is_used else self._install_now(install)
        self._waiting = {capability: other for capability, other in self._waiting.items() if other != name}
        return installed

    async def load_configured(self, agent_options: object) -> None:
        for name, feature in self._features.items():
            if feature.starts_on_server is not None and feature.starts_on_server(agent_options):
                await self.load(name)

    async def load_method(self, method: str) -> None:
        """Install the feature that provides an RPC method.

        Also install the features that the state uses, which may route the method.
        """
        if method in self._by_method:
            await self.load(self._by_method[method])
        await self.load_used()

    async def load_used(self) -> None:
        """Return when all features that the state uses are installed."""
        while used := self._waiting.keys() & self.used:
            await self.load(self._waiting[min(used)])

    async def load_for(self, capabilities: Collection[str]) -> None:
        """Return when all features that a state with these `capabilities` uses are installed."""
        while used := self._waiting.keys() & capabilities:
            await self.load(self._waiting[min(used)])

    async def find_external_data(self, capabilities: Collection[str]) -> ExternalData | None:
        """Return the backup functions of the feature that stores data outside a state with these `capabilities`, or None.

        At most one feature has such data.
        """
        for name, feature in self._features.items():
            if feature.has_external_data and any(each.name in capabilities for each in feature.capabilities):
                found: ExternalData = (await self.load(name)).external_data
                return found
        return None

    def notice_changes(self, store: StateStore) -> None:
        """Wake `run` if the state has begun to use another capability. Call it after each log entry."""
        if store.used_capabilities != self.used:
            self.used = set(store.used_capabilities)
            self._is_needed.set()

    async def run(self) -> None:
        while True:
            self._is_needed.clear()
            await self.load_used()
            await self._is_needed.wait()
