"""Results of `go test -json`, and their comparison with the known failures."""

from collections import defaultdict
from collections.abc import Mapping
from pathlib import Path


def read_known_failures(path: Path) -> dict[str, str]:
    """Return the reasons by `PACKAGE:TEST`. Raises `ValueError` for a line without a reason."""
    lines = [line for line in path.read_text().splitlines() if line and not line.startswith("#")]
    return dict(line.split(maxsplit=1) for line in lines)


class Results:
    """Results of one package."""

    def __init__(self, package: str) -> None:
        self._package = package
        self._output: dict[str, str] = defaultdict(str)
        self._has_finished = False
        self.outcomes: dict[str, str] = {}
        """`pass`, `fail`, `skip`, or `run` for a test that never ended, by `PACKAGE:TEST`."""

    def record(self, event: Mapping[str, str]) -> None:
        test, output = event.get("Test", ""), event.get("Output", "")
        name = f"{self._package}:{test}"
        self._output[name] += output
        if not test:
            # The test program prints this line last. After a panic it is missing, and the remaining tests did not run.
            self._has_finished |= output in ("PASS\n", "FAIL\n")
        elif event["Action"] in ("run", "pass", "fail", "skip"):
            self.outcomes[name] = event["Action"]

    def compare(self, known: Mapping[str, str], *, is_complete: bool) -> list[str]:
        """Return a text for each difference from `known`. With `is_complete`, its tests of this package must all have run."""
        failed = [name for name, outcome in self.outcomes.items() if outcome in ("fail", "run")]
        # A test fails with each of its subtests, so only these are listed.
        causes = [name for name in failed if not any(other.startswith(f"{name}/") for other in failed)]
        problems = [f"{self._output[name]}{name} failed, and is not listed" for name in causes if name not in known]
        listed = [name for name in known if name.startswith(f"{self._package}:") and (is_complete or name in self.outcomes)]
        problems += [f"{name} is listed, but did not fail; remove it from the list" for name in listed if name not in causes]
        if not (self._has_finished and self.outcomes):
            problems.append(f"{self._output[f'{self._package}:']}{self._package} has no such tests, or they ended early")
        return problems
