"""Back end of `tests/framework/agents.py` that runs whole agents in this process, on a virtual clock.

Each agent and each range process has a `VirtualTimeLoop` of its own. The loops take turns while the test waits: in `until`, for
the end of an agent, or on a socket from `socket.create_connection`, which `urllib`, `http.client` and the commands use. They do
not run in between.
"""

import asyncio
import contextlib
import contextvars
import logging
import math
import random
import resource
import select
import shutil
import signal
import socket
import ssl
import subprocess
import sys
import tempfile
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import Executor, Future
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any, Final, NamedTuple, TextIO, cast
from unittest import mock

from dnslib import DNSRecord

from discovery.__main__ import load_schema
from discovery.base.redaction import Redactor
from discovery.cli.commands.agent import FLAGS, create_sources
from discovery.cli.flags import read_flags
from discovery.config.load import load
from discovery.daemon import settings
from discovery.daemon.children.channel import Channel
from discovery.daemon.children.child import _LineFormatter
from discovery.daemon.monitors import garbage_collection
from discovery.daemon.run import _Process
from discovery.daemon.server_mode import ServerMode
from discovery.features.ranges.process import __main__ as range_process
from discovery.replication import memory
from discovery.tasks import report_failure, runtime, supervise
from discovery.tasks.runtime import Runtime, use_runtime
from discovery.telemetry import Logs
from tests.framework.agents import DNS_PORT, Agent, BackEnd, current_back_end, use_back_end

from .disks import VirtualDisk
from .event_loop import START_SECONDS, VirtualClock, VirtualTimeLoop, send_without_delay
from .links import Links
from .synced_files import mark_as_synced

_ROUND_SECONDS: Final = 0.0001
"""Time that passes after each agent with work has had a turn. Gossip would ignore round trips that take no time."""
_CHILD_START_SECONDS: Final = 0.3
"""Time in which a real child process imports its modules."""
_MAX_PAUSE_SECONDS: Final = 0.5
"""Longest time between two probes of `until`."""
_call_exception_handler = asyncio.BaseEventLoop.call_exception_handler


class FixedMemory:
    """Replacement of `process_memory` for servers. A test makes a server short of memory by lowering its limit."""

    USED_BYTES: Final = 1 << 30

    @staticmethod
    def read_resident_bytes() -> int:
        return FixedMemory.USED_BYTES

    measure_used_bytes = read_resident_bytes

    @staticmethod
    def read_memory_limit() -> int:
        return 64 << 30

    @staticmethod
    def release_free_memory(*, is_urgent: bool) -> None:
        pass


class _Globals(NamedTuple):
    """What an agent expects to have for itself in its process."""

    handlers: list[logging.Handler]
    level: int
    stdout: TextIO
    stderr: TextIO
    on_thread_error: Callable[[threading.ExceptHookArgs], object]

    @staticmethod
    def read() -> _Globals:
        return _Globals(logging.root.handlers, logging.root.level, sys.stdout, sys.stderr, threading.excepthook)

    def install(self) -> None:
        logging.root.handlers, logging.root.level, sys.stdout, sys.stderr, threading.excepthook = self


def _is_enabled_for(logger: logging.Logger, level: int) -> bool:
    """Replace `Logger.isEnabledFor`, which has a cache. Each change of turn would have to empty it in hundreds of loggers."""
    return not logger.disabled and level > logger.manager.disable and level >= logger.getEffectiveLevel()


def _report_loop_error(loop: asyncio.BaseEventLoop, context: dict[str, Any]) -> None:
    """Replace `call_exception_handler`, so that the garbage of a closed loop is not blamed on the agent whose turn it is."""
    if loop.is_closed():
        print(f"garbage of a closed event loop: {context}", file=sys.__stderr__)
    else:
        _call_exception_handler(loop, context)


@contextlib.contextmanager
def _restoring_globals() -> Iterator[None]:
    saved = _Globals.read()
    try:
        yield
    finally:
        saved.install()


