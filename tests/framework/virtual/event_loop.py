"""Event loop with real loopback sockets and a virtual clock, for whole agents in one process.

The clock advances only when no callback and no socket is ready. So minutes take milliseconds, and a busy machine causes no
timeouts. The work of threads runs on the loop, because the clock would not wait for it. The time of day advances with it.
"""

import asyncio
import contextlib
import math
import os
import random
import select
import selectors
import socket
import time
from collections.abc import Callable, Container, Coroutine
from contextvars import Context
from functools import partial, wraps
from typing import Any, Final, cast

from discovery.replication.raft_node import Storage
from discovery.storage.disk import use_disk
from discovery.tasks.runtime import Runtime, StartChild, start_process, use_runtime

from .disks import WRITE_SECONDS, VirtualDisk

START_SECONDS: Final = 1000.0
START_TIME: Final = int(os.environ.get("CLUSTER_START_TIME") or (time.time() // 3600 - 12) * 3600)
"""Unix time at `START_SECONDS`. It is a full hour, so that periods such as seconds and minutes begin alike in each run.

OpenSSL verifies certificates against the real time. It accepts those that agents issue in their first 12 hours, if they are valid
for a day.
"""
_MIN_STEP_SECONDS: Final = 1e-6
_HANG_CHECK_SECONDS: Final = 0.05
_CONNECT_MILLISECONDS: Final = 3000
"""Real time to wait for a connection on loopback. It passes only if the queue of the listener is full."""
_MAX_BUSY_ITERATIONS: Final = 1_000_000
"""Iterations at one virtual moment that count as an endless loop. asyncio would catch the exception of pytest's timeout."""


def send_without_delay(connection: socket.socket) -> None:
    """Turn off Nagle's algorithm. It holds data back until an acknowledgement arrives, which can take 40 ms of real time."""
    if connection.family != socket.AF_UNIX and connection.type == socket.SOCK_STREAM:
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)


class _Selector(selectors.DefaultSelector):
    def __init__(self, on_idle: Callable[[float], None]) -> None:
        super().__init__()
        self._on_idle = on_idle
        self.blocked_ports: frozenset[int] = frozenset()
        self.full_sockets: set[int] = set()
        self.is_disconnected = False
        self.iterations = 0
        """Iterations since the clock has advanced."""

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        self.iterations += 1
        if self.iterations > _MAX_BUSY_ITERATIONS:
            # The loop must still be able to end its tasks.
            self.iterations = 0
            raise AssertionError(f"the loop never waits, so the clock cannot advance: {self._describe_work()}")
        ready = self.list_ready()
        if timeout != 0 and not ready:
            self._on_idle(math.inf if timeout is None else max(timeout, _MIN_STEP_SECONDS))
        return ready

    def _describe_work(self) -> str:
        callbacks = [getattr(handle._callback, "__self__", handle) for handle in vars(asyncio.get_running_loop())["_ready"]]
        return f"callbacks {callbacks}, sockets {self.list_ready()}"

    def list_ready(self) -> list[tuple[selectors.SelectorKey, int]]:
        events = [] if self.is_disconnected else super().select(0)
        if self.full_sockets:
            masked = ((key, mask & ~selectors.EVENT_WRITE if key.fd in self.full_sockets else mask) for key, mask in events)
            events = [event for event in masked if event[1]]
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


class VirtualClock:
    """All clocks of a runtime, derived from the monotonic one that `read` returns. Work and `sleep` take no time."""

    calendar_shift = 0
    """Seconds that all calendars differ from their usual time. A change does not affect the monotonic clocks."""

    def __init__(self, read: Callable[[], float]) -> None:
        self.monotonic = self.perf_counter = self.thread_time = read

    def time(self) -> float:
        return START_TIME + self.calendar_shift + (self.monotonic() - START_SECONDS)

    def time_ns(self) -> int:
        return (START_TIME + self.calendar_shift) * 10**9 + round((self.monotonic() - START_SECONDS) * 1e9)

    def sleep(self, seconds: float) -> None:
        pass


class ManualClock(VirtualClock):
    """Clocks that advance only when the test sets `seconds`."""

    def __init__(self) -> None:
        super().__init__(lambda: self.seconds)
        self.seconds = 0.0


class _TimedWorker:
    """Worker whose jobs run on the loop, each after the duration of a write."""

    def __init__(self, loop: VirtualTimeLoop) -> None:
        self._loop = loop
        self._is_stopped = False

    def submit(self, job: Callable[[], None]) -> None:
        self._loop.call_later(self._loop.disk.draw_write_seconds(), self._run, job)

    def _run(self, job: Callable[[], None]) -> None:
        if self._is_stopped:
            return
        if self._loop.disk.is_hanging:
            self._loop.call_later(_HANG_CHECK_SECONDS, self._run, job)
        else:
            job()

    def stop(self) -> None:
        self._is_stopped = True


class VirtualTimeLoop(asyncio.SelectorEventLoop):
    """Loop that runs alone with `run`, or takes turns with others. `seed` determines `rng` and the random numbers of its code."""

    def __init__(self, seed: float, now: float = START_SECONDS, start_child: StartChild = start_process) -> None:
        self._virtual = _Selector(self._on_idle)
        super().__init__(self._virtual)
        self.rng = random.Random(seed)
        self.runtime = Runtime(
            clock=VirtualClock(self.time),
            start_child=start_child,
            rng=self.rng,
            secret_rng=self.rng,
            start_worker=self._start_worker,
            has_log_threads=False,
        )
        self.disk = VirtualDisk()
        """Disk of the code on this loop. Loops of one machine share it."""
        self.due = self._now = now
        """`due`: time at which the next turn has work, even if no socket is ready."""
        self.signal_handlers: dict[int, Callable[[], object]] = {}
        self._is_in_turn = False
        self._open_logs = contextlib.ExitStack()

    def close(self) -> None:
        # The kernel would release the lock of a process that ends before it has closed its log.
        self._open_logs.close()
        super().close()

    def time(self) -> float:
        return self._now

    def run[T](self, work: Coroutine[Any, Any, T]) -> T:
        """Run all tasks until `work` is done, and return its result. The clock jumps from one timer to the next."""
        return self.run_until_complete(work)

    def run_forever(self) -> None:
        with use_runtime(self.runtime), use_disk(self.disk):
            super().run_forever()

    def _start_worker(self, _name: str) -> _TimedWorker:
        return _TimedWorker(self)

    def has_work(self, now: float) -> bool:
        return self.due <= now or bool(self._virtual.list_ready())

    def take_turn(self, now: float) -> None:
        """Set the clock, and run until all tasks wait."""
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

    @property
    def full_sockets(self) -> set[int]:
        """Descriptors that count as not writable."""
        return self._virtual.full_sockets

    @property
    def is_disconnected(self) -> bool:
        return self._virtual.is_disconnected

    def disconnect(self, *, keep: Container[int]) -> None:
        """End all connections except those with the descriptors `keep`. From now on, this loop receives nothing."""
        self._virtual.is_disconnected = True
        for descriptor in self._virtual.get_map():
            if descriptor in keep:
                continue
            with socket.socket(fileno=socket.dup(cast(int, descriptor))) as duplicate, contextlib.suppress(OSError):
                # For datagrams, Linux reports an error but closes both directions.
                duplicate.shutdown(socket.SHUT_RDWR)

    def _sock_connect(self, future: asyncio.Future[None], connection: socket.socket, address: Any) -> None:
        """Let the kernel finish a connection attempt before the clock advances.

        It is immediate on loopback, unless the kernel picks the port of a recent connection to a listener that is closed by now.
        Then it repeats the attempt after some real milliseconds, and the seed would not determine the time of the rejection.
        """
        cast(Any, super())._sock_connect(future, connection, address)
        if not future.done() and isinstance(address, tuple) and address[0].startswith(("127.", "::1")):
            poll = select.poll()
            poll.register(connection, select.POLLOUT)
            poll.poll(_CONNECT_MILLISECONDS)

    async def _create_connection_transport(self, connection: socket.socket, *arguments: Any, **options: Any) -> Any:
        """Release the socket at once after a cancellation. Agents close it then, which uvloop allows and asyncio does not."""
        try:
            return await cast(Any, super())._create_connection_transport(connection, *arguments, **options)
        except asyncio.CancelledError:
            if transport := vars(self)["_transports"].get(connection.fileno()):
                transport.abort()
            raise

    def call_at[*Ts](
        self, when: float, callback: Callable[[*Ts], object], *args: *Ts, context: Context | None = None
    ) -> asyncio.TimerHandle:
        """Let the clock advance also for a rounding error. Code that waits for the rest of a deadline would never reach it."""
        return super().call_at(
            max(when, self._now + _MIN_STEP_SECONDS) if when > self._now else when, callback, *args, context=context
        )

    def add_signal_handler[*Ts](self, sig: int, callback: Callable[[*Ts], object], *args: *Ts) -> None:
        self.signal_handlers[sig] = partial(callback, *args)

    def run_in_executor[*Ts, T](self, executor: Any, func: Callable[[*Ts], T], *args: *Ts) -> asyncio.Future[T]:
        async def call() -> T:
            writes = self.disk.writes
            result = func(*args)
            if isinstance(result, Storage):
                self._open_logs.callback(result.log_store.close)
            if self.disk.writes > writes:
                await self._wait_for_disk()
            return result

        return self.create_task(call())

    async def _wait_for_disk(self) -> None:
        """Delay the result of blocking work that has written to a slow or hanging disk."""
        if (seconds := self.disk.draw_write_seconds()) > WRITE_SECONDS:
            await asyncio.sleep(seconds)
        while self.disk.is_hanging and not self.is_disconnected:  # noqa: ASYNC110 (the test sets it outside of this loop)
            await asyncio.sleep(_HANG_CHECK_SECONDS)


def in_virtual_time(test: Callable[..., Coroutine[Any, Any, None]]) -> Callable[..., None]:
    """Run an `async` test on a `VirtualTimeLoop`. Its fixtures must not be `async`."""

    @wraps(test)
    def run(**fixtures: object) -> None:
        with asyncio.Runner(loop_factory=partial(VirtualTimeLoop, 0)) as runner:
            runner.run(test(**fixtures))

    return run
