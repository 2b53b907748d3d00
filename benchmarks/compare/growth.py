"""Measures how the CPU time of an operation grows with the size of a service, a node, the catalog or a key prefix.

Each system has one server and one client agent, which receives all requests. A figure is the CPU time of both agents for one
operation, minus their idle cost. The systems take turns, so that a busy machine slows them equally. Most reads follow a write,
because a cached response says nothing about growth. Steps:
  service   instances of one service
  node      services on the client agent
  catalog   nodes, each with its own service
  keys      keys under one prefix
"""

import contextlib
import http.client
import itertools
import json
import time
from base64 import b64encode
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from urllib.parse import quote

from tests.framework.agents import HTTP_PORT

from .comparison import Run, add_steps, create_parser, open_comparison
from .servers import Servers, sum_cpu_seconds

Operation = Callable[[], object]
Operations = Iterator[tuple[str, Operation]]
REPEATS, WARM_UP_REPEATS = 10, 4
SETTLE_SECONDS = 0.05
"""Time for a write to reach the client agent's subscriptions, or for a blocking query to reach the server."""


class System:
    """Server and client agent of one program. `cleanup` kills them."""

    def __init__(self, run: Run, cleanup: contextlib.ExitStack) -> None:
        self.run = run
        servers = cleanup.enter_context(Servers(run.system, run.program, run.directory, size=1))
        servers.start()
        self.client = servers.start_client()
        self.agents = [*servers.all, self.client]
        self.pool = cleanup.enter_context(ThreadPoolExecutor(8))
        self.count = itertools.count(1).__next__

    def call(self, method: str, path: str, body: object = None) -> str:
        """Send a request on a new connection, and return the response's index. Raises `OSError`."""
        with contextlib.closing(http.client.HTTPConnection(self.client.address, HTTP_PORT, timeout=120)) as connection:
            connection.request(method, path, None if body is None else json.dumps(body))
            response = connection.getresponse()
            data = response.read()
        if response.status != 200:
            raise OSError(f"{method} {path}: {response.status} {data[:200]!r}")
        return response.getheader("X-Consul-Index", "")

    def resolve(self, name: str, kind: str = "A") -> None:
        assert self.client.dns(name, kind).rr, f"no answer for {name}"

    def register(self, number: int, service: str, status: str = "passing", tags: Sequence[str] = ()) -> None:
        """Register an instance on its own node."""
        node = {"Node": f"n{number}", "Address": f"127.200.{number // 250}.{number % 250 + 1}"}
        instance = {"Service": service, "Port": 80, "Tags": [f"v{number % 2}", *tags], "Meta": {"version": str(number % 2)}}
        check = {"CheckID": "http", "Name": "http", "ServiceID": service, "Status": status, "Output": "HTTP GET: 200 OK"}
        meta = {"zone": f"z{number % 3}"}
        self.call("PUT", "/v1/catalog/register", {**node, "NodeMeta": meta, "Service": instance, "Check": check})

    def toggle_check(self, service: str) -> None:
        self.register(0, service, ("passing", "critical")[self.count() % 2])

    def watch(self, path: str, write: Operation) -> Operation:
        """Return an operation that calls `write` while a blocking query for `path` waits."""
        index = self.call("GET", path)

        def write_while_watched() -> None:
            nonlocal index
            waiting = self.pool.submit(self.call, "GET", f"{path}&index={index}&wait=60s")
            time.sleep(SETTLE_SECONDS)
            write()
            index = waiting.result()

        return write_while_watched

    def measure_ms(self, operation: Operation, idle_share: float) -> float:
        """Return the CPU time of one call. `idle_share` is the fraction of a core that the idle agents use."""
        before, started = sum_cpu_seconds(self.agents), time.monotonic()
        for _ in range(REPEATS):
            operation()
        # Include the work that the agents do after the last response.
        time.sleep(SETTLE_SECONDS)
        return (sum_cpu_seconds(self.agents) - before - idle_share * (time.monotonic() - started)) / REPEATS * 1e3


def chain(*operations: Operation) -> Operation:
    return lambda: [operation() for operation in operations]


def grow_service(system: System, numbers: range) -> Operations:
    list(system.pool.map(partial(system.register, service="web"), numbers))
    if not numbers.start:
        system.call("POST", "/v1/query", {"Name": "near", "Service": {"Service": "web", "Near": "_agent"}})
    change = partial(system.toggle_check, "web")
    yield "check change", change
    reads = {
        "health?passing": "/v1/health/service/web?passing",
        "filtered health": "/v1/health/service/web?filter=" + quote("Node.Meta.zone == z1 and v1 in Service.Tags"),
        "catalog/service": "/v1/catalog/service/web",
    }
    for name, path in reads.items():
        yield f"check change, then {name}", chain(change, partial(system.call, "GET", path))
    lookups = {"DNS prepared query": ("near.query", "A"), "DNS A": ("web.service", "A"), "DNS SRV": ("web.service", "SRV")}
    for name, (labels, kind) in lookups.items():
        resolve = partial(system.resolve, f"{labels}.consul", kind)
        yield f"check change, then {name}", chain(change, partial(time.sleep, SETTLE_SECONDS), resolve)
    yield "check change with a watcher", system.watch("/v1/health/service/web?passing", change)


