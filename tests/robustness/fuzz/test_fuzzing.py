"""Fuzzing of all targets for a minute in total. `scripts/dev/fuzz` runs longer, and with new inputs every time."""

import importlib.util
from pathlib import Path
from typing import Final

import pytest

from tests.robustness.fuzz.__main__ import describe, run

_SECONDS: Final = 60
_SEED: Final = 1
"""Fixed, so that a finding is the result of a change and not of chance."""


@pytest.mark.exhaustive
@pytest.mark.long
@pytest.mark.skipif(importlib.util.find_spec("atheris") is None, reason="Atheris is not installed, scripts/setup prints why")
def test_fuzzing_finds_no_fault(tmp_path: Path) -> None:
    findings = run(tmp_path, _SECONDS, seed=_SEED)
    assert not findings, "\n\n".join(map(describe, findings))
