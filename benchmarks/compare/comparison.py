"""Options, order of runs and report that all comparisons share."""

import argparse
import contextlib
import json
import math
import re
import shlex
import signal
import statistics
import subprocess
import sys
import tempfile
import traceback
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import NamedTuple

from tests.framework.installed_programs import find
from tests.framework.paths import ROOT

from .servers import FAILURES

AddFigure = Callable[[str, float], None]
EARLIER = "earlier"
"""Column of the commit that `--commit` names."""


class Run(NamedTuple):
    """One round of one system: consul, etcd or discovery. An earlier commit is also the system discovery."""

    system: str
    program: list[str]
    directory: Path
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
        """Print a table, with the ratio of discovery to the first system, and its smallest and largest value in a round."""
        print(f"\n{'':64}", *(f"{system:>12}" for system in systems), f"  ratio to {systems[0]}")
        for figure, row in self.compute_medians().items():
            own, control = row.get("discovery", math.nan), row.get(systems[0], math.nan)
            ratio = f"  {own / control:.2f}x" if control > 0 and math.isfinite(own / control) else ""
            owns, controls = (self._figures[figure].get(system, []) for system in ("discovery", systems[0]))
            if ratio and len(owns) == len(controls) > 1 and all(controls):
                ratios = [one / other for one, other in zip(owns, controls, strict=True)]
                ratio += f" ({min(ratios):.2f} to {max(ratios):.2f})"
            print(f"{figure:64}", *(f"{row[system]:12,.2f}" if system in row else f"{'-':>12}" for system in systems), ratio)


def create_parser(description: str | None, peers: Sequence[str] = ("consul",), rounds: int = 1) -> argparse.ArgumentParser:
    """Return a parser with the common options. `peers` are the systems that the comparison supports beside discovery."""
    parser = argparse.ArgumentParser(description=description, formatter_class=argparse.RawDescriptionHelpFormatter)
    for peer in peers:
        parser.add_argument(
            f"--{peer}", default=find(peer), help="Program. Default: that of scripts/support/get-peers. '' leaves it out."
        )
    parser.add_argument(
        "--discovery", default=shlex.join([sys.executable, "-m", "discovery"]), help="Program. Default: this checkout."
    )
    parser.add_argument("--commit", metavar="REV", help="Earlier commit of discovery to compare with, instead of the peers.")
    parser.add_argument("--rounds", type=int, default=rounds, help="Number of rounds, which alternate between the systems.")
    parser.add_argument("--json", type=Path, help="File for the medians.")
    parser.add_argument("--keep", type=Path, help="Directory for the logs of the agents.")
    return parser


def add_steps(parser: argparse.ArgumentParser, default: Sequence[str], optional: Sequence[str] = ()) -> None:
    """Add the option `--only`, which selects steps by name."""

    def parse(text: str) -> list[str]:
        if unknown := set(text.split(",")) - {*default, *optional}:
            raise argparse.ArgumentTypeError(f"unknown steps {sorted(unknown)}; --help lists the steps")
        return text.split(",")

    parser.add_argument("--only", type=parse, default=default, help="Steps, separated by commas.")


def read_release(program: Sequence[str]) -> tuple[int, ...]:
    """Return the release of Consul or etcd, such as `(1, 16, 4)`."""
    output = subprocess.check_output([*program, "--version"], text=True)
    return tuple(map(int, re.findall(r"(\d+)\.(\d+)\.(\d+)", output)[0]))


def print_release(peer: str, program: Sequence[str]) -> None:
    print(f"{peer}: release {'.'.join(map(str, read_release(program)))}", flush=True)


def export_commit(commit: str, directory: Path) -> list[str]:
    """Write the source of a commit into `directory`, and return the program that runs it with this interpreter."""
    archive = subprocess.check_output(["git", "archive", commit, "src"], cwd=ROOT)
    subprocess.run(["tar", "-x"], input=archive, cwd=directory, check=True)
    python = ["env", f"PYTHONPATH={directory / 'src'}", sys.executable]
    imported = subprocess.check_output([*python, "-c", "import discovery; print(discovery.__file__)"], text=True).strip()
    if not Path(imported).is_relative_to(directory):
        sys.exit(f"Python imports {imported} instead of the source of {commit}. Name a commit that has src/discovery.")
    return [*python, "-m", "discovery"]


def select_programs(options: argparse.Namespace, directory: Path) -> dict[str, list[str]]:
    """Return the program of each column of the report, and print what the others are. `directory` receives an earlier commit."""
    if options.commit:
        programs = {EARLIER: export_commit(options.commit, directory)}
        subprocess.run(
            ["git", "--no-pager", "log", "-1", f"--format={EARLIER}: %h of %as", options.commit, "--"], cwd=ROOT, check=True
        )
    else:
        programs = {peer: shlex.split(program) for peer in ("consul", "etcd") if (program := getattr(options, peer, None))}
        for peer, program in programs.items():
            print_release(peer, program)
    if options.discovery:
        programs["discovery"] = shlex.split(options.discovery)
    if not programs:
        sys.exit("All programs are left out. Name at least one.")
    # Otherwise the time and the memory for compiling would count as those of an agent.
    subprocess.run([sys.executable, "-m", "compileall", "-q", ROOT / "src", directory], check=True)
    return programs


class Comparison:
    """Runs of some programs. `programs` has them by their column in the report."""

    def __init__(self, options: argparse.Namespace, programs: dict[str, list[str]]) -> None:
        self.programs, self.report, self.has_failed = programs, Report(), False
        self._options = options

    @contextlib.contextmanager
    def open_run(self, column: str, number: int = 1) -> Iterator[Run]:
        """Yield a run with a temporary directory. `number` is its round."""
        options, system = self._options, "discovery" if column == EARLIER else column
        with tempfile.TemporaryDirectory(prefix=f"bench-{column}-") as name:
            try:
                yield Run(system, self.programs[column], Path(name), options, partial(self.report.add, column))
            finally:
                for log in Path(name).glob("*.log") if options.keep else ():
                    options.keep.mkdir(parents=True, exist_ok=True)
                    (options.keep / f"{column}-{number}-{log.name}").write_bytes(log.read_bytes())

    @contextlib.contextmanager
    def record_failure(self, subject: str) -> Iterator[None]:
        """Print one of `FAILURES` instead of raising it, so that the other figures are still reported."""
        try:
            yield
        except FAILURES:
            self.has_failed = True
            print(f"{subject} ended early; --keep saves its logs.\n{traceback.format_exc()}", file=sys.stderr)


@contextlib.contextmanager
def open_comparison(options: argparse.Namespace) -> Iterator[Comparison]:
    """Yield a comparison, and print its report afterwards. Exit with status 1 if a run ended early."""
    # An exception lets the runs stop their servers.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with tempfile.TemporaryDirectory(prefix="bench-source-") as directory:
        comparison = Comparison(options, select_programs(options, Path(directory)))
        yield comparison
    comparison.report.print_medians(list(comparison.programs))
    if options.json:
        options.json.write_text(json.dumps(comparison.report.compute_medians(), indent=1) + "\n")
    sys.exit(1 if comparison.has_failed else 0)


def compare(options: argparse.Namespace, measure: Callable[[Run], None]) -> None:
    """Call `measure` for each round and system, print the report, and exit."""
    with open_comparison(options) as comparison:
        for number in range(1, options.rounds + 1):
            for column in comparison.programs:
                with comparison.record_failure(f"The run of {column}"), comparison.open_run(column, number) as run:
                    measure(run)
