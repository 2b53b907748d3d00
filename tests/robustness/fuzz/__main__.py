"""Fuzzing of all targets or one, and a summary of the findings. See scripts/dev/fuzz."""

import argparse
import os
import re
import subprocess
import sys
from pathlib import Path

from tests.robustness.fuzz.target import TARGETS


def run(directory: Path, seconds: int, name: str, seed: int) -> list[Path]:
    """Fuzz a target, and return the findings, which are files with the input. With the seed 0, every run generates new inputs."""
    command = [sys.executable, "-m", "tests.robustness.fuzz.worker", str(directory), str(seconds), str(seed), name]
    subprocess.run(command, check=True, env={**os.environ, "PYTHONHASHSEED": str(seed)} if seed else None)
    return [path for path in sorted((directory / name / "findings").glob("*")) if path.suffix != ".txt"]


def describe(finding: Path) -> str:
    """Return the input of a finding and its traceback, or the end of the log if the process ended or had to be stopped."""
    details = finding.with_name(f"{finding.name}.txt")
    if not details.exists():
        details = finding.parent.parent / "log"
    reason = "\n".join(details.read_text(errors="replace").splitlines()[-15:])
    return f"{finding}: {finding.read_bytes()[:200]!r}\n{reason}"


def count_runs(directory: Path) -> str:
    """Return the number of tested inputs of a target, from the fuzzer's log."""
    found = re.findall(r"^(?:Done |#)(\d+)", (directory / "log").read_text(errors="replace"), re.MULTILINE)
    return found[-1] if found else "0"


def main() -> int:
    parser = argparse.ArgumentParser(prog="scripts/dev/fuzz", description=__doc__)
    parser.add_argument("target", nargs="?", choices=["all", *TARGETS], default="all", help="default: all, one after the other")
    parser.add_argument("--seed", type=int, default=0, help="generate the same inputs in every run")
    parser.add_argument("seconds", nargs="?", type=int, default=600, help="time for each target")
    parser.add_argument("--directory", type=Path, default=Path("build/fuzz"), help="generated inputs, used again by the next run")
    arguments = parser.parse_args()
    findings: list[Path] = []
    for name in TARGETS if arguments.target == "all" else [arguments.target]:
        findings += run(arguments.directory, arguments.seconds, name, arguments.seed)
        print(f"{name}: {count_runs(arguments.directory / name)} inputs", flush=True)
    for finding in findings:
        print(f"\n{describe(finding)}")
    return 1 if findings else 0


if __name__ == "__main__":
    sys.exit(main())
