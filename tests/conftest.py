"""Settings of the process that all tests run in."""

import signal

import pytest
from hypothesis import settings

from tests.namespaces import isolate_process

# Every run tests the same examples, and `pytest --hypothesis-profile=explore` new ones. They have no
# deadline, because the machine may be busy.
settings.register_profile("same", derandomize=True, deadline=None)
settings.register_profile("explore", derandomize=False, deadline=None)
settings.load_profile("same")

if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
    # A shell has started the tests in the background. Programs that tests start would inherit this, and ignore interrupts.
    signal.signal(signal.SIGINT, signal.default_int_handler)


def pytest_configure(config: pytest.Config) -> None:
    """Give each process of a parallel run its own network."""
    if hasattr(config, "workerinput"):
        isolate_process()
