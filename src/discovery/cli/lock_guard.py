"""Guard: the process between `lock` and its command, which stops the command before the lock can pass to another holder.

A session can end at any time, for example when gossip declares its node failed. The servers then release the lock, but let no
other client acquire it during the *lock-delay* of 15 s. A *confirmation* is a request whose response shows that the lock is still
held. The rule: the command must have ended when the lock-delay has passed since the last confirmation was sent.

1. At 0 s, `lock` sends a request that confirms the lock, and passes that time to the guard.
2. At 1 s, the network fails and the session ends. Another client can acquire the lock at 16 s.
3. No further confirmation arrives. The guard sends SIGTERM to the command at 10 s, and SIGKILL at 13 s.

A timer in `lock` itself would not be enough, because `lock` may be killed or suspended while the command continues. So the guard
is a separate process, in a process group of its own.

`lock` sends the guard a `Program`, then the time of each confirmation, and None to stop the command. The guard replies with a
`Report` for each event.
"""

import contextlib
import enum
import os
import signal
import subprocess
import sys
import time
from collections.abc import Sequence
from multiprocessing.connection import Connection, Pipe
from pathlib import Path
from typing import Final, NamedTuple

from discovery.daemon.process_control import adopt_orphans, end_with_parent

from . import subprocesses
from .errors import CommandError

LOCK_DELAY_SECONDS: Final = 15.0
TERMINATE_AFTER_SECONDS: Final = LOCK_DELAY_SECONDS - 5.0
KILL_AFTER_SECONDS: Final = LOCK_DELAY_SECONDS - 2.0
"""Time from the last confirmation of the lock until SIGKILL. The rest of the lock-delay is a margin for a busy machine."""
GRACE_PERIOD_SECONDS: Final = 5.0
"""Longest time from SIGTERM to SIGKILL."""

_POLL_SECONDS: Final = 0.05


class Program(NamedTuple):
    arguments: Sequence[str]
    shell: bool
    group: int
    """Process group that the command joins, so that it can read from the terminal. With 0, it gets a new group."""
    confirmed_at: float


class Report(enum.Enum):
    STARTED = enum.auto()
    """The command has started. The report includes its process ID."""
    NOT_STARTED = enum.auto()
    """The command could not be started. The report includes the error text."""
    UNCONFIRMED = enum.auto()
    KILLING = enum.auto()
    ENDED = enum.auto()
    """The command has exited. The report includes its exit code, which is negative if a signal ended it."""


def read_clock() -> float:
    """Return seconds on a clock that all processes share. On Linux, it also advances while the machine is suspended."""
    return time.clock_gettime(getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC))


class Guard:
    """Handle of a guard process, for `lock`."""

    def __init__(self, program: Program, stdin: int | None) -> None:
        """Start the guard, which starts the command. Raise `OSError`."""
        adopt_orphans()
        self._connection, other_end = Pipe()
        self._program_id = 0
        with other_end:
            command = [sys.executable, "-P", "-m", __name__, str(other_end.fileno())]
            self._process = subprocess.Popen(command, stdin=stdin, pass_fds=[other_end.fileno()], process_group=0)
        _send(self._connection, program)

    def confirm(self, sent_at: float) -> None:
        """Tell the guard that the lock is still held, which extends the command's deadline.

        `sent_at` is the time just before the request that showed this was sent.
        """
        _send(self._connection, sent_at)

    def stop(self) -> None:
        _send(self._connection, None)

    def receive(self) -> tuple[Report, int | str]:
        """Wait for the next report. If the guard itself was killed, kill the command."""
        try:
            name, value = self._connection.recv()
        except EOFError, OSError:
            self._process.wait()
            while _signal_all(self._program_id, signal.SIGKILL):
                time.sleep(_POLL_SECONDS)
                _reap_children()
            return Report.ENDED, -signal.SIGKILL
        report = Report[name]
        if report is Report.STARTED:
            self._program_id = value
        elif report in (Report.ENDED, Report.NOT_STARTED):
            self._process.wait()
        return report, value


