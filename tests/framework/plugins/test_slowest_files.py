"""The reports of a long run."""

import os
import subprocess
import sys
from pathlib import Path
from unittest import mock

import pytest

from tests.framework.agents import BackEnd
from tests.framework.paths import ROOT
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


CONFTEST = """
from tests.framework.plugins.slowest_files import EarlyFailures

def pytest_configure(config):
    if not hasattr(config, "workerinput"):
        config.pluginmanager.register(EarlyFailures(config))
"""
FAILING_TESTS = """
import pathlib, time

def test_a():
    raise ValueError("first\\nsecond")

def test_b(missing):
    pass

def test_c():
    while "test_b" not in pathlib.Path("output").read_text():
        time.sleep(0.01)
"""


@pytest.mark.parametrize("workers", [0, 1])
def test_failure_is_printed_while_later_tests_run(tmp_path: Path, workers: int) -> None:
    (tmp_path / "conftest.py").write_text(CONFTEST)
    (tmp_path / "test_x.py").write_text(FAILING_TESTS)
    command = [sys.executable, "-m", "pytest", "-q", "-p", "xdist", "-p", "timeout", f"-n{workers}", "--timeout=60"]
    environment = os.environ | {"PYTHONPATH": f"{ROOT}:{ROOT / 'src'}", "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    with (tmp_path / "output").open("w") as output:
        subprocess.run(command, cwd=tmp_path, env=environment, stdout=output, check=False)
    assert [line for line in (tmp_path / "output").read_text().splitlines() if line.startswith("failure in ")] == [
        "failure in test_x.py::test_a: ValueError: first",
        "failure in test_x.py::test_b: fixture 'missing' not found",
    ]
