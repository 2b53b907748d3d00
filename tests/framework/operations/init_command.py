"""Agents that start from the files that `discovery init` writes."""

import contextlib
import json
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.framework.agents import Agent
from tests.framework.command_line import run

Start = Callable[[str, str], Agent]


def create_agent(directory: Path, name: str, host: str) -> Agent:
    """Return an agent that uses the files of `host`, after moving their paths into `directory`."""
    for file in (directory / host).glob("*.hcl"):
        text = file.read_text().replace("/etc/discovery", str(directory / host))
        file.write_text(text.replace("/var/lib/discovery", str(directory / name)))
    return Agent(directory, name, f"-config-dir={directory / host}", address=host)


@pytest.fixture
def start(tmp_path: Path) -> Iterator[Start]:
    """Return a function that starts a node with the directory of a host."""

    def start_agent(name: str, host: str) -> Agent:
        agent = create_agent(tmp_path, name, host)
        stack.callback(agent.kill)
        return agent.start().ready()

    with contextlib.ExitStack() as stack:
        yield start_agent


def init(directory: Path, *arguments: str) -> Any:
    result = run("init", "-format=json", *arguments, directory=directory)
    assert result.code == 0, result.err
    return json.loads(result.out)
