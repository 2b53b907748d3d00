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


@pytest.fixture
def start(tmp_path: Path) -> Iterator[Start]:
    """Return a function that starts a node with the folder of a host."""

    def start_agent(name: str, host: str) -> Agent:
        for file in (tmp_path / host).glob("*.hcl"):
            text = file.read_text().replace("/etc/discovery", str(tmp_path / host))
            file.write_text(text.replace("/var/lib/discovery", str(tmp_path / name)))
        agent = Agent(tmp_path, name, f"-config-dir={tmp_path / host}", address=host)
        stack.callback(agent.kill)
        return agent.start().ready()

    with contextlib.ExitStack() as stack:
        yield start_agent


def init(folder: Path, *arguments: str) -> Any:
    result = run("init", "-format=json", *arguments, folder=folder)
    assert result.code == 0, result.err
    return json.loads(result.out)
