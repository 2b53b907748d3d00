"""The judge of the split notices wrong parts and wrong shares."""

import pytest

from .judge import Judge
from .split import PARTS, SplitJudge

BLUE, GREEN, RED = PARTS.values()


@pytest.mark.parametrize(
    ("addresses", "time", "outcome", "is_problem"),
    [
        pytest.param(GREEN, 50, "correct", False, id="part with weight"),
        pytest.param(None, 50, "failed", False, id="error"),
        pytest.param(BLUE, 11, "correct", False, id="former part during the change"),
        pytest.param(BLUE, 20, "wrong", False, id="former part after it"),
        pytest.param(BLUE, 71, "wrong", True, id="former part for too long"),
        pytest.param(RED, 11, "wrong", True, id="part that never had weight"),
        pytest.param(BLUE | GREEN, 11, "wrong", True, id="two parts"),
        pytest.param({min(BLUE)}, 11, "wrong", True, id="incomplete part"),
        pytest.param(set(), 11, "wrong", True, id="empty"),
    ],
)
def test_answer(addresses: set[str] | None, time: int, outcome: str, is_problem: bool) -> None:
    split = SplitJudge(judge := Judge())
    split.on_change((0, 100, 0))
    split.on_changed(10)
    split.on_answer("DNS", "c1", addresses, time, time)
    assert judge.outcomes == {"DNS of the split": {outcome: 1}}
    assert bool(judge.problems) == is_problem


@pytest.mark.parametrize(
    ("green", "time", "is_problem"), [(100, 50, False), (140, 50, False), (160, 50, True), (0, 50, True), (500, 20, False)]
)
def test_shares_count_once_the_change_has_arrived(green: int, time: int, is_problem: bool) -> None:
    split = SplitJudge(Judge())
    split.on_change((90, 10, 0))
    split.on_changed(10)
    for number in range(1000):
        split.on_answer("DNS", "c1", GREEN if number < green else BLUE, time, time)
    assert any(split.list_problems()) == is_problem


def test_shares_in_an_outage_count_separately() -> None:
    split = SplitJudge(judge := Judge())
    judge.on_outage(10_000, 10_100)
    for time in range(10_100):
        split.on_answer("DNS", "c1", GREEN if time % 2 or time >= 10_000 else BLUE, time, time)
    assert "DNS of the split in an outage gave blue 0 of 100 answers, expected 50%" in split.list_problems()
