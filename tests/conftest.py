"""Settings of the process that all tests run in."""

import signal
from collections.abc import Iterator

import pytest
from hypothesis import settings

from tests.namespaces import isolate_process
from tests.skips import SkipCheck
from tests.slowest_files import SlowestFiles
from tests.steady_clock import use_steady_clock

# Every run tests the same examples, and `pytest --hypothesis-profile=explore` new ones. They have no
# deadline, because the machine may be busy.
settings.register_profile("same", derandomize=True, deadline=None)
settings.register_profile("explore", derandomize=False, deadline=None)
settings.load_profile("same")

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


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--namespaces", action="store_true", help="give each process of a parallel run its own network")
    parser.addoption("--only-listed-skips", action="store_true", help="fail if a test is skipped that tests/skips.py lacks")
    parser.addoption("--slowest-files", type=int, default=0, metavar="N", help="print the seconds of the N slowest files")


def pytest_configure(config: pytest.Config) -> None:
    is_worker = hasattr(config, "workerinput")
    if is_worker and config.getoption("namespaces"):
        isolate_process()
    if not is_worker and config.getoption("only_listed_skips"):
        config.pluginmanager.register(SkipCheck())
    if not is_worker and (count := config.getoption("slowest_files")):
        config.pluginmanager.register(SlowestFiles(count))