def grow_node(system: System, numbers: range) -> Operations:
    get, put = partial(system.call, "GET"), partial(system.call, "PUT")

    def register(name: str) -> None:
        put("/v1/agent/service/register", {"Name": name, "Port": 80, "Check": {"TTL": "1h"}})

    list(system.pool.map(register, [f"local{number}" for number in numbers]))
    yield "register and deregister", chain(partial(register, "job"), partial(put, "/v1/agent/service/deregister/job"))
    yield "TTL check change", lambda: put(f"/v1/agent/check/{('pass', 'fail')[system.count() % 2]}/service:local0")
    yield "agent/services and agent/checks", chain(partial(get, "/v1/agent/services"), partial(get, "/v1/agent/checks"))
    yield "health of a local service", lambda: get(f"/v1/health/service/local{system.count() % 20}")


def grow_catalog(system: System, numbers: range) -> Operations:
    get = partial(system.call, "GET")

    def change_tag() -> None:
        system.register(0, "s0", tags=[f"t{system.count()}"])

    list(system.pool.map(lambda number: system.register(number, f"s{number}"), numbers))
    yield "reverse DNS", lambda: system.resolve(f"{system.count() % 20 + 1}.0.200.127.in-addr.arpa", "PTR")
    yield "catalog/nodes", partial(get, "/v1/catalog/nodes")
    filtered = "/v1/catalog/services?filter=" + quote("v1 in ServiceTags")
    yield "tag change, then filtered catalog/services", chain(change_tag, partial(get, filtered))
    yield "watcher of catalog/services", system.watch("/v1/catalog/services?stale", change_tag)
    yield "watcher of health/state/any", system.watch("/v1/health/state/any?stale", partial(system.toggle_check, "s0"))


def grow_keys(system: System, numbers: range) -> Operations:
    def write() -> None:
        system.call("PUT", "/v1/kv/app/0/k", system.count())

    value = b64encode(b"x" * 200).decode()
    for start in range(0, len(numbers), 60):
        keys = [f"app/{number}/k" for number in numbers[start : start + 60]]
        system.call("PUT", "/v1/txn", [{"KV": {"Verb": "set", "Key": key, "Value": value}} for key in keys])
    yield "write, then ?keys&separator", chain(write, partial(system.call, "GET", "/v1/kv/app/?keys&separator=/"))
    yield "watcher of ?recurse", system.watch("/v1/kv/app/?recurse", write)


STEPS: dict[str, Callable[[System, range], Operations]] = {
    "service": grow_service,
    "node": grow_node,
    "catalog": grow_catalog,
    "keys": grow_keys,
}


def measure_idle_shares(systems: Sequence[System]) -> list[float]:
    """Return the fraction of a core that each system uses while it is idle."""
    time.sleep(3)
    before = [sum_cpu_seconds(system.agents) for system in systems]
    time.sleep(2)
    # A snapshot or a garbage collection in these two seconds must not hide the cost of the operations.
    return [min(0.02, (sum_cpu_seconds(system.agents) - old) / 2) for system, old in zip(systems, before, strict=True)]


def measure_step(name: str, systems: Sequence[System], sizes: Sequence[int], rounds: int) -> None:
    for old_size, size in itertools.pairwise([0, *sizes]):
        idle_shares: list[float] = []
        for operations in zip(*(STEPS[name](system, range(old_size, size)) for system in systems), strict=True):
            idle_shares = idle_shares or measure_idle_shares(systems)
            for (_, operation), _ in itertools.product(operations, range(WARM_UP_REPEATS)):
                operation()
            for _ in range(rounds):
                for system, (label, operation), idle_share in zip(systems, operations, idle_shares, strict=True):
                    system.run.add(f"{name} {size}: {label}: CPU ms", system.measure_ms(operation, idle_share))


def main() -> None:
    parser = create_parser(__doc__, rounds=3)
    add_steps(parser, list(STEPS))
    parser.add_argument("--sizes", type=int, nargs="+", default=[20, 200, 2000], help="Sizes in ascending order, from 20.")
    options = parser.parse_args()
    with open_comparison(options) as comparison:
        for name in options.only:
            with comparison.record_failure(f"The step {name}"), contextlib.ExitStack() as cleanup:
                runs = [cleanup.enter_context(comparison.open_run(column)) for column in comparison.programs]
                measure_step(name, [System(run, cleanup) for run in runs], options.sizes, options.rounds)


if __name__ == "__main__":
    main()
