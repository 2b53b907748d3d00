"""Run the release checks. Without step names, run the steps that have no result yet.

The results, the logs and the table are in build/prove. The run may be killed at any moment, and loses only its current steps.
"""

import argparse
import fcntl
import fnmatch
import json
import os
import re
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Final

DIRECTORY: Final = Path("build/prove")
_SUMMARY: Final = re.compile(
    r"^(?:\d+ [a-z]+(?:, \d+ [a-z]+)*(?= in [\d.]+s)|\d+ seeds.* failed .*|\w+: \d+ inputs|PASSED: .*|FAILED: .*)", re.M
)
"""Lines with the result of pytest, a simulation, the fuzzer and the soak."""


@dataclass(frozen=True)
class Step:
    name: str
    minutes: float
    """Expected duration on two idle cores."""
    command: str
    """Line for bash."""
    needs_setup: bool = True
    remark: str = ""
    """Text for the table, if the exit status is not the whole result."""
    is_background: bool = False
    """Whether the following steps start without waiting for this one."""


def estimate_minutes(steps: Iterable[Step]) -> float:
    """Return the time until all steps have finished."""
    now = end = 0.0
    for step in steps:
        end = max(end, now + step.minutes)
        now += 0 if step.is_background else step.minutes
    return end


@dataclass(frozen=True)
class Result:
    step: str
    command: str
    commit: str
    has_passed: bool
    minutes: float
    summary: str
    log: str
    """Name of a file in `DIRECTORY`."""


class ProofError(Exception):
    """Reason why no further step can run."""


class Proof:
    """All results so far, oldest first, and the names of the steps that must be repeated."""

    def __init__(self, steps: Sequence[Step]) -> None:
        self._steps = steps
        self._file = DIRECTORY / "state.json"
        state = json.loads(self._file.read_text()) if self._file.exists() else {"results": [], "repeat": []}
        self._results = [Result(**fields) for fields in state["results"]]
        self._repeat: set[str] = set(state["repeat"])
        self._lock = threading.Lock()

    def repeat(self, steps: Sequence[Step]) -> None:
        self._repeat |= {step.name for step in steps}
        self._save()

    def record(self, result: Result) -> None:
        with self._lock:
            self._results.append(result)
            self._repeat.discard(result.step)
            self._save()

    def find_result(self, step: Step) -> Result | None:
        """Return the result that counts. A step whose command has changed has none, because it may select other tests."""
        results = [result for result in self._results if (result.step, result.command) == (step.name, step.command)]
        return results[-1] if results and step.name not in self._repeat else None

    def describe_state(self, step: Step) -> str:
        if result := self.find_result(step):
            return "passed" if result.has_passed else "FAILED"
        logs = _list_logs(step)
        return "unfinished" if logs and all(result.log != logs[-1].name for result in self._results) else "waiting"

    def format_list(self) -> str:
        lines = [f"{'step':28}{'state':12}{'commit':10}{'expected minutes':>16}{'actual':>8}"]
        for step in self._steps:
            result = self.find_result(step)
            commit, actual = (result.commit, f"{result.minutes:.0f}") if result else ("", "")
            lines.append(f"{step.name:28}{self.describe_state(step):12}{commit:10}{step.minutes:16.0f}{actual:>8}".rstrip())
        left = [step for step in self._steps if not self.find_result(step)]
        return "\n".join([*lines, f"Steps left: {len(left)}. Expected minutes: {estimate_minutes(left):.0f}."])

    def format_table(self) -> str:
        """Return the table in Markdown. It also names earlier failures, so that a repetition cannot hide one."""
        rows = ["| step | commit | minutes | result |", "|---|---|---|---|"]
        for step in self._steps:
            result = self.find_result(step)
            text = self.describe_state(step)
            if result and (details := result.summary or step.remark):
                text += f": {details}"
            if failures := [
                old.commit for old in self._results if old.step == step.name and not old.has_passed and old != result
            ]:
                text += f"; failed before on {', '.join(failures)}"
            commit, minutes = (result.commit, f"{result.minutes:.0f}") if result else ("", "")
            rows.append(f"| `{step.name}` | {commit} | {minutes} | {text.replace('|', '/')} |")
        return "\n".join(rows) + "\n"

    def _save(self) -> None:
        _write_json(self._file, {"results": [asdict(result) for result in self._results], "repeat": sorted(self._repeat)})
        (DIRECTORY / "results.md").write_text(self.format_table())


