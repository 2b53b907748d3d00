"""Execution of programs for checks and watches, with limits for time and output. A timeout also kills the child processes."""

import asyncio
import os
import signal
from asyncio.subprocess import DEVNULL, PIPE, STDOUT
from collections.abc import Mapping, Sequence
from typing import Final

from discovery.tasks import start_task

from .result import Tail

_KILL_TIMEOUT_SECONDS: Final = 1.0


class ProgramTimeout(Exception):
    """Timeout of a program, which was killed. `output` is its output until then."""

    def __init__(self, output: Tail) -> None:
        super().__init__("timed out")
        self.output = output


async def run_program(
    args: Sequence[str], timeout: float | None, limit: int, *, stdin: int = DEVNULL, environment: Mapping[str, str] | None = None
) -> tuple[int | None, Tail]:
    """Run a program. Return its exit code and the last `limit` bytes of its standard output and error.

    The exit code is negative if a signal ended the program. The run ends when the program and all children that share its output
    have ended. Raises `ProgramTimeout` after `timeout` seconds, and `OSError` or `ValueError` if the program cannot be started.
    `stdin` is a file descriptor. Without `environment`, the program inherits that of the agent.
    """
    transport, program = await _start(args, limit, stdin, environment)
    try:
        async with asyncio.timeout(timeout):
            await program.exited.wait()
            await program.output_closed.wait()
    except TimeoutError:
        await _kill_group(transport.get_pid(), program)
        raise ProgramTimeout(program.output) from None
    except asyncio.CancelledError:
        await _kill_group(transport.get_pid(), program)
        raise
    finally:
        transport.close()
    return transport.get_returncode(), program.output


class _ProgramEvents(asyncio.SubprocessProtocol):
    """Receiver of the events of one program. `output_closed`: no process can write to the output any more."""

    def __init__(self, limit: int) -> None:
        self.output = Tail(limit)
        self.exited = asyncio.Event()
        self.output_closed = asyncio.Event()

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


async def _kill_group(leader: int, program: _ProgramEvents) -> None:
    """Kill the program and its children. Children that have left the process group keep running."""
    try:
        os.killpg(leader, signal.SIGKILL)
        async with asyncio.timeout(_KILL_TIMEOUT_SECONDS):
            await program.exited.wait()
    except (ProcessLookupError, TimeoutError):
        pass
