"""One application on each client agent. It runs instances, competes for a lock, watches services and resolves names."""

import asyncio
from collections.abc import Sequence
from math import inf
from time import monotonic
from typing import Final

import aiohttp

from .client import FAILURES, Client, list_addresses
from .instances import TTL_SECONDS, Instances

RULES: Final = """
    service_prefix "app-" { policy = "write" } node_prefix "" { policy = "read" }
    session_prefix "" { policy = "write" } key "app/lock" { policy = "write" } key_prefix "app/config/" { policy = "read" }
"""
SERVICES: Final = [f"app-{number}" for number in range(200)]
_CHANGING: Final = SERVICES[:10]
"""Services that have an instance on each node, which is replaced often. The others have one instance in total."""
_SINGLE: Final = SERVICES[len(_CHANGING) :]
_OTHER_WATCHES: Final = 150
WATCHES: Final = len(_CHANGING) + _OTHER_WATCHES
"""Services that each application watches."""
_REPLACEMENT_SECONDS: Final = 10.0
_LOOKUP_SECONDS: Final = 0.25
_WATCH_SECONDS: Final = 60
_TRUSTED_SECONDS: Final = 10.0
"""Time for which a holder acts on a confirmed lock. It is shorter than the default lock-delay of 15 s."""


class Application:
    """`nodes` are the names of all client agents, which divide the services with one instance among themselves."""

    def __init__(self, client: Client, nodes: Sequence[str]) -> None:
        self._client = client
        self._judge = client.judge
        self._rng = client.rng
        self._instances = Instances(client)
        for service in (*_CHANGING, *_SINGLE[nodes.index(client.node) :: len(nodes)]):
            self._instances.start(service)
        self._watched: dict[str, set[str] | None] = {}

    async def run(self) -> None:
        loops = (self._instances.serve(), self._replace_instances(), self._hold_lock(), self._look_up(), self._check_watches())
        await asyncio.gather(*loops, *map(self._watch, [*_CHANGING, *self._rng.sample(_SINGLE, _OTHER_WATCHES)]))

    async def _replace_instances(self) -> None:
        """Let instances deregister, or crash so that their TTL expires."""
        while True:
            await self._client.pause(self._rng.uniform(0, 2 * _REPLACEMENT_SECONDS))
            process = self._rng.choice([each for each in self._instances.list_running() if each.instance.service in _CHANGING])
            self._instances.replace(process, self._rng.choice((0, 4 * TTL_SECONDS)))

    async def _hold_lock(self) -> None:
        session, name = "", self._client.node
        while True:
            await self._client.pause(self._rng.uniform(1, 3))
            try:
                session = session or (await self._client.call("PUT", "session/create", {"TTL": "15s"}))[0]["ID"]
                await self._client.call("PUT", f"session/renew/{session}")
                sent = monotonic()
                if (await self._client.call("PUT", f"kv/app/lock?acquire={session}"))[0]:
                    self._judge.on_lock(name, monotonic(), sent + _TRUSTED_SECONDS)
                    if self._rng.random() < 0.2:
                        self._judge.on_lock(name, monotonic(), -inf)
                        # A release whose response is lost could take effect after a further acquisition by the same session.
                        released, session = session, ""
                        await self._client.call("PUT", f"kv/app/lock?release={released}")
                        session = released
            except FAILURES as error:
                if isinstance(error, aiohttp.ClientResponseError) and error.status == 404:
                    session = ""

    async def _look_up(self) -> None:
        client = self._client
        while True:
            await client.pause(_LOOKUP_SECONDS)
            service, kind, sent = self._rng.choice(_CHANGING), self._rng.choice(("DNS", "HTTP")), monotonic()
            if kind == "DNS":
                addresses = await client.resolve(f"{service}.service.consul")
            else:
                addresses = await client.read_health(service)
            if not client.is_down:
                self._judge.on_answer(kind, client.node, service, addresses, sent, monotonic())

    async def _watch(self, service: str) -> None:
        """Follow a service as consul-template does."""
        index = "0"
        await self._client.pause(self._rng.uniform(0, 5))
        while True:
            try:
                path = f"health/service/{service}?passing&stale&index={index}&wait={_WATCH_SECONDS}s"
                entries, index = await self._client.call("GET", path, seconds=1.25 * _WATCH_SECONDS)
                self._watched[service] = list_addresses(entries)
            except FAILURES:
                self._watched[service], index = None, "0"
                await self._client.pause(self._rng.uniform(0.5, 2))

    async def _check_watches(self) -> None:
        while True:
            await self._client.pause(1.0)
            now = monotonic()
            for service, addresses in self._watched.items():
                self._judge.on_answer("watch", self._client.node, service, addresses, now, now)
