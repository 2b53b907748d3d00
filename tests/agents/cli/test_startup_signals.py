"""Signals that an agent receives while it starts. Its programs are started like those of a script (`discovery agent &`)."""

import signal
import time
from collections.abc import Iterator
from contextlib import ExitStack
from functools import partial
from pathlib import Path

import pytest

from tests.framework.agents import Agent
from tests.framework.waiting import until

pytestmark = pytest.mark.processes("signals")

MOMENTS = 8
SECONDS_BETWEEN_MOMENTS = 0.1
IGNORE_SIGINT = ["/bin/sh", "-c", 'trap "" INT; exec "$@"', "sh"]


@pytest.fixture
def agents(tmp_path: Path) -> Iterator[list[Agent]]:
    """Start several agents at the same time, each with a different role."""
    with ExitStack() as stack:
        created = [Agent(tmp_path, f"n{number}", *(["-server", "-bootstrap"] * (number % 2))) for number in range(MOMENTS)]
        for agent in created:
            agent.prefix = IGNORE_SIGINT
            stack.callback(agent.kill)
            agent.start()
        yield created


def has_handler(agent: Agent, number: signal.Signals) -> bool:
    """Return whether the process handles a signal. Before that, the interpreter itself is starting."""
    assert agent.process is not None
    status = Path(f"/proc/{agent.process.pid}/status").read_text()
    caught = next(line.split()[1] for line in status.splitlines() if line.startswith("SigCgt"))
    return bool(int(caught, 16) >> (number - 1) & 1)


def has_reloaded(agent: Agent) -> bool:
    return "configuration reloaded" in agent.log()


def send_at_different_moments(agents: list[Agent], number: signal.Signals) -> None:
    for moment, agent in enumerate(agents):
        until(partial(has_handler, agent, signal.SIGINT), f"{agent.name} to handle signals")
        time.sleep(SECONDS_BETWEEN_MOMENTS * bool(moment))
        agent.signal(number)


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_signal_ends_the_agent_at_any_moment_of_its_start(agents: list[Agent], number: signal.Signals) -> None:
    send_at_different_moments(agents, number)
    for agent in agents:
        # Before the event loop runs, the signal ends the process. Then a server stops with status 1, and a client leaves.
        early = 128 + number if number == signal.SIGINT else -number
        assert agent.wait() in (early, 1 if "-server" in agent.flags else 0)
        assert "Traceback" not in agent.log()


def test_hangup_reloads_the_agent_at_any_moment_of_its_start(agents: list[Agent]) -> None:
    send_at_different_moments(agents, signal.SIGHUP)
    for agent in agents:
        until(partial(has_reloaded, agent), f"{agent.name} to reload")
