"""Script checks: the exit code of a command determines the status. No shell is used, unless `args` starts one."""

import os
from collections.abc import Sequence
from typing import Final

from .program import ProgramTimeout, run_program
from .result import Result, critical, passing, raise_if_exhausted, warning

_COMMAND: Final = ("systemctl", "show", "--property=ActiveState", "--value", "--")
_MAX_OUTPUT_BYTES: Final = 1024
_TRANSITIONAL_STATES: Final = ("activating", "reloading", "deactivating", "refreshing", "maintenance")


def result_of_exit_code(code: int | None, output: str) -> Result:
    """Return the result for an exit code: 0 is passing, 1 is a warning, and everything else is critical."""
    if code == 0:
        return passing(output)
    return warning(output) if code == 1 else critical(output)


class ScriptProbe:
    """Probe that runs a command. The result has the last `limit` bytes of the command's output.

    `timeout` is in seconds. `timeout_text` is the same duration as text, such as "30s", for the message about a timeout.
    """

    def __init__(self, args: Sequence[str], timeout: float, timeout_text: str, limit: int) -> None:
        self._args = args
        self._timeout = timeout
        self._timeout_text = timeout_text
        self._limit = limit

    async def run(self) -> Result:
        try:
            code, output = await run_program(self._args, self._timeout, self._limit)
        except ProgramTimeout as timeout:
            return critical(f"Timed out ({self._timeout_text}) running check\n\n{timeout.output.captured()}")
        except (OSError, ValueError) as error:
            raise_if_exhausted(error, f"fork/exec {self._args[0]}")
            return critical(self._start_error(error))
        return result_of_exit_code(code, output.captured())

    def _start_error(self, error: OSError | ValueError) -> str:
        program = self._args[0]
        if "/" not in program and isinstance(error, FileNotFoundError):
            return f'exec: "{program}": executable file not found in $PATH'
        reason = os.strerror(error.errno).lower() if isinstance(error, OSError) and error.errno else str(error)
        return f"fork/exec {program}: {reason}"


class OsServiceProbe:
    """Probe of the systemd unit `name`. The default suffix is `.service`. `timeout` is in seconds.

    Consul has this check type for Windows only. Source: systemd's documentation of `systemctl show` and of `ActiveState`.
    """

    def __init__(self, name: str, timeout: float) -> None:
        self._name = name
        self._timeout = timeout

    async def run(self) -> Result:
        try:
            code, output = await run_program((*_COMMAND, self._name), self._timeout, _MAX_OUTPUT_BYTES)
        except ProgramTimeout:
            return critical(f"{self._name}: systemctl timed out")
        except (OSError, ValueError) as error:
            raise_if_exhausted(error, f"fork/exec {_COMMAND[0]}")
            return critical(f"OS service checks need systemd: {error}")
        state = output.text.strip()
        if code != 0:
            return critical(f"{self._name}: {state}")
        text = f"Service {self._name} is {state}"
        if state == "active":
            return passing(text)
        return warning(text) if state in _TRANSITIONAL_STATES else critical(text)
