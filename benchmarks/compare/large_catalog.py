"""Catalog of the size in HashiCorp's scale test of 2021: 10,000 nodes have 172,000 instances, here of 86 services."""

import threading
import time
import uuid
from collections.abc import Callable, Iterator
from typing import Self

from dnslib import DNSError
from tests.framework.agents import Agent

from .servers import FAILURES

SERVICES = [f"app-{number}" for number in range(86)]
GROUPS = 5
"""Each service runs on every fifth node."""


def build_instance(number: int, service: str, version: int, status: str) -> list[object]:
    node, name = f"node-{number}", f"{service}-v{version}"
    instance = {"ID": name, "Service": service, "Port": 8000 + version, "Tags": [f"v{version}"]}
    check = {"Node": node, "CheckID": f"service:{name}", "Name": "up", "Status": status, "ServiceID": name, "Output": "200 OK"}
    return [{"Service": {"Verb": "set", "Node": node, "Service": instance}}, {"Check": {"Verb": "set", "Check": check}}]


def build_node(number: int) -> list[object]:
    """Return a transaction that registers a node with its 17 or 18 instances, each with a check."""
    address = f"10.0.{number >> 8}.{number & 255}"
    node = {"Node": f"node-{number}", "ID": str(uuid.UUID(int=10**7 + number)), "Address": address}
    instances = [
        each for service in SERVICES[number % GROUPS :: GROUPS] for each in build_instance(number, service, 1, "passing")
    ]
    return [{"Node": {"Verb": "set", "Node": node}}, *instances]


def deploy(nodes: int) -> Iterator[list[object]]:
    """Yield transactions that replace all instances of `app-0`, 50 at a time: start, passing check, removal of the old one."""
    numbers, old = range(0, nodes, GROUPS), {"ID": "app-0-v1", "Service": "app-0"}
    for first in range(0, len(numbers), 50):
        wave = numbers[first : first + 50]
        yield from (build_instance(number, "app-0", 2, "critical") for number in wave)
        yield from (build_instance(number, "app-0", 2, "passing") for number in wave)
        for number in wave:
            yield [{"Service": {"Verb": "delete", "Node": f"node-{number}", "Service": old}}]


class Queries:
    """Queries to a client agent during a `with` block. Each kind has a thread, and pauses 0.5 s. An empty result is a failure."""

    def __init__(self, client: Agent, service: str) -> None:
        self._path = f"/v1/health/service/{service}"
        self._client, self.index, self._stop = client, 0, threading.Event()
        self.count, self.slowest_seconds = 0, 0.0
        self.errors: list[str] = []
        kinds: dict[str, Callable[[], object]] = {
            "blocking query": self._watch,
            "health": lambda: client.exchange("GET", f"{self._path}?passing")[2].startswith(b"[{"),
            "node": lambda: client.http("GET", f"/v1/catalog/node/{client.name}"),
            "key": lambda: client.get("ready"),
            "DNS": lambda: client.dns(f"{service}.service.consul").rr,
        }
        self._threads = [threading.Thread(target=self._repeat, args=kind) for kind in kinds.items()]

    def __enter__(self) -> Self:
        for thread in self._threads:
            thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stop.set()
        for thread in self._threads:
            thread.join()

    def _watch(self) -> bool:
        _, headers, body = self._client.exchange("GET", f"{self._path}?stale&wait=100ms&index={self.index}")
        self.index = int(headers["X-Consul-Index"])
        return body.startswith(b"[{")

    def _repeat(self, kind: str, query: Callable[[], object]) -> None:
        while not self._stop.wait(0.5):
            started = time.monotonic()
            try:
                if not query():
                    self.errors.append(f"{kind}: empty result")
            except (*FAILURES, DNSError) as error:
                self.errors.append(f"{kind}: {error!r}")
            self.count += 1
            self.slowest_seconds = max(self.slowest_seconds, time.monotonic() - started)
