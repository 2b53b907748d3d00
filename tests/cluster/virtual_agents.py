"""Back end of `agents.py` that runs whole agents in this process, on a virtual clock.

Each agent has a `VirtualTimeLoop` of its own. The loops take turns while the test waits: in `until`, for the end of an agent,
or on a socket from `socket.create_connection`, which `urllib`, `http.client` and the commands use. They do not run in between.
"""

import asyncio
import contextlib
import logging
import math
import random
import resource
import select
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from types import SimpleNamespace
from typing import Any, Final, NamedTuple, TextIO, cast
from unittest import mock

import pytest
from dnslib import DNSRecord

from discovery.__main__ import load_schema
from discovery.cli.commands.agent import FLAGS, create_sources
from discovery.cli.flags import read_flags
from discovery.config.load import load
from discovery.daemon import settings
from discovery.daemon.run import _Process
from discovery.daemon.server import ServerMode
from discovery.model.redaction import Redactor
from discovery.tasks.runtime import Runtime, use_runtime
from discovery.telemetry import Logs

from .agents import DNS_PORT, Agent, BackEnd, use_back_end
from .virtual_time import START_SECONDS, VirtualClock, VirtualTimeLoop

_ROUND_SECONDS: Final = 0.0001
"""Time that passes after each agent with work has had a turn. Gossip would ignore round trips that take no time."""

only_processes = pytest.mark.parametrize("back_end", [None], ids=["processes"], indirect=True)
"""Mark for a test that always needs real processes, in a file whose other tests use both back ends."""


class _Globals(NamedTuple):
    """What an agent expects to have for itself in its process."""

    handlers: list[logging.Handler]
    level: int
    stdout: TextIO
    stderr: TextIO
    on_thread_error: Callable[[threading.ExceptHookArgs], object]

    @staticmethod
    def read() -> "_Globals":
        return _Globals(logging.root.handlers, logging.root.level, sys.stdout, sys.stderr, threading.excepthook)

    def install(self) -> None:
        logging.root.handlers, level, sys.stdout, sys.stderr, threading.excepthook = self
        # This empties the caches of all loggers, which is slow.
        if level != logging.root.level:
            logging.root.setLevel(level)


@contextlib.contextmanager
def _restoring_globals() -> Iterator[None]:
    saved = _Globals.read()
    try:
        yield
    finally:
        saved.install()


class _VirtualProcess:
    """One run of an agent, with the methods of `subprocess.Popen` that `Agent` uses."""

    def __init__(self, back_end: "VirtualBackEnd", agent: Agent, seed: float) -> None:
        assert not agent.prefix, "a prefix of the command needs a real process"
        self._back_end = back_end
        self._name = agent.name
        self._output = agent.log_file.open("a", buffering=1)
        self._globals = _Globals([], logging.WARNING, self._output, self._output, threading.excepthook)
        self.returncode: int | None = None
        self.loop = VirtualTimeLoop(seed, back_end.now())
        self._main = self.loop.create_task(self._run(agent.command()[len(agent.program) + 1 :]))

    async def _run(self, flags: list[str]) -> int:
        """Do what the command `agent` does, except for settings of the whole process."""
        schema, sources = load_schema(), create_sources(read_flags(FLAGS, flags))
        loaded = load(schema.features, sources)
        with contextlib.closing(Logs(settings.log_options(loaded.options), redact=Redactor(loaded.secrets))) as logs:
            logs.addFilter(self._set_virtual_time)
            return await _Process(schema, sources, loaded, logs).run(is_standby=False)

    def _set_virtual_time(self, record: logging.LogRecord) -> bool:
        record.created = self.loop.time()
        return True

    def take_turn(self) -> None:
        """Run until the agent waits. Raises the exception that has ended it, such as `ConfigError`."""
        self._globals.install()
        self.loop.take_turn(self._back_end.now())
        self._globals = _Globals.read()
        if self._main.done():
            self.kill()

    def send_signal(self, number: int) -> None:
        """Call the agent's handler. Raises `KeyError` for a signal that has none, such as SIGSTOP."""
        if self.returncode is None:
            self.loop.call_soon(self.loop.signal_handlers[number])
            self.loop.due = self._back_end.now()

    def wait(self, timeout: float = math.inf) -> int:
        self._back_end.run_until(lambda: self.returncode is not None, timeout)
        if self.returncode is None:
            raise subprocess.TimeoutExpired(self._name, timeout)
        return self.returncode

    def kill(self) -> None:
        """End the agent without a further message or log line. Unlike a real process, it closes its files in order."""
        if self.returncode is not None:
            return
        self.returncode = -signal.SIGKILL
        self._back_end.processes.remove(self)
        self.loop.disconnect()
        with (
            self._output,
            contextlib.closing(self.loop),
            _restoring_globals(),
            mock.patch.object(ServerMode, "hand_over_leadership"),
        ):
            self._globals._replace(handlers=[logging.NullHandler()]).install()
            self.loop.run_until_complete(self._end_tasks())
        if not self._main.cancelled():
            self.returncode = self._main.result()

    async def _end_tasks(self) -> None:
        self._main.cancel()
        await asyncio.wait([self._main])
        while remaining := asyncio.all_tasks() - {asyncio.current_task()}:
            for task in remaining:
                task.cancel()
            await asyncio.wait(remaining)
        await self.loop.shutdown_asyncgens()


