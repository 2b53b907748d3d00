"""Replay of all examples and regression cases."""

import tracemalloc
from typing import Any, Final

import pytest

from tests.robustness.fuzz.corpus import DIRECTORY, OPEN_FAULTS, read_cases
from tests.robustness.fuzz.target import TARGETS, Target, load

_MAX_MEMORY_BYTES: Final = 16 << 20
_LOADED: Final = {name: load(name) for name in TARGETS}


def _list_cases() -> list[Any]:
    cases = []
    for name, target in _LOADED.items():
        for case, data in read_cases(name, target).items():
            reason = OPEN_FAULTS.get(f"{name}/{case}")
            marks = [pytest.mark.xfail(reason=reason, strict=True)] if reason else []
            cases.append(pytest.param(target, data, id=f"{name}/{case}", marks=marks))
    return cases


@pytest.mark.timeout(30)
@pytest.mark.parametrize(("target", "data"), _list_cases())
def test_input_has_expected_properties_and_needs_little_memory(target: Target, data: bytes) -> None:
    tracemalloc.start()
    try:
        target.check(data)
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak < _MAX_MEMORY_BYTES


def test_corpus_contains_only_known_targets_and_open_faults() -> None:
    assert {path.name for path in DIRECTORY.iterdir()} <= set(TARGETS)
    assert OPEN_FAULTS.keys() <= {f"{name}/{case}" for name, target in _LOADED.items() for case in read_cases(name, target)}