def _read_files(directory: Path) -> dict[Path, bytes | None]:
    return {path.relative_to(directory): path.read_bytes() if path.is_file() else None for path in directory.rglob("*")}


@contextlib.contextmanager
def _restoring_files(directory: Path) -> Iterator[None]:
    """Undo all changes to a directory, if it exists. Sockets in it are removed."""
    if not directory.is_dir():
        yield
        return
    with tempfile.TemporaryDirectory(dir=directory.parent) as temporary:
        copy = Path(temporary, "copy")
        shutil.copytree(
            directory, copy, symlinks=True, copy_function=lambda old, new: Path(old).is_file() and shutil.copy2(old, new)
        )
        yield
        # Another process may have the files of an unchanged directory open.
        if _read_files(directory) != _read_files(copy):
            directory.rename(Path(temporary, "changed"))
            copy.rename(directory)
            mark_as_synced(directory)


class _VirtualProcess:
    """One run of an agent, with the methods of `subprocess.Popen` that `Agent` uses."""

    _exit_status: int | None = None
    """Status with which the agent has called the replacement for `os._exit`."""

    def __init__(self, back_end: VirtualBackEnd, agent: Agent, seed: float) -> None:
        assert not agent.prefix, "a prefix of the command needs a real process"
        self._back_end = back_end
        self._name, self._data_dir = agent.name, agent.data_dir
        self._agent = agent
        self.children: list[VirtualChild] = []
        self.is_paused = False
        self._output = agent.log_file.open("a", buffering=1)
        self._globals = _Globals([], logging.WARNING, self._output, self._output, threading.excepthook)
        self.returncode: int | None = None
        self.loop = VirtualTimeLoop(seed, back_end.now(), self._start_child)
        self.loop.disk = back_end.find_disk(agent)
        self._main = self.loop.create_task(self._run(agent.command()[len(agent.program) + 1 :]), context=contextvars.Context())

    async def _run(self, flags: list[str]) -> int:
        """Do what the command `agent` does, except for settings of the whole process."""
        schema, sources = load_schema(), create_sources(read_flags(FLAGS, flags))
        loaded = load(schema.features, sources)
        self.ranges_dir = Path(loaded.options.ranges.data_dir or self._data_dir / "ranges")
        with contextlib.closing(Logs(settings.log_options(loaded.options), redact=Redactor(loaded.secrets))) as logs:
            logs.addFilter(self._set_virtual_time)
            return await _Process(schema, sources, loaded, logs, self._exit_now).run(is_standby=False)

    def _exit_now(self, status: int) -> None:
        self._exit_status = status

    async def _start_child(self, module: str, sockets: Sequence[socket.socket], _variables: Mapping[str, str]) -> runtime.Child:
        assert module == range_process.__package__, f"{module} needs the mark `processes`"
        if self.returncode is not None:
            raise ProcessLookupError("the agent was killed")
        child = VirtualChild(self, sockets)
        self.children.append(child)
        self._back_end.add(child, self._agent)
        return child.handle

    def _set_virtual_time(self, record: logging.LogRecord) -> bool:
        record.created = self.loop.time()
        return True

    def take_turn(self) -> None:
        """Run until the agent waits. Raises the exception that has ended it, such as `ConfigError`."""
        self._globals.install()
        self.loop.take_turn(self._back_end.now())
        self._globals = _Globals.read()
        for child in [each for each in self.children if each.handle.must_end]:
            child.kill()
        if self._main.done():
            self.kill()
        elif self._exit_status is not None:
            self.kill()
            self.returncode = self._exit_status

    def send_signal(self, number: int) -> None:
        """Kill, pause or continue the agent, or call its handler. Raises `KeyError` for another signal that has none."""
        if number == signal.SIGKILL:
            self.kill()
        elif number in (signal.SIGSTOP, signal.SIGCONT):
            self.is_paused = number == signal.SIGSTOP
        elif self.returncode is None:
            self.loop.call_soon(self.loop.signal_handlers[number])
            self.loop.due = self._back_end.now()

    def poll(self) -> int | None:
        return self.returncode

    def wait(self, timeout: float = math.inf) -> int:
        self._back_end.run_until(lambda: self.returncode is not None, timeout)
        if self.returncode is None:
            raise subprocess.TimeoutExpired(self._name, timeout)
        return self.returncode

    def kill(self) -> None:
        """End the agent without a further message, log line or change of its data directory. Its children end with it."""
        if self.returncode is not None:
            return
        for child in list(self.children):
            child.kill()
        self.returncode = -signal.SIGKILL
        self._back_end.processes.remove(self)
        self._back_end.links.disconnect(self.loop)
        with (
            # The tasks must end to release their files and locks, and they write while they do.
            self._preserve_files(),
            self._output,
            contextlib.closing(self.loop),
            _restoring_globals(),
            mock.patch.object(ServerMode, "hand_over_leadership"),
        ):
            self._globals._replace(handlers=[logging.NullHandler()]).install()
            self.loop.run_until_complete(self._end_tasks())
        if not self._main.cancelled():
            self.returncode = self._main.result()

    def _preserve_files(self) -> contextlib.AbstractContextManager[object]:
        return contextlib.nullcontext() if self._main.done() else _restoring_files(self._data_dir.resolve())

    async def _end_tasks(self) -> None:
        self._main.cancel()
        await asyncio.wait([self._main])
        while remaining := asyncio.all_tasks() - {asyncio.current_task()}:
            for task in remaining:
                task.cancel()
            await asyncio.wait(remaining)
        await self.loop.shutdown_asyncgens()


