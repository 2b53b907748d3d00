"""One application on each client agent. It runs instances, competes for a lock, watches services and resolves names."""

import asyncio
import random
import threading
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from ipaddress import IPv4Address
from itertools import count
from math import inf
from time import monotonic
from typing import Any, Final

import aiohttp
from dnslib import QTYPE, RCODE, DNSRecord

from tests.framework.agents import DNS_PORT, HTTP_PORT, Agent

from .judge import Instance, Judge

RULES: Final = """
    service_prefix "app-" { policy = "write" } node_prefix "" { policy = "read" }
    session_prefix "" { policy = "write" } key "app/lock" { policy = "write" }
"""
SERVICES: Final = [f"app-{number}" for number in range(200)]
_CHANGING: Final = SERVICES[:10]
"""Services that have an instance on each node, which is replaced often. The others have one instance in total."""
_OTHER_WATCHES: Final = 150
"""Further services that each application watches. Agents of 0.6.0 accept only 200 connections from one address."""
_TTL_SECONDS: Final = 30
_HEARTBEAT_SECONDS: Final = 10.0
_REPLACEMENT_SECONDS: Final = 10.0
_LOOKUP_SECONDS: Final = 0.25
_TIMEOUT_SECONDS: Final = 5.0
_WATCH_SECONDS: Final = 60
_TRUSTED_SECONDS: Final = 10.0
"""Time for which a holder acts on a confirmed lock. It is shorter than the default lock-delay of 15 s."""
_FAILURES: Final = (OSError, EOFError, aiohttp.ClientError)
_addresses = map(str, map(IPv4Address, count(int(IPv4Address("198.18.0.1")))))


@dataclass
class _Process:
    """Process behind an instance."""

    instance: Instance
    is_registered: bool = False
    heartbeat_at: float = 0.0
    deregister_at: float = inf


