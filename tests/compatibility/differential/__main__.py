"""Send generated requests to a real Consul and to our agent, and print each difference as a short case."""

import argparse
import os
import sys
import tempfile
from pathlib import Path

from msgspec.structs import replace

from tests.framework.installed_programs import read_consul_release

from .installation import read_release, run_installation
from .search import Recording, Search
from .sequences import TOPICS


def _parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m tests.compatibility.differential", description=__doc__)
    parser.add_argument("--consul", required=True, metavar="PATH", help="program of Consul 1.8 or 1.16")
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--first", type=int, default=0, help="number of the first sequence of the seed")
    parser.add_argument("--requests", type=int, default=3000)
    parser.add_argument("--topic", action="append", choices=TOPICS, help="send only this topic; can be repeated")
    parser.add_argument("--patience", type=float, default=2, help="seconds for which a read with a difference is repeated")
    parser.add_argument("--no-reduce", action="store_true", help="print all writes that came before a difference")
    parser.add_argument("--output", type=Path, default=Path("build/differential"), help="directory for the reduced cases")
    parser.add_argument("--record", type=Path, nargs="+", metavar="FILE", help="only update the results in these recordings")
    return parser.parse_args()


def _explore(search: Search, arguments: argparse.Namespace) -> int:
    count = 0
    arguments.output.mkdir(parents=True, exist_ok=True)
    for case in search.explore(arguments.seed, arguments.topic or TOPICS, arguments.requests, arguments.first):
        count += 1
        if not arguments.no_reduce and (reduced := search.reduce(case)):
            path = arguments.output / f"{arguments.seed}-{count}.jsonl"
            search.record(" | ".join(reduced.difference.group), reduced.steps).write(path)
            print(f"{reduced}\n  recorded in {path}\n", flush=True)
        else:
            steps = [step for step in case.steps[:-1] if step.is_write] + case.steps[-1:]
            print(replace(case, steps=steps), "" if arguments.no_reduce else "\n  did not occur again", "\n", flush=True)
    print(
        "accepted by Consul:", ", ".join(f"{name} {search.accepted[name]}/{sent}" for name, sent in sorted(search.sent.items()))
    )
    for group, sequences in sorted(search.found.items()):
        print(f"{sequences:5} {' | '.join(group)}")
    print(f"{search.sent.total()} requests ({search.varied} variants), {count} groups of differences")
    return count


def main() -> int:
    arguments = _parse_arguments()
    os.environ["CONSUL_PROGRAM"] = arguments.consul
    # Imported test modules have already asked for the release of the default program.
    read_consul_release.cache_clear()
    with (
        tempfile.TemporaryDirectory() as directory,
        run_installation(Path(directory, "consul"), arguments.consul) as consul,
        run_installation(Path(directory, "ours")) as ours,
    ):
        search = Search(consul, ours, read_release(), arguments.patience)
        for path in arguments.record or ():
            old = Recording.read(path)
            search.record(old.about, old.steps).write(path)
        count = 0 if arguments.record else _explore(search, arguments)
        failures = ours.list_internal_errors()
    print(*failures, sep="\n")
    return 1 if count or failures else 0


if __name__ == "__main__":
    sys.exit(main())
