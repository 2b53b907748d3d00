"""Runs the tests of a Go package with our agent as `consul`."""

import contextlib
import os
import re
import shutil
import signal
import subprocess
import sys
from collections import Counter
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import NamedTuple

from tests.framework.certificates import Ca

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


def compile_suite(package: str, scratch: Path) -> GoSuite:
    """Compile the tests of a package that `MODULE` requires."""
    program = scratch / "package.test"
    _output_of("go", "test", "-c", "-vet=off", "-o", str(program), package)
    _write_certificates(scratch / "test")
    (scratch / "package").mkdir()
    return GoSuite(program, scratch / "package", scratch)


def _write_certificates(directory: Path) -> None:
    """Write the files that the client's tests read from `../test`, a directory that the Go module does not contain."""
    for name, root, owners in (("client_certs", "rootca", ("client", "server")), ("hostname", "CertAuth", ("Alice",))):
        (directory / name).mkdir(parents=True)
        ca = Ca(directory / name, root)
        for path in map(Path, (ca.file, *(ca.issue(owner, "consul.test")[0] for owner in owners))):
            path.rename(path.with_suffix(".crt"))
    (directory / "ca_path").mkdir()
    Ca(directory / "ca_path")


class GoSuite:
    """The compiled tests of one package. Each runs in a process of its own, so that a panic ends only one test."""

    def __init__(self, program: Path, working_directory: Path, scratch: Path, *, seconds: int = 120) -> None:
        self._program, self._directory, self._timeout = str(program), working_directory, f"{seconds}s"
        (scratch / "consul").symlink_to(Path(sys.executable).with_name("discovery"))
        self._variables = {**os.environ, "PATH": f"{scratch}{os.pathsep}{os.environ['PATH']}"}

    def check(self, package: str, expected_failures: Iterable[str]) -> None:
        """Run all tests, print their counts, and assert that exactly the expected ones do not pass."""
        results = self._run_all()
        print(package, dict(Counter(result.verdict for result in results.values())))
        failed = {name for name, result in results.items() if result.verdict != "PASS"}
        expected = set(expected_failures)
        assert results
        assert not failed - expected, "\n".join(results[name].output for name in sorted(failed - expected))
        assert not expected - failed, f"these tests pass now, remove them from EXPECTED_FAILURES: {sorted(expected - failed)}"

    def _run_all(self) -> dict[str, Result]:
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
        command = [self._program, "-test.v", "-test.timeout", self._timeout, "-test.run", f"^{name}$"]
        with subprocess.Popen(
            command,
            cwd=self._directory,
            env=self._variables,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            errors="replace",
            start_new_session=True,
        ) as process:
            output = process.communicate()[0]
        # Some tests of consul-k8s never stop their agents.
        with contextlib.suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        verdict = re.search(rf"^--- (PASS|SKIP): {name} ", output, re.MULTILINE)
        return Result(verdict[1] if verdict and process.returncode == 0 else "FAIL", output)
