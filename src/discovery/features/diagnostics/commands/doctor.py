"""`doctor`: problems of an agent and its cluster, and what to do about them."""

import sys
from collections import Counter
from typing import Final

from discovery.cli.action import Action
from discovery.cli.flags import Arguments
from discovery.cli.output import FORMAT, escape_unprintable, print_result
from discovery.cli.terminal import Colour, Progress, colourize
from discovery.features.diagnostics.doctor.examine import examine
from discovery.features.diagnostics.doctor.findings import Level
from discovery.features.diagnostics.doctor.target import TARGET_FLAGS, Target

_ERRORS_EXIT_CODE: Final = 2
_LEVEL_WIDTH: Final = 9
_TOPIC_WIDTH: Final = 15
_COLOURS: Final = {Level.OK: Colour.GREEN, Level.SKIPPED: Colour.FAINT, Level.WARNING: Colour.YELLOW, Level.ERROR: Colour.RED}


def _diagnose(args: Arguments) -> int:
    with Progress("Checking the agent"):
        findings = examine(Target(args))
    counts = Counter(finding["Level"] for finding in findings)
    summary = f"Errors: {counts[Level.ERROR]}. Warnings: {counts[Level.WARNING]}. Skipped: {counts[Level.SKIPPED]}."
    if topics := sorted({finding["Topic"] for finding in findings if finding["Level"] == Level.SKIPPED}):
        summary += f"\nNot fully checked: {', '.join(topics)}."
    print_result(args, "\n".join([*map(_format_finding, findings), "", summary]), findings)
    return _ERRORS_EXIT_CODE if counts[Level.ERROR] else 0


def _format_finding(finding: dict[str, str]) -> str:
    lines = [escape_unprintable(line.strip()) for line in (*finding["Text"].splitlines(), finding["Action"]) if line.strip()]
    level = colourize(finding["Level"].ljust(_LEVEL_WIDTH), _COLOURS[Level(finding["Level"])], sys.stdout)
    return level + finding["Topic"].ljust(_TOPIC_WIDTH) + ("\n" + " " * (_LEVEL_WIDTH + _TOPIC_WIDTH)).join(lines)


DOCTOR: Final = Action(
    "doctor [options] [options of the agent]",
    "Diagnoses problems with an agent and its cluster",
    _diagnose,
    (*TARGET_FLAGS, FORMAT),
    "Run it on the agent's host with the agent's options, such as -config-dir. It also works without a leader or a running "
    "agent. It lists the root cause first, and finishes within -timeout plus 20 seconds. The exit code is 2 if it finds an "
    "error.",
    examples=("-config-dir=/etc/discovery",),
)
