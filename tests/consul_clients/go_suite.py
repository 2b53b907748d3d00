"""Runs the tests of a Go package with our agent as `consul`."""

import os
import re
import shutil
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import NamedTuple

MODULE = Path(__file__).parent / "go_client"
TESTS_AT_A_TIME = 2 * (os.cpu_count() or 1)
"""More than one for each core, because the helper waits two seconds for every agent."""
START_TIMED_OUT = "api unavailable"
"""The helper's error when an agent needs more than two seconds to start."""


class Result(NamedTuple):
    verdict: str
    """PASS, FAIL or SKIP."""
    output: str


def has_suitable_go(module: Path = MODULE) -> bool:
    """Return whether Go is installed, in at least the version that the `go.mod` of `module` names."""
    return bool(shutil.which("go")) and subprocess.run(["go", "list", "-m"], cwd=module, capture_output=True).returncode == 0


def _output_of(*command: str) -> str:
    done = subprocess.run(command, cwd=MODULE, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout.strip()


class GoSuite:
    """The compiled tests of one package. Each runs in a process of its own, so that a panic ends only one test."""

    def __init__(self, package: str, scratch: Path) -> None:
        self._program = str(scratch / "package.test")
        _output_of("go", "test", "-c", "-vet=off", "-o", self._program, package)
        self._sources = _output_of("go", "list", "-f", "{{.Dir}}", package)
        (scratch / "consul").symlink_to(Path(sys.executable).with_name("discovery"))
        self._variables = {**os.environ, "PATH": f"{scratch}{os.pathsep}{os.environ['PATH']}"}

    def run_all(self) -> dict[str, Result]:
        """Run all tests, and return their results by name."""
        names = _output_of(self._program, "-test.list", "^Test").split()
        with ThreadPoolExecutor(TESTS_AT_A_TIME) as pool:
            results = dict(zip(names, pool.map(self._run, names), strict=True))
        for name, result in results.items():
            if result.verdict == "FAIL" and START_TIMED_OUT in result.output:
                print(f"{name} runs again alone, because its agent did not start within two seconds beside the others")
                results[name] = self._run(name)
        return results

    def _run(self, name: str) -> Result:
        command = [self._program, "-test.v", "-test.timeout", "120s", "-test.run", f"^{name}$"]
        done = subprocess.run(command, cwd=self._sources, env=self._variables, capture_output=True, text=True, errors="replace")
        verdict = re.search(rf"^--- (PASS|SKIP): {name} ", done.stdout, re.MULTILINE)
        return Result(verdict[1] if verdict and done.returncode == 0 else "FAIL", done.stdout + done.stderr)
