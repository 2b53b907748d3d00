"""Agents for tests. Each has its own loopback address and uses the default ports.

In tests they use virtual time, unless the test needs processes (tests/framework/plugins/back_ends.py). Outside of pytest they are
processes.
"""

import contextlib
import itertools
import json
import os
import re
import signal
import subprocess
import sys
import urllib.error
import urllib.parse
import urllib.request
from collections.abc import Iterator, Sequence
from concurrent.futures import Executor, ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any, Self

from dnslib import DNSRecord

from discovery.tasks import runtime
from tests.framework.waiting import TIMEOUT_SECONDS, Clock, until, use_clock

HTTP_PORT, DNS_PORT, SERVER_PORT, SERF_PORT = 8500, 8600, 8300, 8301
START_SECONDS = 90.0
"""Time limit for a start. If a gossip message is lost, agents learn of each other only at their next full exchange."""
SHORT_TIMEOUTS = "-hcl=performance { raft_multiplier = 1 }"
"""Flag for a test whose subject is an election. With it, a busy machine can cause further elections."""

_WORKER = os.environ.get("PYTEST_XDIST_WORKER", "").removeprefix("gw")
PROCESS_NETWORK = f"127.{16 + (os.getppid() + int(_WORKER) if _WORKER else os.getpid()) % 64}"
"""Start of this process's loopback addresses. Each worker of a parallel run has its own, so all can use the same ports."""
_numbers = itertools.count(1)
SEEDS = [int(seed) for seed in os.environ.get("CLUSTER_SEEDS", "0").split(",")]
"""Seeds of the virtual back end."""


class BackEnd(Clock):
    """Real processes and the real clock. `virtual/agents.py` has the other back end."""

    is_virtual = False
    process_starts = 0
    """Number of our agents that all instances have started as real processes, for `--slowest-files`."""

    def start(self, agent: Agent) -> subprocess.Popen[bytes]:
        command = agent.command()
        if command[0] == sys.executable:
            BackEnd.process_starts += 1
        with agent.log_file.open("ab") as log:
            return subprocess.Popen([*agent.prefix, *command], stdout=log, stderr=log)

    def isolate_test(self) -> contextlib.AbstractContextManager[None]:
        """Return the context of one test."""
        return contextlib.nullcontext()

    def create_address(self) -> str:
        block, number = divmod(next(_numbers), 250)
        return f"{PROCESS_NETWORK}.{number + 1}.{block + 1}"

    def create_executor(self, workers: int) -> Executor:
        return ThreadPoolExecutor(workers)

    def send_dns(self, question: DNSRecord, address: str, *, tcp: bool, timeout: float) -> bytes:
        response: bytes = question.send(address, DNS_PORT, tcp=tcp, timeout=timeout)
        return response


_back_end = BackEnd()


@contextlib.contextmanager
def use_back_end(back_end: BackEnd) -> Iterator[None]:
    """Let `Agent` and `until` use this back end."""
    global _back_end
    previous, _back_end = _back_end, back_end
    try:
        with use_clock(back_end):
            yield
    finally:
        _back_end = previous


def current_back_end() -> BackEnd:
    return _back_end


def background(workers: int = 32) -> Executor:
    """Return a replacement for `ThreadPoolExecutor` that works on both back ends.

    In virtual time, a function runs until it waits for a socket, `until`, `BackEnd.sleep` or the `result` of a future.
    It must not wait in another way, such as with `threading.Event` or `concurrent.futures.wait`.
    """
    return _back_end.create_executor(workers)


def fresh_address() -> str:
    """Return a loopback address that no other running test uses."""
    return _back_end.create_address()


def time_of_day() -> float:
    """Return the Unix time in seconds that the agents have. In virtual time, `time.time` is hours away from it."""
    return runtime.time()


def _search(pattern: str, text: str) -> str:
    """Return the group of the last match, or an empty string."""
    return str(["", *re.findall(pattern, text)][-1])


def _has_synced(log: str) -> bool:
    """Return whether an agent has put into the catalog what the servers accept from it, or does not log that."""
    if "started state syncer: services=" not in log or "first sync with the catalog finished" in log:
        return True
    # One rejection may precede the creation of the agent's token. After two, the test does not want the agent to sync.
    failures = re.findall(r"failed to sync changes.*", log)
    return sum("No cluster leader" not in line and "No known Consul servers" not in line for line in failures) >= 2


