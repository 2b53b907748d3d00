"""Output for the operator."""

import contextlib
import textwrap


def print_step(number: int, title: str) -> None:
    _print(f"==> Step {number} of 5: {title}")


def print_detail(text: str) -> None:
    _print(textwrap.indent(text, "    "))


def _print(text: str) -> None:
    # A closed terminal must not end the migration while no server accepts writes.
    with contextlib.suppress(OSError):
        print(text, flush=True)
