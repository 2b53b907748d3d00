"""Entry point of the program `discovery`: runs one command and returns its exit code.

This module imports only what the interpreter has already loaded. An agent can thus handle signals before the other imports, which
take long.
"""

import atexit
import gc
import io
import os
import signal
import sys
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from discovery.model.feature import Schema


def _avoid_collections() -> None:
    """Spare the process the garbage collections during its imports and at its exit, which find almost nothing."""
    # An agent creates fewer objects than this before it sets its own thresholds.
    gc.set_threshold(200_000)
    atexit.register(gc.freeze)


def run_program(load_schema: Callable[[], "Schema"], arguments: Sequence[str] | None = None) -> int:
    """Run a command and return the exit code. By default, `arguments` are those of the process."""
    if sys.platform == "win32":
        print("discovery does not run on Windows; use WSL 2 or a Linux container instead.", file=sys.stderr)
        return 1
    if arguments is None:
        _avoid_collections()
    arguments = list(sys.argv[1:] if arguments is None else arguments)
    if arguments[:1] == ["agent"]:
        # Imported here, because it uses signals that Windows lacks.
        from discovery.daemon import startup_signals

        startup_signals.hold()
    for stream in (sys.stdout, sys.stderr):
        # Like Consul, use UTF-8 for every locale. Invalid bytes in names and values are passed through unchanged.
        if isinstance(stream, io.TextIOWrapper):
            stream.reconfigure(encoding="utf-8", errors="surrogateescape")
    try:
        from .dispatch import run_command

        code = run_command(arguments, load_schema)
        sys.stdout.flush()
        return code
    except KeyboardInterrupt:
        return 128 + signal.SIGINT
    except BrokenPipeError:
        # The reader closed the pipe. Replace stdout, so that the interpreter does not fail when it flushes the rest at exit.
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        return 128 + signal.SIGPIPE
