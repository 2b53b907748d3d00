"""The report of the slowest files."""

import sys
from pathlib import Path
from unittest import mock

import pytest

from tests.framework.agents import BackEnd
from tests.framework.plugins.slowest_files import CostMeter, CostsByDirectory, SlowestFiles


def test_files_are_ordered_by_the_sum_of_their_tests() -> None:
    plugin, terminal = SlowestFiles(2), mock.Mock()
    for nodeid, seconds in [("a.py::one", 3.0), ("b.py::one", 2.0), ("b.py::two[x::y]", 2.0), ("c.py::one", 1.0)]:
        plugin.pytest_runtest_logreport(mock.Mock(nodeid=nodeid, duration=seconds))
    plugin.pytest_terminal_summary(terminal)
    assert [call.args[0].split() for call in terminal.write_line.call_args_list] == [["4.0", "s", "b.py"], ["3.0", "s", "a.py"]]


def test_costs_are_summed_two_levels_below_tests() -> None:
    plugin = CostsByDirectory()
    terminal = mock.Mock()
    for nodeid in ("tests/a.py::one[x/y]", "tests/unit/dns/b.py::one", "tests/unit/dns/cache/c.py::one"):
        plugin.pytest_runtest_logreport(mock.Mock(nodeid=nodeid, duration=3.0, costs={"CPU s": 2.0, "agent starts": 1}))
    plugin.pytest_terminal_summary(terminal)
    rows = [call.args[0].split() for call in terminal.write_line.call_args_list[1:]]
    assert rows == [["9", "6", "3", "total"], ["6", "4", "2", "tests/unit/dns"], ["3", "2", "1", "tests"]]


def _measure(meter: CostMeter) -> dict[str, float]:
    report = mock.Mock()
    hook = meter.pytest_runtest_makereport()
    next(hook)
    with pytest.raises(StopIteration):
        hook.send(report)
    return dict(report.costs)


@pytest.mark.processes("child processes")
def test_agent_start_and_cpu_time_are_counted_once(tmp_path: Path) -> None:
    meter = CostMeter()
    meter.pytest_collection_finish()
    command = [sys.executable, "-c", "import time\nwhile time.process_time() < 0.1: pass"]
    BackEnd().start(mock.Mock(prefix=(), command=lambda: command, log_file=tmp_path / "log")).wait()
    costs = _measure(meter)
    assert costs["agent starts"] == 1
    assert min(costs["CPU s"], costs["in children"]) > 0.05
    later = _measure(meter)
    assert later["agent starts"] == later["in children"] == 0