class _ChildHandle(logging.Handler):
    """A child as its agent sees it: a `runtime.Child`. The log of the child arrives in `stderr`, also while the agent pauses."""

    pid = 0

    def __init__(self, loop: VirtualTimeLoop) -> None:
        super().__init__(logging.INFO)
        self.addFilter(logging.Filter("discovery"))
        self.setFormatter(_LineFormatter())
        self._loop, self._lines = loop, asyncio.StreamReader()
        self._has_ended = asyncio.Event()
        self.stderr: asyncio.StreamReader | None = self._lines
        self.returncode: int | None = None
        self.must_end = False

    def emit(self, record: logging.LogRecord) -> None:
        self._lines.feed_data(f"{self.format(record)}\n".encode())
        self._loop.due = 0

    def report_end(self, status: int | None) -> None:
        self.returncode, self._loop.due = status, 0
        self._lines.feed_eof()
        self._has_ended.set()

    async def wait(self) -> int:
        await self._has_ended.wait()
        assert self.returncode is not None
        return self.returncode

    def kill(self) -> None:
        # The loop of the child cannot run during the turn of its agent.
        self.must_end = True


class VirtualChild(_VirtualProcess):
    """One run of a range process, on the machine of its server. `kill`, `suspend` and `resume` are those of `psutil.Process`."""

    def __init__(self, parent: _VirtualProcess, sockets: Sequence[socket.socket]) -> None:
        super().__init__(parent._back_end, parent._agent, parent.loop.rng.random())
        self._parent, self._sockets = parent, [each.dup() for each in sockets]
        self.handle = _ChildHandle(parent.loop)
        self._globals = self._globals._replace(handlers=[self.handle], level=min(logging.root.level, logging.INFO))

    async def _run(self, flags: list[str]) -> int:
        """Do what `run_child` does, except for settings of the whole process."""
        await asyncio.sleep(_CHILD_START_SECONDS)
        supervise(count=lambda: None, stop_agent=self._main.cancel)
        try:
            await range_process.main(await Channel.open(self._sockets[0]), self._sockets[1:])
        except asyncio.CancelledError:
            if self.returncode is not None:
                raise
            return 1
        except Exception as error:
            report_failure("child process failed", error)
            return 1
        return 0

    def suspend(self) -> None:
        self.is_paused = True

    def resume(self) -> None:
        self.is_paused = False

    def kill(self) -> None:
        if self.returncode is None:
            super().kill()
            for each in self._sockets:
                each.close()
            self._parent.children.remove(self)
            self.handle.report_end(self.returncode)

    def _preserve_files(self) -> contextlib.AbstractContextManager[object]:
        """Preserve them also after a normal end, at which a real child does not close its replicas either."""
        stack = contextlib.ExitStack()
        for directory in sorted(self._parent.ranges_dir.resolve().glob("range-*")):
            stack.enter_context(_restoring_files(directory))
        return stack

    async def _end_tasks(self) -> None:
        await super()._end_tasks()
        # A real child leaves its connections to the kernel.
        for transport in list(vars(self.loop)["_transports"].values()):
            transport.abort()
        await asyncio.sleep(0)
        await super()._end_tasks()


