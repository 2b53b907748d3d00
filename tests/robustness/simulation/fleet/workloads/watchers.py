"""Blocking queries of every kind. When the faults have ended, each must have the current value."""

import asyncio
import random
from collections import deque
from collections.abc import Callable
from typing import Any, Final

from tests.robustness.simulation.fleet.fleet import ROOT_TOKEN, Fleet, Machine, Part, Response
from tests.robustness.simulation.fleet.steps import operation

_PATHS: Final = (
    *("kv/{prefix}key0?", "kv/{prefix}lock0?", "kv/{prefix}?recurse&", "kv/?keys&", "session/list?", "acl/policies?"),
    *("catalog/services?", "catalog/nodes?", "catalog/service/web?", "catalog/node/{node}?", "health/node/{node}?"),
    *("health/service/web?", "health/service/db?passing&", "health/service/consul?", "health/checks/db?", "health/state/any?"),
)
_RETRY_SECONDS: Final = 1.0
_MAX_RESPONSES: Final = 100
"""Number of responses in a second that no history can cause by changes."""


class Watcher:
    """Client that repeats a blocking query as Consul's documentation advises. It keeps its index through errors."""

    def __init__(self, fleet: Fleet, machine: Machine, path: str, mode: str, report: Callable[[Any], object], token: str) -> None:
        self.machine, self.path, self.mode, self.token = machine, path, mode, token
        self.last: Response | None = None
        self.received_at = 0.0
        self.has_new_token = False
        """Whether another token may have got its secret.

        The results of that one have no higher index (docs/reference/http-api.md).
        """
        self.task = fleet.spawn(self._run(fleet, report))

    async def _run(self, fleet: Fleet, report: Callable[[Any], object]) -> None:
        index, times = 0, deque[float](maxlen=_MAX_RESPONSES)
        while self.machine in fleet.machines:
            path = f"/v1/{self.path}{self.mode}index={index}&wait=10m"
            response = await self.machine.send("GET", path, token=self.token, timeout=660)
            times.append(fleet.now())
            assert len(times) < _MAX_RESPONSES or times[-1] > times[0] + 1, f"the watcher of {path} on {self.machine} spins"
            if response.status not in (200, 404):
                await asyncio.sleep(_RETRY_SECONDS)
                index = 0 if self.has_new_token or (response.status == 403 and self.token != ROOT_TOKEN) else index
                continue
            index = 0 if response.state_index < index else response.state_index
            if self.last is None or self.last.body != response.body:
                fleet.changed_at = fleet.now()
                report(response.json())
            self.last = response
            self.received_at = fleet.now()


class Watchers(Part):
    def __init__(self, fleet: Fleet) -> None:
        super().__init__(fleet)
        self._watchers: list[Watcher] = []

    def add(
        self,
        machine: Machine,
        path: str,
        mode: str = "",
        report: Callable[[Any], object] = lambda value: None,
        token: str = ROOT_TOKEN,
    ) -> None:
        self.fleet.note(f"watch {path}{mode} on {machine}")
        self._watchers.append(Watcher(self.fleet, machine, path, mode, report, token))

    @operation(4)
    def watch(self, rng: random.Random) -> None:
        path = rng.choice(_PATHS).format(prefix=rng.choice(self.fleet.prefixes), node=rng.choice(self.fleet.machines).name)
        self.add(rng.choice(self.fleet.machines), path, rng.choice(["", "stale&", "consistent&", "cached&"]))

    def _may_be_outdated(self, watcher: Watcher, current: Response) -> bool:
        return False

    def check_converged(self) -> None:
        for watcher in self._watchers:
            if watcher.machine in self.fleet.machines:
                server = self.fleet.list_servers(watcher.machine.datacenter)[0]
                current = self.fleet.request(server, "GET", f"/v1/{watcher.path}consistent", token=watcher.token)
                if self._may_be_outdated(watcher, current):
                    continue
                assert current.status in (200, 404), f"{watcher.path}: {current}"
                text = f"the watcher of {watcher.path}{watcher.mode} on {watcher.machine} has {watcher.last} instead of {current}"
                assert watcher.last is not None, text
                assert watcher.last.json() == current.json(), text
