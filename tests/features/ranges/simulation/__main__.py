"""Simulate ranges and print which seeds fail. The same seed and seconds repeat a run exactly."""

import argparse
import multiprocessing
import sys
import time
from collections import Counter
from concurrent.futures import ProcessPoolExecutor
from functools import partial

from .cluster import FAULT_SECONDS, SimulatedCluster, SimulationFailed


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seed", type=int, default=0, help="first seed")
    parser.add_argument("--seeds", type=int, default=1, help="number of seeds")
    parser.add_argument("--seconds", type=float, default=FAULT_SECONDS, help="virtual time with faults in each run")
    parser.add_argument("--jobs", type=int, default=1, help="number of processes")
    arguments = parser.parse_args()
    seeds = range(arguments.seed, arguments.seed + arguments.seeds)
    counters: Counter[str] = Counter()
    failed = []
    started = time.monotonic()
    # With other start methods, a worker cannot import the `__main__` of a package.
    with ProcessPoolExecutor(arguments.jobs, multiprocessing.get_context("fork")) as pool:
        results = pool.map(partial(simulate, seconds=arguments.seconds), seeds, chunksize=8)
        for seed, (failure, events) in zip(seeds, results, strict=True):
            counters.update(events)
            if failure:
                failed.append(seed)
                print(failure, end="\n\n", flush=True)
    print(f"{len(seeds)} seeds from {seeds.start}, {len(failed)} failed {failed}, {time.monotonic() - started:.1f} s")
    print(", ".join(f"{name} {count}" for name, count in sorted(counters.items())))
    return 1 if failed else 0


def simulate(seed: int, seconds: float = FAULT_SECONDS) -> tuple[str, Counter[str]]:
    """Return the report of a run, which is empty on success, and the numbers of its events."""
    cluster = SimulatedCluster(seed, seconds)
    failure = ""
    try:
        cluster.run()
    except SimulationFailed as error:
        failure = str(error)
    return failure, cluster.environment.counters + Counter(events=cluster.environment.step)


if __name__ == "__main__":
    sys.exit(main())