def _run(descriptor: int) -> None:
    """Run the guard process, with the connection to `lock`."""
    connection = Connection(descriptor)
    adopt_orphans()
    # A service manager signals all processes of a service. `lock` gets the signal too, and decides.
    with subprocesses.call_on_interrupt(lambda: None):
        program: Program = connection.recv()
        try:
            if read_clock() >= program.confirmed_at + TERMINATE_AFTER_SECONDS:
                _report(connection, Report.UNCONFIRMED, 0)
                raise CommandError("Error starting handler: the lock may have been lost already")
            process = subprocesses.start(
                program.arguments,
                shell=program.shell,
                stdin=None,
                variables={"CONSUL_LOCK_HELD": "true"},
                group=program.group,
                prepare=end_with_parent,
            )
        except CommandError as error:
            _report(connection, Report.NOT_STARTED, str(error))
            return
        _report(connection, Report.STARTED, process.pid)
        _report(connection, Report.ENDED, _supervise(connection, process.pid, program.confirmed_at))


def _supervise(connection: Connection, program_id: int, confirmed_at: float) -> int:
    """Wait until the command exits, or stop it with all its descendants. Return its exit code."""
    while program_id not in (codes := _reap_children()):
        if read_clock() >= confirmed_at + TERMINATE_AFTER_SECONDS:
            _report(connection, Report.UNCONFIRMED, 0)
            break
        try:
            message = connection.recv() if connection.poll(_POLL_SECONDS) else confirmed_at
        except EOFError, OSError:
            message = None
        if message is None:
            break
        confirmed_at = message
    else:
        return codes[program_id]

    kill_at = min(read_clock() + GRACE_PERIOD_SECONDS, confirmed_at + KILL_AFTER_SECONDS)
    _signal_all(program_id, signal.SIGTERM)
    is_killing = False
    while _signal_all(program_id, signal.SIGKILL if is_killing else 0):
        time.sleep(_POLL_SECONDS)
        codes |= _reap_children()
        if not is_killing and read_clock() >= kill_at:
            is_killing = True
            _report(connection, Report.KILLING, 0)
    return codes[program_id]


def _report(connection: Connection, report: Report, value: int | str) -> None:
    # The guard's classes belong to `__main__`, so `lock` could not unpickle them.
    _send(connection, (report.name, value))


def _send(connection: Connection, message: object) -> None:
    # If the other process has ended, the next read shows it.
    with contextlib.suppress(OSError):
        connection.send(message)


def _reap_children() -> dict[int, int]:
    """Return the exit codes of the children that have ended since the last call, by process ID."""
    codes = {}
    with contextlib.suppress(ChildProcessError):
        while (result := os.waitpid(-1, os.WNOHANG))[0]:
            codes[result[0]] = os.waitstatus_to_exitcode(result[1])
    return codes


def _signal_all(program_id: int, number: int) -> bool:
    """Send a signal to the command's process group, and to each descendant outside that group.

    No process gets the signal twice. Return whether any of these processes exists.
    """
    has_table = Path("/proc/self/stat").exists()
    groups = _find_descendants() if has_table else {}
    has_group = program_id > 0 and _signal(-program_id, number)
    others = [process_id for process_id, group in groups.items() if group != program_id]
    if not has_table and program_id and not has_group:
        others = [program_id]
    return any([has_group, *(_signal(process_id, number) for process_id in others)])


def _signal(target: int, number: int) -> bool:
    try:
        os.kill(target, number)
    except OSError as error:
        # A process of a different user cannot be stopped, so the lock is not released before it ends.
        return isinstance(error, PermissionError)
    return True


def _find_descendants() -> dict[int, int]:
    """Return the process group of each descendant of this process, by process ID."""
    children: dict[int, dict[int, int]] = {}
    for name in filter(str.isdecimal, os.listdir("/proc")):
        with contextlib.suppress(OSError, ValueError):
            _, parent, group, *_ = Path(f"/proc/{name}/stat").read_bytes().rpartition(b")")[2].split()
            children.setdefault(int(parent), {})[int(name)] = int(group)
    found: dict[int, int] = {}
    parents = [os.getpid()]
    while parents:
        direct = children.pop(parents.pop(), {})
        found |= direct
        parents += direct
    return found


if __name__ == "__main__":
    _run(int(sys.argv[1]))
