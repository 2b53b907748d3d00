"""Results of rounds in which several programs get the same load."""

import argparse
import statistics
from collections.abc import Mapping, Sequence
from typing import NamedTuple


class Result(NamedTuple):
    per_second: float
    p99_ms: float
    processor_us: float
    """CPU time of the measured servers for one request."""

    def format(self) -> str:
        return f"{self.per_second:8,.0f}/s  p99 {self.p99_ms:6.1f} ms  CPU {self.processor_us:6.1f} us"


def print_medians(label: str, results: Mapping[str, Sequence[Result]]) -> None:
    medians = {name: Result(*map(statistics.median, zip(*rounds, strict=True))) for name, rounds in results.items()}
    first = next(iter(medians.values()))
    for name, median in medians.items():
        rate, p99, processor = (value / reference for value, reference in zip(median, first, strict=True))
        print(f"median  {label:18} {name:10} {median.format()}   rate {rate:.2f}x  p99 {p99:.2f}x  CPU {processor:.2f}x")


def parse_program(text: str) -> tuple[str, str]:
    name, _, program = text.partition("=")
    if not name or not program:
        raise argparse.ArgumentTypeError(f"{text!r} does not have the form NAME=PROGRAM")
    return name, program
