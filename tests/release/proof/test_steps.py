"""The steps of `scripts/prove` must together run all that a release needs."""

import shlex
import subprocess
import sys
from pathlib import Path

from tests.framework.paths import ROOT
from tests.framework.plugins.shares import Share
from tests.robustness.fuzz.target import TARGETS

from .steps import STEPS


def _selects(words: list[str], nodeid: str) -> bool:
    """Return whether pytest runs the long test with these arguments."""
    file, paths = Path(nodeid.partition("::")[0]), [word for word in words if not word.startswith("-")]
    is_selected = any(map(file.is_relative_to, paths))
    for option, _, value in (word.partition("=") for word in words if word.startswith("-")):
        assert option in ("--ignore", "--share")
        is_selected &= Share(value).contains(nodeid, paths) if option == "--share" else not file.is_relative_to(value)
    return is_selected


def test_each_long_test_is_in_exactly_one_step() -> None:
    steps = {step.name: shlex.split(step.command)[3:] for step in STEPS if step.name.startswith("long-")}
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


def test_steps_have_each_fuzzing_target() -> None:
    assert set(TARGETS) <= {word for step in STEPS if step.name.startswith("fuzz-") for word in step.command.split()}


def test_steps_are_short_and_have_distinct_names() -> None:
    assert len({step.name for step in STEPS}) == len(STEPS)
    assert [step.name for step in STEPS if step.minutes > 20] == ["ci", "soak"]
