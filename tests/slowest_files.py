"""Report of the test files that take longest. Each file runs in one process, so these decide how long a run takes."""

from collections import defaultdict

import pytest


class SlowestFiles:
    """Plugin that prints the seconds of the `count` slowest files, including their fixtures."""

    def __init__(self, count: int) -> None:
        self._count = count
        self._seconds: defaultdict[str, float] = defaultdict(float)

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        self._seconds[report.nodeid.partition("::")[0]] += report.duration

    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter) -> None:
        terminalreporter.write_sep("=", f"slowest files, of {sum(self._seconds.values()):.0f} s in all processes")
        for name, seconds in sorted(self._seconds.items(), key=lambda item: -item[1])[: self._count]:
            terminalreporter.write_line(f"{seconds:7.1f} s  {name}")
