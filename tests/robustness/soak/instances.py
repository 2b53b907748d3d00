"""The service instances of one application, with their registrations and heartbeats."""

from contextlib import suppress
from dataclasses import dataclass
from ipaddress import IPv4Address
from itertools import count
from math import inf
from time import monotonic
from typing import Final

import aiohttp

from .client import FAILURES, TIMEOUT_SECONDS, Client
from .judge import Instance

TTL_SECONDS: Final = 30
_HEARTBEAT_SECONDS: Final = 10.0
_numbers = count(int(IPv4Address("198.18.0.1")))


@dataclass
class Process:
    """Process behind an instance."""

    instance: Instance
    is_registered: bool = False
    must_report_failure: bool = False
    heartbeat_at: float = 0.0
    deregister_at: float = inf


class Instances:
    """All instances get the metadata `meta`."""

    def __init__(self, client: Client, **meta: str) -> None:
        self._client = client
        self._meta = meta
        self._processes: list[Process] = []

    def start(self, service: str) -> None:
        self._client.judge.add(instance := Instance(service, str(IPv4Address(next(_numbers))), self._client.node))
        self._processes.append(Process(instance))

    def list_running(self) -> list[Process]:
        return [each for each in self._processes if each.deregister_at == inf]

    def replace(self, process: Process, seconds: float, *, reports_failure: bool = False) -> None:
        """End the heartbeats of a process, deregister it after `seconds`, and start another one."""
        process.heartbeat_at = inf
        process.deregister_at = monotonic() + seconds
        process.must_report_failure = reports_failure
        self.start(process.instance.service)

    async def serve(self) -> None:
        while True:
            await self._client.pause(0.5)
            with suppress(*FAILURES):
                for process in list(self._processes):
                    if monotonic() >= process.deregister_at:
                        await self._end(process.instance, "agent/service/deregister/")
                        self._processes.remove(process)
                    elif process.must_report_failure:
                        await self._end(process.instance, "agent/check/fail/service:")
                        process.must_report_failure = False
                    elif monotonic() >= process.heartbeat_at:
                        await self._send_heartbeat(process)

    async def _send_heartbeat(self, process: Process) -> None:
        client, instance = self._client, process.instance
        if not process.is_registered:
            body = {"ID": instance.address, "Name": instance.service, "Address": instance.address, "Meta": self._meta}
            await client.call("PUT", "agent/service/register", body | {"Check": {"TTL": f"{TTL_SECONDS}s"}})
            process.is_registered = True
        sent = monotonic()
        # The heartbeat may take effect even if its response is lost.
        instance.dead_since = sent + TIMEOUT_SECONDS + TTL_SECONDS
        try:
            await client.call("PUT", f"agent/check/pass/service:{instance.address}")
        except aiohttp.ClientResponseError as error:
            if error.status == 404:
                client.judge.problems.setdefault(f"{client.node} lost a registration", sent)
            raise
        client.judge.on_heartbeat(instance, sent, monotonic(), TTL_SECONDS)
        process.heartbeat_at = max(process.heartbeat_at, sent + _HEARTBEAT_SECONDS)

    async def _end(self, instance: Instance, path: str) -> None:
        instance.live_until = -inf
        try:
            await self._client.call("PUT", path + instance.address)
        except aiohttp.ClientResponseError as error:
            # An earlier attempt may have deregistered it.
            if error.status != 404:
                raise
        instance.dead_since = min(instance.dead_since, monotonic())
