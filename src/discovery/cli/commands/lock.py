"""`lock`: runs a command only while a lock is held."""

import contextlib
import os
import posixpath
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from typing import Final

from discovery.api_client.client import Client, RequestError, StatusError
from discovery.base.error_kinds import ErrorKind
from discovery.cli import subprocesses
from discovery.cli.action import Action
from discovery.cli.client import create_client, error_context
from discovery.cli.endpoint import SERVER_FLAGS
from discovery.cli.errors import CommandError
from discovery.cli.flags import Arguments, Flag, FlagType
from discovery.cli.lock_guard import LOCK_DELAY_SECONDS, TERMINATE_AFTER_SECONDS, Guard, Program, Report, read_clock
from discovery.cli.locking import REQUEST_TIMEOUT_SECONDS, Deadline, DistributedLock, KeyLock, LockError, Semaphore, Session

_PROGRAM_FAILED_EXIT_CODE: Final = 2
_RETRY_SECONDS: Final = 2.0
_TOO_MANY_REQUESTS: Final = 429
_SERVER_ERROR: Final = 500
_LOST: Final = "Lock lost"
_INTERRUPTED: Final = "Shutdown triggered"
_NOT_ACQUIRED: Final = "Shutdown triggered or timeout during lock acquisition"


class _Stop:
    """Reason for stopping the command. If several reasons occur, only the first is kept."""

    def __init__(self) -> None:
        self.guard: Guard | None = None
        self.reason = ""

    def request(self, reason: str) -> None:
        self.reason = self.reason or reason
        if self.guard is not None:
            self.guard.stop()


def _run_lock(args: Arguments) -> int:
    if len(args.positional) < 2:
        raise CommandError("Key prefix and child command must be specified")
    if args.number("n") <= 0:
        raise CommandError("Lock holder limit must be positive")
    if args.number("monitor-retry") < 0:
        raise CommandError("Number for 'monitor-retry' must be >= 0")
    # As in Consul, `a//b` and `a/b` name the same lock.
    prefix = posixpath.normpath("/" + args.positional[0]).lstrip("/")
    arguments = args.positional[1:]
    name = args.text("name") or f"Consul lock for '{' '.join(arguments)}' at '{prefix}'"
    client = create_client(args)._replace(timeout_seconds=REQUEST_TIMEOUT_SECONDS)
    try:
        with subprocesses.raise_on_interrupt():
            lock, code = _run_with_lock(args, client, prefix, name)
    except KeyboardInterrupt:
        raise CommandError(_NOT_ACQUIRED) from None
    _clean_up(args, lock)
    return code


def _run_with_lock(args: Arguments, client: Client, prefix: str, name: str) -> tuple[DistributedLock, int]:
    """Acquire the lock, run the command and release the lock. Return the lock for the cleanup, and the exit code.

    Raise `KeyboardInterrupt` if `lock` is interrupted before the command starts.
    """
    with contextlib.ExitStack() as opened:

        def open_session() -> Session:
            with subprocesses.defer_interrupts():
                session = Session(client, name, "delete" if args.number("n") > 1 else "")
                # An earlier session has ended already.
                opened.pop_all()
                opened.callback(_close_session, session)
            return session

        lock, session = _acquire(args, client, prefix, open_session)
        stop = _Stop()
        with subprocesses.call_on_interrupt(lambda: stop.request(_INTERRUPTED)):
            code = _run_program(args, lock, session, stop)
            try:
                lock.release()
            except (RequestError, LockError) as error:
                raise CommandError(f"Lock release failed: {error}") from None
    return lock, code


def _create_lock(args: Arguments, client: Client, prefix: str, session: str) -> DistributedLock:
    limit = args.number("n")
    if limit > 1:
        _log(args, f"Setting up semaphore (limit {limit}) at prefix: {prefix}")
        return Semaphore(client, prefix, session, limit)
    _log(args, f"Setting up lock at path: {prefix.strip('/')}/.lock")
    return KeyLock(client, prefix, session)


def _log(args: Arguments, text: str) -> None:
    if args.flag("verbose"):
        print(text, flush=True)


def _acquire(
    args: Arguments, client: Client, prefix: str, open_session: Callable[[], Session]
) -> tuple[DistributedLock, Session]:
    """Wait for the lock until the timeout, even if the cluster has an outage or the session ends. Raises `CommandError`."""
    with error_context("Lock setup failed: failed to create session"):
        session = open_session()
    lock = _create_lock(args, client, prefix, session.id)
    _log(args, "Attempting lock acquisition")
    timeout = args.duration("timeout")
    deadline = Deadline(timeout.seconds if timeout else None)
    failure = ""
    while True:
        try:
            # A session that still exists is kept: it may hold the lock, if only the response was lost.
            if failure and not session.renew():
                # A restore or a loss of data also ends the session of the holder, and without its lock-delay.
                time.sleep(max(0.0, min(LOCK_DELAY_SECONDS, deadline.remaining_seconds())))
                if deadline.remaining_seconds() <= 0:
                    raise CommandError(_NOT_ACQUIRED)
                session = open_session()
                lock = _create_lock(args, client, prefix, session.id)
            if not lock.acquire(deadline):
                raise CommandError(_NOT_ACQUIRED)
            return lock, session
        except (RequestError, LockError) as error:
            if not _is_temporary(error) or deadline.remaining_seconds() <= 0:
                raise CommandError(f"Lock acquisition failed: {error}") from None
            if str(error) != failure:
                print(f"Still waiting for the lock after an error: {error}", file=sys.stderr, flush=True)
            failure = str(error)
        time.sleep(max(0.0, min(_RETRY_SECONDS, deadline.remaining_seconds())))


