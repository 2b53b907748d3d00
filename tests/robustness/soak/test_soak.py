"""The soak runs, and its verdict tells growth from noise."""

import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from unittest.mock import Mock
from xml.etree import ElementTree

import pytest

from tests.compatibility.upgrade.releases import build_release
from tests.release import PREVIOUS_COMMIT
from tests.robustness.soak.__main__ import RARE_ROUNDS, Soak
from tests.robustness.soak.trends import DESCRIPTORS, DISK, MEMORY, RESOURCES, TASKS, Resource, adjust_for_load, find_trend


@pytest.mark.parametrize(
    ("resource", "value_at", "keeps_growing"),
    [
        pytest.param(MEMORY, lambda minute: 100 + min(minute, 25), False, id="cache that fills"),
        pytest.param(MEMORY, lambda minute: 100 + 0.16 * (minute - 30), False, id="4.8 %"),
        pytest.param(MEMORY, lambda minute: 100 + 0.17 * (minute - 30), True, id="5.1 %"),
        pytest.param(MEMORY, lambda minute: 150 if minute == 60 else 100, False, id="peak at the end"),
        pytest.param(MEMORY, lambda minute: 200 if minute == 30 else 100 + minute, True, id="leak behind a peak"),
        pytest.param(MEMORY, lambda minute: 100 + 2 * (minute // 4), True, id="leak with each new leader"),
        pytest.param(DESCRIPTORS, lambda minute: 30 + minute // 2, True, id="unclosed files"),
        pytest.param(TASKS, lambda minute: 45 if minute > 45 else 30, False, id="follower becomes leader"),
        pytest.param(DISK, lambda minute: 20 + 3 * (minute % 4), False, id="log between snapshots"),
        pytest.param(DISK, lambda minute: minute + 3 * (minute % 4), True, id="old snapshots remain"),
        pytest.param(DISK, lambda _: 0, False, id="no files"),
    ],
)
def test_verdict_tells_growth_from_noise(resource: Resource, value_at: Callable[[int], float], keeps_growing: bool) -> None:
    assert find_trend([(minute, value_at(minute)) for minute in range(1, 61)]).exceeds(resource) == keeps_growing


@pytest.mark.parametrize(("mib_per_minute", "keeps_growing"), [(0, False), (0.3, True)])
@pytest.mark.parametrize(("before", "after"), [(400, 2000), (2000, 400)])
def test_moving_clients_neither_look_like_a_leak_nor_hide_one(
    mib_per_minute: float, keeps_growing: bool, before: int, after: int
) -> None:
    tasks = [before if minute < 45 else after for minute in range(60)]
    memory = [(minute, 90 + mib_per_minute * minute + 0.013 * count) for minute, count in enumerate(tasks)]
    assert find_trend(adjust_for_load(memory, tasks)).exceeds(MEMORY) == keeps_growing


def test_each_steady_agent_gets_each_rare_step() -> None:
    agents, steps = [Mock(), Mock()], [Mock(__name__="step") for _ in range(4)]
    soak = Soak(Mock(steady=agents), Mock(), Mock(frequent_steps=[], rare_steps=steps), Mock(), Mock())
    for number in range(RARE_ROUNDS * len(agents) * len(steps)):
        soak.run_round(number)
    assert [{call.args[0] for call in step.call_args_list} for step in steps] == [set(agents)] * len(steps)


@pytest.mark.long
def test_short_soak_writes_tables_and_picture(tmp_path: Path) -> None:
    """The agents still load modules during such a short run, so both verdicts are valid."""
    # This skips the test in a clone without the previous release.
    build_release(PREVIOUS_COMMIT)
    command = [sys.executable, "-m", "tests.robustness.soak", "0.05", "--output", str(tmp_path)]
    result = subprocess.run(command, capture_output=True, text=True)
    assert "Report, picture and logs are in" in result.stdout, result.stdout + result.stderr
    report = (tmp_path / "report.txt").read_text()
    assert all(resource.title in report for resource in RESOURCES)
    assert all(f"{kind}: " in report for kind in ("DNS", "HTTP", "watch"))
    assert all(f"DNS of the {kind}: " in report for kind in ("exclusive name", "split"))
    assert ": 0 of " not in report, "a buffer in buffers.py has a new name"
    assert "crashed" not in report
    assert result.returncode == ("FAILED" in report)
    lines = ElementTree.parse(tmp_path / "report.svg").findall(".//{*}polyline")
    assert len(lines) == 2 * len(RESOURCES)
