"""Output for the operator."""

import contextlib
import textwrap

from discovery.cli.output import format_fields
from discovery.features.migration.snapshot.conversion import Conversion


def format_conversion(conversion: Conversion) -> str:
    """Describe what is taken over from a snapshot, and what is not."""
    counts = [(label, str(count)) for label, count in conversion.count_rows().items()]
    parts = {
        "Taken over": format_fields(counts, 2) if counts else "nothing, the cluster is empty",
        "NOT taken over": "\n".join(conversion.describe_losses()),
        "Failed nodes, which are missing in the catalog until they join again": ", ".join(conversion.failed_nodes),
    }
    return "\n".join(f"{title}:\n{textwrap.indent(text, '  ')}" for title, text in parts.items() if text)


def print_step(number: int, title: str) -> None:
    _print(f"==> Step {number} of 5: {title}")


def print_detail(text: str) -> None:
    _print(textwrap.indent(text, "    "))


def _print(text: str) -> None:
    # A closed terminal must not end the migration while no server accepts writes.
    with contextlib.suppress(OSError):
        print(text, flush=True)
