"""Features that a client agent runs only while its cluster uses them.

The servers announce with a gossip tag that such a feature is in use.
"""

import asyncio
from collections.abc import Callable, Iterable
from typing import Protocol

import msgspec

from discovery.acl.settings import AccessOptions
from discovery.config.options import Options
from discovery.model.feature import Feature
from discovery.model.rpc.delegate import KeyRouter
from discovery.model.rpc.methods import Method
from discovery.model.server_members import ALIVE, Member
from discovery.tasks import BackgroundTasks, cancel_task, keep_running, load_module
from discovery.transport.dialer import Dialer


class ClientContext(Protocol):
    """Interface that a client agent passes to `run(client)` in a feature's `client.py`.

    The task of `run` is cancelled when no live server has the feature's gossip tag any more.
    """

    options: Options
    access: AccessOptions
    dialer: Dialer
    members: Callable[[], Iterable[Member]]
    key_router: KeyRouter | None

    async def call_unmetered[Request: msgspec.Struct, Reply](self, method: Method[Request, Reply], request: Request) -> Reply:
        """Execute an RPC method on a server, bypassing the agent's rate limit and RPC metrics. Raises `DiscoveryError`."""


class ClientFeatures:
    """Runner of features on a client agent. It runs a feature's `client.py` while a live server has its `client_tag`."""

    # `Feature` is a named tuple, so mypy reports the `Any` in its fields here.
    def __init__(self, features: Iterable[Feature], client: ClientContext) -> None:  # type: ignore[explicit-any]
        self._client = client
        self._packages = {feature.client_tag: feature.package for feature in features if feature.client_tag}
        self._servers: dict[str, set[str]] = {tag: set() for tag in self._packages}
        """Names of the servers that have each tag."""
        self._running: dict[str, asyncio.Task[None]] = {}
        self._tasks = BackgroundTasks()

    def on_server_changed(self, member: Member) -> None:
        for tag, servers in self._servers.items():
            if member.status == ALIVE and tag in member.tags:
                servers.add(member.name)
            else:
                servers.discard(member.name)
            if servers and tag not in self._running:
                self._running[tag] = self._tasks.spawn(keep_running(self._run, self._packages[tag]))
            elif not servers and tag in self._running:
                cancel_task(self._running.pop(tag))

    async def _run(self, package: str) -> None:
        module = await load_module(f"{package}.client")
        await module.run(self._client)

    async def close(self) -> None:
        self._servers.clear()
        await self._tasks.cancel_all()
