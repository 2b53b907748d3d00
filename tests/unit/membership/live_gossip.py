"""Runs gossip pools of real processes on loopback and prints their figures. Fails if a figure exceeds its bound."""

import argparse
import asyncio
import sys

from tests.unit.membership.live_pool import run


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--sizes", type=int, nargs="*", default=[10, 30], help="number of members of each pool")
    parser.add_argument("--port", type=int, default=8301, help="gossip port of all members")
    arguments = parser.parse_args()
    for size in arguments.sizes:
        figures = asyncio.run(run(size, arguments.port))
        print(", ".join(f"{name}: {figure:g}" for name, figure in figures.items()), flush=True)
    return 0


if __name__ == "__main__":
    sys.exit(main())
