"""Compares an agent's responses with recorded responses of a real Consul.

The exit status is 1 if a scenario differs that differences.txt does not list, or if a listed one does not differ.
The logs of the agents and all differences are written to build/conformance/.
"""

import argparse
import fnmatch
import shlex
import shutil
import sys
from collections import Counter
from pathlib import Path

from tests.framework.paths import ROOT

from .client import Server
from .scenario_files import SETS, Scenario, ScenarioError, load_scenarios
from .suite import STATUS_REASON, check, judge, read_intended_differences, record, run_server

OUTPUT = ROOT / "build/conformance"


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="scripts/suites/conformance", description=__doc__)
    parser.add_argument("--set", action="append", choices=SETS, help="Set of scenarios. Repeatable. Default: all.")
    parser.add_argument("--only", action="append", metavar="PATTERN", help="Shell pattern for names or topics. Repeatable.")
    parser.add_argument("--fast", action="store_true", help="Leave out the scenarios that are marked as slow.")
    parser.add_argument("--program", type=shlex.split, default=[], help="Program to start. Default: this checkout.")
    parser.add_argument("--hcl", action="append", default=[], help="Further settings of the agent. Repeatable.")
    parser.add_argument("--list", action="store_true", help="List the scenarios instead of running them.")
    parser.add_argument("--record", action="store_true", help="Replace the recordings with the responses of --program.")
    options = parser.parse_args()
    if options.record and not options.program:
        parser.error("--record needs --command with the path of a real Consul")
    return options


def is_selected(scenario: Scenario, options: argparse.Namespace) -> bool:
    if options.fast and scenario.definition.get("slow"):
        return False
    return any(fnmatch.filter((scenario.name, scenario.topic), pattern) for pattern in options.only or ["*"])


def check_all(server: Server, scenarios: list[Scenario], directory: Path) -> Counter[str]:
    """Print each unexpected result, and return the number of scenarios for each outcome."""
    intended, outcomes = read_intended_differences(), Counter[str]()
    with (directory / "differences.log").open("w") as log:
        for scenario in scenarios:
            lines = check(server, scenario)
            print(f"{'DIFFERS' if lines else 'PASSED'} {scenario.name}", *lines, sep="\n", file=log)
            if failure := judge(scenario, lines):
                outcomes["failed"] += 1
                print(f"{scenario.name} failed", failure, sep="\n", flush=True)
            elif lines:
                outcomes["status" if intended[scenario.name] == STATUS_REASON else "intended"] += 1
            else:
                outcomes["passed"] += 1
    return outcomes


def main() -> int:
    options, failed = parse_options(), 0
    sets = {name: [each for each in load_scenarios(name) if is_selected(each, options)] for name in options.set or SETS}
    if not any(sets.values()):
        sys.exit("No scenario matches. --list prints the names and topics.")
    for name, scenarios in sets.items():
        if options.list or not scenarios:
            for scenario in scenarios:
                print(f"{scenario.topic}/{scenario.name}  {scenario.definition.get('about', '')}")
            continue
        directory = OUTPUT / name
        shutil.rmtree(directory, ignore_errors=True)
        directory.mkdir(parents=True)
        with run_server(directory, name, options.program, [f"-hcl={text}" for text in options.hcl]) as server:
            if options.record:
                for scenario in scenarios:
                    missing = record(server, scenario)
                    print(f"recorded {scenario.name}", *(f"  nothing to save in {each}" for each in missing), sep="\n")
                continue
            counts = check_all(server, scenarios, directory)
        print(
            f"{name}: {counts['passed']} passed, {counts['status']} differ only by 400 in place of 500, "
            f"{counts['intended']} differ as intended, {counts['failed']} failed",
            flush=True,
        )
        failed += counts["failed"]
    return 1 if failed else 0


if __name__ == "__main__":
    try:
        sys.exit(main())
    except ScenarioError as error:
        sys.exit(str(error))
