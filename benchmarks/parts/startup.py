"""Measures the time until `agent -dev` answers its first write, and the duration of `kv get`.

Prints medians and ranges of the elapsed time and the CPU time. Compile the sources first (`python -m compileall src`),
as pip does.
"""

import argparse
import http.client
import resource
import statistics
import subprocess
import sys
import time
from contextlib import closing
from pathlib import Path

from benchmarks.support.measuring import read_cpu_seconds

TIMEOUT_SECONDS = 30.0
POLL_SECONDS = 0.005
FIGURES = ("first write", "first write, CPU", "kv get", "kv get, CPU")


def try_write(address: str) -> bool:
    with closing(http.client.HTTPConnection(address, 8500, timeout=TIMEOUT_SECONDS)) as connection:
        try:
            connection.request("PUT", "/v1/kv/key", b"value")
            return connection.getresponse().status == 200
        except ConnectionError:
            return False


def measure_command(command: list[str]) -> tuple[float, float]:
    """Return the elapsed time and the CPU time in seconds."""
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


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("other", nargs="?", help="Program to compare with, in alternating rounds.")
    parser.add_argument("--rounds", type=int, default=31)
    parser.add_argument("--address", default="127.0.31.1")
    args = parser.parse_args()
    programs = [str(Path(sys.executable).with_name("discovery")), *([args.other] if args.other else [])]
    rounds = [[measure(program, args.address) for program in programs] for _ in range(args.rounds)]
    for position, name in enumerate(FIGURES):
        series = [[run[position] for run in runs] for runs in zip(*rounds, strict=True)]
        own, *others = map(statistics.median, series)
        comparisons = (f"  other {other:.3f} s, {other / own:.2f} times as long" for other in others)
        print(f"{name:18}{own:.3f} s ({min(series[0]):.3f} to {max(series[0]):.3f})", *comparisons)


if __name__ == "__main__":
    main()
