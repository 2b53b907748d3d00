"""Settings of the process that all tests run in."""

import gc
import os
import shlex
import signal
import sys
from collections.abc import Generator, Iterator
from pathlib import Path

import pytest
from hypothesis import settings

from discovery.tasks.runtime import Runtime, use_runtime
from tests.framework.agents import SEEDS, BackEnd
from tests.framework.namespaces import isolate_process
from tests.framework.plugins import back_ends
from tests.framework.plugins.shares import Share, Twins
from tests.framework.plugins.skips import SkipCheck
from tests.framework.plugins.slowest_files import CostMeter, CostsByDirectory, EarlyFailures, LongestFirst, SlowestFiles
from tests.framework.steady_clock import use_steady_clock
from tests.framework.virtual.event_loop import START_TIME, ManualClock

# pytest shows the values in a failed assertion only for test files and these helpers.
pytest.register_assert_rewrite(
    "tests.features.mesh.fields.sites",
    "tests.features.ranges.stores",
    "tests.features.sql.postgres",
    "tests.framework.operations.acls",
    "tests.framework.operations.datacenters",
    "tests.framework.operations.doctor",
    "tests.framework.operations.metrics",
    "tests.framework.workloads.smoke",
    "tests.framework.operations.tls",
    "tests.agents.security.cost.streams",
    "tests.features.mesh.security.expensive_entries",
    "tests.framework.server_rig",
    "tests.unit.state.fixed_log",
)

# Every run tests the same examples, and `pytest --hypothesis-profile=explore` new ones. They have no
# deadline, because the machine may be busy.
settings.register_profile("same", derandomize=True, deadline=None)
settings.register_profile("explore", derandomize=False, deadline=None)
settings.load_profile("same")

# The collected tests are a million objects. With Python's default of 700, the collector would visit them too often.
gc.set_threshold(10_000)

if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
    # A shell has started the tests in the background. Programs that tests start would inherit this, and ignore interrupts.
    signal.signal(signal.SIGINT, signal.default_int_handler)


@pytest.fixture(autouse=True)
def restored_signals() -> Iterator[None]:
    """Undo what a command that ran in this process did to signals. Programs of later tests would inherit a blocked SIGHUP."""
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, ())
    handlers = {number: signal.getsignal(number) for number in (signal.SIGINT, signal.SIGHUP, signal.SIGTERM)}
    yield
    signal.pthread_sigmask(signal.SIG_SETMASK, mask)
    for number, handler in handlers.items():
        signal.signal(number, handler)


@pytest.fixture
def steady_clock() -> Iterator[None]:
    """Keep a busy machine from causing timeouts in a test that runs on one asyncio loop."""
    with use_steady_clock():
        yield


@pytest.fixture
def manual_clock() -> Iterator[ManualClock]:
    """Give the source a clock that the test advances. Timers of the event loop do not use it."""
    with use_runtime(Runtime(clock=(clock := ManualClock()))):
        yield clock


def _list_back_ends() -> list[object]:
    """Return the seeds of the virtual back end, and None for real processes. A failing test has its seed in its name."""
    seeds = [pytest.param(seed, id=f"seed{seed}") for seed in SEEDS]
    return [*seeds, pytest.param(None, id="processes", marks=pytest.mark.long)]


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    if back_ends.uses_both(metafunc):
        metafunc.parametrize("back_end", _list_back_ends(), indirect=True, scope="module")


@pytest.fixture(scope="module", autouse=True)
def back_end(request: pytest.FixtureRequest) -> Iterator[BackEnd]:
    """Run the agents of a test in virtual time, and in the long tests as real processes."""
    if getattr(request, "param", None) is None:
        yield BackEnd()
        return
    # Imported here, because it imports the whole agent.
    from tests.framework.virtual.agents import run_virtual_agents

    with run_virtual_agents(request.param) as virtual:
        yield virtual


