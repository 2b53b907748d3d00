"""Measures what thousands of blocking queries cost one server, and how soon they receive a change.

Each system runs one server process on loopback, one system after the other. A tenth of the watchers queries the health of one
service (half of them with `?passing`). The others query keys, prefixes, missing keys, unregistered services, services, nodes and
checks of their own, and one in a hundred queries the list of all services. Figures of each round:

  write       milliseconds of one write, without watchers and with all of them
  woken       responses caused by writes to data that no watcher queries, without those of the list of all services
  delivered   milliseconds from a change of the service until its last watcher has received the whole response
  re-armed    milliseconds until the server has accepted the next query of all of them
  delayed     longest duration of another request during the change, milliseconds
  CPU         CPU time of the server for one change, its responses and the next queries, milliseconds
  reads       reads of the server's store for one change, the next queries and the other requests meanwhile
  memory      memory of the server for each watcher, KiB, and what remains after all have disconnected
"""

import contextlib
import http.client
import json
import multiprocessing
import os
import re
import resource
import select
import socket
import statistics
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from multiprocessing.connection import Connection
from typing import Any

from tests.framework.agents import HTTP_PORT, Agent, fresh_address
from tests.framework.waiting import until

from benchmarks.support.measuring import read_cpu_seconds

from .comparison import Run, compare, create_parser
from .servers import Servers, get_pid, read_mebibytes

TIMEOUT = 60.0
WRITES = 400
INSTANCES = 5
DISCONNECT_TIME = 5.0
"""Seconds for the server to notice that all watchers have disconnected."""
PER_ADDRESS = 500
"""Watchers with the same source address."""
SETTINGS = 'log_level = "warn" telemetry { prometheus_retention_time = "1h" }'
_LENGTH = re.compile(rb"\r\ncontent-length: (\d+)", re.IGNORECASE)
_INDEX = re.compile(rb"\r\nx-consul-index: (\d+)", re.IGNORECASE)

SHARES: dict[str, tuple[str, float]] = {
    "service, passing": ("/v1/health/service/web?passing&", 0.05),
    "service": ("/v1/health/service/web?", 0.05),
    "key": ("/v1/kv/key/{}?", 0.2),
    "prefix": ("/v1/kv/tree/{}/?recurse&", 0.1),
    "missing key": ("/v1/kv/none/{}?", 0.2),
    "unregistered service": ("/v1/health/service/unregistered-{}?passing&", 0.2),
    "own service": ("/v1/catalog/service/own-{}?", 0.1),
    "node": ("/v1/health/node/node-{}?", 0.05),
    "checks": ("/v1/health/checks/own-{}?", 0.04),
    "all services": ("/v1/catalog/services?", 0.01),
}
"""Query and share of each kind of watcher; `{}` is the number of the watcher within its kind."""
SERVICE = ("service, passing", "service")


# --- Server ----------------------------------------------------------------------------------------------------------


class Server:
    """Running server, and one open connection to it."""

    def __init__(self, agent: Agent) -> None:
        self.address, self._agent = agent.address, agent
        self._connection = http.client.HTTPConnection(agent.address, HTTP_PORT, timeout=TIMEOUT)

    def request(self, method: str, path: str, body: object = None) -> bytes:
        data = body if isinstance(body, bytes) or body is None else json.dumps(body).encode()
        self._connection.request(method, path, data)
        response = self._connection.getresponse()
        answer = response.read()
        if response.status != 200:
            raise OSError(f"{method} {path}: {response.status} {answer[:200]!r}")
        return answer

    def get(self, path: str) -> Any:
        return json.loads(self.request("GET", path))

    def register(self, node: str, service: str, number: int, port: int, status: str = "passing") -> None:
        check = {"CheckID": f"c-{service}", "Name": "alive", "ServiceID": service, "Status": status}
        instance = {"ID": service, "Service": service, "Port": port, "Tags": ["a", "b"], "Meta": {"version": "1"}}
        address = f"10.{number >> 16 & 255}.{number >> 8 & 255}.{number & 255}"
        body = {"Node": node, "Address": address, "Service": instance, "Check": check}
        self.request("PUT", "/v1/catalog/register", body)

    def reads(self) -> float:
        """Return the number of reads of the store since the start."""
        found = re.search(rb"^consul_rpc_query (\S+)$", self.request("GET", "/v1/agent/metrics?format=prometheus"), re.MULTILINE)
        return float(found[1]) if found is not None else 0.0

    def cpu(self) -> float:
        """Return the CPU time since the start, in seconds."""
        return read_cpu_seconds(get_pid(self._agent))

    def memory(self) -> float:
        """Return the resident memory in KiB."""
        return read_mebibytes(self._agent, "VmRSS") * 1024

    def connections(self) -> int:
        return len(os.listdir(f"/proc/{get_pid(self._agent)}/fd"))