def list_children(agent: Agent) -> list[VirtualChild]:
    """Return the range processes of a running agent in virtual time."""
    return list(cast(_VirtualProcess, agent.process).children)


def _wait_for_socket(connection: socket.socket, event: int) -> None:
    """Run the agents until the socket is ready. Raises `TimeoutError` after its timeout, in virtual seconds."""
    poll, timeout = select.poll(), connection.gettimeout()
    poll.register(connection, event)
    if not cast(VirtualBackEnd, current_back_end()).run_until(lambda: bool(poll.poll(0)), timeout):
        raise TimeoutError("timed out") if timeout else BlockingIOError()


class _WaitingSocket(socket.socket):
    """Blocking socket of the test. The agents run while it waits."""

    def recv(self, *arguments: Any) -> bytes:
        _wait_for_socket(self, select.POLLIN)
        return super().recv(*arguments)

    def recv_into(self, *arguments: Any, **keywords: Any) -> int:
        _wait_for_socket(self, select.POLLIN)
        return super().recv_into(*arguments, **keywords)

    def sendall(self, data: Any, flags: int = 0) -> None:
        rest = memoryview(data)
        while rest:
            _wait_for_socket(self, select.POLLOUT)
            rest = rest[self.send(rest, flags | socket.MSG_DONTWAIT) :]


def _with_waiting(operation: Callable[..., Any]) -> Any:
    """Return a method of `ssl.SSLSocket` that runs the agents instead of blocking."""

    def call(connection: ssl.SSLSocket, *arguments: Any, **keywords: Any) -> Any:
        timeout = connection.gettimeout()
        while True:
            connection.setblocking(False)
            try:
                return operation(connection, *arguments, **keywords)
            except (ssl.SSLWantReadError, ssl.SSLWantWriteError) as error:
                event = select.POLLIN if isinstance(error, ssl.SSLWantReadError) else select.POLLOUT
            finally:
                connection.settimeout(timeout)
            _wait_for_socket(connection, event)

    return call


class _WaitingTlsSocket(ssl.SSLSocket):
    """`_WaitingSocket` with TLS. The other methods that block call these ones."""

    do_handshake = _with_waiting(ssl.SSLSocket.do_handshake)
    read = _with_waiting(ssl.SSLSocket.read)
    send = _with_waiting(ssl.SSLSocket.send)
    unwrap = _with_waiting(ssl.SSLSocket.unwrap)

    @classmethod
    def _create(cls, sock: socket.socket, **keywords: Any) -> Any:
        # A server of the test, in a thread of its own, needs an ordinary socket.
        return vars(ssl.SSLSocket)["_create"].__func__(
            cls if isinstance(sock, _WaitingSocket) else ssl.SSLSocket, sock, **keywords
        )