def main(list_steps: Callable[[], Iterable[Step]], list_exhaustive: Callable[[str], Iterable[Step]], setup: str) -> int:
    """Return 0 if all selected steps have passed, 1 if one has failed or is left, and 2 if the run was rejected or stopped.

    `setup` is a program that installs what the steps need, and then runs the command in its arguments after `--long`.
    """
    parser = argparse.ArgumentParser(prog="scripts/prove", description=__doc__)
    parser.add_argument("names", nargs="*", metavar="STEP", help="step to run even if it has a result, or a pattern: 'fuzz-*'")
    parser.add_argument("--list", action="store_true", help="show the state and the minutes of each step, and run nothing")
    parser.add_argument("--minutes", type=float, default=float("inf"), help="leave out steps that would end after this time")
    parser.add_argument("--exhaustive", metavar="LABEL", help="use the steps of the weekly run, with seeds derived from LABEL")
    parser.add_argument("--names", action="store_true", dest="prints_names", help="print the step names as JSON, and run nothing")
    arguments = parser.parse_args()
    steps = list(list_steps() if arguments.exhaustive is None else list_exhaustive(arguments.exhaustive))
    if arguments.prints_names:
        print(json.dumps([step.name for step in steps]))
        return 0
    for name in arguments.names:
        if not fnmatch.filter([step.name for step in steps], name):
            parser.error(f"no step matches {name}; --list shows their names")
    named = [step for step in steps if any(fnmatch.fnmatch(step.name, name) for name in arguments.names)]
    if arguments.list:
        print(Proof(steps).format_list())
        return 0
    deadline = time.monotonic() + 60 * arguments.minutes
    try:
        _read_clean_commit()
        lock = _lock_directory()
        proof = Proof(steps)
        proof.repeat(named)
        _run_steps(proof, named or steps, deadline, setup, lock)
    except ProofError as error:
        print(error, file=sys.stderr)
        return 2
    print(f"{proof.format_list()}\nThe table is in {DIRECTORY}/results.md.")
    return 0 if all(proof.describe_state(step) == "passed" for step in named or steps) else 1


def _run_steps(proof: Proof, steps: Sequence[Step], deadline: float, setup: str, lock: int) -> None:
    """Run the steps that have no result yet, and that are expected to end by the monotonic time `deadline`."""

    def run(step: Step, variables: Mapping[str, str]) -> None:
        proof.record(_run_step(step, variables, lock))

    started = []
    with ThreadPoolExecutor() as background:
        for step in steps:
            if not proof.find_result(step) and time.monotonic() + 60 * step.minutes <= deadline:
                variables = _set_up(setup, lock) if step.needs_setup else {}
                if step.is_background:
                    started.append(background.submit(run, step, variables))
                else:
                    run(step, variables)
    for future in started:
        future.result()


def _run_step(step: Step, variables: Mapping[str, str], lock: int) -> Result:
    commit, started = _read_clean_commit(), time.monotonic()
    log = DIRECTORY / f"{step.name}.{len(_list_logs(step)) + 1:03}.log"
    print(f"{time.strftime('%H:%M')} {step.name} begins, for about {step.minutes:.0f} minutes: {log}", flush=True)
    log.write_text(f"# commit {commit}\n# {step.command}\n")
    has_passed = _run(["bash", "-euo", "pipefail", "-c", step.command], variables, log, lock)
    if _read_clean_commit() != commit:
        raise ProofError(f"The commit has changed during {step.name}, so its result does not count. Run scripts/prove again.")
    found = _SUMMARY.findall(log.read_text(errors="replace"))
    # The fuzzer prints one line for each target. In other logs, earlier matches come from the output of failed tests.
    summary = "; ".join(found if step.name.startswith("fuzz-") else found[-1:])
    print(f"{time.strftime('%H:%M')} {step.name} {'passed' if has_passed else 'FAILED'} {summary}", flush=True)
    return Result(step.name, step.command, commit, has_passed, (time.monotonic() - started) / 60, summary, log.name)


