"""Results of the checks."""

import time
from collections.abc import Callable, Iterable, Iterator
from enum import StrEnum
from typing import Final, NamedTuple

SUBJECTS: Final = "{subjects}"
_MAX_NAMES: Final = 10
_REPEAT_SECONDS: Final = 1.0


class Level(StrEnum):
    OK = "ok"
    SKIPPED = "skipped"
    WARNING = "warning"
    ERROR = "error"


class Finding(NamedTuple):
    level: Level
    text: str
    action: str = ""
    """What the operator should do. Every warning and error has one."""
    subject: str = ""
    """Replaces `SUBJECTS` in `text`. Findings that differ only in their subject become one."""
    is_symptom: bool = False
    """Whether an earlier error may be the cause. If there is one, this finding counts as skipped."""
    is_failure: bool = False
    """Whether a warning is about something that has already failed, rather than about a risk."""
    is_inconclusive: bool = False
    """Whether the check itself has failed. Any other error may be the cause, even a later one."""


type Findings = Iterator[Finding]


def format_names(names: Iterable[str]) -> str:
    """Return the first names in order, and the number of the others."""
    ordered = sorted(names)
    return ", ".join(ordered[:_MAX_NAMES]) + (f" and {len(ordered) - _MAX_NAMES} more" if len(ordered) > _MAX_NAMES else "")


def confirm_error(examine: Callable[[], Finding]) -> Finding:
    """Return a finding, or after an error that of a second attempt. An agent that has just started is not in the catalog yet."""
    if (finding := examine()).level is not Level.ERROR:
        return finding
    time.sleep(_REPEAT_SECONDS)
    return examine()
