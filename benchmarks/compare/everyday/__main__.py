"""Measures what everyday operations cost on a production cluster, when no cached response can answer them.

Each program runs three servers and one client agent with the settings of `discovery init`: mTLS, encrypted gossip, ACLs that deny
by default, `raft_multiplier = 1` and metrics, and for discovery also the history, callers and stale DNS answers. Requests carry a
narrow token, and connections stay open. Every response is checked, and so is the effect of the last write.

A figure is the CPU time of all four agents for one operation, minus their idle cost. The programs take turns, so that a busy
machine slows them equally. Of three rounds or more, the most expensive one is left out, because it may include periodic work.

A mode names the agent that gets the requests (client, leader or follower), and how many are in flight. `client:1` is what one
application sees: every step begins with a wake-up. `leader:16` is a busy server, where requests share wake-ups and log entries.
The client agent's server is a follower, as it is for two of three client agents.

Use an idle machine, and a Python that was built with PGO. On a busy machine, a figure can vary by a factor of two between runs.
"""

import argparse
import contextlib
import os
import re
import statistics
import time
from collections.abc import Sequence

from ..comparison import create_parser, open_comparison, read_release
from .application import Operation
from .cluster import PARTS, Cluster
from .meter import TARGETS, Meter, Mode, compute_microseconds, sample_idle_cost
from .operations import OPERATIONS
from .summary import PUBLISHED_MODES, Costs, print_summary, record


def parse_modes(text: str) -> list[Mode]:
    """Convert the value of `--modes`. Raises `ArgumentTypeError`."""
    matches = [re.fullmatch(rf"({'|'.join(TARGETS)}):([1-9]\d*)", each) for each in text.split(",")]
    if not all(matches):
        raise argparse.ArgumentTypeError(f"expected modes such as client:1,leader:16, with one of {', '.join(TARGETS)}")
    return [Mode(match[1], int(match[2])) for match in matches if match]


def select_operations(pattern: str) -> list[Operation]:
    """Convert the value of `--only`. Raises `ArgumentTypeError`."""
    try:
        selected = [operation for operation in OPERATIONS if re.search(pattern, operation.name)]
    except re.PatternError as error:
        raise argparse.ArgumentTypeError(f"not a regular expression: {error}") from None
    if not selected:
        raise argparse.ArgumentTypeError(f"no operation matches; they are: {'; '.join(each.name for each in OPERATIONS)}")
    return selected


def parse_options() -> argparse.Namespace:
    parser = create_parser(__doc__, rounds=2)
    parser.add_argument("--only", type=select_operations, default=OPERATIONS, help="Regular expression for operation names.")
    parser.add_argument("--modes", type=parse_modes, default=list(PUBLISHED_MODES), help="Default: client:1,leader:16.")
    parser.add_argument("--seconds", type=float, default=0.4, help="Duration of a round.")
    parser.add_argument("--split", action="store_true", help="Also report the share of the client agent, leader and followers.")
    parser.add_argument("--record", action="store_true", help="Write the summary to benchmarks/results/results.json.")
    options = parser.parse_args()
    is_complete = options.only == OPERATIONS and options.modes == list(PUBLISHED_MODES)
    if options.record and not (is_complete and options.consul and options.discovery and not options.commit):
        parser.error("--record needs a comparison with Consul, without --only, --modes and --commit")
    return options


def start_meters(clusters: Sequence[Cluster]) -> list[Meter]:
    for cluster in clusters:
        cluster.fill()
    for cluster in clusters:
        cluster.arrange()
    time.sleep(3)
    meters = [Meter(cluster) for cluster in clusters]
    for _ in range(5):
        sample_idle_cost(meters, 0.6)
    for meter in meters:
        meter.cluster.run.add("idle: CPU us a second", statistics.median(map(sum, meter.idle_samples)) * 1e6)
    return meters


def measure(meters: Sequence[Meter], operation: Operation, mode: Mode, options: argparse.Namespace) -> list[float]:
    """Report and return the microseconds of one operation on each cluster."""
    rounds = [[meter.measure(operation, mode) for meter in meters] for _ in range(options.rounds)]
    costs = []
    for meter, own_rounds in zip(meters, zip(*rounds, strict=True), strict=True):
        parts = compute_microseconds(own_rounds)
        # The estimate of the idle cost can exceed what a cheap operation adds.
        costs.append(max(1.0, sum(parts)))
        meter.cluster.run.add(f"{mode} {operation.name}: CPU us", costs[-1])
        for name, cost in zip(PARTS, parts, strict=True) if options.split else ():
            meter.cluster.run.add(f"{mode} {operation.name}: {name}", cost)
    return costs


def main() -> None:
    options = parse_options()
    # Go ignores OpenSSL's configuration. If that prefers another key exchange, the programs would not do the same work.
    os.environ["OPENSSL_CONF"] = os.devnull
    costs: dict[Mode, Costs] = {mode: {} for mode in options.modes}
    with open_comparison(options) as comparison, comparison.record_failure("The comparison"), contextlib.ExitStack() as cleanup:
        runs = [cleanup.enter_context(comparison.open_run(column)) for column in comparison.programs]
        meters = start_meters([Cluster(run, cleanup) for run in runs])
        for operation in options.only:
            sample_idle_cost(meters, 0.3)
            for mode in options.modes:
                with comparison.record_failure(f"{mode} {operation.name}"):
                    costs[mode][operation.name] = measure(meters, operation, mode, options)
        if comparison.has_failed:
            return
        for mode, cells in costs.items():
            for run, column in zip(runs, zip(*cells.values(), strict=True), strict=True):
                run.add(f"{mode} geometric mean: CPU us", statistics.geometric_mean(column))
        if len(runs) > 1:
            print_summary(costs)
        if options.record:
            record(costs, read_release(runs[0].program), options)


if __name__ == "__main__":
    main()
