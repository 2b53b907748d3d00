"""Prints the own modules that a plain agent has imported when its start ends, each after those that it imports."""

import sys
from collections.abc import Sequence
from contextlib import redirect_stdout
from unittest.mock import patch

from discovery.__main__ import main


def list_own_modules() -> list[str]:
    """Return the imported modules without the packages. Python moves each to the end of `sys.modules` when it is complete."""
    return [name for name, module in sys.modules.items() if name.startswith("discovery.") and not hasattr(module, "__path__")]


def list_startup_modules(flags: Sequence[str]) -> list[str]:
    """Start an agent in this process with ordinary imports, stop it, and return the modules of its start."""
    modules: list[str] = []

    def prepare() -> None:
        from discovery.daemon.agent import Agent

        start = Agent.start

        async def start_and_finish(agent: Agent) -> None:
            await start(agent)
            modules.extend(list_own_modules())
            agent.finish(0)

        patch.object(Agent, "start", start_and_finish).start()

    with patch("discovery.daemon.startup_imports.import_startup_modules", prepare), redirect_stdout(sys.stderr):
        if main(["agent", "-dev", "-log-level=err", *flags]):
            sys.exit("the agent did not start")
    return modules


if __name__ == "__main__":
    print("\n".join(list_startup_modules(sys.argv[1:] or ["-bind=127.0.31.2", "-client=127.0.31.2"])))