def _is_temporary(error: Exception) -> bool:
    if isinstance(error, StatusError):
        return error.status >= _SERVER_ERROR or error.status == _TOO_MANY_REQUESTS or error.kind is ErrorKind.TOKEN_UNCHECKED
    return isinstance(error, RequestError)


def _close_session(session: Session) -> None:
    try:
        with subprocesses.defer_interrupts():
            session.close()
    except RequestError as error:
        print(f"Session {session.id} could not be closed, it will expire: {error}", file=sys.stderr)


def _clean_up(args: Arguments, lock: DistributedLock) -> None:
    try:
        done = lock.clean_up()
    except (RequestError, LockError) as error:
        raise CommandError(f"Lock cleanup failed: {error}") from None
    _log(args, "Cleanup succeeded" if done else "Cleanup aborted, lock in use")


# --- The command ----------------------------------------------------------------------------------------------------


def _run_program(args: Arguments, lock: DistributedLock, session: Session, stop: _Stop) -> int:
    """Run the command until it exits, and return the exit code."""
    _log(args, "Starting handler")
    has_stdin = args.flag("pass-stdin")
    program = Program(args.positional[1:], args.flag("shell"), os.getpgrp() if has_stdin else 0, lock.acquired_at)
    try:
        guard = stop.guard = Guard(program, None if has_stdin else subprocess.DEVNULL)
    except OSError as error:
        raise CommandError(f"Error starting handler: {error}") from None
    if stop.reason:
        guard.stop()
    threading.Thread(target=_monitor_lock, args=(lock, session, args.number("monitor-retry"), guard, stop), daemon=True).start()
    reports: dict[Report, int | str] = {}
    while not reports.keys() & {Report.ENDED, Report.NOT_STARTED}:
        report, reports[report] = guard.receive()
        if report is Report.UNCONFIRMED:
            stop.request(_LOST)
            print(f"Lock lost: the servers have not confirmed it for {TERMINATE_AFTER_SECONDS:.0f}s", file=sys.stderr)
    return _report_end(args, reports, stop.reason)


def _monitor_lock(lock: DistributedLock, session: Session, retries: int, guard: Guard, stop: _Stop) -> None:
    """Check repeatedly that the lock is still held, and report each success to the guard process.

    Stop when the lock is lost, or when a check still fails after `retries` retries.
    """
    index = 0
    failures = 0
    while failures <= retries:
        try:
            sent_at = read_clock()
            is_held, index = lock.check_held(index)
        except RequestError, LockError:
            index = 0
            failures = failures + 1
            if failures <= retries:
                time.sleep(_RETRY_SECONDS)
            continue
        if not is_held:
            break
        failures = 0
        guard.confirm(min(sent_at, session.renewal_due_at))
    stop.request(_LOST)


def _report_end(args: Arguments, reports: dict[Report, int | str], stop_reason: str) -> int:
    """Print how the command exited, and return the exit code."""
    code = reports.get(Report.ENDED)
    if not isinstance(code, int):
        print(reports[Report.NOT_STARTED], file=sys.stderr)
    elif stop_reason:
        _log(args, f"{stop_reason}, killing child\nTerminating child pid {reports.get(Report.STARTED)}")
        _log(args, "Child did not exit after the grace period, killed it" if Report.KILLING in reports else "Child terminated")
    else:
        _log(args, "Child terminated, releasing lock")
    if isinstance(code, int) and code:
        print(f"Error running handler: {subprocesses.describe_exit(code)}", file=sys.stderr)
    if stop_reason:
        return 1 if stop_reason == _LOST else 0
    return _PROGRAM_FAILED_EXIT_CODE if code != 0 and args.flag("child-exit-code") else 0


LOCK: Final = Action(
    "lock [options] prefix child...",
    "Runs a command while holding a lock, and stops it if the lock is lost",
    _run_lock,
    (
        *SERVER_FLAGS,
        Flag("n", FlagType.INT, "Maximum number of lock holders. A value above 1 creates a semaphore.", default=1),
        Flag("name", help="Name of the session. Default: a name based on the prefix and the child command."),
        Flag("child-exit-code", FlagType.BOOL, "Exit with code 2 if the child command fails."),
        Flag("monitor-retry", FlagType.INT, "Number of retries if checking the lock fails.", default=3),
        Flag("pass-stdin", FlagType.BOOL, "Pass stdin to the child command."),
        Flag("shell", FlagType.BOOL, "Whether to run the command in a shell.", default=True),
        Flag("timeout", FlagType.DURATION, "Time to wait for the lock. 0 means no limit."),
        Flag("try", FlagType.DURATION, "Deprecated alias for -timeout.", same_as="timeout"),
        Flag("verbose", FlagType.BOOL, "Print each step."),
    ),
    "The lock is the key <prefix>/.lock. It is compatible with all Consul clients. If the servers do not confirm the lock for "
    "10s, the command and its child processes receive SIGTERM, followed by SIGKILL 3s later. The same happens if `lock` is "
    "killed. While waiting for the lock, the command tolerates agent outages and restarts, and creates a new session if "
    "necessary.",
    own_arguments=1,
    examples=("locks/report ./report.sh",),
)
