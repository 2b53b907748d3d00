"""Choice of the back end by `back_ends.py`."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.framework.agents import Agent, BackEnd, current_back_end


@pytest.fixture(scope="module")
def back_end_of_module() -> Iterator[BackEnd]:
    at_setup = current_back_end()
    yield at_setup
    assert current_back_end() is at_setup


def test_virtual_time_is_the_default(request: pytest.FixtureRequest, back_end_of_module: BackEnd) -> None:
    assert back_end_of_module is current_back_end()
    assert back_end_of_module.is_virtual == (request.node.get_closest_marker("long") is None)


@pytest.mark.processes("signals")
def test_mark_selects_processes_also_for_fixtures_of_the_module(back_end_of_module: BackEnd) -> None:
    assert not back_end_of_module.is_virtual
    assert not current_back_end().is_virtual


async def test_real_agent_without_a_reason_is_refused(tmp_path: Path) -> None:
    with pytest.raises(pytest.fail.Exception, match=r"pytest\.mark\.processes"):
        Agent(tmp_path, "refused", "-dev").start().kill()
