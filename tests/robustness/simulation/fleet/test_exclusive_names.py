"""Histories with exclusive names. `test_fleets.py` runs the generated ones."""

from unittest import mock

import pytest

from discovery.state.catalog.claims import ClaimTable

from .history import FIRST_EXCLUSIVE_SEED, Result, Step, simulate
from .workloads.exclusive_names import ExclusiveNames

pytestmark = [pytest.mark.long, pytest.mark.timeout(600)]


def run_history() -> Result:
    changes = ["change_claimant"] * 10
    names = [*changes, "lose_machine", *changes, "kill_all_servers", "settle", *changes]
    return simulate(FIRST_EXCLUSIVE_SEED, [Step(name, number) for number, name in enumerate(names)])


def test_exclusive_name_moves_only_for_a_reason_in_a_fleet() -> None:
    result = run_history()
    assert not result.failure, result.describe()
    assert [situation for situation in ExclusiveNames.situations if not result.checked[situation]] == []


@pytest.mark.exhaustive
def test_planted_second_holder_is_found() -> None:
    with mock.patch.object(ClaimTable, "get_mark", return_value="holder"):
        result = run_history()
    assert "holders" in result.failure, result.describe()


@pytest.mark.exhaustive
def test_planted_loss_of_the_queue_is_found() -> None:
    settle = ClaimTable.settle

    def forget(claims, name):
        for key in list(claims.by_service[name]):
            claims.remove(key)
        return settle(claims, name)

    with mock.patch.object(ClaimTable, "settle", forget):
        result = run_history()
    assert "without a reason" in result.failure, result.describe()
