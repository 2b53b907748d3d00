"""Count the work of everyday operations, and fail if a figure exceeds its budget or is below half of it."""

import argparse
import sys

from .cluster import run_cluster
from .figures import FILE, format_figures, list_deviations
from .operations import OPERATIONS, measure


def main() -> int:
    parser = argparse.ArgumentParser(prog="scripts/dev/budget", description=__doc__)
    parser.add_argument("--write", action="store_true", help=f"replace the budget in {FILE.name} by the counts")
    parser.add_argument("--only", action="append", choices=OPERATIONS, metavar="OPERATION", help="operation to count; repeatable")
    parser.add_argument("--functions", action="store_true", help="print the calls of each function too")
    parser.add_argument("--hcl", default="", help="further configuration of all agents")
    parser.add_argument("--server-hcl", default="", help="further configuration of the servers")
    parser.add_argument("--seed", type=int, default=0, help="seed of the agents' random numbers")
    arguments = parser.parse_args()
    if arguments.write and (arguments.only or arguments.hcl or arguments.server_hcl or arguments.seed):
        parser.error("the budget is for all operations and the default configuration, so --write must be used alone")
    with run_cluster(hcl=arguments.hcl, server_hcl=arguments.server_hcl, seed=arguments.seed) as cluster:
        work = {name: measure(cluster, name) for name in arguments.only or OPERATIONS}
    for name in work if arguments.functions else ():
        print(*(f"{name} {function} {calls}" for function, calls in sorted(work[name].calls.items())), sep="\n")
    text = format_figures({name: each.figures for name, each in work.items()})
    if arguments.write:
        FILE.write_text(text)
    deviations = [line for name, each in work.items() for line in list_deviations(name, each.figures)]
    print(text, *(f"differs from the budget: {line}\n" for line in deviations), sep="", end="")
    return 1 if deviations else 0


if __name__ == "__main__":
    sys.exit(main())
