"""Admission of connections, without sockets."""

from dataclasses import dataclass

import pytest

from discovery.http.connection.limits import _MAX_EXCESS, ConnectionLimits
from discovery.telemetry import Counter


@dataclass(eq=False)
class FakeConnection:
    remote: str = "10.0.0.1"
    idle_since: float = 0
    is_idle: bool = True
    is_closed: bool = False

    def close_if_idle(self) -> bool:
        self.is_closed = self.is_idle
        return self.is_closed


def create_limits(per_client: int, *connections: FakeConnection) -> ConnectionLimits:
    limits = ConnectionLimits(Counter())
    assert all(map(limits.admit, connections))
    limits.quota.per_client = per_client
    return limits


@pytest.mark.parametrize(("limit", "closed"), [(5, []), (4, [1]), (3, [2, 1])])
async def test_replacement_closes_only_the_oldest_idle_connections(limit: int, closed: list[int]) -> None:
    connections = [FakeConnection(idle_since=since, is_idle=since > 0) for since in (2, 0, 3, 1)]
    assert create_limits(limit, *connections).replace_idle(FakeConnection())
    assert [each.idle_since for each in connections if each.is_closed] == closed


def test_replacement_spares_busy_connections_and_other_clients() -> None:
    other = FakeConnection("10.0.0.2")
    limits = create_limits(1, FakeConnection(is_idle=False), other)
    assert not limits.replace_idle(FakeConnection())
    assert not other.is_closed


def test_repeated_release_frees_one_slot() -> None:
    connection = FakeConnection()
    limits = create_limits(2, connection, FakeConnection())
    limits.release(connection)
    limits.release(connection)
    assert [limits.admit(FakeConnection()) for _ in range(2)] == [True, False]


def test_excess_connection_counts_until_admitted_or_released() -> None:
    limits = create_limits(1)
    excess = [FakeConnection() for _ in range(_MAX_EXCESS)]
    assert all(map(limits.add_excess, excess))
    assert limits.admit(excess[0])
    limits.release(excess[1])
    assert [limits.add_excess(FakeConnection()) for _ in range(3)] == [True, True, False]
    assert not limits.admit(FakeConnection())
