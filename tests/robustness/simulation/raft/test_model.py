"""Spin finds no fault in the model of rebuilds (`rebuild.pml`), and finds a lost write if the rule is weakened."""

import shutil
import subprocess
from pathlib import Path
from typing import Final, NamedTuple

import pytest

from tests.framework.plugins.tiers import split_cases

pytestmark = pytest.mark.skipif(not (shutil.which("spin") and shutil.which("gcc")), reason="spin or gcc is not in PATH")


class Bounds(NamedTuple):
    servers: int
    terms: int
    entries: int
    losses: int


SMALL: Final = Bounds(3, 2, 3, 1)
LARGE: Final = (Bounds(3, 3, 3, 2), Bounds(4, 2, 3, 1), Bounds(4, 3, 2, 1), Bounds(5, 2, 2, 1))
"""Each of these takes up to three minutes of CPU time."""


def search(directory: Path, bounds: Bounds, rule: str) -> str:
    """Search all states within `bounds`, or until an assertion fails. Return Spin's report."""
    shutil.copy(Path(__file__).with_name("rebuild.pml"), directory)
    definitions = [f"-D{name.upper()}={value}" for name, value in {**bounds._asdict(), "rule": rule}.items()]
    subprocess.run(["spin", *definitions, "-a", "rebuild.pml"], cwd=directory, check=True)
    subprocess.run(["gcc", "-O1", "-w", "-DSAFETY", "-DNOREDUCE", "-o", "pan", "pan.c"], cwd=directory, check=True)
    # The model may come to a stop at its bounds, which -E allows.
    return subprocess.run(["./pan", "-E"], cwd=directory, check=True, capture_output=True, text=True).stdout


@pytest.mark.timeout(3600)
@pytest.mark.parametrize(
    "bounds",
    split_cases(short=[SMALL], exhaustive=LARGE),
    ids=str,
)
def test_rebuilds_lose_no_write_and_elect_no_second_leader(tmp_path: Path, bounds: Bounds) -> None:
    report = search(tmp_path, bounds, "WHOLE_RULE")
    assert "errors: 0" in report, report
    assert "not completed" not in report, report
    assert "depth too small" not in report, report


@pytest.mark.parametrize("rule", ["NO_RULE", "NO_COMMIT"])
def test_weaker_rule_loses_a_write(tmp_path: Path, rule: str) -> None:
    report = search(tmp_path, SMALL, rule)
    assert "leader[u].log[leader[i].commit]==i" in report.partition("assertion violated")[2].partition("\n")[0], report
