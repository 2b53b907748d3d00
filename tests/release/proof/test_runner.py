"""The runner of `scripts/prove`, as a real process in a small repository, with steps that take no time."""

import fcntl
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from tests.framework.paths import ROOT

_SETUP = """#!/usr/bin/env bash
echo setup >>build/ran
[ ! -e build/offline ] && mkdir -p build/programs && PROGRAMS=$PWD/build/programs exec "${@:2}"
"""


class Project:
    """Repository whose steps `first`, `second` and `third` note their names, and then run their file in build/ if it exists."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        (directory / "build").mkdir()
        (directory / ".gitignore").write_text("build/\n")
        (directory / "setup").write_text(_SETUP)
        (directory / "setup").chmod(0o755)
        subprocess.run(["git", "init", "-q"], cwd=directory, check=True)
        self.git = ["git", "-c", "user.name=Test", "-c", "user.email=test@example.com", "-c", "commit.gpgsign=false"]
        self.commit()

    def commit(self) -> str:
        for words in (["add", "."], ["commit", "-q", "--allow-empty", "-m", "Change"]):
            subprocess.run([*self.git, *words], cwd=self.directory, check=True)
        return subprocess.check_output(["git", "rev-parse", "HEAD"], cwd=self.directory, text=True)[:8]

    def set_action(self, step: str, action: str) -> None:
        (self.directory / "build" / step).write_text(action)

    def prove(self, *arguments: str, suffix: str = "", background: str = "") -> subprocess.CompletedProcess[str]:
        command = 'echo {0} >>build/ran; test -d "$PROGRAMS"; [ ! -e build/{0} ] || . build/{0}' + suffix
        step = f"Step(name, minutes, {command!r}.format(name), is_background=name == {background!r})"
        steps = f"lambda: [{step} for name, minutes in dict(first=1, second=20, third=1).items()]"
        exhaustive = "lambda label: [Step('all', 1, f'echo {label} >>build/ran')]"
        code = f"from tests.release.proof.runner import Step, main; raise SystemExit(main({steps}, {exhaustive}, './setup'))"
        environment = os.environ | {"PYTHONPATH": str(ROOT), "SECRET": "hidden-value"}
        program = [sys.executable, "-S", "-c", code, *arguments]
        return subprocess.run(program, cwd=self.directory, env=environment, capture_output=True, text=True, timeout=60)

    def take_runs(self) -> str:
        """Return the names of what has run since the last call."""
        file = self.directory / "build/ran"
        names = file.read_text().split() if file.exists() else []
        file.write_text("")
        return " ".join(names)

    def read(self, name: str) -> str:
        return (self.directory / "build/prove" / name).read_text()


@pytest.fixture
def project(tmp_path: Path) -> Project:
    return Project(tmp_path)


def test_failed_step_stops_nothing_and_is_repeated_by_name(project: Project) -> None:
    before = project.commit()
    project.set_action("second", "echo '1 failed, 2 passed in 0.5s'; exit 1")
    assert (project.prove().returncode, project.take_runs()) == (1, "setup first second third")
    assert f"| `second` | {before} | 0 | FAILED: 1 failed, 2 passed |" in project.read("results.md")
    assert (project.prove().returncode, project.take_runs()) == (1, "")

    after = project.commit()
    project.set_action("second", "echo '3 passed in 0.5s'")
    assert (project.prove("sec*").returncode, project.take_runs()) == (0, "second")
    assert project.read("results.md").splitlines()[2:] == [
        f"| `first` | {before} | 0 | passed |",
        f"| `second` | {after} | 0 | passed: 3 passed; failed before on {before} |",
        f"| `third` | {before} | 0 | passed |",
    ]
    assert "1 failed" in project.read("second.001.log")
    assert "3 passed" in project.read("second.002.log")


@pytest.mark.parametrize("names", [[], ["second", "third"]])
def test_killed_run_continues_with_its_unfinished_steps(project: Project, names: list[str]) -> None:
    if names:
        assert project.prove().returncode == 0
    project.set_action("second", "kill -9 $PPID")
    assert project.prove(*names).returncode == -signal.SIGKILL
    with (project.directory / "build/prove/lock").open() as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)  # Waits for the end of the step.
    project.take_runs()
    *rows, total = project.prove("--list").stdout.splitlines()[1:]
    assert [row.split()[1] for row in rows] == ["passed", "unfinished", "waiting"]
    assert total == "Steps left: 2. Expected minutes: 21."
    project.set_action("second", "true")
    assert (project.prove().returncode, project.take_runs()) == (0, "second third")


def test_step_that_outlives_a_killed_run_blocks_the_next_one(project: Project) -> None:
    os.mkfifo(pipe := project.directory / "build/pipe")
    project.set_action("first", "kill -9 $PPID; read -r <build/pipe")
    project.prove()
    with pipe.open("w"):
        assert "still active" in project.prove().stderr
    assert project.take_runs() == "setup first"


def test_background_step_runs_alongside_the_following_ones(project: Project) -> None:
    os.mkfifo(project.directory / "build/pipe")
    assert project.prove("--list", background="second").stdout.endswith("Expected minutes: 21.\n")
    project.set_action("second", "read -r status <build/pipe; exit $status")
    project.set_action("third", "echo 1 >build/pipe")
    assert project.prove(background="second").returncode == 1
    assert [row.split(" | ")[-1] for row in project.read("results.md").splitlines()[2:]] == ["passed |", "FAILED |", "passed |"]


def test_interrupted_background_step_has_no_result(project: Project) -> None:
    project.set_action("second", "kill -INT $$")
    project.prove(background="second")
    assert [row.split()[1] for row in project.prove("--list").stdout.splitlines()[1:-1]] == ["passed", "unfinished", "passed"]


def test_exhaustive_run_has_its_own_steps(project: Project) -> None:
    assert project.prove("--exhaustive", "7", "--names").stdout == '["all"]\n'
    assert (project.prove("--exhaustive", "7", "all").returncode, project.take_runs()) == (0, "setup 7")


def test_dirty_tree_is_refused(project: Project) -> None:
    (project.directory / "new.py").touch()
    refused = project.prove()
    assert (refused.returncode, project.take_runs()) == (2, "")
    assert "new.py" in refused.stderr


@pytest.mark.parametrize("commits", [False, True])
def test_change_during_a_step_discards_its_result(project: Project, commits: bool) -> None:
    project.set_action("first", " ".join([*project.git, "commit --allow-empty -m Change"]) if commits else "touch new.py")
    assert (project.prove().returncode, project.take_runs()) == (2, "setup first")
    assert "passed" not in project.read("results.md")


def test_setup_is_repeated_only_if_it_failed_changed_or_is_gone(project: Project) -> None:
    (project.directory / "build/offline").touch()
    assert (project.prove().returncode, project.take_runs()) == (2, "setup")
    (project.directory / "build/offline").unlink()
    assert (project.prove("first").returncode, project.take_runs()) == (0, "setup first")
    assert "hidden-value" not in project.read("setup.json")
    (project.directory / "build/programs").rmdir()
    assert (project.prove("first").returncode, project.take_runs()) == (0, "setup first")
    (project.directory / "setup").write_text(_SETUP + "\n")
    project.commit()
    assert (project.prove().returncode, project.take_runs()) == (0, "setup second third")


def test_step_waits_if_it_exceeds_the_time_or_has_changed(project: Project) -> None:
    assert (project.prove("--minutes", "10").returncode, project.take_runs()) == (1, "setup first third")
    assert (project.prove(suffix="; true").returncode, project.take_runs()) == (0, "first second third")


def test_unknown_name_is_refused(project: Project) -> None:
    assert (project.prove("first", "fourth").returncode, project.take_runs()) == (2, "")