# --- Watchers --------------------------------------------------------------------------------------------------------


class Watcher:
    """Connection that sends a blocking query, and repeats it with the index of each response."""

    __slots__ = ("_buffer", "_target", "index", "kind", "responded_at", "responses", "sock")

    def __init__(self, server: str, source: str, kind: str, target: str) -> None:
        self.kind = kind
        self._target = target
        self._buffer = b""
        self.index = 0
        self.responses = 0
        self.responded_at = 0.0
        self.sock = socket.create_connection((server, HTTP_PORT), source_address=(source, 0))
        self.sock.setblocking(False)

    def send_query(self) -> None:
        parameters = f"index={self.index}&wait=10m" if self.index else ""
        self.sock.send(f"GET {self._target}{parameters} HTTP/1.1\r\nHost: server:8500\r\nUser-Agent: watcher\r\n\r\n".encode())

    def receive(self) -> bool:
        """Read the received bytes, and return whether the response is complete."""
        data = self.sock.recv(1 << 18)
        if not data:
            raise EOFError(f"the server closed the connection of a watcher of {self._target}")
        self._buffer += data
        head = self._buffer.find(b"\r\n\r\n") + 4
        if head < 4 or not self._is_complete(head):
            return False
        if self._buffer[9:12] not in (b"200", b"404") or (index := _INDEX.search(self._buffer, 0, head)) is None:
            raise OSError(f"{self._target}: {self._buffer[:300]!r}")
        self.index = int(index[1])
        self.responses += 1
        self.responded_at = time.monotonic()
        self._buffer = b""
        return True

    def _is_complete(self, head: int) -> bool:
        length = _LENGTH.search(self._buffer, 0, head)
        return self._buffer.endswith(b"\r\n0\r\n\r\n") if length is None else len(self._buffer) >= head + int(length[1])


