"""Text scenarios in `scenarios/` produce the output that they contain.

`REWRITE_SCENARIOS=1` replaces it with the current output. Review the difference as a change of the protocol.
"""

import os
from pathlib import Path

import pytest

from .scenario_runner import run_scenario

SCENARIOS = sorted((Path(__file__).parent / "scenarios").glob("*.txt"))


@pytest.mark.parametrize("scenario", SCENARIOS, ids=lambda scenario: scenario.stem)
def test_scenario_output(scenario: Path) -> None:
    expected = scenario.read_text()
    actual = run_scenario(expected)
    if os.environ.get("REWRITE_SCENARIOS") and actual != expected:
        scenario.write_text(actual)
        pytest.fail(f"{scenario.name} was rewritten, review the difference")
    assert actual == expected
