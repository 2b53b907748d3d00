"""Subprocesses of the commands `lock` and `watch`, and the handling of interrupts."""

import contextlib
import os
import signal
import subprocess
from collections.abc import Callable, Iterator, Mapping, Sequence
from types import FrameType
from typing import IO, NoReturn

from .errors import CommandError


def start(
    arguments: Sequence[str],
    *,
    shell: bool,
    stdin: int | IO[bytes] | None,
    variables: Mapping[str, str],
    stdout: int | None = None,
    group: int = 0,
    prepare: Callable[[], None] | None = None,
) -> subprocess.Popen[bytes]:
    """Start a command, through the shell in `SHELL` if `shell` is set. Raise `CommandError`.

    If `stdin` is None, the command inherits stdin. In a new process group (`group` 0), the command can be stopped together with
    its child processes, but it can't read from a terminal. `prepare` runs in the new process; the caller must have no threads.
    """
    command = [os.environ.get("SHELL") or "/bin/sh", "-c", " ".join(arguments)] if shell else list(arguments)
    try:
        environment = {**os.environ, **variables}
        return subprocess.Popen(command, stdin=stdin, stdout=stdout, env=environment, process_group=group, preexec_fn=prepare)
    except OSError as error:
        reason = (error.strerror or str(error)).lower()
        raise CommandError(f"Error starting handler: fork/exec {command[0]}: {reason}") from None


def run(
    arguments: Sequence[str],
    *,
    shell: bool,
    text: str,
    variables: Mapping[str, str],
    stdout: int | None = None,
    timeout_seconds: float | None = None,
) -> tuple[int, bytes]:
    """Run a command with `text` on its stdin, and return its exit code and any captured output. Raise `CommandError`.

    An interrupt stops the command, and then raises `KeyboardInterrupt`. A timeout kills it, and raises `TimeoutExpired`.
    """
    process: subprocess.Popen[bytes] | None = None
    is_interrupted = False

    def stop() -> None:
        nonlocal is_interrupted
        is_interrupted = True
        if process is not None:
            send_signal(process, signal.SIGTERM)

    with call_on_interrupt(stop):
        process = start(arguments, shell=shell, stdin=subprocess.PIPE, stdout=stdout, variables=variables)
        if is_interrupted:
            stop()
        with process:
            try:
                # `communicate` ignores the error if the command does not read its stdin.
                output, _ = process.communicate(text.encode(errors="surrogateescape"), timeout_seconds)
            except subprocess.TimeoutExpired:
                send_signal(process, signal.SIGKILL)
                if not is_interrupted:
                    raise
    if is_interrupted:
        raise KeyboardInterrupt
    return process.returncode, output or b""


def describe_exit(code: int) -> str:
    """Return how a failed command ended, in Go's words."""
    if code >= 0:
        return f"exit status {code}"
    return f"signal: {(signal.strsignal(-code) or str(-code)).lower()}"


def send_signal(process: subprocess.Popen[bytes], number: signal.Signals) -> None:
    """Send a signal to the group of a command. Ignore a command that has just ended."""
    with contextlib.suppress(ProcessLookupError):
        os.killpg(process.pid, number)


@contextlib.contextmanager
def call_on_interrupt(action: Callable[[], None]) -> Iterator[None]:
    """Call `action` on SIGINT and SIGTERM, even if a background job of a script would ignore SIGINT."""

    def handle_signal(_number: int, _frame: FrameType | None) -> None:
        action()

    previous_handlers = {number: signal.signal(number, handle_signal) for number in (signal.SIGINT, signal.SIGTERM)}
    try:
        yield
    finally:
        for number, handler in previous_handlers.items():
            signal.signal(number, handler)


def raise_on_interrupt() -> contextlib.AbstractContextManager[None]:
    """Raise `KeyboardInterrupt` on SIGINT and SIGTERM.

    Do not use this while a command runs, because a command that has just started would not be stopped.
    """
    return call_on_interrupt(_raise_interrupt)


@contextlib.contextmanager
def defer_interrupts() -> Iterator[None]:
    """Delay the `KeyboardInterrupt` of a first interrupt until this context ends, so that its code can finish.

    A second interrupt is raised at once.
    """
    is_interrupted = False

    def handle_interrupt() -> None:
        nonlocal is_interrupted
        if is_interrupted:
            _raise_interrupt()
        is_interrupted = True

    with call_on_interrupt(handle_interrupt):
        yield
    if is_interrupted:
        _raise_interrupt()


def _raise_interrupt() -> NoReturn:
    raise KeyboardInterrupt
