"""The steps of `scripts/prove` must together run all that a release needs."""

import shlex
import subprocess
import sys
from pathlib import Path

import pytest

from tests.framework.paths import ROOT
from tests.framework.plugins.shares import Share
from tests.robustness.fuzz.target import TARGETS

from . import steps as definitions
from .runner import Step, estimate_minutes
from .steps import list_exhaustive_steps, list_release_steps

both_runs = pytest.mark.parametrize(
    "all_steps", [list(list_release_steps()), list(list_exhaustive_steps(""))], ids=["release", "all"]
)


def _selects(words: list[str], nodeid: str) -> bool:
    """Return whether pytest runs the long test with these arguments."""
    file, paths = Path(nodeid.partition("::")[0]), [word for word in words if not word.startswith("-")]
    is_selected = any(map(file.is_relative_to, paths))
    for option, _, value in (word.partition("=") for word in words if word.startswith("-")):
        assert option in ("--ignore", "--share", "--twins", "--junitxml")
        if option in ("--ignore", "--share"):
            is_selected &= Share(value).contains(nodeid, paths) if option == "--share" else not file.is_relative_to(value)
    return is_selected


@both_runs
def test_each_long_test_is_in_exactly_one_step(all_steps: list[Step]) -> None:
    steps = {step.name: shlex.split(step.command)[3:] for step in all_steps if step.name.startswith("long-")}
    used = set[str]()
    for file in [*(path.relative_to(ROOT) for path in (ROOT / "tests").rglob("test_*.py")), "tests/new/test_new.py"]:
        is_divided = any(words[0] == str(file) for words in steps.values())
        for number in range(100 if is_divided else 1):
            names = [name for name, words in steps.items() if _selects(words, f"{file}::test_{number}")]
            assert len(names) == 1, (file, names)
            used.update(names)
    assert used == steps.keys()
    assert [word for words in steps.values() for word in words if word[0] != "-" and not (ROOT / word).exists()] == []


def test_share_selects_tests_in_pytest() -> None:
    file = "tests/release/proof/test_runner.py"
    command = [sys.executable, "-m", "pytest", "--collect-only", "-q", file, "--share=1/2"]
    nodeids = [line for line in subprocess.check_output(command, cwd=ROOT, text=True).splitlines() if "::" in line]
    assert nodeids
    assert all(Share("1/2").contains(nodeid, [file]) for nodeid in nodeids)


@pytest.mark.long
def test_ten_releases_together_run_each_process_twin_once() -> None:
    files = ["tests/agents/catalog", "tests/agents/acl"]
    command = [sys.executable, "-m", "pytest", "--collect-only", "-q", *files]

    def collect(*options: str) -> set[str]:
        return {line for line in subprocess.check_output([*command, *options], cwd=ROOT, text=True).splitlines() if "::" in line}

    everything, half = collect(), collect("--twins=1/2")
    twins = {nodeid for nodeid in everything if "[processes" in nodeid}
    assert everything - half == {nodeid for nodeid in twins if not Share("1/2").contains(nodeid, files)}
    assert set() < everything - half < twins
    versions = [f"0.{6 + number // 2}.{number % 2}" for number in range(10)]
    steps = [step for number, version in enumerate(versions) for step in list_release_steps(version, versions[:number])]
    commands = [step.command for step in steps if step.name == "long-agents"]
    assert {command.split()[-1] for command in commands} == {f"--twins={share}/10" for share in range(1, 11)}


@both_runs
def test_steps_have_each_fuzzing_target(all_steps: list[Step]) -> None:
    assert set(TARGETS) <= {word for step in all_steps if step.name.startswith("fuzz-") for word in step.command.split()}


@both_runs
def test_steps_are_short_and_have_distinct_names(all_steps: list[Step]) -> None:
    assert len({step.name for step in all_steps}) == len(all_steps)
    # The exhaustive run splits the machine tests. The release checks run them alongside the packaging tests instead.
    names = [step.name for step in all_steps if step.minutes > 20 and step.name != "long-machine"]
    assert names == ["ci", "long-release", "soak"]
    assert all(step.is_background for step in all_steps if step.name == "long-machine")


def test_checks_before_the_soak_take_about_three_hours_even_if_all_has_changed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(definitions, "has_changed", lambda *_: True)
    assert estimate_minutes(step for step in list_release_steps() if step.name != "soak") <= 1.15 * 180


def test_each_release_has_new_seeds() -> None:
    old, new = ({step.command for step in list_release_steps(version)} for version in ("0.6.0", "0.6.1"))
    assert [command for command in old & new if "--seed" in command or "SEEDS" in command] == []


def test_changed_parser_gets_the_time_of_the_unchanged_ones(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(definitions, "has_changed", lambda *paths: "src/discovery/gossip/lzw.py" in paths)
    commands = " ".join(step.command for step in list_release_steps() if step.name.startswith("fuzz-"))
    assert " lzw 600 " in commands
    assert " hcl_files 30 " in commands
