"""One short history for each kind of outage. `test_fleets.py` has generated ones, in which they overlap with other faults."""

from typing import Final

import pytest

from tests.framework.plugins.tiers import split_cases

from .history import FIRST_OUTAGE_SEED, Result, Step, simulate
from .planted_bugs import NEEDS, OUTAGE_BUGS, OUTDATED_BUGS, plant

pytestmark = pytest.mark.timeout(600)

_OUTAGES: Final = ("block_gossip_of_leader", "block_direction", "pause_servers", "announce_restart", "return_servers_empty")
_SITUATIONS: Final = {
    "pause_primary": "replaced primary omitted",
    "keep_only_rpc": "unreachable client with RPC omitted",
    "lose_servers_after_failover": "order of answers without a leader",
    "rebuild_cluster": "current answer of a rebuilt cluster",
    "restart_with_old_answers": "current answer of a starting agent",
    "restart_before_network": "unreachable machine omitted",
}
"""What `CurrentAnswers` must have checked, by the fault in which a protection could keep a wrong answer."""
_SLOW: Final = ("rebuild_cluster", "restart_before_network")


def _simulate_outage(names: str) -> Result:
    return simulate(FIRST_OUTAGE_SEED + 4, [Step(name, 0) for name in names.split()])


@pytest.mark.parametrize("name", _OUTAGES)
def test_answers_keep_live_instances_during_an_outage(name: str) -> None:
    result = _simulate_outage(name)
    assert not result.failure, result.describe()
    assert result.checked["live instance during a fault"]


@pytest.mark.long
@pytest.mark.parametrize("name", [*_OUTAGES, "block_gossip_of_servers"])
def test_answers_keep_live_instances_of_three_clients_during_an_outage(name: str) -> None:
    result = _simulate_outage(f"add_clients {name}")
    assert not result.failure, result.describe()
    assert result.checked["live instance during a fault"]


@pytest.mark.parametrize("name", split_cases(short=[name for name in _SITUATIONS if name not in _SLOW], long=_SLOW))
def test_answers_are_current_while_an_agent_reaches_a_leader(name: str) -> None:
    result = _simulate_outage(name)
    assert not result.failure, result.describe()
    assert result.checked[_SITUATIONS[name]]


@pytest.mark.exhaustive
@pytest.mark.long
@pytest.mark.parametrize("bug", OUTAGE_BUGS | OUTDATED_BUGS)
def test_outage_finds_the_planted_bug(bug: str) -> None:
    with plant(bug):
        result = _simulate_outage(NEEDS[bug])
    expected = "is older than before" if bug == "dns-keeps-own-copy" else "is not current"
    assert ("omits the live instance" if bug in OUTAGE_BUGS else expected) in result.failure, result.describe()
