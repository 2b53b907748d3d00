"""Runs simulated gossip pools in virtual time and prints tables of their detection times and false positives."""

import argparse
import sys

from tests.unit.gossip.measurements import detection_rows, false_positive_rows, other_rows


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seed", type=int, default=0, help="first seed")
    parser.add_argument(
        "--seeds", type=int, default=20, help="number of seeds for each figure; expensive figures use a quarter of them"
    )
    parser.add_argument("--sizes", type=int, nargs="*", default=[5, 20, 50, 100, 200], help="number of members of each pool")
    parser.add_argument("--hours", type=float, default=0.1, help="virtual hours of the runs that count false positives")
    arguments = parser.parse_args()
    seeds = range(arguments.seed, arguments.seed + arguments.seeds)
    few = seeds[: max(1, len(seeds) // 4)]
    for rows in (detection_rows(seeds, arguments.sizes), false_positive_rows(few, hours=arguments.hours), other_rows(few)):
        for row in rows:
            print(row, flush=True)
        print()
    return 0


if __name__ == "__main__":
    sys.exit(main())
