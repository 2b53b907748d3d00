"""Creation of child processes without blocking the event loop.

asyncio and uvloop wait on the event loop until the kernel has found and loaded the executable, which takes forever on a hung file
system. Here a thread waits instead. One executable, and one directory, can occupy only a share of the threads, so that other
executables still start. A running process needs no thread.

The exit is detected by polling, because uvloop reserves `SIGCHLD` and some Python builds do not have `os.pidfd_open`. That is
prompt and cheap: a process usually closes its output when it exits, which restarts the polling at its shortest pause.
"""

import asyncio
import errno
import os
import shutil
import signal
import threading
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack, closing, suppress
from subprocess import DEVNULL, PIPE, STDOUT, Popen
from typing import Final
from weakref import WeakValueDictionary

from discovery.base.backoff import Backoff

from .threads import ThreadPool

# Linux kills a child that uses `PR_SET_PDEATHSIG` as soon as the thread that started it exits.
_THREADS: Final = ThreadPool("start-process", 128, keeps_threads=True)
_THREADS_PER_DIRECTORY: Final = 32
_THREADS_PER_EXECUTABLE: Final = 4
_KILL_TIMEOUT_SECONDS: Final = 1.0
_MAX_POLL_SECONDS: Final = 1.0
_READ_BYTES: Final = 64 * 1024
_shares: Final[WeakValueDictionary[object, asyncio.Semaphore]] = WeakValueDictionary()


class Process(asyncio.ReadTransport):
    """Child process that leads a process group, and the transport that passes its output to `protocol`."""

    def __init__(self, popen: Popen[bytes], protocol: asyncio.Protocol, stdin: bytes = b"") -> None:
        super().__init__()
        self.pid = popen.pid
        self.exited = asyncio.Event()
        self.stderr: asyncio.StreamReader | None = None
        """Stream that `protocol` feeds, if the creator of the process uses one."""
        self._loop = asyncio.get_running_loop()
        self._popen = popen
        self._protocol = protocol
        self._input = memoryview(stdin)
        output = popen.stdout or popen.stderr
        assert output is not None
        self._output = output
        # uvloop's pipe transports close their descriptor twice, and another thread may have reused its number in between.
        os.set_blocking(output.fileno(), False)
        protocol.connection_made(self)
        self.resume_reading()
        if popen.stdin is not None:
            os.set_blocking(popen.stdin.fileno(), False)
            self._loop.add_writer(popen.stdin.fileno(), self._write, popen.stdin.fileno())
        backoff = Backoff(first_seconds=0.05, max_seconds=_MAX_POLL_SECONDS)
        self._poll_timer = self._loop.call_later(backoff.seconds, self.poll, backoff)

    @property
    def returncode(self) -> int | None:
        return self._popen.returncode

    async def wait(self) -> int:
        await self.exited.wait()
        return self._popen.returncode

    def kill(self) -> None:
        """Kill the process and its children. Children that have left the process group keep running."""
        with suppress(ProcessLookupError):
            os.killpg(self.pid, signal.SIGKILL)
        self.poll()

    async def stop(self) -> None:
        """Kill the process group and close the pipes. Wait only briefly, because a process on a hung disk cannot exit."""
        try:
            self.kill()
            with suppress(TimeoutError):
                async with asyncio.timeout(_KILL_TIMEOUT_SECONDS):
                    await self.exited.wait()
        finally:
            self.close()

    def pause_reading(self) -> None:
        if not self._output.closed:
            self._loop.remove_reader(self._output.fileno())

    def resume_reading(self) -> None:
        if not self._output.closed:
            self._loop.add_reader(self._output.fileno(), self._read)

    def close(self) -> None:
        """Close the output pipe."""
        if not self._output.closed:
            self.pause_reading()
            self._output.close()
            self._protocol.connection_lost(None)
            self.poll()

    def _read(self) -> None:
        with suppress(BlockingIOError):
            if data := os.read(self._output.fileno(), _READ_BYTES):
                self._protocol.data_received(data)
            else:
                self.close()

    def _write(self, descriptor: int) -> None:
        try:
            with suppress(BlockingIOError):
                self._input = self._input[os.write(descriptor, self._input) :]
        except BrokenPipeError:
            self._close_input()
        if not self._input:
            self._close_input()

    def _close_input(self) -> None:
        if self._popen.stdin is not None and not self._popen.stdin.closed:
            self._loop.remove_writer(self._popen.stdin.fileno())
            self._popen.stdin.close()

    def poll(self, backoff: Backoff | None = None) -> None:
        """Update `exited` now, and again after growing pauses."""
        self._poll_timer.cancel()
        if self._popen.poll() is None:
            backoff = backoff or Backoff(first_seconds=0.001, max_seconds=_MAX_POLL_SECONDS)
            self._poll_timer = self._loop.call_later(backoff.advance(), self.poll, backoff)
        else:
            self._close_input()
            self.exited.set()