class _Worker(threading.Thread):
    """Thread that runs only while the thread of the test waits in `resume`, so that the order of all steps is repeatable."""

    def __init__(self, work: Callable[[], None]) -> None:
        super().__init__(daemon=True)
        self._work, self._variables = work, contextvars.copy_context()
        self._globals, self._runtime = _Globals.read(), runtime.current()
        self._may_run, self._has_stopped = threading.Semaphore(0), threading.Semaphore(0)
        self.is_ready: Callable[[], bool] = lambda: True
        self.deadline = math.inf
        self.has_ended = False
        self.start()

    def run(self) -> None:
        self._may_run.acquire()
        try:
            with use_runtime(self._runtime):
                self._variables.run(self._work)
        finally:
            self.has_ended = True
            self._has_stopped.release()

    def resume(self) -> None:
        self._globals.install()
        self._may_run.release()
        self._has_stopped.acquire()
        self._globals = _Globals.read()

    def suspend(self, is_ready: Callable[[], bool], deadline: float) -> bool:
        self.is_ready, self.deadline = is_ready, deadline
        self._has_stopped.release()
        self._may_run.acquire()
        return is_ready()


class _WaitingFuture(Future[Any]):
    def __init__(self, back_end: VirtualBackEnd) -> None:
        super().__init__()
        self._back_end = back_end

    def result(self, timeout: float | None = None) -> Any:
        self._back_end.run_until(self.done, timeout)
        return super().result(0)

    def exception(self, timeout: float | None = None) -> BaseException | None:
        self._back_end.run_until(self.done, timeout)
        return super().exception(0)


class _VirtualExecutor(Executor):
    def __init__(self, back_end: VirtualBackEnd, workers: int) -> None:
        self._back_end = back_end
        self._limit, self._running = workers, 0
        self._jobs: deque[tuple[Future[Any], Callable[[], object]]] = deque()

    def submit(self, function: Callable[..., Any], /, *arguments: Any, **keywords: Any) -> Future[Any]:
        future = _WaitingFuture(self._back_end)
        self._jobs.append((future, partial(function, *arguments, **keywords)))
        if self._running < self._limit:
            self._running += 1
            self._back_end.workers.append(_Worker(self._run_jobs))
            # The request of the function then precedes the next request of the caller.
            self._back_end.sleep(_ROUND_SECONDS)
        return future

    def _run_jobs(self) -> None:
        while self._jobs:
            future, job = self._jobs.popleft()
            if future.set_running_or_notify_cancel():
                try:
                    future.set_result(job())
                except BaseException as error:
                    future.set_exception(error)
        self._running -= 1

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:
        for future, _ in self._jobs if cancel_futures else ():
            future.cancel()
        if wait:
            self._back_end.run_until(lambda: not self._running, None)