class Application:
    def __init__(self, agent: Agent, services: Sequence[str], judge: Judge, http: aiohttp.ClientSession, seed: int) -> None:
        self._agent = agent
        self._judge = judge
        self._http = http
        self._rng = random.Random(f"{seed} {agent.name}")
        self._processes = [self._create_process(service) for service in services]
        self._watched: dict[str, set[str] | None] = {}

    async def run(self) -> None:
        loops = (self._serve(), self._replace_instances(), self._hold_lock(), self._look_up(), self._check_watches())
        watched = [*_CHANGING, *self._rng.sample(SERVICES[len(_CHANGING) :], _OTHER_WATCHES)]
        await asyncio.gather(*loops, *map(self._watch, watched))

    async def _pause(self, seconds: float) -> None:
        """Sleep, and then wait while the machine is lost or paused."""
        await asyncio.sleep(seconds)
        while self._judge.is_down(self._agent.name):  # noqa: ASYNC110
            await asyncio.sleep(0.1)

    async def _call(self, method: str, path: str, body: object = None, seconds: float = _TIMEOUT_SECONDS) -> tuple[Any, str]:
        """Return the JSON body and the index of a response. Raises one of `_FAILURES`."""
        url = f"http://{self._agent.address}:{HTTP_PORT}/v1/{path}"
        async with asyncio.timeout(seconds), self._http.request(method, url, json=body, raise_for_status=True) as response:
            return await response.json(content_type=None), response.headers.get("X-Consul-Index", "0")

    # --- Instances ---------------------------------------------------------------------------------------------------

    def _create_process(self, service: str) -> _Process:
        self._judge.add(instance := Instance(service, next(_addresses), self._agent.name))
        return _Process(instance)

    async def _serve(self) -> None:
        while True:
            await self._pause(0.5)
            with suppress(*_FAILURES):
                for process in list(self._processes):
                    if monotonic() >= process.deregister_at:
                        await self._deregister(process)
                    elif monotonic() >= process.heartbeat_at:
                        await self._send_heartbeat(process)

    async def _send_heartbeat(self, process: _Process) -> None:
        instance = process.instance
        if not process.is_registered:
            check = {"TTL": f"{_TTL_SECONDS}s"}
            body = {"ID": instance.address, "Name": instance.service, "Address": instance.address, "Check": check}
            await self._call("PUT", "agent/service/register", body)
            process.is_registered = True
        sent = monotonic()
        # The heartbeat may take effect even if its response is lost.
        instance.dead_since = sent + _TIMEOUT_SECONDS + _TTL_SECONDS
        try:
            await self._call("PUT", f"agent/check/pass/service:{instance.address}")
        except aiohttp.ClientResponseError as error:
            if error.status == 404:
                self._judge.problems.setdefault(f"{self._agent.name} lost a registration", sent)
            raise
        self._judge.on_heartbeat(instance, sent, monotonic(), _TTL_SECONDS)
        process.heartbeat_at = max(process.heartbeat_at, sent + _HEARTBEAT_SECONDS)

    async def _deregister(self, process: _Process) -> None:
        instance = process.instance
        instance.live_until = -inf
        try:
            await self._call("PUT", f"agent/service/deregister/{instance.address}")
        except aiohttp.ClientResponseError as error:
            # An earlier attempt may have succeeded.
            if error.status != 404:
                raise
        instance.dead_since = min(instance.dead_since, monotonic())
        self._processes.remove(process)

    async def _replace_instances(self) -> None:
        """Let instances deregister, or crash so that their TTL expires."""
        while True:
            await self._pause(self._rng.uniform(0, 2 * _REPLACEMENT_SECONDS))
            running = [each for each in self._processes if each.instance.service in _CHANGING and each.deregister_at == inf]
            process = self._rng.choice(running)
            process.heartbeat_at = inf
            process.deregister_at = monotonic() + self._rng.choice((0, 4 * _TTL_SECONDS))
            self._processes.append(self._create_process(process.instance.service))

    # --- Lock --------------------------------------------------------------------------------------------------------

    async def _hold_lock(self) -> None:
        session, name = "", self._agent.name
        while True:
            await self._pause(self._rng.uniform(1, 3))
            try:
                session = session or (await self._call("PUT", "session/create", {"TTL": "15s"}))[0]["ID"]
                await self._call("PUT", f"session/renew/{session}")
                sent = monotonic()
                if (await self._call("PUT", f"kv/app/lock?acquire={session}"))[0]:
                    self._judge.on_lock(name, monotonic(), sent + _TRUSTED_SECONDS)
                    if self._rng.random() < 0.2:
                        self._judge.on_lock(name, monotonic(), -inf)
                        # A release whose response is lost could take effect after a further acquisition by the same session.
                        released, session = session, ""
                        await self._call("PUT", f"kv/app/lock?release={released}")
                        session = released
            except _FAILURES as error:
                if isinstance(error, aiohttp.ClientResponseError) and error.status == 404:
                    session = ""

    # --- Lookups -----------------------------------------------------------------------------------------------------

    async def _look_up(self) -> None:
        while True:
            await self._pause(_LOOKUP_SECONDS)
            service, sent = self._rng.choice(_CHANGING), monotonic()
            kind, look_up = self._rng.choice((("DNS", self._resolve), ("HTTP", self._read_health)))
            try:
                addresses = await look_up(service)
            except _FAILURES:
                addresses = None
            if not self._judge.is_down(self._agent.name):
                self._judge.on_answer(kind, self._agent.name, service, addresses, sent, monotonic())

    async def _read_health(self, service: str) -> set[str] | None:
        return _list_addresses((await self._call("GET", f"health/service/{service}?passing"))[0])

    async def _resolve(self, service: str) -> set[str] | None:
        """Ask over TCP, because a UDP response has only three addresses."""
        question = DNSRecord.question(f"{service}.service.consul").pack()
        async with asyncio.timeout(_TIMEOUT_SECONDS):
            reader, writer = await asyncio.open_connection(self._agent.address, DNS_PORT)
            try:
                writer.write(len(question).to_bytes(2) + question)
                response = DNSRecord.parse(await reader.readexactly(int.from_bytes(await reader.readexactly(2))))
            finally:
                writer.close()
        if response.header.rcode not in (RCODE.NOERROR, RCODE.NXDOMAIN):
            return None
        return {str(record.rdata) for record in response.rr if record.rtype == QTYPE.A}

    async def _watch(self, service: str) -> None:
        """Follow a service as consul-template does."""
        index = "0"
        await self._pause(self._rng.uniform(0, 5))
        while True:
            try:
                path = f"health/service/{service}?passing&stale&index={index}&wait={_WATCH_SECONDS}s"
                entries, index = await self._call("GET", path, seconds=1.25 * _WATCH_SECONDS)
                self._watched[service] = _list_addresses(entries)
            except _FAILURES:
                self._watched[service], index = None, "0"
                await self._pause(self._rng.uniform(0.5, 2))

    async def _check_watches(self) -> None:
        while True:
            await self._pause(1.0)
            now = monotonic()
            for service, addresses in self._watched.items():
                self._judge.on_answer("watch", self._agent.name, service, addresses, now, now)


def _list_addresses(entries: list[Any]) -> set[str]:
    return {entry["Service"]["Address"] for entry in entries}


@contextmanager
def run_applications(clients: Sequence[Agent], token: str, judge: Judge, seed: int) -> Iterator[None]:
    """Run the applications in a thread of their own. If one crashes, that is a problem of `judge`."""
    is_over = threading.Event()

    async def run() -> None:
        single = SERVICES[len(_CHANGING) :]
        async with aiohttp.ClientSession(connector=aiohttp.TCPConnector(limit=0), headers={"X-Consul-Token": token}) as http:
            applications = [
                Application(agent, [*_CHANGING, *single[number :: len(clients)]], judge, http, seed)
                for number, agent in enumerate(clients)
            ]
            running = asyncio.gather(*(application.run() for application in applications))
            while not (is_over.is_set() or running.done()):
                await asyncio.wait([running], timeout=0.5)
            if running.done():
                judge.problems[f"an application has crashed: {running.exception()!r}"] = monotonic()
            running.cancel()
            await asyncio.gather(running, return_exceptions=True)

    thread = threading.Thread(target=lambda: asyncio.run(run()))
    thread.start()
    try:
        yield
    finally:
        is_over.set()
        thread.join()
