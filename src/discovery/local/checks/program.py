"""Execution of programs for checks and watches, with limits for time and output. A timeout also kills the child processes."""

import asyncio
import os
import signal
from asyncio.subprocess import DEVNULL, PIPE, STDOUT
from collections.abc import Mapping, Sequence
from contextlib import closing, suppress
from typing import Final

from discovery.tasks import start_task

from .result import Tail

_KILL_TIMEOUT_SECONDS: Final = 1.0
_LATE_OUTPUT_SECONDS: Final = 0.1
"""Maximum time to wait for a program's output pipe to close after the program has exited.

The limit is needed because a background process that the program has started may keep the pipe open.
"""


class ProgramTimeout(Exception):
    """Timeout of a program, which was killed. `output` is its output until then."""

    def __init__(self, output: Tail) -> None:
        super().__init__("timed out")
        self.output = output


async def run_program(
    args: Sequence[str], timeout: float | None, limit: int, *, stdin: int = DEVNULL, environment: Mapping[str, str] | None = None
) -> tuple[int | None, Tail]:
    """Run a program. Return its exit code and the last `limit` bytes of its standard output and error.

    The exit code is negative if a signal ended the program. This function returns shortly after the program exits. Child
    processes that still have the output pipe open may run until the timeout, but their later output is dropped.

    Raises `ProgramTimeout` after `timeout` seconds, and `OSError` or `ValueError` if the program cannot be started. `stdin` is a
    file descriptor. Without `environment`, the program inherits the agent's environment variables.
    """
    transport, program = await _start(args, limit, stdin, environment)
    deadline = None if timeout is None else asyncio.get_running_loop().time() + timeout
    if not await _wait_or_kill(program.exited, deadline, transport, program):
        raise ProgramTimeout(program.output)
    # The output stays open for the children, because SIGPIPE would end one that writes to a closed pipe.
    program.draining = start_task(_wait_or_kill(program.output_closed, deadline, transport, program))
    await asyncio.wait([program.draining], timeout=_LATE_OUTPUT_SECONDS)
    return transport.get_returncode(), program.output


class _ProgramEvents(asyncio.SubprocessProtocol):
    """Receiver of one program's output and exit.

    `output_closed` is set when the program and all its children have closed the output.
    """

    def __init__(self, limit: int) -> None:
        self.output = Tail(limit)
        self.exited = asyncio.Event()
        self.output_closed = asyncio.Event()
        self.draining: asyncio.Task[bool] | None = None
        """Task that waits for the children of a program that has ended."""

    def pipe_data_received(self, fd: int, data: bytes) -> None:
        self.output.add(data)

    def pipe_connection_lost(self, fd: int, exc: Exception | None) -> None:
        self.output_closed.set()

    def process_exited(self) -> None:
        self.exited.set()


async def _start(
    args: Sequence[str], limit: int, stdin: int, environment: Mapping[str, str] | None
) -> tuple[asyncio.SubprocessTransport, _ProgramEvents]:
    """Start a program. If this is cancelled, wait until the program has started, and kill it.

    asyncio cannot cancel the start itself: it would wait forever for pipes that were never connected.
    """
    # A new session makes the program the leader of a process group, so that it can be killed with its children.
    starting = start_task(
        asyncio.get_running_loop().subprocess_exec(
            lambda: _ProgramEvents(limit), *args, stdin=stdin, stdout=PIPE, stderr=STDOUT, env=environment, start_new_session=True
        ),
        expected=(OSError, ValueError),
    )
    try:
        return await asyncio.shield(starting)
    except asyncio.CancelledError:
        await asyncio.wait([starting])
        if starting.exception() is None:
            transport, program = starting.result()
            await _kill_group(transport.get_pid(), program)
            transport.close()
        raise


async def _wait_or_kill(
    event: asyncio.Event, deadline: float | None, transport: asyncio.SubprocessTransport, program: _ProgramEvents
) -> bool:
    """Wait for an event of a program, and return whether it came before `deadline`. Otherwise kill the program's group."""
    try:
        with suppress(TimeoutError):
            async with asyncio.timeout_at(deadline):
                await event.wait()
        return event.is_set()
    finally:
        if not event.is_set():
            with closing(transport):
                await _kill_group(transport.get_pid(), program)
        elif program.output_closed.is_set():
            transport.close()


async def _kill_group(leader: int, program: _ProgramEvents) -> None:
    """Kill the program and its children. Children that have left the process group keep running."""
    try:
        os.killpg(leader, signal.SIGKILL)
        async with asyncio.timeout(_KILL_TIMEOUT_SECONDS):
            await program.exited.wait()
    except (ProcessLookupError, TimeoutError):
        pass
