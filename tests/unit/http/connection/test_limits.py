"""Admission of connections, without sockets and in virtual time."""

import asyncio
from collections.abc import Iterator
from contextlib import closing
from dataclasses import dataclass

import pytest

from discovery.http.connection.limits import PATIENCE_SECONDS, ConnectionLimits
from discovery.telemetry import Counter
from tests.framework.virtual.event_loop import START_SECONDS, VirtualTimeLoop

STEP_SECONDS = 0.05
"""Time in which a queue notices a free place."""


@dataclass(eq=False)
class FakeConnection:
    remote: str = "10.0.0.1"
    idle_since: float = 0
    is_idle: bool = False
    is_closed: bool = False
    is_admitted: bool | None = None

    def close_if_idle(self) -> bool:
        self.is_closed = self.is_idle
        return self.is_closed

    def end_wait(self, *, is_admitted: bool) -> None:
        assert self.is_admitted is None
        self.is_admitted = is_admitted


class Port:
    def __init__(self, loop: VirtualTimeLoop) -> None:
        self.loop = loop
        self.exceeded = Counter()
        self.limits = ConnectionLimits(self.exceeded)

    def fill(self, per_client: int, *connections: FakeConnection) -> None:
        assert all(map(self.limits.admit, connections))
        self.limits.quota.per_client = per_client

    def enqueue(self) -> FakeConnection:
        async def add() -> None:
            assert not self.limits.admit(connection)
            self.limits.enqueue(connection)

        connection = FakeConnection()
        self.loop.run(add())
        return connection

    def wait(self, seconds: float = STEP_SECONDS) -> None:
        self.loop.run(asyncio.sleep(seconds))


@pytest.fixture
def port() -> Iterator[Port]:
    with closing(VirtualTimeLoop(0)) as loop:
        yield Port(loop)


@pytest.mark.parametrize(("limit", "closed"), [(4, [1]), (3, [2, 1])])
def test_only_the_oldest_idle_connections_make_room(port: Port, limit: int, closed: list[int]) -> None:
    connections = [FakeConnection(idle_since=since, is_idle=since > 0) for since in (2, 0, 3, 1)]
    port.fill(limit, *connections)
    waiting = port.enqueue()
    port.wait()
    assert waiting.is_admitted
    assert [each.idle_since for each in connections if each.is_closed] == closed


def test_idle_connection_has_time_for_its_next_request(port: Port) -> None:
    port.fill(1, idle := FakeConnection(idle_since=START_SECONDS, is_idle=True))
    waiting = port.enqueue()
    port.wait(0.1 - STEP_SECONDS)
    assert (idle.is_closed, waiting.is_admitted) == (False, None)
    port.wait(2 * STEP_SECONDS)
    assert (idle.is_closed, waiting.is_admitted) == (True, True)


def test_connection_that_is_reused_all_the_time_makes_room_in_the_end(port: Port) -> None:
    port.fill(1, reused := FakeConnection(is_idle=True, idle_since=START_SECONDS))
    waiting = port.enqueue()
    while waiting.is_admitted is None:
        reused.idle_since = port.loop.time()
        port.wait()
    assert waiting.is_admitted
    assert port.loop.time() - START_SECONDS >= PATIENCE_SECONDS


def test_queue_is_rejected_if_only_other_clients_have_idle_connections(port: Port) -> None:
    port.fill(1, busy := FakeConnection(), other := FakeConnection("10.0.0.2", is_idle=True))
    waiting = [port.enqueue() for _ in range(3)]
    assert port.limits.admit(FakeConnection("10.0.0.3"))
    port.wait(2 * PATIENCE_SECONDS - STEP_SECONDS)
    assert {each.is_admitted for each in waiting} == {None}
    port.wait(2 * STEP_SECONDS)
    assert {each.is_admitted for each in waiting} == {False}
    assert port.exceeded.count == 3
    assert not other.is_closed
    port.limits.release(busy)
    assert port.limits.admit(FakeConnection())


def test_queue_that_advances_serves_both_ends_in_turn_and_rejects_none(port: Port) -> None:
    port.fill(1, current := FakeConnection())
    waiting = [port.enqueue() for _ in range(5)]
    for position in (0, 4, 1, 3, 2):
        port.wait(PATIENCE_SECONDS)
        port.limits.release(current)
        assert not port.limits.admit(FakeConnection()), "a new connection has overtaken the queue"
        current = waiting[position]
        assert current.is_admitted is None
        port.wait()
        assert current.is_admitted


def test_released_place_is_used_at_once(port: Port) -> None:
    port.fill(2, first := FakeConnection(), second := FakeConnection())
    waiting = [port.enqueue() for _ in range(2)]
    port.wait(0.005)
    port.limits.release(first)
    port.limits.release(second)
    port.wait(0.001)
    assert [each.is_admitted for each in waiting] == [True, True]
    port.wait(3 * PATIENCE_SECONDS)
    assert port.exceeded.count == 0


def test_connection_is_replaced_as_soon_as_it_counts_as_idle(port: Port) -> None:
    port.fill(1, busy := FakeConnection())
    waiting = port.enqueue()
    port.wait(0.33)
    busy.idle_since, busy.is_idle = port.loop.time(), True
    port.wait(0.102)
    assert waiting.is_admitted


def test_repeated_release_frees_one_slot(port: Port) -> None:
    port.fill(2, connection := FakeConnection(), FakeConnection())
    port.limits.release(connection)
    port.limits.release(connection)
    assert [port.limits.admit(FakeConnection()) for _ in range(2)] == [True, False]