async def create_process(
    args: Sequence[str],
    protocol: asyncio.Protocol,
    *,
    stdin: bytes | None = None,
    environment: Mapping[str, str] | None = None,
    descriptors: Sequence[int] = (),
    discards_stdout: bool = False,
) -> Process:
    """Start a process that inherits `descriptors`. Raises `OSError` and `ValueError`.

    If the caller is cancelled, the process either never starts or is killed as soon as it has started.
    """

    def popen(command: Sequence[str]) -> Popen[bytes]:
        return Popen(
            command,
            bufsize=0,
            stdin=DEVNULL if stdin is None else PIPE,
            stdout=DEVNULL if discards_stdout else PIPE,
            stderr=PIPE if discards_stdout else STDOUT,
            env=environment,
            pass_fds=descriptors,
            # The process can then be killed with its children, and Ctrl-C in a terminal reaches only the agent.
            start_new_session=True,
        )

    loop = asyncio.get_running_loop()
    # The thread takes this lock to begin, and a cancelled caller takes it to prevent that.
    claim = threading.Lock()
    with ExitStack() as stack:
        for path, limit in ((args[0], _THREADS_PER_EXECUTABLE), (os.path.dirname(args[0]), _THREADS_PER_DIRECTORY)):
            share = _shares.setdefault((loop, path, limit), asyncio.Semaphore(limit))
            await share.acquire()
            stack.callback(share.release)
        try:
            starting = loop.run_in_executor(_THREADS, _execute, popen, args, claim)
        except RuntimeError as error:
            raise OSError(errno.EAGAIN, str(error)) from None
        shares = stack.pop_all()
    starting.add_done_callback(lambda _: shares.close())
    try:
        await asyncio.wait([starting])
    except asyncio.CancelledError:
        if claim.acquire(blocking=False):
            starting.cancel()
        else:
            starting.add_done_callback(_discard)
            # An agent that is about to exit must not leave the process behind.
            await asyncio.wait([starting], timeout=_KILL_TIMEOUT_SECONDS)
        raise
    else:
        started = starting.result()
        assert started is not None
        return Process(started, protocol, stdin or b"")
    finally:
        # An error's traceback refers to this frame, so the future would form a reference cycle.
        del starting


def _execute(popen: Callable[[Sequence[str]], Popen[bytes]], args: Sequence[str], claim: threading.Lock) -> Popen[bytes] | None:
    if not claim.acquire(blocking=False):
        return None
    try:
        return popen(args)
    except OSError as error:
        if error.errno != errno.ENOEXEC:
            raise
    # As with `execvp`, a file without a `#!` line is a shell script.
    return popen(["/bin/sh", shutil.which(args[0]) or args[0], *args[1:]])


def _discard(starting: asyncio.Future[Popen[bytes] | None]) -> None:
    if not starting.cancelled() and starting.exception() is None and (started := starting.result()) is not None:
        with closing(Process(started, asyncio.Protocol())) as process:
            process.kill()
