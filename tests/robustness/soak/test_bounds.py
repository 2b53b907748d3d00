"""A soak fails if an agent exceeds a bound, or if a long run stays below a limit that it has set."""

import pytest

from .bounds import HISTORY, PEAK_MEMORY, Bound, Bounds


@pytest.mark.parametrize(
    ("bound", "values", "deadline", "state", "problem"),
    [
        (HISTORY, {10: 5, 60: 15, 120: 16}, 60, "reached by minute 60", ""),
        (HISTORY, {10: 16.1, 120: 15}, 60, "reached by minute 10", "was 16.1, and the bound is 16"),
        (HISTORY, {10: 5, 70: 15}, 60, "reached by minute 70", "did not reach its limit by minute 60"),
        (HISTORY, {10: 5}, 60, "not reached", "did not reach its limit by minute 60"),
        (HISTORY, {10: 5}, None, "not reached", ""),
        (PEAK_MEMORY, {10: 200}, 60, "not reached", ""),
        (PEAK_MEMORY, {10: 500}, None, "not reached", "was 500, and the bound is 370"),
    ],
)
def test_bound(bound: Bound, values: dict[int, float], deadline: int | None, state: str, problem: str) -> None:
    bounds = Bounds(deadline)
    bounds.rejected_watches = 1
    for minute, value in values.items():
        bounds.add(bound, "s1", minute, value)
    assert any(bound.title in line and line.endswith(f"; {state}") for line in bounds.describe())
    assert [text.endswith(problem) for text in bounds.list_problems()] == [True] * bool(problem)


@pytest.mark.parametrize("deadline", [None, 60])
def test_floods_of_a_long_run_must_reach_the_limit_of_requests(deadline: int | None) -> None:
    assert any(Bounds(deadline).list_problems()) == bool(deadline)