class Agent:
    """One agent process. After `kill`, `start` starts the same agent again."""

    def __init__(self, directory: Path, name: str, *flags: str, address: str | None = None) -> None:
        self.name = name
        self.address = address or fresh_address()
        self.advertised = self.address
        """Address at which the other agents reach this one."""
        self.data_dir = directory / name
        self.log_file = directory / f"{name}.log"
        self.flags = flags
        self.program = [sys.executable, "-m", "discovery"]
        self.prefix: list[str] = []
        """First words of the command, for example to run it in another network namespace."""
        self.process: subprocess.Popen[bytes] | None = None
        self._log_bytes_at_start = 0

    def command(self) -> list[str]:
        return [
            *(*self.program, "agent", f"-node={self.name}", f"-bind={self.address}"),
            *(f"-client={self.address}", f"-data-dir={self.data_dir}", *self.flags),
        ]

    def start(self) -> Self:
        self._log_bytes_at_start = self.log_file.stat().st_size if self.log_file.exists() else 0
        self.process = _back_end.start(self)
        return self

    def signal(self, number: signal.Signals) -> None:
        assert self.process is not None
        self.process.send_signal(number)

    def kill(self) -> None:
        if self.process is not None:
            self.process.kill()
            self.process.wait()
            self.process = None

    def wait(self, timeout: float = TIMEOUT_SECONDS) -> int:
        """Wait until the process has ended, and return its exit status."""
        assert self.process is not None
        status = self.process.wait(timeout)
        self.process = None
        return status

    def read_peak_megabytes(self) -> int:
        """Return the largest amount of real memory that the process has used so far."""
        assert self.process is not None
        return int(re.findall(r"VmHWM:\s*(\d+)", Path(f"/proc/{self.process.pid}/status").read_text())[0]) >> 10

    def log(self) -> str:
        return self.log_file.read_text(errors="replace")

    def http(self, method: str, path: str, body: object = None, *, timeout: float = 15.0) -> Any:
        """Send a request. Return the decoded JSON, or the raw body if it is not JSON. Raises `urllib.error.HTTPError`."""
        _, _, data = self.exchange(method, path, body, timeout=timeout)
        try:
            return json.loads(data) if data else None
        except ValueError:
            return data

    def exchange(
        self, method: str, path: str, body: object = None, *, timeout: float = 15.0
    ) -> tuple[int, dict[str, str], bytes]:
        """Send a request and return the status, headers and body. Raises `urllib.error.HTTPError`."""
        data = body if isinstance(body, bytes) or body is None else json.dumps(body).encode()
        request = urllib.request.Request(f"http://{self.address}:{HTTP_PORT}{path}", data=data, method=method)
        with urllib.request.urlopen(request, timeout=timeout) as response:
            return response.status, dict(response.headers), response.read()

    def status_of(
        self, method: str, path: str, body: object = None, *, timeout: float = 15.0
    ) -> tuple[int, dict[str, str], bytes]:
        """Send a request like `exchange`, but return error responses instead of raising an exception."""
        try:
            return self.exchange(method, path, body, timeout=timeout)
        except urllib.error.HTTPError as error:
            return error.code, dict(error.headers), error.read()

    def put(self, key: str, value: bytes) -> bool:
        return self.http("PUT", f"/v1/kv/{key}", value) is True

    def get(self, key: str, query: str = "") -> bytes | None:
        status, _, data = self.status_of("GET", f"/v1/kv/{key}?raw{query}")
        return data if status == 200 else None

    def wait_for_value(self, key: str, value: bytes, timeout: float = TIMEOUT_SECONDS) -> None:
        """Wait until the stale reads of this agent return `value`."""
        until(lambda: self.get(key, "&stale") == value, f"{self.name} to have the new value of {key}", timeout)

    def dns(self, name: str, kind: str = "A", *, tcp: bool = False) -> DNSRecord:
        return DNSRecord.parse(_back_end.send_dns(DNSRecord.question(name, kind), self.address, tcp=tcp, timeout=5))

    def leader(self) -> str:
        """Return the address of the leader that this agent knows. Empty if it knows none."""
        return str(self.http("GET", "/v1/status/leader")).rsplit(":", 1)[0]

    def ready(self) -> Self:
        """Wait until a test can use the agent. This is the only definition of that, for all programs and back ends.

        1. All listeners are open. Connections to a child process wait until it has its settings.
        2. The agent knows a leader.
        3. The management token of its configuration works, and the leader has registered the node.
        4. The agent has synced its node and its configured services, as far as the servers accept them.

        Steps 2 and 3 need plain HTTP, and with ACLs step 3 needs that token. Step 4 needs the level `info` and
        the current release. The other steps still apply if one cannot be observed.
        """
        try:
            until(lambda: "Consul agent running!" in self._read_new_log(), f"{self.name} to open its listeners", START_SECONDS)
            if self._serves_http():
                until(self.leader, f"{self.name} to know a leader", START_SECONDS)
                until(self._is_registered, f"{self.name} to be in the catalog", START_SECONDS)
            until(lambda: _has_synced(self._read_new_log()), f"{self.name} to sync", START_SECONDS)
        except AssertionError as error:
            raise AssertionError(f"{error}; log:\n{self.log()[-3000:]}") from None
        return self

    def _read_new_log(self) -> str:
        """Return the output since the last start."""
        return self.log_file.read_bytes()[self._log_bytes_at_start :].decode(errors="replace")

    def _read_settings(self) -> str:
        """Return the text of the configuration files and the flags."""
        paths = [Path(word.partition("=")[2]) for word in self.command() if word.startswith(("-config-file=", "-config-dir="))]
        files = [file for path in paths for file in (path, *path.glob("*.hcl"), *path.glob("*.json")) if file.is_file()]
        return "\n".join([*(file.read_text(errors="replace") for file in files), *self.command()])

    def _serves_http(self) -> bool:
        return f"(HTTP: {HTTP_PORT}," in self._read_new_log()

    def _inspect(self, path: str) -> Any:
        """Return the unfiltered reply to a GET request. None if the path is blocked, or needs a token that the agent lacks."""
        settings, datacenter = self._read_settings(), _search(r"Datacenter: '(.*?)'", self._read_new_log())
        # Only the primary datacenter creates the token, and a test may not have started it.
        is_primary = _search(r'(?:primary|acl)_datacenter"? ?[=:] ?"(.*?)"', settings) in ("", datacenter)
        token = _search(r'\b(?:initial_management|master)"? ?[=:] ?"(.*?)"', settings) if is_primary else ""
        headers = {"X-Consul-Token": token} if token else {}
        request = urllib.request.Request(f"http://{self.address}:{HTTP_PORT}{path}", headers=headers)
        # Consul 1.8 lacks the header with the default policy.
        if not token and ("acl {" in settings or self._read_default_policy() == "deny"):
            return None
        try:
            with urllib.request.urlopen(request, timeout=15) as response:
                return json.load(response)
        except urllib.error.HTTPError as error:
            if error.code == 403 and not (token and b"ACL not found" in error.read()):
                return None
            raise

    def _read_default_policy(self) -> str | None:
        return self.exchange("GET", "/v1/status/leader")[1].get("X-Consul-Default-ACL-Policy")

    def _is_registered(self) -> bool:
        name = urllib.parse.quote(_search(r"Node name: '(.*)'", self._read_new_log()))
        checks = self._inspect(f"/v1/health/node/{name}?stale")
        return checks is None or any(check["CheckID"] == "serfHealth" for check in checks)


