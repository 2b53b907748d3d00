"""Execution of commands for checks and watches, with limits for time and output. A timeout also kills the child processes."""

import asyncio
import errno
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Final

from discovery.tasks import start_task
from discovery.tasks.processes import Process, create_process

from .result import Tail

_MIN_START_TIMEOUT_SECONDS: Final = 10.0
_LATE_OUTPUT_SECONDS: Final = 0.1
"""Maximum time to wait for a command's output pipe to close after the command has exited.

The limit is needed because a background process that the command has started may keep the pipe open.
"""


class ProgramTimeout(Exception):
    """Timeout of a command, which was killed. `output` is its output until then."""

    def __init__(self, output: Tail) -> None:
        super().__init__("timed out")
        self.output = output


async def run_program(
    args: Sequence[str],
    timeout: float | None,
    limit: int,
    *,
    stdin: bytes | None = None,
    environment: Mapping[str, str] | None = None,
) -> tuple[int | None, Tail]:
    """Run a command. Return its exit code and the last `limit` bytes of its standard output and error.

    The exit code is negative if a signal ended the command. This function returns shortly after the command exits. Child
    processes that still have the output pipe open may run until the timeout, but their later output is dropped.

    Raises `ProgramTimeout` after `timeout` seconds, and `OSError` or `ValueError` if the command cannot be started.
    Without `environment`, the command inherits the agent's environment variables.
    """
    output = _Output(limit)
    process = await _start(args, timeout, output, stdin, environment)
    deadline = None if timeout is None else asyncio.get_running_loop().time() + timeout
    if not await _wait_or_kill(process.exited, deadline, process):
        raise ProgramTimeout(output.tail)
    if not output.closed.is_set():
        # The output stays open for the children, because SIGPIPE would end one that writes to a closed pipe.
        output.draining = start_task(_wait_or_kill(output.closed, deadline, process))
        await asyncio.wait([output.draining], timeout=_LATE_OUTPUT_SECONDS)
    return process.returncode, output.tail


class _Output(asyncio.Protocol):
    """Receiver of one command's output. `closed` is set when the command and all its children have closed the pipe."""

    def __init__(self, limit: int) -> None:
        self.tail = Tail(limit)
        self.closed = asyncio.Event()
        self.draining: asyncio.Task[bool] | None = None
        """Task that waits for the children of a command that has ended."""

    def data_received(self, data: bytes) -> None:
        self.tail.add(data)

    def connection_lost(self, exc: Exception | None) -> None:
        self.closed.set()


async def _start(
    args: Sequence[str], timeout: float | None, output: _Output, stdin: bytes | None, environment: Mapping[str, str] | None
) -> Process:
    try:
        async with asyncio.timeout(None if timeout is None else max(timeout, _MIN_START_TIMEOUT_SECONDS)):
            return await create_process(args, output, stdin=stdin, environment=environment)
    except TimeoutError:
        # The child must close its copies of the agent's open files first, and on FUSE or NFS that can hang too.
        advice = "check its file system, and those of the data directory and the log files"
        raise OSError(errno.EAGAIN, f"loading the executable timed out, {advice}") from None


async def _wait_or_kill(event: asyncio.Event, deadline: float | None, process: Process) -> bool:
    """Wait for an event of a command, and return whether it came before `deadline`. Otherwise kill the command's group."""
    try:
        with suppress(TimeoutError):
            async with asyncio.timeout_at(deadline):
                await event.wait()
        process.poll()
        return event.is_set()
    finally:
        if not event.is_set():
            await process.stop()
