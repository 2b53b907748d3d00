"""Sends malformed packets to a simulated gossip pool, and fails if they change its state. The same seed repeats a run exactly."""

import argparse
import sys
import time

from tests.unit.gossip.fuzzing import fuzz


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--packets", type=int, default=1_000_000, help="number of packets, half of them for an encrypted pool")
    arguments = parser.parse_args()
    for encrypted in (False, True):
        started = time.monotonic()
        counted = fuzz(arguments.seed, arguments.packets // 2, encrypted=encrypted)
        pool = "encrypted" if encrypted else "plain"
        figures = ", ".join(f"{name}: {count}" for name, count in sorted(counted.items()))
        print(f"{pool} pool: {figures}; {time.monotonic() - started:.0f} s", flush=True)
    return 0


if __name__ == "__main__":
    sys.exit(main())
