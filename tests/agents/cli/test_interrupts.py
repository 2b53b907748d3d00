"""An interrupt ends a command at any moment, also while Python runs code whose exceptions it discards."""

import subprocess
import sys

import pytest

from tests.framework.command_line import TIMEOUT_SECONDS, FakeAgent, environment

pytestmark = pytest.mark.processes("signals")

# Runs the command. `attach` adds finalizers to the object for each program that it starts. They run after the program has ended.
DRIVER = """
import signal, subprocess, weakref
from discovery.__main__ import main

def interrupt(*_):
    signal.raise_signal(signal.{signal})

def interrupt_when_closed():
    try:
        yield
    finally:
        interrupt()

class Finalized:
    __del__ = interrupt

class Failing:
    def __del__(self):
        raise ValueError("not an interrupt")

class Process(subprocess.Popen):
    def __init__(self, *args, **options):
        super().__init__(*args, **options)
        {attach}

subprocess.Popen = Process
raise SystemExit(main())
"""
FINALIZERS = {
    "method": "self.part = Finalized()",
    "weak reference": "weakref.finalize(self, interrupt)",
    "generator": "self.part = interrupt_when_closed(); next(self.part)",
    "several": "self.parts = [Finalized(), Finalized(), Finalized()]",
}


def watch(fake_agent: FakeAgent, signal: str, attach: str) -> tuple[int, str, str]:
    fake_agent.set_response("GET /v1/agent/self", {})
    fake_agent.set_response("GET /v1/catalog/services", {})
    ended = subprocess.run(
        [sys.executable, "-c", DRIVER.format(signal=signal, attach=attach), "watch", "-type=services", "echo done"],
        env=environment(fake_agent.address, None),
        capture_output=True,
        text=True,
        timeout=TIMEOUT_SECONDS,
        check=False,
    )
    return ended.returncode, ended.stdout, ended.stderr


@pytest.mark.parametrize("signal", ["SIGINT", "SIGTERM"])
@pytest.mark.parametrize("finalizer", FINALIZERS)
def test_interrupt_during_a_finalizer_ends_the_command(finalizer: str, signal: str, fake_agent: FakeAgent) -> None:
    assert watch(fake_agent, signal, FINALIZERS[finalizer]) == (0, "done\n", "")


def test_other_exception_of_a_finalizer_is_still_reported(fake_agent: FakeAgent) -> None:
    code, out, err = watch(fake_agent, "SIGINT", "self.parts = [Finalized(), Failing()]")
    assert (code, out) == (0, "done\n")
    assert "ValueError: not an interrupt" in err
    assert "KeyboardInterrupt" not in err
