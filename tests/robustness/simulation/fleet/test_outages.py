"""One short history for each kind of outage. `test_fleets.py` has generated ones, in which they overlap with other faults."""

from typing import Final

import pytest

from .history import FIRST_OUTAGE_SEED, Result, Step, simulate
from .planted_bugs import NEEDS, OUTAGE_BUGS, plant

pytestmark = pytest.mark.timeout(600)

_OUTAGES: Final = ("block_gossip_of_leader", "block_direction", "pause_servers", "announce_restart", "return_servers_empty")


def _simulate_outage(name: str) -> Result:
    return simulate(FIRST_OUTAGE_SEED + 4, [Step(name, 0)])


@pytest.mark.parametrize("name", _OUTAGES)
def test_answers_keep_live_instances_during_an_outage(name: str) -> None:
    result = _simulate_outage(name)
    assert not result.failure, result.describe()
    assert result.checked["live instance during a fault"]


@pytest.mark.exhaustive
@pytest.mark.long
@pytest.mark.parametrize("bug", OUTAGE_BUGS)
def test_outage_finds_the_planted_bug(bug: str) -> None:
    with plant(bug):
        result = _simulate_outage(NEEDS[bug])
    assert "omits the live instance" in result.failure, result.describe()
