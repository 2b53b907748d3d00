"""Applications at two real client agents, which show what users see while the servers are overloaded."""

import itertools
import re
import threading
import time
import urllib.error
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from ipaddress import IPv4Address

from tests.framework.agents import Agent

from .servers import FAILURES

RARE_SERVICES = 1000
"""Number of services `rare-N`, which no agent watches."""
_FIRST_ADDRESS = IPv4Address("198.18.0.0")


@dataclass
class Observations:
    counts: Counter[str] = field(default_factory=Counter)
    slowest_seconds: dict[str, float] = field(default_factory=dict)

    def record_delay(self, name: str, seconds: float) -> None:
        self.slowest_seconds[name] = max(self.slowest_seconds.get(name, 0.0), round(seconds, 1))


class Witnesses:
    """Threads that look up services, renew sessions, and change a service at one agent and wait for it at the other.

    Lookups are counted only if `is_outage` returns false at their start.
    """

    def __init__(self, writer: Agent, reader: Agent, is_outage: Callable[[], bool]) -> None:
        self.agents = writer, reader
        self._is_outage = is_outage
        self._observations = Observations()
        self._stopped = threading.Event()
        self._rare_numbers = itertools.cycle(range(RARE_SERVICES))
        self._sessions: dict[Agent, str] = {}
        self._changed_at: list[float] = []
        self._seen_changes = 0

    def start(self) -> None:
        writer, reader = self.agents
        jobs: list[tuple[float, Callable[[], None]]] = [(2, partial(self._change, writer)), (0.5, partial(self._notice, reader))]
        for agent in self.agents:
            jobs.append((0.5, partial(self._look_up, agent, is_watched=True)))
            jobs.append((2, partial(self._look_up, agent, is_watched=False)))
            jobs.append((5, partial(self._renew, agent)))
        for job in jobs:
            threading.Thread(target=self._repeat, args=job, daemon=True).start()

    def stop(self) -> None:
        self._stopped.set()

    def take_observations(self) -> Observations:
        """Return what has happened since the previous call."""
        observations, self._observations = self._observations, Observations()
        if self._seen_changes < len(self._changed_at):
            observations.record_delay("change", time.monotonic() - self._changed_at[self._seen_changes])
        return observations

    def list_instances(self, query: str = "") -> set[str]:
        """Return the IDs of the instances of `web`, which a client agent has without asking a server."""
        body = self.agents[1].exchange("GET", f"/v1/health/service/web?stale{query}", timeout=2)[2]
        return set(re.findall(r'"ID": ?"(web-[\d-]+)"', body.decode()))

    def _repeat(self, pause_seconds: float, action: Callable[[], None]) -> None:
        while not self._stopped.wait(pause_seconds):
            try:
                action()
            except FAILURES:
                self._observations.counts["other errors"] += 1

    def _look_up(self, agent: Agent, *, is_watched: bool) -> None:
        kind, service = ("watched", "web") if is_watched else ("first", f"rare-{next(self._rare_numbers)}")
        is_counted = not self._is_outage()
        try:
            has_failed = not agent.dns(f"{service}.service.consul").rr
        except FAILURES:
            has_failed = True
        self._observations.counts.update({kind: int(is_counted), f"{kind} failed": int(is_counted and has_failed)})

    def _change(self, agent: Agent) -> None:
        self._changed_at.append(time.monotonic())
        address = _FIRST_ADDRESS + len(self._changed_at)
        agent.http("PUT", "/v1/agent/service/register", {"Name": "canary", "Address": str(address)})

    def _notice(self, agent: Agent) -> None:
        for record in agent.dns("canary.service.consul").rr:
            number = int(IPv4Address(str(record.rdata))) - int(_FIRST_ADDRESS)
            if number > self._seen_changes:
                self._observations.record_delay("change", time.monotonic() - self._changed_at[self._seen_changes])
                self._seen_changes = number

    def _renew(self, agent: Agent) -> None:
        if agent not in self._sessions:
            self._sessions[agent] = agent.http("PUT", "/v1/session/create", {"TTL": "15s"})["ID"]
        started = time.monotonic()
        try:
            agent.http("PUT", f"/v1/session/renew/{self._sessions[agent]}", timeout=60)
        except urllib.error.HTTPError as error:
            if error.code != 404:
                raise
            self._observations.counts["locks lost"] += 1
            del self._sessions[agent]
        self._observations.record_delay("renewal", time.monotonic() - started)
