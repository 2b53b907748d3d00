"""The comparison of `scripts/suites/kubernetes-storage` reports each difference from the list of known failures."""

from collections.abc import Mapping
from pathlib import Path

import pytest

from .results import Results, read_known_failures

OUTCOMES = {"TestA": "pass", "TestB/good": "pass", "TestB/bad": "fail", "TestB": "fail"}
KNOWN = {"etcd3:TestB/bad": "reason", "cacher:TestA": "reason"}


def record(outcomes: Mapping[str, str], last_line: str = "FAIL\n") -> Results:
    results = Results("etcd3")
    for test, action in outcomes.items():
        results.record({"Action": action, "Test": test})
    results.record({"Action": "output", "Output": last_line})
    return results


def test_listed_failure_is_accepted() -> None:
    assert record(OUTCOMES).compare(KNOWN, is_complete=True) == []


@pytest.mark.parametrize("action", ["fail", "run"])
def test_unlisted_failure_is_reported(action: str) -> None:
    assert record(OUTCOMES | {"TestA": action}).compare(KNOWN, is_complete=True) == ["etcd3:TestA failed, and is not listed"]


@pytest.mark.parametrize(("test", "is_complete", "count"), [("TestA", False, 1), ("TestC", True, 1), ("TestC", False, 0)])
def test_listed_test_must_fail_unless_it_is_not_selected(test: str, is_complete: bool, count: int) -> None:
    assert len(record(OUTCOMES).compare(KNOWN | {f"etcd3:{test}": "reason"}, is_complete=is_complete)) == count


def test_panic_and_empty_run_are_reported() -> None:
    assert record(OUTCOMES, "panic: nil pointer\n").compare(KNOWN, is_complete=True)
    assert record({}, "PASS\n").compare({}, is_complete=False)


def test_each_known_failure_needs_a_reason(tmp_path: Path) -> None:
    read_known_failures(Path(__file__).with_name("known_failures.txt"))
    (tmp_path / "list").write_text("etcd3:TestA\n")
    with pytest.raises(ValueError, match="length 1"):
        read_known_failures(tmp_path / "list")
