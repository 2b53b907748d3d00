"""Choice of the back end of each test's agents: virtual time, unless the test states why it needs processes."""

import inspect
from collections.abc import Generator
from functools import partial
from typing import Any, Final, NoReturn
from unittest import mock

import pytest

from tests.framework import agents
from tests.framework.agents import BackEnd
from tests.framework.paths import ROOT

REASONS: Final = ("signals", "crashes", "disks", "memory", "child processes", "browsers", "other programs", "real clock")
"""Arguments of the mark `processes`. "real clock" is for a client or server in the test that cannot wait in virtual time."""

DIRECTORIES: Final = {
    "tests/agents/python_client": "other programs",
    "tests/compatibility/consul_clients": "other programs",
    "tests/compatibility/integrations": "other programs",
    "tests/compatibility/mixed_with_consul": "other programs",
    "tests/compatibility/upgrade": "other programs",
    "tests/features/etcd": "other programs",
    "tests/features/mesh/proxy": "child processes",
    "tests/features/mesh/xds": "other programs",
    "tests/features/migration/real_clusters": "other programs",
    "tests/features/ranges": "child processes",
    "tests/features/sql": "child processes",
    "tests/features/ui": "browsers",
    "tests/release/packaging": "other programs",
}
"""Reason by directory, if all its tests have the mark `processes`. A test that uses `both_back_ends` is an exception."""

_STARTERS: Final = (agents.Agent, agents.Cluster, agents.run_agent)


def _refuse_start(_back_end: BackEnd, agent: agents.Agent) -> NoReturn:
    pytest.fail(
        f"the test starts {agent.name} as a real process without a reason. Use virtual time (docs/contributing/testing.md), "
        f"or add `pytest.mark.processes(REASON)` with one of {REASONS}"
    )


def _has_reason(test: pytest.Function) -> bool:
    if mark := test.get_closest_marker("processes"):
        assert mark.args, f"{test.nodeid}: the mark `processes` needs a reason from {REASONS}"
        assert set(mark.args) <= set(REASONS), f"{test.nodeid}: {mark.args} is not in {REASONS}"
        return True
    is_in_directory = any(test.path.is_relative_to(ROOT / directory) for directory in DIRECTORIES)
    return is_in_directory and "both_back_ends" not in test.fixturenames


def _get_parameters(test: pytest.Item) -> dict[str, object]:
    return test.callspec.params if hasattr(test, "callspec") else {}


def is_twin(test: pytest.Item) -> bool:
    """Return whether this case repeats a virtual-time test with real processes."""
    return _get_parameters(test).get("back_end", 0) is None


def uses_both(test: pytest.Metafunc) -> bool:
    """Return whether a test runs in virtual time, and in the long tests with real processes."""
    names = vars(test.module)
    # These have an event loop, a thread or a back end of their own.
    if inspect.iscoroutinefunction(test.function) or "fake_agent" in test.fixturenames or "run_virtual_agents" in names:
        return False
    imports_agents = any(names.get(starter.__name__) is starter for starter in _STARTERS)
    return (imports_agents or "both_back_ends" in test.fixturenames) and not _has_reason(test.definition)


class Plugin:
    """Plugin that ties the fixtures of a module to the back end, and rejects real agents without a reason."""

    _back_end_request: pytest.FixtureRequest

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_protocol(self, item: pytest.Item) -> Generator[None, object, object]:
        if is_twin(item) or (isinstance(item, pytest.Function) and _has_reason(item)):
            return (yield)
        with mock.patch.object(BackEnd, "start", _refuse_start):
            return (yield)

    def pytest_fixture_setup(self, fixturedef: pytest.FixtureDef[Any], request: Any) -> None:
        """End the fixtures of a module with `back_end`, which is the first one, because they may have started agents on it."""
        if fixturedef.argname == "back_end":
            self._back_end_request = request
        elif fixturedef.scope == "module":
            self._back_end_request.addfinalizer(partial(fixturedef.finish, request))

    @pytest.fixture(autouse=True)
    def prepare_back_end(self, request: pytest.FixtureRequest) -> None:
        if "back_end" in _get_parameters(request.node):
            request.getfixturevalue("both_back_ends")