class WatcherPool:
    """All watchers, read by one loop."""

    def __init__(self) -> None:
        self.watchers: dict[int, Watcher] = {}
        self.repeats_queries = True
        """Whether a watcher sends its next query as soon as it has received a response."""
        self.responded: set[Watcher] = set()
        self._poll = select.epoll()

    def connect(self, server: str, size: int) -> None:
        sources = [fresh_address() for _ in range(size // PER_ADDRESS + 2)]
        for kind, (target, share) in SHARES.items():
            for number in range(round(size * share)):
                source = sources[len(self.watchers) // PER_ADDRESS]
                watcher = Watcher(server, source, kind, target.format(number))
                self.watchers[watcher.sock.fileno()] = watcher
                self._poll.register(watcher.sock, select.EPOLLIN)
        self.repeats_queries = False
        for watcher in self.watchers.values():
            watcher.send_query()
        self.read_until(lambda: all(watcher.index for watcher in self.watchers.values()), "the first responses")
        for watcher in self.watchers.values():
            watcher.send_query()

    def of(self, kinds: Sequence[str]) -> list[Watcher]:
        return [watcher for watcher in self.watchers.values() if watcher.kind in kinds]

    def responses(self) -> Counter[str]:
        """Return the number of responses by kind of watcher."""
        found: Counter[str] = Counter()
        for watcher in self.watchers.values():
            found[watcher.kind] += watcher.responses
        return found

    def read(self, seconds: float = 0.0) -> None:
        """Read from all watchers that have received data."""
        for number, _ in self._poll.poll(seconds, len(self.watchers) or 1):
            watcher = self.watchers[number]
            if watcher.receive():
                self.responded.add(watcher)
                if self.repeats_queries:
                    watcher.send_query()

    def read_for(self, seconds: float) -> None:
        deadline = time.monotonic() + seconds
        while (rest := deadline - time.monotonic()) > 0:
            self.read(rest)

    def read_until(self, probe: Callable[[], bool], what: str) -> None:
        deadline = time.monotonic() + TIMEOUT
        while not probe():
            if time.monotonic() > deadline:
                raise TimeoutError(f"waited {TIMEOUT:.0f} s for {what}")
            self.read(0.05)

    def disconnect(self) -> None:
        for watcher in self.watchers.values():
            watcher.sock.close()
        self.watchers.clear()


# --- Other client, in a process of its own ---------------------------------------------------------------------------


def poll_key(address: str, pipe: Connection) -> None:
    """Read a key every 5 ms. On each message in `pipe`, send the longest duration since the previous message, in seconds."""
    connection = http.client.HTTPConnection(address, HTTP_PORT, timeout=TIMEOUT)
    longest = 0.0
    while True:
        started = time.monotonic()
        connection.request("GET", "/v1/kv/polled/key?raw")
        connection.getresponse().read()
        longest = max(longest, time.monotonic() - started)
        if pipe.poll(0.005):
            if not pipe.recv():
                return
            pipe.send(longest)
            longest = 0.0


class OtherClient:
    def __init__(self, address: str) -> None:
        self._pipe, other = multiprocessing.Pipe()
        self._process = multiprocessing.get_context("fork").Process(target=poll_key, args=(address, other))
        self._process.start()

    def longest(self) -> float:
        """Return the longest duration of a request since the previous call, in seconds."""
        self._pipe.send(True)
        return float(self._pipe.recv())

    def stop(self) -> None:
        self._pipe.send(False)
        self._process.join()


@contextlib.contextmanager
def other_client(address: str) -> Iterator[OtherClient]:
    found = OtherClient(address)
    try:
        yield found
    finally:
        found.stop()


# --- Measurements ----------------------------------------------------------------------------------------------------


def populate(server: Server, size: int) -> None:
    count = {kind: round(size * share) for kind, (_, share) in SHARES.items()}
    for number in range(INSTANCES):
        server.register(f"web-{number}", "web", number, 80)
    for number in range(max(count["own service"], count["node"], count["checks"])):
        server.register(f"node-{number}", f"own-{number}", 1000 + number, 80)
    for number in range(count["key"]):
        server.request("PUT", f"/v1/kv/key/{number}", b"value")
    for number in range(count["prefix"]):
        server.request("PUT", f"/v1/kv/tree/{number}/leaf", b"value")
    server.request("PUT", "/v1/kv/polled/key", b"value")
    server.register("other-node", "unwatched", 99, 80)


def unrelated_writes(server: Server, start: int, between: Callable[[], object]) -> list[float]:
    """Write keys and an instance that no watcher queries, and return the milliseconds of each write."""
    times = []
    for number in range(start, start + WRITES):
        started = time.perf_counter()
        if number % 2:
            server.request("PUT", f"/v1/kv/unwatched/{number}", b"value")
        else:
            server.register("other-node", "unwatched", 99, number, "passing" if number % 4 else "warning")
        times.append((time.perf_counter() - started) * 1e3)
        between()
    return times


def change_service(server: Server, pool: WatcherPool, number: int) -> tuple[float, float]:
    """Change the service.

    Return the milliseconds until all its watchers have the response, and until their next queries are accepted.
    """
    watchers = pool.of(SERVICE)
    pool.responded.clear()
    pool.repeats_queries = False
    started = time.monotonic()
    server.register("web-0", "web", 0, 1000 + number, "critical" if number % 2 else "passing")
    pool.read_until(
        lambda: len(pool.responded) >= len(watchers) and pool.responded.issuperset(watchers), "the responses to a change"
    )
    delivered = max(watcher.responded_at for watcher in watchers) - started
    started = time.monotonic()
    for watcher in pool.responded:
        watcher.send_query()
    server.get("/v1/status/leader")
    pool.repeats_queries = True
    return delivered * 1e3, (time.monotonic() - started) * 1e3


def measure(run: Run) -> None:
    with Servers(run.system, run.program, run.directory, size=1, settings=SETTINGS) as servers:
        servers.start()
        server = Server(servers.all[0])
        until(lambda: server.get("/v1/catalog/service/consul"), "the server in its catalog")
        populate(server, run.options.watchers)
        measure_server(run, server, run.options.watchers)


def measure_server(run: Run, server: Server, size: int) -> None:
    unrelated_writes(server, 0, int)
    run.add("write without watchers: median ms", statistics.median(unrelated_writes(server, WRITES, int)))
    memory, handles = server.memory(), server.connections()
    pool = WatcherPool()
    pool.connect(server.address, size)
    pool.read_for(1)
    run.add("memory: KiB for each watcher", (server.memory() - memory) / size)
    pool.repeats_queries = True
    before, cpu = pool.responses(), server.cpu()
    run.add("write with all watchers: median ms", statistics.median(unrelated_writes(server, 2 * WRITES, pool.read)))
    pool.read_for(1)
    run.add("write with all watchers: CPU ms", (server.cpu() - cpu) * 1e3 / WRITES)
    woken = pool.responses() - before
    run.add(f"woken by {WRITES} writes: watchers of all services", woken.pop("all services", 0))
    run.add(f"woken by {WRITES} writes: other watchers", woken.total())
    with other_client(server.address) as other:
        pool.read_for(0.5)
        samples = [sample_change(server, pool, other, number) for number in range(run.options.changes)]
    for name in samples[0]:
        run.add(f"{name}, median", statistics.median(sample[name] for sample in samples))
        run.add(f"{name}, worst", max(sample[name] for sample in samples))
    pool.disconnect()
    time.sleep(DISCONNECT_TIME)
    run.add("after the disconnect: KiB for each watcher", (server.memory() - memory) / size)
    run.add("after the disconnect: connections", max(server.connections() - handles, 0))


def sample_change(server: Server, pool: WatcherPool, other: OtherClient, number: int) -> dict[str, float]:
    # The export of the metrics costs more than the change, so it comes before the other measurements begin.
    reads = server.reads()
    other.longest()
    cpu = server.cpu()
    delivered, armed = change_service(server, pool, number)
    sample = {"delivered: ms": delivered, "re-armed: ms": armed, "delayed: ms": other.longest() * 1e3}
    pool.read_for(0.2)
    return sample | {"CPU: ms": (server.cpu() - cpu) * 1e3, "reads": server.reads() - reads}


def main() -> None:
    parser = create_parser(__doc__)
    parser.add_argument("--watchers", type=int, default=10_000, help="Number of blocking queries.")
    parser.add_argument("--changes", type=int, default=12, help="Number of changes in a round.")
    _, limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (limit, limit))
    options = parser.parse_args()
    # Open requests may use half of an agent's files.
    if options.watchers >= limit // 2:
        parser.error(f"the hard limit for open files is {limit}: raise it, or pass --watchers with less than half of it")
    compare(options, measure)


if __name__ == "__main__":
    main()
