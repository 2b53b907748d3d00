"""Kernel settings for the relation of a process to its parent and its descendants.

Only Linux has these settings. On other systems, the functions do nothing. Source: prctl(2).
"""

import signal
import sys
from typing import Final
lazy import ctypes

_PR_SET_PDEATHSIG: Final = 1
_PR_SET_CHILD_SUBREAPER: Final = 36


def end_with_parent() -> None:
    """Make the kernel kill this process when the parent's thread that started it ends.

    This works even if this process is suspended or busy.
    """
    _control_process(_PR_SET_PDEATHSIG, signal.SIGKILL)


def adopt_orphans() -> None:
    """Make this process the parent of its orphaned descendants."""
    _control_process(_PR_SET_CHILD_SUBREAPER, 1)


def _control_process(option: int, value: int) -> None:
    if sys.platform == "linux":
        ctypes.CDLL(None).prctl(option, ctypes.c_ulong(value), 0, 0, 0)
