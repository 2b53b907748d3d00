"""Comparison of a server with the recordings, and creation of recordings."""

import contextlib
import json
import re
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

from tests.framework.agents import Agent

from .client import Server
from .runner import Runner
from .scenario_files import DIRECTORY, SETS, Scenario, ScenarioError, compute_digest, load_scenarios

DIFFERENCES_FILE = DIRECTORY / "differences.txt"
MAX_DIFFERENCES_PER_STEP = 25
STATUS_REASON = "a mistake of the client gets 400, not 500"
"""Reason in differences.txt that allows no other difference."""
STATUS_NOTE = ": 400 in place of 500"
QUERY_HEADERS = ("X-Consul-Index", "X-Consul-Knownleader", "X-Consul-Lastcontact", "X-Consul-Query-Backend")
REFUSED = re.compile(r"Permission denied\b")


def find_differences(want: Any, got: Any, path: str = "") -> list[tuple[str, str, str]]:
    """Return the path, the recorded value and the received value of each difference."""
    if isinstance(want, dict) and isinstance(got, dict):
        out = []
        for key in sorted(set(want) | set(got)):
            location = f"{path}.{key}" if path else key
            if key not in got:
                out.append((location, brief(want[key]), "(absent)"))
            elif key not in want:
                out.append((location, "(absent)", brief(got[key])))
            else:
                out.extend(find_differences(want[key], got[key], location))
        return out
    if isinstance(want, list) and isinstance(got, list):
        out = []
        if len(want) != len(got):
            out.append((f"{path} (length)", str(len(want)), str(len(got))))
        for at in range(max(len(want), len(got))):
            location = f"{path}[{at}]"
            if at >= len(got):
                out.append((location, brief(want[at]), "(absent)"))
            elif at >= len(want):
                out.append((location, "(absent)", brief(got[at])))
            else:
                out.extend(find_differences(want[at], got[at], location))
        return out
    if isinstance(want, str) and isinstance(got, str) and REFUSED.match(want) and REFUSED.match(got):
        return []  # a rejection may say more than the reference did
    if type(want) is not type(got) or want != got:
        return [(path, brief(want), brief(got))]
    return []


def brief(value: Any) -> str:
    """Format a value as one line of at most 300 characters."""
    text = json.dumps(value, ensure_ascii=False, sort_keys=True)
    return text if len(text) <= 300 else text[:297] + "..."


def read_intended_differences() -> dict[str, str]:
    """Return the reason for each scenario that must differ from the recordings."""
    return dict(line.split(": ", 1) for line in DIFFERENCES_FILE.read_text().splitlines() if not line.startswith("#"))


def has_only_client_status(want: dict[str, Any], got: dict[str, Any]) -> bool:
    """Return whether a response differs only by status 400 in place of 500. A 400 has no query headers."""
    headers = {name: value for name, value in want.get("headers", {}).items() if name not in QUERY_HEADERS}
    return want.get("status") == 500 and not find_differences({**want, "status": 400, "headers": headers}, got)


def judge(scenario: Scenario, lines: list[str]) -> str:
    """Return why the result of `check` is a failure, or an empty text if differences.txt expects it."""
    reason = read_intended_differences().get(scenario.name)
    if reason is None:
        return "\n".join(lines)
    if not lines:
        return f"the responses are Consul's: remove the scenario from {DIFFERENCES_FILE.name}"
    return "\n".join(line for line in lines if not line.endswith(STATUS_NOTE)) if reason == STATUS_REASON else ""


@contextlib.contextmanager
def run_server(directory: Path, set_name: str, program: Sequence[str] = (), flags: Sequence[str] = ()) -> Iterator[Server]:
    """Run a development agent for a set of scenarios, with its log in `directory`. The default program is this checkout."""
    agent = Agent(directory, "conform", "-dev", f"-config-file={SETS[set_name] / 'server.hcl'}", *flags)
    agent.program = list(program) or agent.program
    agent.start()
    try:
        yield Server(agent.address, load_scenarios(set_name)[0].token)
    finally:
        agent.kill()


def check(server: Server, scenario: Scenario, run: str = "") -> list[str]:
    """Run a scenario, and return lines that describe how the responses differ from the recording. See `Runner` for `run`."""
    path = scenario.get_recording_file()
    recording = json.loads(path.read_text(encoding="utf-8"))["scenarios"].get(scenario.name) if path.exists() else None
    if recording is None or recording["digest"] != compute_digest(scenario.definition):
        raise ScenarioError(f"{scenario.name} is new or has changed. Record it with scripts/suites/conformance --record.")
    lines = []
    steps = zip(scenario.definition["steps"], recording["steps"], Runner(server, run).run(scenario.definition), strict=True)
    for number, (step, want, got) in enumerate(steps, 1):
        if has_only_client_status(want, got):
            lines.append(f"  step {number}: {want['request']}{STATUS_NOTE}")
        elif found := find_differences(want, got):
            lines.append(f"  step {number}: {want['request']}")
            if "expect_note" in step:
                lines.append(f"    note: {step['expect_note']}")
            for location, recorded, received in found[:MAX_DIFFERENCES_PER_STEP]:
                lines += [f"    {location}", f"      recorded  {recorded}", f"      received  {received}"]
            if len(found) > MAX_DIFFERENCES_PER_STEP:
                lines.append(f"    and {len(found) - MAX_DIFFERENCES_PER_STEP} more differences in this step")
    return lines


def record(server: Server, scenario: Scenario) -> list[str]:
    """Run a scenario and replace its recording. Return the values that its steps could not save."""
    path, runner = scenario.get_recording_file(), Runner(server)
    recorded = json.loads(path.read_text(encoding="utf-8"))["scenarios"] if path.exists() else {}
    recorded[scenario.name] = {"digest": compute_digest(scenario.definition), "steps": runner.run(scenario.definition)}
    content = {"format": 1, "product": "Consul", "version": server.product_version, "scenarios": recorded}
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(json.dumps(content, indent=1, ensure_ascii=False) + "\n", encoding="utf-8")
    return runner.missing_values
