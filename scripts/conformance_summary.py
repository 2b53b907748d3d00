"""Summarize a JSON report of the conformance suite, and take the intended differences into account.

Usage: conformance_summary.py REPORT. The exit status is 1 if a scenario fails that is not listed, or if a listed one passes.
"""

import json
import sys
from pathlib import Path

DIFFERENCES = Path(__file__).with_name("conformance-differences.txt")


def main(report: Path) -> int:
    lines = DIFFERENCES.read_text().splitlines()
    intended = {line.partition(":")[0] for line in lines if not line.startswith("#")}
    scenarios = json.loads(report.read_text())["scenarios"]
    passed = {each["name"] for each in scenarios if each["status"] == "passed"}
    failed = {each["name"] for each in scenarios if each["status"] == "failed"}
    faults = [f"{name} failed" for name in sorted(failed - intended)]
    faults += [f"{name} passed: remove it from {DIFFERENCES.name}" for name in sorted(passed & intended)]
    print(f"conformance: {len(passed - intended)} passed, {len(failed & intended)} differ as intended, {len(faults)} failed")
    for fault in faults:
        print(f"  {fault}")
    return 1 if faults else 0


if __name__ == "__main__":
    sys.exit(main(Path(sys.argv[1])))
