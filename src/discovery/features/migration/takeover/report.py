"""Output for the operator."""

import contextlib
import textwrap


def print_step(number: int, title: str) -> None:
    _print(f"==> Step {number} of 5: {title}")


def print_detail(text: str) -> None:
    _print(textwrap.indent(text, "    "))


def print_completion(program: str, name: str, pid: int, command: str) -> None:
    print_detail(
        f"The migration is complete. {name} runs in the background as process {pid}. What remains:\n"
        f"- Disable {program}'s service on the old servers, so that a reboot does not start it.\n"
        f"- One server at a time: end the process, and let your service manager run: {command}"
    )


def _print(text: str) -> None:
    # A closed terminal must not end the migration while no server accepts writes.
    with contextlib.suppress(OSError):
        print(text, flush=True)
