"""The report of the slowest files."""

from unittest import mock

from tests.support.slowest_files import SlowestFiles


def test_files_are_ordered_by_the_sum_of_their_tests() -> None:
    plugin, terminal = SlowestFiles(2), mock.Mock()
    for nodeid, seconds in [("a.py::one", 3.0), ("b.py::one", 2.0), ("b.py::two[x::y]", 2.0), ("c.py::one", 1.0)]:
        plugin.pytest_runtest_logreport(mock.Mock(nodeid=nodeid, duration=seconds))
    plugin.pytest_terminal_summary(terminal)
    assert [call.args[0].split() for call in terminal.write_line.call_args_list] == [["4.0", "s", "b.py"], ["3.0", "s", "a.py"]]
