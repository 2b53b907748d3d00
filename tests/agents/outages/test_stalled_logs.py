"""Real agents whose log destinations stop accepting data."""

import os
import select
import signal
import socket
import sys
import tempfile
import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import pytest

from tests.framework.agents import Agent, Cluster, running
from tests.framework.waiting import until
from tests.framework.workloads.stall_observers import run_applications

pytestmark = pytest.mark.processes("disks", "signals")

DESTINATIONS = ("stdout", "stderr", "file", "syslog", "audit")
STALLS = [
    *((destination, 0) for destination in DESTINATIONS),
    pytest.param("stdout", 60, marks=pytest.mark.long),
    *(pytest.param(destination, 60, marks=[pytest.mark.long, pytest.mark.exhaustive]) for destination in DESTINATIONS[1:]),
]
"""Destinations, and the seconds for `verify_stall`."""
LAUNCHER = """
import sys
from discovery.__main__ import main
from discovery.telemetry import log_outputs

directory = sys.argv.pop(1)
open_log = log_outputs._open_log
log_outputs._open_log = lambda path, mode: open_log(f"{directory}/audit" if "audit" in path.name else path, mode)
log_outputs._SYSLOG_ADDRESS = f"{directory}/syslog"
sys.exit(main())
"""
"""Agent that writes to collectors. The configuration can set neither the syslog address nor the full name of an audit file."""


class Collector:
    """Reader that copies a named pipe or a syslog socket to a file. A full pipe blocks a write just as a hung disk does."""

    def __init__(self, path: Path, copy: Path, cleanup: ExitStack) -> None:
        if path.name == "syslog":
            receiver = cleanup.enter_context(socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM))
            receiver.bind(str(path))
            sender = cleanup.enter_context(socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM))
            sender.connect(str(path))
            sender.setblocking(False)
            self._read_end = receiver.fileno()
            self._write_end = sender.fileno()
        else:
            os.mkfifo(path)
            self._read_end = self._write_end = os.open(path, os.O_RDWR | os.O_NONBLOCK)
            cleanup.callback(os.close, self._read_end)
        self._copy = copy
        self._reading = threading.Lock()
        self._stopped = threading.Event()
        thread = threading.Thread(target=self._collect)
        thread.start()
        cleanup.callback(thread.join)
        cleanup.callback(self._stopped.set)

    def _collect(self) -> None:
        poller = select.poll()
        poller.register(self._read_end, select.POLLIN)
        with self._copy.open("ab", buffering=0) as file:
            while not self._stopped.is_set():
                if poller.poll(100):
                    with self._reading:
                        file.write(os.read(self._read_end, 1 << 16))

    @contextmanager
    def stall(self) -> Iterator[None]:
        """Stop reading and fill the kernel's buffer, so that the agent's next write blocks."""
        with self._reading:
            with suppress(BlockingIOError):
                while True:
                    os.write(self._write_end, b"\n" * select.PIPE_BUF)
            yield

    def wait_for(self, text: str) -> None:
        until(lambda: text.encode() in self._copy.read_bytes(), f"{text!r} in {self._copy.name}")


@contextmanager
def collect_logs(agent: Agent) -> Iterator[dict[str, Collector]]:
    """Configure all destinations for an agent that has not started yet."""
    # The path of a socket must be short.
    with tempfile.TemporaryDirectory() as directory, ExitStack() as cleanup:
        agent.prefix = ["sh", "-c", 'exec "$@" >"$0/stdout" 2>"$0/stderr"', directory]
        agent.program = [sys.executable, "-c", LAUNCHER, directory]
        agent.flags += ("-syslog", f"-log-file={directory}/file", "-hcl=audit { enabled = true }")
        copies = {name: agent.log_file.with_suffix(f".{name}") for name in DESTINATIONS} | {"stdout": agent.log_file}
        try:
            yield {name: Collector(Path(directory, name), copy, cleanup) for name, copy in copies.items()}
        finally:
            agent.kill()


Victims = dict[str, tuple[Agent, Agent, dict[str, Collector]]]
"""An agent, its witness and its collectors, by the agent's role."""


@pytest.fixture(scope="module")
def victims(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Victims]:
    cluster = Cluster(tmp_path_factory.mktemp("cluster"), 3, clients=1)
    (client,) = cluster.clients
    server, witness, _ = cluster.servers
    with collect_logs(client) as client_logs, collect_logs(server) as server_logs, running(cluster):
        yield {"client": (client, witness, client_logs), "server": (server, witness, server_logs)}


@pytest.mark.parametrize(("destination", "seconds"), STALLS)
@pytest.mark.parametrize("role", ["client", "server"])
def test_stalled_destination_affects_nothing_else(victims: Victims, role: str, destination: str, seconds: float) -> None:
    agent, witness, collectors = victims[role]
    marker = f"marker-{destination}-{seconds}"
    expected = dict.fromkeys(DESTINATIONS, marker) | {"stderr": "# TYPE"}
    with run_applications(agent, witness) as applications:
        with collectors[destination].stall():
            agent.signal(signal.SIGUSR1)
            agent.http("PUT", "/v1/agent/service/register", {"Name": marker})
            agent.http("GET", f"/v1/agent/service/{marker}")
            applications.verify_stall(seconds)
            for name in collectors.keys() - {destination}:
                collectors[name].wait_for(expected[name])
        collectors[destination].wait_for(expected[destination])
        applications.verify_recovery()


def read_counter(agent: Agent, name: str) -> float:
    lines = agent.http("GET", "/v1/agent/metrics?format=prometheus").decode().splitlines()
    return next(float(line.split()[1]) for line in lines if line.startswith(f"{name} "))


@pytest.fixture
def agent(tmp_path: Path) -> Agent:
    return Agent(tmp_path, "dev", "-dev", "-log-level=info", '-hcl=telemetry { prometheus_retention_time = "1m" }')


def test_overflow_is_counted_and_reported(agent: Agent) -> None:
    def has_overflowed() -> bool:
        for _ in range(50):
            agent.signal(signal.SIGUSR1)
            agent.status_of("GET", f"/v1/kv/{'x' * 30_000}")
        return all(read_counter(agent, name) for name in ("consul_log_dropped_lines", "consul_audit_lost_records"))

    with collect_logs(agent) as collectors:
        agent.start().ready()
        with collectors["stderr"].stall(), collectors["audit"].stall():
            until(has_overflowed, "both queues to overflow", 120)
        collectors["file"].wait_for('log lines were dropped: output="standard error" lines=')
        collectors["file"].wait_for("audit records were lost")


def test_sigterm_ends_an_agent_with_stalled_destinations(agent: Agent) -> None:
    with collect_logs(agent) as collectors, ExitStack() as stalls:
        agent.start().ready()
        for name in collectors.keys() - {"file"}:
            stalls.enter_context(collectors[name].stall())
        agent.signal(signal.SIGUSR1)
        agent.leader()
        agent.signal(signal.SIGTERM)
        collectors["file"].wait_for(f"Exit code: code={agent.wait()}")
        collectors["file"].wait_for('log lines were dropped: output="standard output"')
        collectors["file"].wait_for("audit records were lost")
