"""The judge of `apply` notices partial, lost and excessive changes."""

import pytest

from .applied_directory import ApplyJudge, list_keys
from .judge import Judge

APPLIED = {"dry run": 0, "policies": ["applied-2"], "entries": ["applied-2"], "TTL": ["2s"], "other key": ["app/configuration"]}


@pytest.mark.parametrize(
    ("keys", "problem"),
    [
        (list_keys(2), ""),
        (list_keys(3), ""),
        (None, ""),
        (list_keys(1), "an old generation"),
        (list_keys(2) | list_keys(3), "keys that no generation has"),
        (list_keys(3) | {"app/config/5": "2"}, "keys that no generation has"),
        ({}, "keys that no generation has"),
    ],
)
def test_keys_while_the_third_generation_is_applied(keys: dict[str, str] | None, problem: str) -> None:
    applied = ApplyJudge(judge := Judge())
    applied.begun = 3
    applied.on_keys("c1", keys, 2, 0, 0)
    assert list(judge.problems) == [f"a read of the applied keys at c1 returned {problem}"] * bool(problem)


@pytest.mark.parametrize(
    "difference", [{}, {"dry run": 2}, {"policies": ["applied-1", "applied-2"]}, {"TTL": ["1s"]}, {"other key": []}]
)
def test_objects_after_apply(difference: dict[str, object]) -> None:
    applied = ApplyJudge(Judge())
    applied.confirmed = 2
    applied.on_applied(APPLIED | difference)
    assert len(list(applied.list_problems())) == len(difference)
