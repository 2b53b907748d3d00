"""Rotation of the DNS token, whose new secret reaches the clients while no server runs (docs/operations/rotate-credentials.md).

From the start of the outage until after the deletion of the old token, a client must return addresses for each name that it has
resolved before (docs/reference/dns.md).
"""

import json
import signal
import time
from collections.abc import Collection, Iterator, Sequence
from functools import partial
from math import inf
from typing import Final

from tests.framework.agents import Agent
from tests.framework.waiting import until

from .fleet import Fleet
from .judge import Judge

_RELOADED: Final = "configuration reloaded"
_SETTLE_SECONDS: Final = 10.0
"""Time for the operator's other changes to arrive before the outage, and for which DNS is judged after the old token is gone."""


class OutageJudge:
    def __init__(self, judge: Judge) -> None:
        self.rotations = self.lookups = 0
        self._judge = judge
        self._period = (inf, inf)
        self._resolved: set[tuple[str, str]] = set()

    def on_start(self, now: float) -> None:
        self.rotations += 1
        self._period = (now, inf)

    def on_end(self, now: float) -> None:
        self._period = (self._period[0], now)

    def on_answer(self, node: str, name: str, addresses: Collection[str] | None, sent: float) -> None:
        start, end = self._period
        if not start <= sent <= end:
            if addresses:
                self._resolved.add((node, name))
        elif (node, name) in self._resolved:
            self.lookups += 1
            if not addresses:
                self._judge.problems.setdefault(f"DNS at {node} did not resolve {name} during the rotation of its token", sent)

    def describe(self) -> Iterator[str]:
        yield f"\nrotations of the DNS token in an outage: {self.rotations}, with {self.lookups} lookups"

    def list_problems(self) -> Iterator[str]:
        if self.rotations and not self.lookups:
            yield "no lookup was judged during the rotations of the DNS token"


def rotate_dns_token(fleet: Fleet, judge: Judge, outage: OutageJudge, seconds: float) -> None:
    """Rotate during an outage of `seconds`. The servers are paused and not stopped, because one must keep its memory."""
    [old] = json.loads(fleet.operate("init", "-replace-token=dns", "-format=json").stdout)["OldAccessors"]
    time.sleep(_SETTLE_SECONDS)
    start = time.monotonic()
    outage.on_start(start)
    judge.on_outage(start, inf)
    for server in fleet.servers:
        server.signal(signal.SIGSTOP)
    # One half of the clients reloads before it can have noticed the outage.
    _reload(fleet.clients[::2])
    time.sleep(seconds / 3)
    _reload(fleet.clients[1::2])
    time.sleep(max(0, start + seconds - time.monotonic()))
    for server in fleet.servers:
        server.signal(signal.SIGCONT)
    judge.on_outage(start, time.monotonic())
    _reload(fleet.servers)
    fleet.wait_until_healthy()
    until(lambda: fleet.manage(fleet.servers[0], "DELETE", f"/v1/acl/token/{old}"), "the deletion of the old token")
    time.sleep(_SETTLE_SECONDS)
    outage.on_end(time.monotonic())


def _reload(agents: Sequence[Agent]) -> None:
    def has_reloaded(agent: Agent, before: int) -> bool:
        return agent.log().count(_RELOADED) > before

    probes = [partial(has_reloaded, agent, agent.log().count(_RELOADED)) for agent in agents]
    for agent in agents:
        agent.signal(signal.SIGHUP)
    until(lambda: all(probe() for probe in probes), "the agents to reload")
