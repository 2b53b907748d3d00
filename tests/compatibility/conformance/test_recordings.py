"""The recordings of Consul 1.16.4, without the scenarios that are slow or need a fast machine.

`scripts/suites/conformance` runs all.
"""

import contextlib
from collections.abc import Iterator

import pytest

from .client import Server
from .scenario_files import SETS, Scenario, load_scenarios
from .suite import check, judge, read_intended_differences, run_server

CASES = [
    pytest.param(name, scenario, id=scenario.name)
    for name in SETS
    for scenario in load_scenarios(name)
    if not scenario.definition.get("slow") and not scenario.definition.get("timed")
]


@pytest.fixture(scope="module")
def servers(tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[str, Server]]:
    """Run one server for each set. The scenarios use unique names and remove what they create."""
    with contextlib.ExitStack() as stack:
        yield {name: stack.enter_context(run_server(tmp_path_factory.mktemp(name), name)) for name in SETS}


@pytest.mark.usefixtures("both_back_ends")
@pytest.mark.parametrize(("set_name", "scenario"), CASES)
def test_responses_differ_from_consul_only_as_intended(servers: dict[str, Server], set_name: str, scenario: Scenario) -> None:
    failure = judge(scenario, check(servers[set_name], scenario))
    assert not failure, failure


def test_intended_differences_name_existing_scenarios() -> None:
    assert read_intended_differences().keys() <= {scenario.name for name in SETS for scenario in load_scenarios(name)}
