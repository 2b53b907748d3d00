"""Replaceable sources of time, random numbers, threads and child processes for an agent.

Agent code calls the functions of this module instead of `time`, `random`, `secrets`, `uuid` and `threading`, which
`tests/test_architecture.py` checks. These functions use the `Runtime` of the calling thread, and the default `Runtime` uses the
operating system. An application that embeds agents, such as a simulation, can install another `Runtime` with `use_runtime`. No
configuration option does that. Timers and other blocking work go through the event loop, which such an application can replace
too.
"""

import asyncio
import contextlib
import queue
import random
import socket
import sys
import threading
import time as system_time
import uuid
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from datetime import UTC, datetime
from typing import Any, Final, Protocol
from weakref import WeakKeyDictionary

from .processes import create_process


class Clock(Protocol):
    """The functions of the module `time` that read a clock. A simulation replaces them."""

    def monotonic(self) -> float: ...
    def perf_counter(self) -> float: ...
    def thread_time(self) -> float: ...
    def time(self) -> float: ...
    def time_ns(self) -> int: ...
    def sleep(self, seconds: float, /) -> None: ...


class Worker(Protocol):
    """Executor that runs blocking jobs one after the other.

    It returns no futures, which makes it cheap, so a job must not raise an exception.
    """

    def submit(self, job: Callable[[], None], /) -> None: ...

    def stop(self) -> None:
        """Stop the worker, and block the calling thread until the submitted jobs have finished."""


class _ThreadWorker:
    def __init__(self, name: str) -> None:
        self._jobs: queue.SimpleQueue[Callable[[], None] | None] = queue.SimpleQueue()
        self._thread = threading.Thread(target=self._run, name=name, daemon=True)
        self._thread.start()

    def submit(self, job: Callable[[], None], /) -> None:
        self._jobs.put(job)

    def stop(self) -> None:
        self._jobs.put(None)
        self._thread.join()

    def _run(self) -> None:
        while (job := self._jobs.get()) is not None:
            job()


class Child(Protocol):
    """The part of `asyncio.subprocess.Process` that the supervisor of a child process uses."""

    pid: int
    stderr: asyncio.StreamReader | None

    @property
    def returncode(self) -> int | None: ...
    async def wait(self) -> int: ...
    def kill(self) -> None: ...


StartChild = Callable[[str, Sequence[socket.socket], Mapping[str, str]], Awaitable[Child]]
"""Function that runs a module in a child process.

Raises `OSError`. The child gets copies of the sockets, and only the given environment variables.
"""


async def start_process(module: str, sockets: Sequence[socket.socket], variables: Mapping[str, str]) -> Child:
    descriptors = [each.fileno() for each in sockets]
    stderr = asyncio.StreamReader()
    process = await create_process(
        (sys.executable, "-P", "-m", module, *map(str, descriptors)),
        asyncio.StreamReaderProtocol(stderr),
        environment=variables,
        descriptors=descriptors,
        discards_stdout=True,
    )
    process.stderr = stderr
    return process


class Runtime:
    """Sources of everything that differs between two runs, such as time and randomness. The defaults are the real ones.

    `rng` is for jitter and random choices. `secret_rng` is for values that must not be guessable: tokens, keys, IDs and nonces.
    `start_worker` is called with the name of the thread to start. Without `has_log_threads`, the code that logs a line also
    writes it, so that the line is in its output at a predictable time.
    """

    def __init__(
        self,
        *,
        clock: Clock = system_time,
        start_child: StartChild = start_process,
        rng: random.Random | None = None,
        secret_rng: random.Random | None = None,
        start_worker: Callable[[str], Worker] = _ThreadWorker,
        has_log_threads: bool = True,
    ) -> None:
        self.clock: Final = clock
        self.start_child: Final = start_child
        self.rng: Final = rng or random.Random()
        self.secret_rng: Final = secret_rng or random.SystemRandom()
        self.start_worker: Final = start_worker
        self.has_log_threads: Final = has_log_threads
        self.values: Final[WeakKeyDictionary[PerRuntime[Any], Any]] = WeakKeyDictionary()


class _ThreadState(threading.local):
    runtime = Runtime()


_thread: Final = _ThreadState()


@contextlib.contextmanager
def use_runtime(runtime: Runtime) -> Iterator[None]:
    """Give `runtime` to all code that runs in this thread within the context, such as the tasks of an event loop."""
    previous = _thread.runtime
    _thread.runtime = runtime
    try:
        yield
    finally:
        _thread.runtime = previous


def current() -> Runtime:
    """Return the runtime of this thread.

    Code on a hot path can store a function of the runtime's clock, and so avoid this call for each reading.
    """
    return _thread.runtime


class PerRuntime[T]:
    """Module-level variable that has a separate value for each `Runtime`, so that simulated agents do not share it."""

    def __init__(self, create: Callable[[], T]) -> None:
        self._create = create

    def get(self) -> T:
        values = _thread.runtime.values
        value: T = values[self] if self in values else values.setdefault(self, self._create())
        return value


def monotonic() -> float:
    return _thread.runtime.clock.monotonic()


def perf_counter() -> float:
    return _thread.runtime.clock.perf_counter()


def thread_time() -> float:
    return _thread.runtime.clock.thread_time()


def time() -> float:
    return _thread.runtime.clock.time()


def time_ns() -> int:
    return _thread.runtime.clock.time_ns()


def now() -> datetime:
    """Return the time of day in UTC."""
    return datetime.fromtimestamp(time(), UTC)


def sleep(seconds: float) -> None:
    """Block the calling thread, which must not be that of the event loop."""
    _thread.runtime.clock.sleep(seconds)


def create_secret(size: int) -> bytes:
    """Return `size` bytes that cannot be guessed."""
    return _thread.runtime.secret_rng.randbytes(size)


def create_uuid() -> str:
    """Return a UUID of version 4 that cannot be guessed."""
    return str(uuid.UUID(bytes=create_secret(16), version=4))