class VirtualBackEnd(BackEnd):
    """Agents on one virtual clock. Create it with `run_virtual_agents`."""

    is_virtual = True

    def __init__(self, seed: int, network: str) -> None:
        self._seed = seed
        self._network = network
        self._thread = threading.get_ident()
        self.processes: list[_VirtualProcess] = []
        self._is_in_test = False
        self._timeout: BaseException | None = None
        self.workers: list[_Worker] = []
        self.links = Links(self.now)
        self._disks: dict[Path, VirtualDisk] = {}
        self._shared_addresses = self._list_addresses(128)
        rng, virtual = random.Random(), VirtualClock(self.now)
        clock = SimpleNamespace(**vars(time) | {"time": virtual.time, "time_ns": virtual.time_ns})
        self.runtime = Runtime(clock=clock, rng=rng, secret_rng=rng)
        """Runtime of the test and its commands. Of its clocks, only the time of day is virtual."""
        self._reset()

    def _reset(self) -> None:
        """Begin again with the seed and the clock, unless agents run. Then the earlier tests have no influence on the next."""
        if not self.processes:
            self._seeds, self._now = random.Random(self._seed), START_SECONDS
            self.links.clear()
            self.runtime.rng.seed(self._seeds.random())
            self._addresses = self._list_addresses(0)

    def _list_addresses(self, first_block: int) -> Iterator[str]:
        return (f"{self._network}.{number}.{block + 1}" for block in range(first_block, 250) for number in range(1, 251))

    @contextlib.contextmanager
    def isolate_test(self) -> Iterator[None]:
        """Give each test the same start and addresses. Fixtures of a module get other ones, since they outlive the test."""
        self._reset()
        self._is_in_test = True
        on_alarm = signal.getsignal(signal.SIGALRM)
        if callable(on_alarm):
            signal.signal(signal.SIGALRM, partial(self._record_timeout, on_alarm))
        try:
            yield
        finally:
            # After a failure, pytest has removed its handler.
            if isinstance(signal.getsignal(signal.SIGALRM), partial):
                signal.signal(signal.SIGALRM, on_alarm)
            self._is_in_test, self._timeout = False, None
            self._reset()

    def _record_timeout(self, on_alarm: Callable[..., object], *arguments: object) -> None:
        """Keep the exception of pytest's time limit for `run_until`. In an agent, asyncio would catch it."""
        try:
            on_alarm(*arguments)
        except BaseException as error:
            self._timeout = error
            raise

    def find_disk(self, agent: Agent) -> VirtualDisk:
        return self._disks.setdefault(agent.data_dir, VirtualDisk(agent.data_dir))

    def create_address(self) -> str:
        return next(self._addresses if self._is_in_test else self._shared_addresses)

    def start(self, agent: Agent) -> subprocess.Popen[bytes]:
        assert agent.program == [sys.executable, "-m", "discovery"], "another program needs the mark `processes`"
        process = _VirtualProcess(self, agent, self._seeds.random())
        self.add(process, agent)
        with _restoring_globals():
            process.take_turn()
        return cast(subprocess.Popen[bytes], process)

    def add(self, process: _VirtualProcess, agent: Agent) -> None:
        """Give turns to a process on the machine of `agent`."""
        self.processes.append(process)
        self.links.attach(process.loop, agent.address)

    def now(self) -> float:
        return self._now

    def sleep(self, seconds: float) -> None:
        self.run_until(lambda: False, seconds)

    def choose_pause(self, waited_seconds: float) -> float:
        """Let the pause grow with the wait, because the probes would cost more CPU time than the agents' own work."""
        return min(waited_seconds / 40, _MAX_PAUSE_SECONDS)

    def create_executor(self, workers: int) -> Executor:
        return _VirtualExecutor(self, workers)

    def run_until(self, is_done: Callable[[], bool], timeout: float | None) -> bool:
        """Run the agents until `is_done` returns true. Return False if `timeout` virtual seconds pass before."""
        deadline = math.inf if timeout is None else self._now + timeout
        if isinstance(thread := threading.current_thread(), _Worker):
            return is_done() or thread.suspend(is_done, deadline)
        assert thread.ident == self._thread, "use `background` instead of a thread, or real processes"
        with _restoring_globals():
            while not is_done():
                if self._timeout:
                    raise self._timeout
                if self._now >= deadline:
                    return False
                if self._run_round():
                    self._now += _ROUND_SECONDS
                else:
                    timers = [each.loop.due for each in self.processes if not each.is_paused]
                    self._now = min(deadline, self.links.find_due(), *timers, *(each.deadline for each in self.workers))
                    assert self._now < math.inf, "the test waits without a timeout, and nothing runs"
        return True

    def _run_round(self) -> bool:
        """Give a turn to each worker and each agent that has work. Return whether there was one."""
        self.links.deliver()
        ready = [worker for worker in self.workers if worker.deadline <= self._now or worker.is_ready()]
        for worker in ready:
            worker.resume()
            if worker.has_ended:
                self.workers.remove(worker)
        busy = [process for process in self.processes if not process.is_paused and process.loop.has_work(self._now)]
        for process in busy:
            # The turn of an agent may have ended its children.
            if process.returncode is None:
                process.take_turn()
        return bool(ready or busy)

    def connect(
        self, address: tuple[str, int], timeout: object = None, source_address: Any = None, *, kind: int = socket.SOCK_STREAM
    ) -> socket.socket:
        """Return a socket like `socket.create_connection`. The kernel completes the connection without the agent."""
        with contextlib.ExitStack() as stack:
            connection = stack.enter_context(_WaitingSocket(socket.AF_INET, kind))
            connection.settimeout(timeout if isinstance(timeout, int | float) else None)
            send_without_delay(connection)
            if source_address:
                connection.bind(source_address)
            connection.connect(address)
            stack.pop_all()
        return connection

    def send_dns(self, question: DNSRecord, address: str, *, tcp: bool, timeout: float) -> bytes:
        query = question.pack()
        with self.connect((address, DNS_PORT), timeout, kind=socket.SOCK_STREAM if tcp else socket.SOCK_DGRAM) as connection:
            if not tcp:
                connection.sendall(query)
                return connection.recv(65535)
            connection.sendall(len(query).to_bytes(2) + query)
            with connection.makefile("rb") as response:
                return response.read(int.from_bytes(response.read(2)))


