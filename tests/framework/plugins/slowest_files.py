"""Order and reports of a long run. Each file runs in one process, so the slowest files decide how long the run takes."""

import os
import re
from collections import defaultdict
from collections.abc import Generator
from typing import Any, Final

import pytest
from xdist.scheduler import LoadFileScheduling

from tests.framework.agents import BackEnd

_BROWSER_TESTS: Final = "tests/features/ui/"
_FLEET_TESTS: Final = "tests/robustness/simulation/fleet/test_fleets.py"
_BIT_TESTS: Final = "tests/unit/storage/test_salvage.py::test_no_bit_of_the_page_structure"
_RELEASE_TESTS: Final = "tests/release/packaging/"
_FIRST: Final = (
    # These search the heap of their process, which takes minutes after thousands of other tests.
    "tests/agents/security/cost/test_leaks.py",
    _RELEASE_TESTS,
    _BROWSER_TESTS,
    "tests/robustness/simulation/fleet/test_ci_seeds.py",
    _FLEET_TESTS,
    "tests/compatibility/upgrade/",
    "tests/release/docs/",
    "tests/features/etcd/kubernetes/",
    "tests/features/etcd/clients/",
    "tests/features/etcd/faults/",
    "tests/robustness/nemesis/test_nemesis.py",
    "tests/compatibility/consul_clients/test_generated_requests.py",
    "tests/compatibility/differential/",
    "tests/compatibility/integrations/",
    "tests/features/ranges/",
    "tests/robustness/simulation/",
    _BIT_TESTS,
)
"""Paths with the longest files. If they started late, the other processes would have no work at the end."""


class _Scheduling(LoadFileScheduling):
    def _split_scope(self, nodeid: str) -> str:
        # Each of these takes up to minutes, and they share nothing.
        if nodeid.startswith((_FLEET_TESTS, _BIT_TESTS)):
            return nodeid
        # These share one build and one Kubernetes.
        if nodeid.startswith(_RELEASE_TESTS):
            return _RELEASE_TESTS
        # Each process that gets one of these files starts a browser, and agents with the example data.
        return _BROWSER_TESTS if nodeid.startswith(_BROWSER_TESTS) else super()._split_scope(nodeid)


class LongestFirst:
    """Plugin that starts the longest files of a parallel run first, and runs all tests with a browser in one process."""

    @pytest.hookimpl(trylast=True)
    def pytest_collection_modifyitems(self, items: list[pytest.Item]) -> None:
        items.sort(key=lambda item: next((rank for rank, path in enumerate(_FIRST) if item.nodeid.startswith(path)), len(_FIRST)))

    def pytest_xdist_make_scheduler(self, config: pytest.Config, log: Any) -> LoadFileScheduling:
        return _Scheduling(config, log)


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


class EarlyFailures:
    """Plugin that names each failure at once. pytest does that only at the end, which a cancelled run never reaches."""

    def __init__(self, config: pytest.Config) -> None:
        self._config = config

    @pytest.hookimpl(trylast=True)
    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if report.failed:
            text = crash.message if (crash := getattr(report.longrepr, "reprcrash", None)) else str(report.longrepr)
            # For a missing fixture, the error follows the source of the test.
            first_line = (re.findall(r"^E +(.+)", text, re.MULTILINE) or [text.strip().partition("\n")[0]])[0]
            self._config.get_terminal_writer().write(f"\nfailure in {report.nodeid}: {first_line:.300}\n", flush=True)


def _read_costs() -> dict[str, float]:
    times = os.times()
    children_seconds = times.children_user + times.children_system
    return {
        "CPU s": times.user + times.system + children_seconds,
        "in children": children_seconds,
        "agent starts": BackEnd.process_starts,
    }


class CostMeter:
    """Plugin that adds the CPU time and the agent starts since the previous report to each report, as `costs`.

    A child process counts when its parent waits for its exit. So the processes of a session fixture count for the last test, and
    the children of a killed agent do not count at all.
    """

    def pytest_collection_finish(self) -> None:
        self._previous = _read_costs()

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(self) -> Generator[None, pytest.TestReport, pytest.TestReport]:
        report = yield
        current = _read_costs()
        # xdist sends all attributes of a report to the main process.
        vars(report)["costs"] = {name: value - self._previous[name] for name, value in current.items()}
        self._previous = current
        return report


class CostsByDirectory:
    """Plugin that prints the sums of `CostMeter`, for the directories up to two levels below `tests/`."""

    def __init__(self) -> None:
        self._rows: defaultdict[str, defaultdict[str, float]] = defaultdict(lambda: defaultdict(float))

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        parents = report.nodeid.partition("::")[0].split("/")[:-1]
        directory = "/".join(parents[:3])
        # The report of a crashed worker has no costs.
        costs = {"elapsed s": report.duration, **getattr(report, "costs", {})}
        for name, value in costs.items():
            self._rows["total"][name] += value
            self._rows[directory][name] += value

    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter) -> None:
        columns = list(self._rows["total"])
        terminalreporter.write_sep("=", "costs by directory, without test collection")
        terminalreporter.write_line("".join(f"{name:>14}" for name in columns))
        for directory, costs in sorted(self._rows.items(), key=lambda row: -row[1]["CPU s"]):
            figures = "".join(f"{costs[name]:14.0f}" for name in columns)
            terminalreporter.write_line(f"{figures}  {directory}")