class Cluster:
    """Cluster of `size` servers and some clients. All agents join each other.

    Raft has its default timeouts, so that a busy machine causes no election, unless `flags` has `SHORT_TIMEOUTS`.
    """

    def __init__(
        self, directory: Path, size: int, *, clients: int = 0, flags: Sequence[str] = (), addresses: Sequence[str] = ()
    ) -> None:
        addresses = addresses or [fresh_address() for _ in range(size)]
        common = [*(f"-retry-join={address}" for address in addresses), "-retry-interval=1s", "-log-level=debug"]
        common += flags
        self.servers = [
            Agent(directory, f"s{number}", "-server", f"-bootstrap-expect={size}", *common, address=address)
            for number, address in enumerate(addresses, 1)
        ]
        self.clients = [Agent(directory, f"c{number}", *common) for number in range(1, clients + 1)]

    @property
    def agents(self) -> list[Agent]:
        return [*self.servers, *self.clients]

    def start(self) -> Self:
        """Start all agents, and wait until each is ready and knows all servers."""
        for agent in self.agents:
            agent.start()
        for agent in self.agents:
            agent.ready()
        for agent in self.agents:
            until(partial(self._knows_servers, agent), f"{agent.name} to know all servers", START_SECONDS)
        return self

    def _knows_servers(self, agent: Agent) -> bool:
        """Return whether all servers are in Raft, where founders vote, and in gossip, whose tags have their capabilities."""
        if len(self.servers) == 1 or not agent._serves_http():
            return True
        members = agent._inspect("/v1/agent/members")
        if members is not None and sum(member["Tags"].get("role") == "consul" for member in members) < len(self.servers):
            return False
        return len(agent.http("GET", "/v1/status/peers")) >= len(self.servers)

    def stop(self) -> None:
        for agent in self.agents:
            agent.kill()

    def leader(self) -> Agent:
        """Wait until all running servers know the same leader, and return it."""

        def agreed() -> Agent | None:
            named = {server.leader() for server in self.servers if server.process is not None}
            running = (server for server in self.servers if server.process is not None)
            return next((server for server in running if {server.advertised} == named), None)

        found = until(agreed, "the servers to agree on a leader")
        assert found is not None
        return found

    def followers(self) -> list[Agent]:
        leader = self.leader()
        return [server for server in self.servers if server is not leader and server.process is not None]


@contextlib.contextmanager
def running(cluster: Cluster) -> Iterator[Cluster]:
    try:
        yield cluster.start()
    finally:
        cluster.stop()


@contextlib.contextmanager
def run_agent(directory: Path, name: str, *flags: str) -> Iterator[Agent]:
    """Start an agent, wait until it is ready, and kill it afterwards."""
    agent = Agent(directory, name, *flags).start()
    try:
        yield agent.ready()
    finally:
        agent.kill()
