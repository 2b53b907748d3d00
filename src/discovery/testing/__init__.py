"""Real agents for the tests of other projects. See docs/guides/python.md.

Pytest imports this package in every run, so it uses only the standard library. The agent runs in a process of its own.
"""

from .agent import Agent, ApiError, Ports
from .launch import StartFailed, run_agent

__all__ = ["Agent", "ApiError", "Ports", "StartFailed", "run_agent"]
