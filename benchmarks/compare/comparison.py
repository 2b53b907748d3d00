"""Options, order of runs and report that all comparisons share."""

import argparse
import json
import math
import shlex
import signal
import statistics
import sys
import tempfile
import traceback
from collections import defaultdict
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import NamedTuple

from tests.transport.peers import find

from .servers import FAILURES

AddFigure = Callable[[str, float], None]


class Run(NamedTuple):
    """One round of one system: consul, etcd or discovery."""

    system: str
    program: list[str]
    folder: Path
    options: argparse.Namespace
    add: AddFigure


class Report:
    """Figures of all rounds, by name and system."""

    def __init__(self) -> None:
        self._figures: dict[str, dict[str, list[float]]] = defaultdict(lambda: defaultdict(list))

    def add(self, system: str, figure: str, value: float) -> None:
        self._figures[figure][system].append(value)
        print(f"{system:10} {figure:64} {value:12,.2f}", file=sys.stderr, flush=True)

    def compute_medians(self) -> dict[str, dict[str, float]]:
        return {
            figure: {system: statistics.median(values) for system, values in row.items()} for figure, row in self._figures.items()
        }

    def print_medians(self, systems: Sequence[str]) -> None:
        """Print a table, with the ratio of discovery to the first system."""
        print(f"\n{'':64}", *(f"{system:>12}" for system in systems), f"  ratio to {systems[0]}")
        for figure, row in self.compute_medians().items():
            own, control = row.get("discovery", math.nan), row.get(systems[0], math.nan)
            ratio = f"  {own / control:.2f}x" if control > 0 and math.isfinite(own / control) else ""
            print(f"{figure:64}", *(f"{row[system]:12,.2f}" if system in row else f"{'-':>12}" for system in systems), ratio)


def create_parser(description: str | None, peers: Sequence[str] = ("consul",), rounds: int = 1) -> argparse.ArgumentParser:
    """Return a parser with the common options. `peers` are the systems that the comparison supports beside discovery."""
    parser = argparse.ArgumentParser(description=description, formatter_class=argparse.RawDescriptionHelpFormatter)
    for peer in peers:
        parser.add_argument(
            f"--{peer}", default=find(peer), help="Program. Default: that of scripts/get-peers. '' leaves it out."
        )
    parser.add_argument(
        "--discovery", default=shlex.join([sys.executable, "-m", "discovery"]), help="Program. Default: this checkout."
    )
    parser.add_argument("--rounds", type=int, default=rounds, help="Number of rounds, which alternate between the systems.")
    parser.add_argument("--json", type=Path, help="File for the medians.")
    parser.add_argument("--keep", type=Path, help="Folder for the logs of the agents.")
    return parser


def add_steps(parser: argparse.ArgumentParser, default: Sequence[str], optional: Sequence[str] = ()) -> None:
    """Add the option `--only`, which selects steps by name."""

    def parse(text: str) -> list[str]:
        if unknown := set(text.split(",")) - {*default, *optional}:
            raise argparse.ArgumentTypeError(f"unknown steps {sorted(unknown)}; --help lists the steps")
        return text.split(",")

    parser.add_argument("--only", type=parse, default=default, help="Steps, separated by commas.")


def compare(options: argparse.Namespace, measure: Callable[[Run], None]) -> None:
    """Call `measure` for each round and system, and print the report. Exit with status 1 if a run ended early."""
    # An exception lets the runs stop their servers.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    systems = [system for system in ("consul", "etcd", "discovery") if getattr(options, system, None)]
    if not systems:
        sys.exit("All programs are left out. Name at least one.")
    report, failed = Report(), False
    for number in range(1, options.rounds + 1):
        for system in systems:
            with tempfile.TemporaryDirectory(prefix=f"bench-{system}-") as name:
                try:
                    measure(Run(system, shlex.split(getattr(options, system)), Path(name), options, partial(report.add, system)))
                except FAILURES:
                    failed = True
                    print(f"The run of {system} ended early; --keep saves its logs.\n{traceback.format_exc()}", file=sys.stderr)
                finally:
                    for log in Path(name).glob("*.log") if options.keep else ():
                        options.keep.mkdir(parents=True, exist_ok=True)
                        (options.keep / f"{system}-{number}-{log.name}").write_bytes(log.read_bytes())
    report.print_medians(systems)
    if options.json:
        options.json.write_text(json.dumps(report.compute_medians(), indent=1) + "\n")
    sys.exit(1 if failed else 0)