def _set_up(setup: str, lock: int) -> dict[str, str]:
    """Return the variables that the set-up exports.

    Repeat it only if it or its input has changed, or if its directories are gone.
    """
    file, log = DIRECTORY / "setup.json", DIRECTORY / "setup.log"
    inputs = [Path(setup).read_text(), *map(os.environ.get, ("PATH", "PEERS", "DEBIAN_MIRROR", "DEBIAN_11_MIRROR"))]
    saved = json.loads(file.read_text()) if file.exists() else None
    if saved is None or saved["inputs"] != inputs or not all(map(os.path.exists, saved["paths"])):
        print(f"{time.strftime('%H:%M')} The set-up begins: {log}", flush=True)
        log.write_text("")
        # The whole environment may have secrets, so only its changes are saved.
        with tempfile.TemporaryFile() as output:
            code = f"import json, os; os.write({output.fileno()}, json.dumps(dict(os.environ)).encode())"
            if not _run([setup, "--long", sys.executable, "-c", code], {}, log, lock, output.fileno()):
                raise ProofError(f"The set-up has failed. Correct the cause in {log}, and run scripts/prove again.")
            output.seek(0)
            exported: dict[str, str] = json.load(output)
        variables = {name: value for name, value in exported.items() if os.environ.get(name) != value}
        paths = [
            path for value in variables.values() for path in value.split(":") if os.path.isabs(path) and os.path.exists(path)
        ]
        saved = {"inputs": inputs, "variables": variables, "paths": paths}
        _write_json(file, saved)
    return dict(saved["variables"])


def _run(command: Sequence[str], variables: Mapping[str, str], log: Path, *descriptors: int) -> bool:
    """Return whether the command has succeeded. It inherits the descriptors, and its output is appended to the log."""
    environment = {**os.environ, **variables}
    with log.open("a") as output:
        ended = subprocess.run(
            command, env=environment, stdin=subprocess.DEVNULL, stdout=output, stderr=output, pass_fds=descriptors
        )
    if ended.returncode in (-signal.SIGINT, 128 + signal.SIGINT):
        # Only the main thread gets Ctrl-C, but an interrupted background step has no result either.
        raise KeyboardInterrupt
    return ended.returncode == 0


def _lock_directory() -> int:
    """Return the descriptor of the lock. Each step inherits it, so that none runs beside one that has outlived a killed run."""
    DIRECTORY.mkdir(parents=True, exist_ok=True)
    lock = os.open(DIRECTORY / "lock", os.O_CREAT | os.O_RDWR, 0o644)
    try:
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        raise ProofError(
            f"Another run or its step is still active. Wait for it, or end it: it has {DIRECTORY}/lock open."
        ) from None
    return lock


def _read_clean_commit() -> str:
    if changes := subprocess.check_output(["git", "status", "--porcelain"], text=True):
        raise ProofError(f"{changes}These changes are not committed, but a result must belong to a commit. Commit them first.")
    return subprocess.check_output(["git", "rev-parse", "HEAD"], text=True)[:8]


def _list_logs(step: Step) -> list[Path]:
    return sorted(DIRECTORY.glob(f"{step.name}.*.log"))


def _write_json(file: Path, content: object) -> None:
    """Replace the file in one step, so that a killed run leaves the old or the new content."""
    temporary = file.with_suffix(".new")
    temporary.write_text(json.dumps(content, indent=1))
    temporary.replace(file)