@pytest.fixture
def both_back_ends(back_end: BackEnd) -> Iterator[None]:
    """Use `back_end`, and let each test begin with the seed. A file names this fixture in its `pytestmark`."""
    with back_end.isolate_test():
        yield


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Add the seed and a command to the report of a test that has failed in virtual time."""
    report = yield
    seed = item.callspec.params.get("back_end") if hasattr(item, "callspec") else None
    if report.failed and seed is not None:
        command = f"CLUSTER_SEEDS={seed} scripts/test"
        text = f"Repeat the test: {command} {shlex.quote(item.nodeid)}\n"
        text += f"If it shares agents with earlier tests: {command} {item.nodeid.partition('::')[0]} -k seed{seed}\n"
        text += f"If it depends on the time of day, also set CLUSTER_START_TIME={START_TIME}"
        report.sections.append((f"seed {seed}", text))
    return report


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--namespaces", action="store_true", help="give each process of a parallel run its own network")
    parser.addoption(
        "--only-listed-skips", action="store_true", help="fail if a test is skipped that tests/framework/plugins/skips.py lacks"
    )
    parser.addoption("--longest-first", action="store_true", help="distribute whole files, and start with the longest ones")
    parser.addoption("--effect-of", metavar="SETTING", help="run only the tests whose mark effect_of names this setting")
    parser.addoption("--share", metavar="K/N", help="divide the tests into N shares, and run only share K, counted from 1")
    parser.addoption("--twins", metavar="K/N", help="run only share K of the cases that repeat virtual time on real processes")
    parser.addoption("--slowest-files", type=int, default=0, metavar="N", help="print failures at once, and the N slowest files")


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    if setting := config.getoption("effect_of"):
        marked = [item for item in items if any(setting in mark.args for mark in item.iter_markers("effect_of"))]
        items[:] = [item for item in marked if not item.get_closest_marker("long")] or marked


def pytest_cmdline_main(config: pytest.Config) -> None:
    """Start again with fixed hashes of strings. They determine the order of sets, and so the steps of agents in virtual time."""
    is_program = Path(sys.argv[0]).name == "pytest" or Path(sys.argv[0]).parent.name == "pytest"
    if is_program and "PYTHONHASHSEED" not in os.environ and not sys.flags.ignore_environment:
        if capture := config.pluginmanager.get_plugin("capturemanager"):
            capture.stop_global_capturing()
        os.execve(sys.executable, [sys.executable, *sys.orig_argv[1:]], os.environ | {"PYTHONHASHSEED": "0"})


@pytest.fixture(scope="session", autouse=True)
def random_hashes_in_programs() -> None:
    """Let real agents differ in their hashes, as in production. Replicas must agree nevertheless."""
    os.environ.pop("PYTHONHASHSEED", None)


@pytest.fixture(scope="session", autouse=True)
def own_docker_socket(tmp_path_factory: pytest.TempPathFactory) -> None:
    """Keep Docker checks away from this machine's engine."""
    os.environ["DOCKER_HOST"] = f"unix://{tmp_path_factory.getbasetemp()}/docker.sock"


def pytest_configure(config: pytest.Config) -> None:
    config.pluginmanager.register(back_ends.Plugin())
    is_worker = hasattr(config, "workerinput")
    if is_worker and config.getoption("namespaces"):
        isolate_process()
    if not is_worker and config.getoption("only_listed_skips"):
        config.pluginmanager.register(SkipCheck())
    if share := config.getoption("share"):
        config.pluginmanager.register(Share(share))
    if twins := config.getoption("twins"):
        config.pluginmanager.register(Twins(twins))
    if config.getoption("longest_first"):
        config.pluginmanager.register(LongestFirst())
    if config.getoption("slowest_files"):
        config.pluginmanager.register(CostMeter())
    if not is_worker and (count := config.getoption("slowest_files")):
        config.pluginmanager.register(SlowestFiles(count))
        config.pluginmanager.register(CostsByDirectory())
        config.pluginmanager.register(EarlyFailures(config))
