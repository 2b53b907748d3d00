"""Event loop with real loopback sockets and a virtual clock, for whole agents in one process.

The clock advances only when no callback and no socket is ready. So minutes take milliseconds, and a busy machine causes no
timeouts. The work of threads runs on the loop, because the clock would not wait for it. The time of day remains the real one.
"""

import asyncio
import contextlib
import copy
import math
import os
import queue
import random
import selectors
import socket
import time
from collections.abc import Callable, Coroutine, Iterator
from functools import partial
from typing import Any, Final, TypeVar, TypeVarTuple, cast
from unittest import mock

from discovery.http.connection import connection
from discovery.http.fastpath import key_requests
from discovery.http.request import context
from discovery.server.replication import raft_node
from discovery.server.replication.log_writer import Job, LogWriter
from discovery.telemetry.rate_limited_log import RateLimitedLog

T = TypeVar("T")
Ts = TypeVarTuple("Ts")

START_SECONDS: Final = 1000.0
_MIN_STEP_SECONDS: Final = 1e-6
_DISK_SECONDS: Final = 0.001
"""Duration of a write to the Raft log. Since the clock must advance, watchers see the state after every log entry."""
_MAX_BUSY_ITERATIONS: Final = 1_000_000
"""Iterations at one virtual moment that count as an endless loop. asyncio would catch the exception of pytest's timeout."""


class _Selector(selectors.DefaultSelector):
    def __init__(self, on_idle: Callable[[float], None]) -> None:
        super().__init__()
        self._on_idle = on_idle
        self.blocked_ports: frozenset[int] = frozenset()
        self.is_disconnected = False
        self.iterations = 0
        """Iterations since the clock has advanced."""

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        self.iterations += 1
        assert self.iterations < _MAX_BUSY_ITERATIONS, "the loop never waits, so the clock cannot advance"
        ready = self.list_ready()
        if timeout != 0 and not ready:
            self._on_idle(math.inf if timeout is None else max(timeout, _MIN_STEP_SECONDS))
        return ready

    def list_ready(self) -> list[tuple[selectors.SelectorKey, int]]:
        events = [] if self.is_disconnected else super().select(0)
        return [event for event in events if not (self.blocked_ports and self._hold_back(event[0].fd))]

    def _hold_back(self, descriptor: int) -> bool:
        """Return whether a socket uses a blocked port. Its datagrams are lost, and the data of a connection arrives later."""
        with socket.socket(fileno=socket.dup(descriptor)) as duplicate:
            if duplicate.family != socket.AF_INET:
                return False
            ports = {duplicate.getsockname()[1]}
            with contextlib.suppress(OSError):
                ports.add(duplicate.getpeername()[1])
            if ports.isdisjoint(self.blocked_ports):
                return False
            if duplicate.type == socket.SOCK_DGRAM:
                with contextlib.suppress(OSError):
                    while True:
                        duplicate.recv(1, socket.MSG_DONTWAIT)
            return True