def _reserve_network(lock: socket.socket) -> str:
    """Return the start of addresses that no other run uses while `lock` is open. Without such a run, it is always the same."""
    for number in range(128, 192):
        with contextlib.suppress(OSError):
            lock.bind((f"127.{number}.0.1", DNS_PORT))
            return f"127.{number}"
    raise AssertionError("too many runs of the tests share this network")


def current_links() -> Links:
    """Return the links between the agents, which must use virtual time."""
    back_end = current_back_end()
    assert isinstance(back_end, VirtualBackEnd), "faults of links need virtual time"
    return back_end.links


def disk_of(agent: Agent) -> VirtualDisk:
    """Return the disk of an agent in virtual time. It exists before the start, and keeps its faults after a restart."""
    back_end = current_back_end()
    assert isinstance(back_end, VirtualBackEnd), "faults of disks need virtual time"
    return back_end.find_disk(agent)


@contextlib.contextmanager
def run_virtual_agents(seed: int) -> Iterator[VirtualBackEnd]:
    """Let `Agent` and `until` use virtual time. Fails if an agent still runs at the end."""
    with contextlib.ExitStack() as stack:
        back_end = VirtualBackEnd(seed, _reserve_network(stack.enter_context(socket.socket())))
        stack.enter_context(use_runtime(back_end.runtime))
        # Each agent raises this limit.
        stack.callback(resource.setrlimit, resource.RLIMIT_NOFILE, resource.getrlimit(resource.RLIMIT_NOFILE))
        stack.enter_context(mock.patch.object(socket, "create_connection", back_end.connect))
        stack.enter_context(mock.patch.object(ssl.SSLContext, "sslsocket_class", _WaitingTlsSocket))
        stack.enter_context(mock.patch.object(logging.Logger, "isEnabledFor", _is_enabled_for))
        stack.enter_context(mock.patch.object(asyncio.BaseEventLoop, "call_exception_handler", _report_loop_error))
        # Each agent would measure the process of the tests every few virtual seconds, at a cost that grows with their number.
        stack.enter_context(mock.patch.object(garbage_collection, "measure_heap", partial(garbage_collection.HeapSize, 1, 1)))
        stack.enter_context(mock.patch.object(memory, "process_memory", FixedMemory))
        stack.enter_context(back_end.links.intercept_sockets())
        stack.enter_context(use_back_end(back_end))
        try:
            yield back_end
        finally:
            remaining = list(back_end.processes)
            for process in remaining:
                process.kill()
        assert not remaining, "agents still run; a fixture that starts agents must kill them"
