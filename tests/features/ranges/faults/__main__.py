"""Cause faults while ranges split, merge and move, and print which seeds fail. It needs the right to create network namespaces.

A seed fixes the random choices, but not the timing. After a failed seed, its logs stay, and the next one gets a new cluster.
"""

import argparse
import re
import shutil
import sys
import tempfile
import time
import traceback
from pathlib import Path

from tests.framework.faults.nemesis import KEEP_FAILED_SERVERS
from tests.framework.features.ranges import SETTLE_SECONDS
from tests.framework.waiting import until

from .cluster import KEY_GROUPS, PREFIX, ZonedCluster, run_zones
from .load import RangeLoad, send
from .nemesis import Nemesis
from .reshaping import CHANGES, Reshaper

_SHORT_TIMEOUTS = "-hcl=performance { raft_multiplier = 2 }"
_MAX_EXTRA_SECONDS = 240.0
"""Time for which a run continues if the ranges have not changed in all ways yet."""
_INTERNAL_ERROR = re.compile(r"(?m)^.*(Traceback|internal error|replica failed|replica is corrupt|has lost its Raft log).*")


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seed", type=int, default=0, help="first seed")
    parser.add_argument("--seeds", type=int, default=1, help="number of seeds")
    parser.add_argument("--seconds", type=float, default=60, help="time with faults for each seed, at least")
    arguments = parser.parse_args()
    remaining, failed = list(range(arguments.seed, arguments.seed + arguments.seeds)), []
    while remaining:
        directory = Path(tempfile.mkdtemp(prefix="range-faults-"))
        print(f"new cluster in {directory}", flush=True)
        with run_zones(directory, KEEP_FAILED_SERVERS, _SHORT_TIMEOUTS, settings='merge_after = "1s"') as cluster:
            try:
                while remaining:
                    run_seed(cluster, seed := remaining.pop(0), arguments.seconds)
            except Exception:
                failed.append(seed)
                print(f"seed {seed} FAILED, the logs are in {directory}\n{traceback.format_exc()}", flush=True)
                continue
        shutil.rmtree(directory)
    print(f"{arguments.seeds} seeds from {arguments.seed}, {len(failed)} failed {failed}")
    return 1 if failed else 0


def run_seed(cluster: ZonedCluster, seed: int, seconds: float) -> None:
    """Run the clients, the operator and the faults, check the results, and delete the keys. Raises `AssertionError`."""
    started = time.monotonic()
    with RangeLoad(cluster.agents, seed) as load, Reshaper(cluster, seed) as reshaper:
        nemesis = Nemesis(cluster, load, reshaper)
        while (elapsed := time.monotonic() - started) < seconds or not all(reshaper.counters[each] for each in CHANGES):
            assert elapsed < seconds + _MAX_EXTRA_SECONDS, f"the ranges no longer change: {reshaper.counters}, {reshaper.ranges}"
            nemesis.cause_fault()
    _wait_for_health(cluster)
    load.check()
    for agent in cluster.agents:
        assert not (found := _INTERNAL_ERROR.search(agent.log())), f"{agent.name} has logged: {found[0]}"
    for group in KEY_GROUPS:
        _request(cluster, "DELETE", f"/v1/kv/{group}{seed}/?recurse")
    counters = nemesis.counters | reshaper.counters | load.counters
    figures = ", ".join(f"{name} {count}" for name, count in counters.items())
    print(f"seed {seed} passed in {time.monotonic() - started:.0f} s: {figures}", flush=True)


def _wait_for_health(cluster: ZonedCluster) -> None:
    for server in cluster.servers:
        _request(cluster, "DELETE", f"/v1/operator/range/drain/{server.name}")
    cluster.wait_until_settled()
    until(
        lambda: all(send(each, "GET", f"/v1/kv/{PREFIX}?keys") for each in cluster.agents), "lists on all agents", SETTLE_SECONDS
    )
    until(lambda: cluster.client.http("GET", "/v1/operator/autopilot/health")["Healthy"], "healthy servers", SETTLE_SECONDS)


def _request(cluster: ZonedCluster, method: str, path: str) -> None:
    until(lambda: send(cluster.client, method, path), f"{method} {path}", SETTLE_SECONDS)


if __name__ == "__main__":
    sys.exit(main())
