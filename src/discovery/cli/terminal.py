"""Colour, progress reports and confirmations. Control sequences are written to terminals only."""

import os
import sys
import threading
import time
from enum import IntEnum
from typing import Final, Self, TextIO

from .errors import CommandError
from .escaping import mark_sequence

_DELAY_SECONDS: Final = 1.0
_TERMINAL_INTERVAL_SECONDS: Final = 0.2
_FILE_INTERVAL_SECONDS: Final = 5.0
_DEFAULT_COLUMNS: Final = 80
_ERASE_LINE: Final = "\r\x1b[K"


class Colour(IntEnum):
    """Colours and styles of text, as parameters of the terminal sequence "select graphic rendition" (ECMA-48)."""

    FAINT = 2
    RED = 31
    GREEN = 32
    YELLOW = 33
    CYAN = 36


def _is_terminal(stream: TextIO) -> bool:
    return stream.isatty() and os.environ.get("TERM") != "dumb"


def colourize(text: str, colour: Colour, stream: TextIO) -> str:
    """Return `text` for `stream`: in colour if that is a terminal and `NO_COLOR` is empty, otherwise unchanged."""
    if not _is_terminal(stream) or os.environ.get("NO_COLOR"):
        return text
    return mark_sequence(f"\x1b[{colour}m", stream) + text + mark_sequence("\x1b[0m", stream)


def confirm(effect: str) -> None:
    """Ask for a confirmation of `effect`, which begins with a verb. Raise `CommandError` unless the user types "yes"."""
    print(f'Type "yes" to {effect}: ', end="", flush=True)
    if not (answer := sys.stdin.readline()):
        raise CommandError("\nError! Reached the end of input without an answer. In a script, set -yes. Nothing was changed.")
    if answer.strip() != "yes":
        raise CommandError("Nothing was changed")


class Progress:
    """Context manager that reports progress on stderr if its block takes more than a second.

    A terminal shows one line, which is erased at the end. Files and pipes receive a line every few seconds. A thread writes the
    reports, so they continue while the command waits. `total` is the expected number of units, or 0 if it is unknown.
    """

    def __init__(self, activity: str, unit: str = "", total: int = 0) -> None:
        self.activity = activity
        self._unit = unit
        self._total = total
        self._done = 0
        self._is_visible = False
        self._output_lock = threading.Lock()
        self._finished = threading.Event()
        self._thread = threading.Thread(target=self._report, daemon=True)

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, *_exception: object) -> None:
        self._finished.set()
        self._thread.join()
        self._erase()

    def advance(self, units: int) -> None:
        self._done += units

    def restart(self, activity: str) -> None:
        """Begin the next phase of the work, and count from zero. The amount counted in the previous phase becomes the total."""
        self.activity = activity
        self._total = self._done
        self._done = 0

    def print(self, text: str) -> None:
        """Print a line to stdout without mixing it with the report."""
        with self._output_lock:
            self._erase()
            print(text, flush=True)

    def _erase(self) -> None:
        if self._is_visible:
            print(mark_sequence(_ERASE_LINE, sys.stderr), end="", file=sys.stderr, flush=True)
            self._is_visible = False

    def _report(self) -> None:
        started = time.monotonic()
        pause = _DELAY_SECONDS
        while not self._finished.wait(pause):
            with self._output_lock:
                self._show(f"{self.activity}...{self._format_amount()} ({time.monotonic() - started:.0f}s)")
            pause = _TERMINAL_INTERVAL_SECONDS if _is_terminal(sys.stderr) else _FILE_INTERVAL_SECONDS

    def _format_amount(self) -> str:
        if self._total:
            return f" {self._done:,} of {self._total:,} {self._unit}"
        return f" {self._done:,} {self._unit}" if self._done else ""

    def _show(self, line: str) -> None:
        if not _is_terminal(sys.stderr):
            print(line, file=sys.stderr, flush=True)
            return
        # A line that wraps could not be erased.
        columns = os.get_terminal_size(sys.stderr.fileno()).columns or _DEFAULT_COLUMNS
        line = colourize(line[: columns - 1], Colour.CYAN, sys.stderr)
        print(mark_sequence(_ERASE_LINE, sys.stderr) + line, end="", file=sys.stderr, flush=True)
        self._is_visible = True