class VirtualTimeLoop(asyncio.SelectorEventLoop):
    """Loop that runs alone with `run`, or takes turns with others. `seed` determines `rng` and the random numbers of its code."""

    def __init__(self, seed: float, now: float = START_SECONDS) -> None:
        self._virtual = _Selector(self._on_idle)
        super().__init__(self._virtual)
        self.rng = random.Random(seed)
        self.due = self._now = now
        """`due`: time at which the next turn has work, even if no socket is ready."""
        self.signal_handlers: dict[int, Callable[[], object]] = {}
        self._is_in_turn = False
        self._limited_logs: dict[RateLimitedLog, RateLimitedLog] = {}

    def time(self) -> float:
        return self._now

    def run(self, work: Coroutine[Any, Any, T]) -> T:
        """Run all tasks until `work` is done, and return its result. The clock jumps from one timer to the next."""
        with patch_for_virtual_loops():
            return self.run_until_complete(work)

    def has_work(self, now: float) -> bool:
        return self.due <= now or bool(self._virtual.list_ready())

    def take_turn(self, now: float) -> None:
        """Set the clock, and run until all tasks wait. Call this inside `patch_for_virtual_loops`."""
        self._set_clock(now)
        self._is_in_turn = True
        try:
            self.run_forever()
        finally:
            self._is_in_turn = False

    def _on_idle(self, seconds: float) -> None:
        self.due = self._now + seconds
        if self._is_in_turn:
            self.stop()
        else:
            assert self.due < math.inf, "all tasks wait, and no timer is set"
            self._set_clock(self.due)

    def _set_clock(self, now: float) -> None:
        if now > self._now:
            self._now, self._virtual.iterations = now, 0

    def block_ports(self, *ports: int) -> None:
        """Interrupt all traffic from and to these ports, and let that of all other ports pass again."""
        self._virtual.blocked_ports = frozenset(ports)

    def disconnect(self) -> None:
        """End all connections, as the death of a process does. From now on, this loop neither sends nor receives."""
        self._virtual.is_disconnected = True
        for descriptor in self._virtual.get_map():
            with socket.socket(fileno=socket.dup(cast(int, descriptor))) as duplicate, contextlib.suppress(OSError):
                # For datagrams, Linux reports an error but closes both directions.
                duplicate.shutdown(socket.SHUT_RDWR)

    def add_signal_handler(self, sig: int, callback: Callable[[*Ts], object], *args: *Ts) -> None:
        self.signal_handlers[sig] = partial(callback, *args)

    def run_in_executor(self, executor: Any, func: Callable[[*Ts], T], *args: *Ts) -> asyncio.Future[T]:
        async def call() -> T:
            return func(*args)

        return self.create_task(call())

    def find_own_log(self, log: RateLimitedLog) -> RateLimitedLog:
        """Return this loop's copy of a log. The original belongs to a module, and remembers the times of other clocks."""
        if log not in self._limited_logs:
            self._limited_logs[log] = copy.copy(log)
            self._limited_logs[log]._events = {}
        return self._limited_logs[log]


class _TimedJobs(queue.SimpleQueue[tuple[Job, Job] | None]):
    def __init__(self, run: Callable[[Job, Job], None]) -> None:
        self._run = run

    def put(self, item: tuple[Job, Job] | None, block: bool = True, timeout: float | None = None) -> None:
        if item is not None:
            asyncio.get_running_loop().call_later(_DISK_SECONDS, self._run, *item)


class _TimedLogWriter(LogWriter):
    """Writer whose jobs run on the loop."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        super().__init__(loop)
        self._jobs = _TimedJobs(self._run_on_loop)

    def _run(self) -> None:
        """End the thread at once."""

    def _run_on_loop(self, job: Job, done: Job) -> None:
        if not self._stopped:
            job()
            self._on_completed(done)


def _patch(owner: object, name: str, virtual: Callable[..., object]) -> contextlib.AbstractContextManager[object]:
    """Replace a function on virtual loops only, because other threads call it too, and a module may keep it for ever."""
    original = getattr(owner, name)

    def choose(*arguments: Any, **keywords: Any) -> object:
        loop = asyncio._get_running_loop()
        return virtual(loop, *arguments, **keywords) if type(loop) is VirtualTimeLoop else original(*arguments, **keywords)

    return mock.patch.object(owner, name, choose)


@contextlib.contextmanager
def patch_for_virtual_loops() -> Iterator[None]:
    """Give the code on a virtual loop its own clocks, random numbers and limits of log lines, and a Raft log without a thread."""
    log = RateLimitedLog.log
    with (
        _patch(time, "monotonic", VirtualTimeLoop.time),
        # On a busy machine, these clocks would report slow requests, and pause the parsing of gossip streams.
        _patch(time, "thread_time", VirtualTimeLoop.time),
        _patch(time, "perf_counter", VirtualTimeLoop.time),
        _patch(connection, "perf_counter", VirtualTimeLoop.time),
        _patch(key_requests, "perf_counter", VirtualTimeLoop.time),
        _patch(context, "perf_counter", VirtualTimeLoop.time),
        _patch(os, "urandom", lambda loop, size: loop.rng.randbytes(size)),
        # `SystemRandom` and `secrets` use this name.
        _patch(random, "_urandom", lambda loop, size: loop.rng.randbytes(size)),
        _patch(random, "uniform", lambda loop, low, high: loop.rng.uniform(low, high)),
        _patch(RateLimitedLog, "log", lambda loop, self, /, *rest, **values: log(loop.find_own_log(self), *rest, **values)),
        _patch(raft_node, "LogWriter", lambda loop, _: _TimedLogWriter(loop)),
    ):
        yield
