"""Measures the time until `agent -dev` answers its first write, and the duration of `kv get`.

Prints medians of the elapsed time and the processor time. Compile the sources first (`python -m compileall src`), as pip does.

A virtual machine is not quiet while other guests use its processor. A fixed task before and after each measurement reveals that,
and a second table has only the rounds in which it ran at almost its best speed.
"""

import argparse
import http.client
import os
import resource
import statistics
import subprocess
import sys
import time
from contextlib import closing
from itertools import pairwise
from pathlib import Path

TIMEOUT_SECONDS = 30.0
POLL_SECONDS = 0.005
FIGURES = ("first write", "first write, CPU", "kv get", "kv get, CPU")
REFERENCE_TASK = [sys.executable, "-c", "import asyncio"]
QUIET_FACTOR = 1.25
"""A round is quiet if the reference task never takes longer than this multiple of its best time."""

Round = list[tuple[float, ...]]
"""`FIGURES` of each program."""


def try_write(address: str) -> bool:
    with closing(http.client.HTTPConnection(address, 8500, timeout=TIMEOUT_SECONDS)) as connection:
        try:
            connection.request("PUT", "/v1/kv/key", b"value")
            return connection.getresponse().status == 200
        except ConnectionError:
            return False


def read_cpu_seconds(pid: int) -> float:
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def measure_command(command: list[str]) -> tuple[float, float]:
    """Return the elapsed time and the processor time in seconds."""
    before, started = resource.getrusage(resource.RUSAGE_CHILDREN), time.monotonic()
    subprocess.run(command, stdout=subprocess.DEVNULL, check=True)
    after = resource.getrusage(resource.RUSAGE_CHILDREN)
    return time.monotonic() - started, after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime


def measure(program: str, address: str) -> tuple[float, ...]:
    """Return the `FIGURES` of one round in seconds."""
    command = [program, "agent", "-dev", f"-bind={address}", f"-client={address}"]
    started = time.monotonic()
    with subprocess.Popen(command, stdout=subprocess.DEVNULL) as agent:
        try:
            while not try_write(address):
                if agent.poll() is not None or time.monotonic() - started > TIMEOUT_SECONDS:
                    sys.exit(f"{program} has not answered a write")
                time.sleep(POLL_SECONDS)
            start = time.monotonic() - started, read_cpu_seconds(agent.pid)
            return *start, *measure_command([program, "kv", "get", f"-http-addr={address}:8500", "key"])
        finally:
            agent.terminate()


def print_medians(rounds: list[Round]) -> None:
    for position, name in enumerate(FIGURES):
        own, *others = (statistics.median(run[position] for run in runs) for runs in zip(*rounds, strict=True))
        print(f"  {name:18}{own:.3f} s", *(f"  other {other:.3f} s, {other / own:.2f} times as long" for other in others))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("other", nargs="?", help="Program to compare with, in alternating rounds.")
    parser.add_argument("--rounds", type=int, default=31)
    parser.add_argument("--address", default="127.0.31.1")
    args = parser.parse_args()
    programs = [str(Path(sys.executable).with_name("discovery")), *([args.other] if args.other else [])]
    rounds: list[Round] = []
    references = [measure_command(REFERENCE_TASK)[0]]
    for _ in range(args.rounds):
        rounds.append([measure(program, args.address) for program in programs])
        references.append(measure_command(REFERENCE_TASK)[0])
    limit = QUIET_FACTOR * min(references)
    quiet = [each for each, around in zip(rounds, pairwise(references), strict=True) if max(around) <= limit]
    print(f"all {len(rounds)} rounds; reference task {min(references):.3f} to {max(references):.3f} s")
    print_medians(rounds)
    print(f"{len(quiet)} quiet rounds")
    if quiet:
        print_medians(quiet)


if __name__ == "__main__":
    main()
