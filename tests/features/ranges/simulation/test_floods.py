"""Moves while clients write faster than the target copies."""

from collections.abc import Iterator
from dataclasses import replace
from itertools import count

import pytest

from discovery.features.ranges import schema as s
from discovery.features.ranges.schema.spans import MAIN, span_of
from discovery.model import commands as c
from discovery.model.records import DirEntry
from discovery.model.rpc import methods
from discovery.model.rpc.requests import KVSRequest

from .agent import Agent
from .environment import Environment
from .group import Group
from .leader import Leader, repeat
from .network import Network

MOVE = s.Move(id=2, source=MAIN, target=1, prefix="v/", span=span_of("v/"))
TABLE = s.RangeTable(next_id=3, prefixes=(s.RangedPrefix(prefix="v/"),), ranges=(s.Range(id=1, prefix="v/"),), moves=(MOVE,))
WRITERS = 64
"""Together they write eight times as fast as the target copies."""


class Flood:
    """Two groups without faults, and writers that never pause. A write that fails ends the simulation with its error."""

    def __init__(self) -> None:
        environment = self.environment = Environment(0)
        environment.has_faults = False
        environment.plan = replace(environment.plan, latency_seconds=0.01, chunk_keys=16)
        network = Network(environment)
        self._agent = Agent(network)
        self.source, self.target = (Group(environment, each, self._send_table) for each in (MOVE.source, MOVE.target))
        self.source.store.apply([s.SetTable(TABLE), *(c.KV("set", f"v/old/{number}") for number in range(400))])
        self.written = set(self.source.store.kv.keys("v/", "").value)
        self.longest_wait = 0.0
        self._send_table()
        for group in (self.source, self.target):
            network.groups[group.id], group.leader_since = group, 0
            for task in Leader(network, group).list_leader_tasks(self._agent):
                environment.start(repeat(task))
        for writer in range(WRITERS):
            environment.start(self._write(writer))

    def _send_table(self, *_: object) -> None:
        self._agent.send(self.source.state.table)

    async def _write(self, writer: int) -> None:
        for key in (f"v/{writer}/{number}" for number in count()):
            started = self.environment.now
            assert await self._agent.router.execute(methods.KVS_APPLY, KVSRequest(op="set", dir_ent=DirEntry(key=key)))
            self.written.add(key)
            self.longest_wait = max(self.longest_wait, self.environment.now - started)
            if not self.source.state.table.moves:
                return


@pytest.fixture
def flood() -> Iterator[Flood]:
    flood = Flood()
    yield flood
    flood.environment.close()


def test_move_ends_under_a_flood_and_writes_wait_less_than_a_second(flood: Flood) -> None:
    flood.environment.run(4)
    assert not flood.source.state.table.moves
    assert set(flood.target.store.kv.keys("v/", "").value) == flood.written
    assert flood.longest_wait < 1


def test_target_without_a_leader_delays_writes_only_for_a_second(flood: Flood) -> None:
    flood.environment.run(0.3)
    assert flood.environment.counters["writes throttled"]
    flood.target.lose_leader()
    # Its task still reads the same chunk, as it does when its disk is full.
    flood.environment.run(1.1)
    assert flood.source.throttle is not None
    assert not flood.source.throttle.is_active
    assert flood.longest_wait < 1.3
