"""Agents that store a protection which proxies lack, as after a migration or a restore. Others refuse to add one."""

from collections.abc import Iterator
from contextlib import contextmanager
from unittest.mock import patch

from tests.framework.agents import Agent

_PROGRAM = (
    "import runpy; from discovery.validation import unsupported_fields; unsupported_fields._select_protections = lambda *_: ();"
    " runpy.run_module('discovery', run_name='__main__')"
)


@contextmanager
def storing_protections() -> Iterator[None]:
    """Let agents accept such writes: those in this process meanwhile, and the processes that start meanwhile."""
    original = Agent.command

    def command(agent: Agent) -> list[str]:
        words = original(agent)
        return [words[0], "-c", _PROGRAM, *words[3:]] if words[1:3] == ["-m", "discovery"] else words

    with (
        patch.object(Agent, "command", command),
        patch("discovery.validation.unsupported_fields._select_protections", lambda *_: ()),
    ):
        yield
