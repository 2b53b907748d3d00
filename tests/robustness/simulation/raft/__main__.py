"""Simulate clusters and print which seeds fail. The same seed and steps repeat a run exactly."""

import argparse
import multiprocessing
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from pathlib import Path
from unittest.mock import patch

from discovery.storage import checkpoints

from .cluster import SimulatedCluster, SimulationFailed


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seed", type=int, default=0, help="first seed")
    parser.add_argument("--seeds", type=int, default=1, help="number of seeds")
    parser.add_argument("--steps", type=int, default=4000, help="number of events with faults, before the phase without faults")
    parser.add_argument("--jobs", type=int, default=1, help="number of processes")
    parser.add_argument("--stored", action="store_true", help="use real log files in a temporary directory")
    arguments = parser.parse_args()
    counters: Counter[str] = Counter()
    failed = []
    started = time.monotonic()
    for seed, failure, events in results(arguments):
        counters.update(events)
        if failure:
            failed.append(seed)
            print(failure, end="\n\n", flush=True)
    seconds = time.monotonic() - started
    print(f"{arguments.seeds} seeds, {len(failed)} failed {failed}, {seconds:.1f} s, {arguments.seeds / seconds:.1f} seeds/s")
    print(", ".join(f"{name} {count}" for name, count in sorted(counters.items())))
    return 1 if failed else 0


def results(arguments: argparse.Namespace) -> Iterator[tuple[int, str, Counter[str]]]:
    """Yield the seed, the failure report (empty on success) and the event counters of each run, in order."""
    seeds = range(arguments.seed, arguments.seed + arguments.seeds)
    work = partial(simulate_stored if arguments.stored else simulate, arguments.steps)
    if arguments.jobs == 1:
        yield from map(work, seeds)
        return
    # With other start methods, a worker cannot import the `__main__` of a package.
    with ProcessPoolExecutor(arguments.jobs, multiprocessing.get_context("fork")) as pool:
        yield from pool.map(work, seeds, chunksize=8)


def simulate(steps: int, seed: int, directory: Path | None = None) -> tuple[int, str, Counter[str]]:
    cluster = SimulatedCluster(seed, steps, directory=directory)
    failure = ""
    try:
        cluster.run()
    except SimulationFailed as error:
        failure = str(error)
    return seed, failure, cluster.counters + Counter({"events": cluster.step})


def simulate_stored(steps: int, seed: int) -> tuple[int, str, Counter[str]]:
    """Simulate a cluster on real log files, without background checkpoints: the end of their thread would not be reproducible."""
    with tempfile.TemporaryDirectory() as directory, patch.object(checkpoints, "THRESHOLD_BYTES", 1 << 40):
        return simulate(steps, seed, Path(directory))


if __name__ == "__main__":
    sys.exit(main())
