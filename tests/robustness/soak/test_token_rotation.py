"""The judge of a rotation requires an answer for each name that a client has resolved before."""

import pytest

from .judge import Judge
from .token_rotation import OutageJudge


@pytest.mark.parametrize(
    ("node", "name", "addresses", "time", "is_problem"),
    [
        ("c1", "web", {"a"}, 20, False),
        ("c1", "web", None, 20, True),
        ("c1", "web", set(), 20, True),
        ("c1", "web", None, 9, False),
        ("c1", "web", None, 61, False),
        ("c1", "empty", None, 20, False),
        ("c2", "web", None, 20, False),
    ],
)
def test_answer(node: str, name: str, addresses: set[str] | None, time: int, is_problem: bool) -> None:
    outage = OutageJudge(judge := Judge())
    outage.on_answer("c1", "web", {"a"}, 1)
    outage.on_answer("c1", "empty", set(), 1)
    outage.on_start(10)
    outage.on_end(60)
    outage.on_answer(node, name, addresses, time)
    assert bool(judge.problems) == is_problem


def test_rotation_without_lookups_fails() -> None:
    outage = OutageJudge(Judge())
    outage.on_start(10)
    assert any(outage.list_problems())
