"""Cases of the move driver that random runs reach seldom or never."""

from collections.abc import Iterator
from typing import Any

import pytest

from discovery.base.errors import NoLeader, RequestFailed
from discovery.features.ranges import schema as s
from discovery.features.ranges.logic import moves
from discovery.features.ranges.schema.spans import MAIN, span_of

from .environment import Environment
from .group import Group
from .leader import Leader, repeat
from .network import Network

MOVE = s.Move(id=2, source=MAIN, target=1, prefix="v/", span=span_of("v/"))


@pytest.fixture
def network() -> Iterator[Network]:
    """Return two groups without faults, in which `MOVE` has frozen its span."""
    network = Network(Environment(0))
    network.environment.has_faults = False
    for group_id in (MOVE.source, MOVE.target):
        network.groups[group_id] = Group(network.environment, group_id, lambda *_: None)
        network.groups[group_id].leader_since = 0
    network.groups[MAIN].store.apply([s.Begin(MOVE, 1), s.Freeze(MOVE.id, 1)])
    yield network
    network.environment.close()


def test_failed_abort_is_repeated_without_a_second_wait(network: Network) -> None:
    failures = [NoLeader()]

    class FailingOnce(Leader):
        async def propose(self, group: int, command: Any) -> Any:
            if failures:
                raise failures.pop()
            return await super().propose(group, command)

    source = network.groups[MAIN]
    network.environment.start(repeat(moves.FreezeLimit(FailingOnce(network, source)).run))
    network.environment.run(moves.MAX_FREEZE_SECONDS)
    assert source.state.status.phase == s.FROZEN
    network.environment.run(1)
    assert source.state.status.phase == s.ABORTED


def test_target_that_has_lost_released_keys_reports_it(network: Network) -> None:
    network.groups[MAIN].store.apply([s.Release(MOVE.id, 1)])
    network.environment.start(moves.drive_move(Leader(network, network.groups[MOVE.target]), MOVE))
    with pytest.raises(RequestFailed, match="its target has lost them in a recovery; restore a backup"):
        network.environment.run(1)
