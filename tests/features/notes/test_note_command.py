"""The command of the example feature, with one agent."""

import json
import sys
from pathlib import Path

import pytest

from discovery.cli.main import run_program
from discovery.features import FEATURES
from discovery.model.feature import Schema
from tests.framework.agents import Agent

from . import FEATURE

pytestmark = pytest.mark.processes("other programs")


def test_command_sets_and_shows_a_note(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    agent = Agent(tmp_path, "notes", "-dev")
    agent.program = [sys.executable, "-m", "tests.features.notes"]

    def run(*arguments: str) -> tuple[int, str]:
        code = run_program(lambda: Schema((*FEATURES, FEATURE)), ["note", f"-http-addr={agent.address}:8500", *arguments])
        return code, "".join(capsys.readouterr())

    try:
        agent.start().ready()
        assert run("db-1") == (1, "Node db-1 has no note\n")
        assert run("db-1", "replace the disk") == (0, "Note of db-1 saved\n")
        assert run("db-1") == (0, "replace the disk\n")
        assert json.loads(run("-format=json", "db-1")[1])["Node"] == "db-1"
        assert run()[1].startswith("Expected a node and at most one text, got 0 arguments")
    finally:
        agent.kill()
