"""The geometric mean and the worst operations of each mode, for the terminal and for the published results."""

import argparse
import os
import statistics
from collections.abc import Iterator, Mapping, Sequence

from benchmarks.results.recording import replace_run

from .meter import Mode

type Costs = dict[str, list[float]]
"""Microseconds of each operation, first for the program to compare with and then for discovery."""

PUBLISHED_MODES = {Mode("client", 1): "one at a time through a client agent", Mode("leader", 16): "16 at once at the leader"}
_WORST_COUNT = 3


def _summarize(costs: Costs) -> Iterator[tuple[str, float, float]]:
    """Yield the mean and the operations with the highest ratios: a name, the other program's cost, and ours."""
    other, own = map(statistics.geometric_mean, zip(*costs.values(), strict=True))
    yield "geometric mean", other, own
    for name in sorted(costs, key=lambda name: costs[name][0] / costs[name][1])[:_WORST_COUNT]:
        yield name, costs[name][0], costs[name][1]


def print_summary(costs: Mapping[Mode, Costs]) -> None:
    for mode, cells in costs.items():
        ratios = "; ".join(f"{name} {own / other:.2f}x" for name, other, own in _summarize(cells))
        print(f"{mode}: {ratios}; {sum(own > other for other, own in cells.values())} of {len(cells)} operations above 1x")


def record(costs: Mapping[Mode, Costs], consul_release: Sequence[int], options: argparse.Namespace) -> None:
    figures = [
        {"figure": f"{PUBLISHED_MODES[mode]}: {name}", "unit": "us", "discovery": round(own, 2), "consul": round(other, 2)}
        for mode, cells in costs.items()
        for name, other, own in _summarize(cells)
    ]
    conditions = (
        f"The mean of {len(options.only)} operations, and the {_WORST_COUNT} with the worst ratios. "
        f"The load average was {os.getloadavg()[1]:.1f}."
    )
    run = {
        "command": f"scripts/bench everyday --rounds {options.rounds} --seconds {options.seconds:g}",
        "consul": ".".join(map(str, consul_release)),
        "conditions": conditions,
        "figures": figures,
    }
    replace_run("everyday", run)