class _WaitingSocket(socket.socket):
    """Blocking socket of the test. The agents run while it waits, and its timeout is in virtual seconds."""

    back_end: "VirtualBackEnd"

    def _wait(self, event: int) -> None:
        poll, timeout = select.poll(), self.gettimeout()
        poll.register(self, event)
        if not self.back_end.run_until(lambda: bool(poll.poll(0)), math.inf if timeout is None else timeout):
            raise TimeoutError("timed out")

    def recv(self, *arguments: Any) -> bytes:
        self._wait(select.POLLIN)
        return super().recv(*arguments)

    def recv_into(self, *arguments: Any, **keywords: Any) -> int:
        self._wait(select.POLLIN)
        return super().recv_into(*arguments, **keywords)

    def sendall(self, data: Any, flags: int = 0) -> None:
        rest = memoryview(data)
        while rest:
            self._wait(select.POLLOUT)
            rest = rest[self.send(rest, flags | socket.MSG_DONTWAIT) :]


class VirtualBackEnd(BackEnd):
    """Agents on one virtual clock. Create it with `run_virtual_agents`."""

    def __init__(self, seed: int, network: str) -> None:
        self._seed = seed
        self._network = network
        self._thread = threading.get_ident()
        self.processes: list[_VirtualProcess] = []
        self._is_in_test = False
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
            self.runtime.rng.seed(self._seeds.random())
            self._addresses = self._list_addresses(0)

    def _list_addresses(self, first_block: int) -> Iterator[str]:
        return (f"{self._network}.{number}.{block + 1}" for block in range(first_block, 250) for number in range(1, 251))

    @contextlib.contextmanager
    def isolate_test(self) -> Iterator[None]:
        """Give each test the same start and addresses. Fixtures of a module get other ones, since they outlive the test."""
        self._reset()
        self._is_in_test = True
        try:
            yield
        finally:
            self._is_in_test = False
            self._reset()

    def create_address(self) -> str:
        return next(self._addresses if self._is_in_test else self._shared_addresses)

    def start(self, agent: Agent) -> subprocess.Popen[bytes]:
        process = _VirtualProcess(self, agent, self._seeds.random())
        self.processes.append(process)
        with _restoring_globals():
            process.take_turn()
        return cast(subprocess.Popen[bytes], process)

    def now(self) -> float:
        return self._now

    def sleep(self, seconds: float) -> None:
        self.run_until(lambda: False, seconds)

    def run_until(self, is_done: Callable[[], bool], timeout: float) -> bool:
        """Run the agents until `is_done` returns true. Return False if `timeout` virtual seconds pass before."""
        assert threading.get_ident() == self._thread, "a test with threads needs real processes"
        deadline = self._now + timeout
        with _restoring_globals():
            while not is_done():
                if self._now >= deadline:
                    return False
                if busy := [process for process in self.processes if process.loop.has_work(self._now)]:
                    for process in busy:
                        process.take_turn()
                    self._now += _ROUND_SECONDS
                else:
                    self._now = min([deadline, *(process.loop.due for process in self.processes)])
        return True

    def connect(
        self, address: tuple[str, int], timeout: object = None, source_address: Any = None, *, kind: int = socket.SOCK_STREAM
    ) -> socket.socket:
        """Return a socket like `socket.create_connection`. The kernel completes the connection without the agent."""
        with contextlib.ExitStack() as stack:
            connection = stack.enter_context(_WaitingSocket(socket.AF_INET, kind))
            connection.back_end = self
            connection.settimeout(timeout if isinstance(timeout, int | float) else None)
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


@contextlib.contextmanager
def run_virtual_agents(seed: int) -> Iterator[VirtualBackEnd]:
    """Let `Agent` and `until` use virtual time. Fails if an agent still runs at the end."""
    with contextlib.ExitStack() as stack:
        back_end = VirtualBackEnd(seed, _reserve_network(stack.enter_context(socket.socket())))
        stack.enter_context(use_runtime(back_end.runtime))
        # Each agent raises this limit.
        stack.callback(resource.setrlimit, resource.RLIMIT_NOFILE, resource.getrlimit(resource.RLIMIT_NOFILE))
        stack.enter_context(mock.patch.object(socket, "create_connection", back_end.connect))
        stack.enter_context(use_back_end(back_end))
        try:
            yield back_end
        finally:
            remaining = list(back_end.processes)
            for process in remaining:
                process.kill()
        assert not remaining, "agents still run; a fixture that starts agents must request `back_end`, and kill them"
