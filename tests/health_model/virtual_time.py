"""Event loop with real loopback sockets and a virtual clock, for whole agents in one process.

The clock advances only when no callback and no socket is ready. So minutes take milliseconds, and a busy machine causes no
timeouts. The work of threads runs on the loop, because the clock would not wait for it.
"""

import asyncio
import contextlib
import functools
import queue
import random
import selectors
import socket
from collections.abc import Callable, Coroutine
from typing import Any, Final, TypeVar, TypeVarTuple
from unittest import mock

from discovery.server.replication.log_writer import Job, LogWriter

T = TypeVar("T")
Ts = TypeVarTuple("Ts")

_DISK_SECONDS: Final = 0.001
"""Duration of a write to the Raft log. Since the clock must advance, watchers see the state after every log entry."""
_MIN_STEP_SECONDS: Final = 1e-6


class _Selector(selectors.DefaultSelector):
    def __init__(self) -> None:
        super().__init__()
        self.now = 1000.0
        self.blocked_ports: frozenset[int] = frozenset()

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        ready = [event for event in super().select(0) if not (self.blocked_ports and self._hold_back(event[0].fd))]
        assert ready or timeout is not None, "all tasks wait, and no timer is set"
        if timeout and not ready:
            self.now += max(timeout, _MIN_STEP_SECONDS)
        return ready

    def _hold_back(self, descriptor: int) -> bool:
        """Return whether a socket uses a blocked port. Its datagrams are lost, and the data of a connection arrives later."""
        with socket.socket(fileno=socket.dup(descriptor)) as copy:
            if copy.family != socket.AF_INET:
                return False
            ports = {copy.getsockname()[1]}
            with contextlib.suppress(OSError):
                ports.add(copy.getpeername()[1])
            if ports.isdisjoint(self.blocked_ports):
                return False
            if copy.type == socket.SOCK_DGRAM:
                with contextlib.suppress(OSError):
                    while True:
                        copy.recv(1, socket.MSG_DONTWAIT)
            return True


class _TimedJobs(queue.SimpleQueue[tuple[Job, Job] | None]):
    def __init__(self, run: Callable[[Job, Job], None]) -> None:
        self._run = run

    def put(self, item: tuple[Job, Job] | None, block: bool = True, timeout: float | None = None) -> None:
        if item is not None:
            asyncio.get_running_loop().call_later(_DISK_SECONDS, self._run, *item)


def _run_log_jobs_on_loop(writer: LogWriter) -> None:
    def run(job: Job, done: Job) -> None:
        if not writer._stopped:
            job()
            writer._on_completed(done)

    writer._jobs = _TimedJobs(run)


class VirtualTimeLoop(asyncio.SelectorEventLoop):
    """Loop whose `run` also replaces `time.monotonic`, and seeds the random numbers of agents with `seed`."""

    def __init__(self, seed: int) -> None:
        self._virtual = _Selector()
        super().__init__(self._virtual)
        self._seeds = random.Random(seed)

    def time(self) -> float:
        return self._virtual.now

    def block_ports(self, *ports: int) -> None:
        """Interrupt all traffic from and to these ports, and let that of all other ports pass again."""
        self._virtual.blocked_ports = frozenset(ports)

    def run_in_executor(self, executor: Any, func: Callable[[*Ts], T], *args: *Ts) -> asyncio.Future[T]:
        async def call() -> T:
            return func(*args)

        return self.create_task(call())

    def run(self, work: Coroutine[Any, Any, T]) -> T:
        """Run all tasks until `work` is done, and return its result."""
        create_random, create_writer = random.Random, LogWriter.__init__

        def create_seeded(seed: float | None = None) -> random.Random:
            return create_random(self._seeds.random() if seed is None else seed)

        @functools.wraps(create_writer)
        def create_timed_writer(writer: LogWriter, *arguments: Any, **keywords: Any) -> None:
            with mock.patch.object(LogWriter, "_run"):
                create_writer(writer, *arguments, **keywords)
            _run_log_jobs_on_loop(writer)

        with (
            mock.patch("time.monotonic", self.time),
            mock.patch.multiple(random, Random=create_seeded, SystemRandom=create_seeded),
            mock.patch.object(LogWriter, "__init__", create_timed_writer),
        ):
            return self.run_until_complete(work)
