"""Simulate fleets of whole agents, and reduce each failure to a short list of steps.

`scripts/dev/simulate raft` simulates Raft.
"""

import argparse
import multiprocessing
import sys
import time
from collections import Counter
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from pathlib import Path

from .history import (
    FIRST_DISK_SEED,
    FIRST_EXCLUSIVE_SEED,
    FIRST_FEDERATION_SEED,
    FIRST_HALF_APPLIED_SEED,
    FIRST_HOSTILE_SEED,
    FIRST_MESH_SEED,
    FIRST_OUTAGE_SEED,
    FIRST_PEERING_SEED,
    FIRST_RECOVERY_SEED,
    FIRST_REVOCATION_SEED,
    FIRST_UNAPPLIED_SEED,
    Result,
    list_kinds,
    list_situations,
    mix_scenarios,
    parse_steps,
    reduce,
    simulate,
)
from .planted_bugs import ALL_BUGS, plant
from .workloads.deadlines import JUDGED_LOOKUPS, JUDGED_SECONDS


def main() -> int:
    parser = argparse.ArgumentParser(prog="scripts/dev/simulate", description=__doc__)
    profiles = f"from {FIRST_FEDERATION_SEED} on, three datacenters; from {FIRST_MESH_SEED} on, virtual IPs"
    profiles += f"; from {FIRST_HOSTILE_SEED} on, hostile members"
    profiles += f"; from {FIRST_UNAPPLIED_SEED} on, entries that one server cannot apply"
    profiles += f"; from {FIRST_REVOCATION_SEED} on, a revoked management token"
    profiles += f"; from {FIRST_RECOVERY_SEED} on, a lost majority"
    profiles += f"; from {FIRST_DISK_SEED} on, only faults of disks"
    profiles += f"; from {FIRST_HALF_APPLIED_SEED} on, reads of a half-applied state"
    profiles += f"; from {FIRST_PEERING_SEED} on, two peered clusters"
    profiles += f"; from {FIRST_OUTAGE_SEED} on, long outages; from {FIRST_EXCLUSIVE_SEED} on, exclusive names"
    parser.add_argument("--seed", type=int, default=0, help=f"first seed; {profiles}")
    parser.add_argument("--seeds", type=int, default=1, help="number of seeds")
    parser.add_argument("--all-scenarios", action="store_true", help="mix all scenarios, starting --seed seeds into each")
    parser.add_argument("--jobs", type=int, default=1, help="number of processes")
    parser.add_argument("--minutes", type=float, default=float("inf"), help="time after which no further seed begins")
    parser.add_argument("--reduce", type=float, default=120, metavar="SECONDS", help="time for the reduction of each failure")
    parser.add_argument("--replay", type=parse_steps, metavar="STEPS", help="steps to run instead of generated ones")
    parser.add_argument("--keep", type=Path, metavar="DIRECTORY", help="new directory for the logs and data of each seed")
    parser.add_argument("--plant", choices=ALL_BUGS, help="bug to plant")
    arguments = parser.parse_args()
    started, first, count = time.monotonic(), arguments.seed, arguments.seeds
    seeds = mix_scenarios(first, count) if arguments.all_scenarios else range(first, first + count)
    results: list[Result] = []
    # With other start methods, a worker cannot import the `__main__` of a package.
    with ProcessPoolExecutor(arguments.jobs, multiprocessing.get_context("fork")) as pool:
        work = partial(run_seed, arguments, started + 60 * arguments.minutes)
        for result in filter(None, pool.map(work, seeds) if arguments.jobs > 1 else map(work, seeds)):
            results.append(result)
            if result.failure:
                print(result.describe(), end="\n\n", flush=True)
    failed, counts = [each.seed for each in results if each.failure], sum((each.counts for each in results), Counter[str]())
    hours = sum(each.seconds for each in results) / 3600
    print(f"{len(results)} seeds, {len(failed)} failed {failed}, {hours:.2f} simulated hours, {time.monotonic() - started:.0f} s")
    checked = sum((each.checked for each in results), Counter[str]())
    share, lookups = checked[JUDGED_SECONDS] / max(1, 3600 * hours), sum(checked[name] for name in JUDGED_LOOKUPS)
    print(f"deadlines applied in {share:.0%} of the simulated time, and {lookups} lookups were judged")
    kinds = {name: kind for each in results for name, kind in list_kinds(each.seed).items()}
    for title, is_fault in (("faults", True), ("operations", False)):
        names = [name for name in sorted(kinds) if kinds[name].is_fault == is_fault]
        print(f"{sum(counts[name] for name in names)} {title}:", ", ".join(f"{name} {counts[name]}" for name in names))
    situations = dict.fromkeys(situation for each in results for situation in list_situations(each.seed))
    print("checked:", ", ".join(f"{situation} {checked[situation]}" for situation in situations))
    return 1 if failed else 0


def run_seed(arguments: argparse.Namespace, deadline: float, seed: int) -> Result | None:
    if time.monotonic() > deadline:
        return None
    directory = arguments.keep and arguments.keep.resolve() / str(seed)
    if directory:
        directory.mkdir(parents=True)
    with plant(arguments.plant):
        result = simulate(seed, arguments.replay, directory)
        return reduce(result, arguments.reduce) if result.failure and not directory else result


if __name__ == "__main__":
    sys.exit(main())
