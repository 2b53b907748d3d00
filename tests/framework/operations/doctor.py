"""Reports of `discovery doctor`."""

import base64
import json

from tests.framework.agents import Agent
from tests.framework.command_line import run_in_process

KEY, OTHER_KEY = (base64.b64encode(letter * 32).decode() for letter in (b"a", b"b"))


def doctor(*flags: str) -> dict[str, str]:
    """Return the texts and actions of the findings by `level topic`, after checking the rules for all reports."""
    result = run_in_process("doctor", "-format=json", *flags, address="", variables={})
    report: dict[str, str] = {}
    for finding in json.loads(result.out):
        assert finding["Action"] or finding["Level"] in ("ok", "skipped")
        name = f"{finding['Level']} {finding['Topic']}"
        report[name] = f"{report.get(name, '')}{finding['Text']} {finding['Action']}\n"
    assert result.code == (2 if list_errors(report) else 0)
    assert KEY not in result.out
    assert OTHER_KEY not in result.out
    return report


def list_errors(report: dict[str, str]) -> list[str]:
    return [name.removeprefix("error ") for name in report if name.startswith("error ")]


def examine(agent: Agent, *flags: str) -> dict[str, str]:
    return doctor(*agent.command()[len(agent.program) + 1 :], *flags)
