"""Scenario files and their recordings. README.md describes the format."""

import hashlib
import json
import tomllib
from dataclasses import dataclass
from pathlib import Path
from typing import Any

Json = dict[str, Any]

DIRECTORY = Path(__file__).parent
SETS = {"main": DIRECTORY / "scenarios", **{name: DIRECTORY / "scenarios" / name for name in ("acl", "connect", "peering")}}
"""Directories of scenarios. Each needs a server with the settings in its `server.hcl`."""
FILE_KEYS = {"topic", "about", "token", "scenario"}
SCENARIO_KEYS = {"name", "about", "steps", "cleanup", "slow", "timed"}
STEP_KINDS = ("do", "dns", "relate", "block")
STEP_KEYS = set(STEP_KINDS) | {
    "headers",
    "token",
    "json",
    "array_of",
    "body",
    "base64",
    "fill",
    "body_from",
    "repeat",
    "transport",
    "edns",
    "rd",
    "during",
    "delay",
    "save",
    "sleep",
    "retry_until",
    "expect_note",
    "tolerate",
    "ignore",
    "ordered",
    "unordered",
    "mine",
    "pick",
    "compare",
}
COMPARE_MODES = {"full", "text", "shape", "status", "count", "digest"}
RETRY_KEYS = {"status", "path", "equals", "contains", "matches", "exists", "length", "timeout", "every"}


class ScenarioError(Exception):
    """Malformed scenario file or recording."""


@dataclass(frozen=True)
class Scenario:
    """One scenario. `token` is the operator's token, if its server has ACLs."""

    file: Path
    topic: str
    token: str | None
    definition: Json

    @property
    def name(self) -> str:
        return str(self.definition["name"])

    def get_recording_file(self) -> Path:
        return DIRECTORY / "recordings" / self.file.relative_to(SETS["main"]).with_suffix(".json")


def load_scenarios(set_name: str) -> list[Scenario]:
    """Read the scenarios of one of `SETS`. Raises `ScenarioError`."""
    scenarios: dict[str, Scenario] = {}
    for path in sorted(SETS[set_name].glob("*.toml")):
        data = tomllib.loads(path.read_text(encoding="utf-8"))
        if unknown := set(data) - FILE_KEYS:
            raise ScenarioError(f"{path}: unknown keys {sorted(unknown)}")
        for definition in data["scenario"]:
            check_scenario(path, definition)
            if definition["name"] in scenarios:
                raise ScenarioError(f"{path}: {definition['name']} appears twice")
            scenarios[definition["name"]] = Scenario(path, data.get("topic", path.stem), data.get("token"), definition)
    return list(scenarios.values())


def check_scenario(path: Path, scenario: Json) -> None:
    """Reject misspelt keys early, so that a scenario tests what it seems to."""
    name = scenario.get("name", "(no name)")
    where = f"{path}: {name}"
    unknown = set(scenario) - SCENARIO_KEYS
    if unknown:
        raise ScenarioError(f"{where}: unknown keys {sorted(unknown)}")
    if "name" not in scenario or not scenario.get("steps"):
        raise ScenarioError(f"{where}: a scenario needs a name and steps")
    for step in list(scenario["steps"]) + list(scenario.get("cleanup", [])):
        check_step(where, step)


def check_step(where: str, step: Json) -> None:
    """Reject a step with unknown keys or values. Raises `ScenarioError`."""
    kinds = [kind for kind in STEP_KINDS if kind in step]
    if len(kinds) != 1:
        raise ScenarioError(f"{where}: a step has exactly one of {STEP_KINDS}: {step}")
    unknown = set(step) - STEP_KEYS
    if unknown:
        raise ScenarioError(f"{where}: unknown step keys {sorted(unknown)}")
    if step.get("compare", "full") not in COMPARE_MODES:
        raise ScenarioError(f"{where}: compare is one of {sorted(COMPARE_MODES)}")
    unknown = set(step.get("retry_until", {})) - RETRY_KEYS
    if unknown:
        raise ScenarioError(f"{where}: unknown retry_until keys {sorted(unknown)}")
    if "block" in step and not isinstance(step.get("during", []), list):
        raise ScenarioError(f"{where}: during is a list of steps")
    for inner in step.get("during", []):
        check_step(where, inner)


def compute_digest(scenario: Json) -> str:
    """Return a digest of a scenario's requests, which shows whether a recording is out of date."""

    def strip(node: Any) -> Any:
        if isinstance(node, dict):
            return {k: strip(v) for k, v in node.items() if k not in ("about", "expect_note", "slow", "timed")}
        if isinstance(node, list):
            return [strip(v) for v in node]
        return node

    text = json.dumps(strip(scenario), sort_keys=True)
    return hashlib.sha256(text.encode()).hexdigest()[:12]
