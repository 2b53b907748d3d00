"""Finds the requests that block the event loop of a server with a large store.

    python -m benchmarks.parts.loop_callbacks [--services 10000] [--instances 100000] [--keys 1000000] [--servers 3]
        [--only TEXT] [--stacks] [--directory DIR] [--acl]

Starts servers that record their long callbacks (`traced_agent`), fills them through the API, and sends each kind of read and
write to the leader and to a follower. Prints the longest callback of each step, and the ten longest of all with the request that
caused them. Only CPU time counts, so other programs on the machine do not change the result. No callback should take more
than 50 ms: Raft shares the loop, and its lease is 500 ms.

--directory keeps the data. The next run with the same directory starts from it. --only runs the steps whose name contains TEXT,
and --stacks names the functions that took the time, which makes all callbacks slower. --acl enables ACLs, and
adds reads with a token that may see only a part of the data.
"""

import argparse
import asyncio
import contextlib
import http.client
import json
import shutil
import sys
import tempfile
import time
import urllib.request
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any, Final, NamedTuple

from tests.framework.agents import HTTP_PORT, Agent, Cluster
from tests.framework.waiting import until
from tests.framework.workloads.bulk_writes import connect, write_many

REGISTRATIONS: Final = 1000
"""Registrations in one bulk request."""
BIG_NODE_INSTANCES: Final = 5000
WATCHERS: Final = 5000
SESSIONS: Final = 2000
LOCKS: Final = 5000
LOCAL_SERVICES: Final = 2000
VISIBLE_PREFIXES: Final = {"node": "", "service": "service-1", "key": "many/01"}
SETTLE_SECONDS: Final = 0.3
"""Time for the last callbacks of a step to be recorded."""
TIMEOUT: Final = 300.0
SETTINGS: Final = "limits { http_max_conns_per_client = 20000 } performance { raft_multiplier = 5 }"


class Callback(NamedTuple):
    """Long callback. `cause` is the request, or the step if the callback belongs to no request."""

    milliseconds: float
    server: str
    cause: str
    name: str
    stack: Sequence[str]


class Trace:
    """Long callbacks of one server, read from its file."""

    def __init__(self, agent: Agent, path: Path) -> None:
        self._agent = agent
        self._path = path
        self._position = 0

    def read_new(self, step: str) -> list[Callback]:
        """Return the callbacks since the last call."""
        with self._path.open() as file:
            file.seek(self._position)
            lines = file.readlines()
            self._position = file.tell()
        return [self._parse(json.loads(line), step) for line in lines]

    def _parse(self, record: dict[str, Any], step: str) -> Callback:
        cause = record["request"] or f"({step})"
        name = record["callback"] + (
            f" (garbage collection: {collection} ms)" if (collection := record["garbage_collection"]) else ""
        )
        return Callback(record["seconds"] * 1000, self._agent.name, cause, name, record["stack"])


def trace(agent: Agent, directory: Path, *, with_stacks: bool) -> Trace:
    """Make `agent` record its long callbacks when it starts."""
    path = directory / f"{agent.name}.callbacks"
    path.write_text("")
    agent.program = [sys.executable, "-m", "benchmarks.support.traced_agent"]
    agent.prefix = ["env", f"CALLBACK_TRACE={path}", *(["CALLBACK_STACKS=1"] if with_stacks else [])]
    return Trace(agent, path)


# --- Data ------------------------------------------------------------------------------------------------------------


def registration(node: str, number: int, service: str) -> dict[str, object]:
    instance = {"ID": f"i-{number}", "Service": service, "Port": 8000 + number % 1000, "Tags": ["v1", f"zone-{number % 3}"]}
    check = {"CheckID": f"c-{number}", "Name": "alive", "Status": "passing", "ServiceID": f"i-{number}"}
    return {"Node": node, "Address": "10.0.0.1", "Service": instance, "Check": check}


async def register(address: str, registrations: Iterator[dict[str, object]]) -> None:
    send = await connect(address)
    while batch := [row for _, row in zip(range(REGISTRATIONS), registrations, strict=False)]:
        await send("PUT", "/v1/catalog/register/bulk", json.dumps(batch).encode())


def fill(leader: Agent, options: argparse.Namespace) -> None:
    asyncio.run(write_many(leader.address, options.keys))
    rows = (
        registration(f"node-{number // 20}", number, f"service-{number % options.services}")
        for number in range(options.instances)
    )
    asyncio.run(register(leader.address, rows))


# --- Steps -----------------------------------------------------------------------------------------------------------


def send(agent: Agent, method: str, path: str, body: object = None, headers: dict[str, str] | None = None) -> bytes:
    """Send a request and return the body of the response, whatever its status."""
    connection = http.client.HTTPConnection(agent.address, HTTP_PORT, timeout=TIMEOUT)
    with contextlib.closing(connection):
        data = body if isinstance(body, bytes) or body is None else json.dumps(body).encode()
        connection.request(method, path, data, headers or {})
        response = connection.getresponse()
        size = 0
        parts = []
        while part := response.read(1 << 20):
            size += len(part)
            if size < 1 << 22:
                parts.append(part)
        return b"".join(parts)


READS: Final = (
    "/v1/internal/ui/services",
    "/v1/internal/ui/services?filter=Service.Port==8001",
    "/v1/internal/ui/nodes",
    "/v1/catalog/services",
    "/v1/catalog/services?node-meta=a:b",
    '/v1/catalog/services?filter="v1"+in+ServiceTags',
    "/v1/catalog/nodes",
    "/v1/catalog/nodes?near=_agent",
    "/v1/catalog/nodes?filter=Node==x",
    "/v1/health/services",
    "/v1/health/services?pretty",
    "/v1/discovery/prometheus",
    '/v1/health/services?passing&filter="v1"+in+Service.Tags',
    "/v1/health/state/any",
    "/v1/health/state/passing",
    "/v1/health/state/critical",
    "/v1/health/state/any?near=_agent",
    "/v1/health/service/service-1",
    "/v1/catalog/service/service-1",
    "/v1/coordinate/nodes",
    "/v1/session/list",
    "/v1/kv/many/0000001",
    "/v1/kv/?recurse",
    "/v1/kv/?recurse&pretty",
    "/v1/kv/many/00?recurse",
    "/v1/kv/?keys",
    "/v1/kv/many/?keys&separator=1",
    "/v1/kv/many/?recurse&index=1",
    "/v1/operator/usage",
    "/v1/agent/metrics",
    "/v1/agent/metrics?format=prometheus",
)


class Steps:
    """Requests of the benchmark. Each method that is listed in `all` is one step."""

    def __init__(self, leader: Agent, follower: Agent, directory: Path) -> None:
        self.leader = leader
        self.follower = follower
        self._archive = directory / "snapshot.tgz"

    def all(self) -> Iterator[tuple[str, Callable[[], object]]]:
        for path in READS:
            for where, agent in (("leader", self.leader), ("follower", self.follower)):
                yield f"GET {path} at the {where}", partial(send, agent, "GET", path)
            stale = f"{path}{'&' if '?' in path else '?'}stale"
            yield f"GET {stale}", partial(send, self.follower, "GET", stale)
        yield "gzip of all keys", lambda: send(self.leader, "GET", "/v1/kv/?recurse", headers={"Accept-Encoding": "gzip"})
        yield "gzip of all services", lambda: send(self.leader, "GET", "/v1/health/services", headers={"Accept-Encoding": "gzip"})
        yield "read of a tree in a transaction", lambda: self._transact({"Verb": "get-tree", "Key": "many/"})
        yield (
            "write and read of a tree in a transaction",
            lambda: self._transact({"Verb": "set", "Key": "x", "Value": ""}, {"Verb": "get-tree", "Key": "many/"}),
        )
        yield "registration of a node with thousands of instances", self._register_big_node
        yield "read of that node", lambda: send(self.leader, "GET", "/v1/catalog/node/big")
        yield "read of the checks of that node", lambda: send(self.leader, "GET", "/v1/health/node/big")
        yield "read of a service with thousands of instances", lambda: send(self.leader, "GET", "/v1/health/service/big")
        yield "read of the same in the catalog", lambda: send(self.leader, "GET", "/v1/catalog/service/big")
        yield "DNS query for that service", lambda: self.leader.dns("big.service.consul", "SRV", tcp=True)
        yield "failure of that node", lambda: self._set_node_check("critical")
        yield "deregistration of that node", lambda: send(self.leader, "PUT", "/v1/catalog/deregister", {"Node": "big"})
        yield "thousands of sessions, destroyed with their check", self._destroy_sessions
        yield "session with thousands of locks", self._destroy_locks
        yield "thousands of blocking queries for one key", lambda: asyncio.run(self._watch("/v1/kv/watched?index={}"))
        yield "thousands of blocking queries for one service", lambda: asyncio.run(self._watch("/v1/health/service/own?index={}"))
        yield "thousands of different blocking queries", lambda: asyncio.run(self._watch("/v1/kv/watched?index={}&wait={}m"))
        yield "thousands of services of one agent", self._register_local_services
        yield "their deregistration", self._deregister_local_services
        yield "snapshot", self._save_snapshot
        yield "deletion of a small tree", lambda: send(self.leader, "DELETE", "/v1/kv/many/000?recurse")
        yield "deletion of all keys", lambda: send(self.leader, "DELETE", "/v1/kv/?recurse")
        yield "restore of the snapshot", self._restore_snapshot
        yield "follower that receives all data", self._replace_follower

    def filtered_reads(self) -> Iterator[tuple[str, Callable[[], object]]]:
        rules = " ".join(f'{kind}_prefix "{prefix}" {{ policy = "read" }}' for kind, prefix in VISIBLE_PREFIXES.items())
        send(self.leader, "PUT", "/v1/acl/policy", {"Name": "part", "Rules": rules})
        token = self.leader.http("PUT", "/v1/acl/token", {"Policies": [{"Name": "part"}]})["SecretID"]
        for path in READS:
            yield f"GET {path}, filtered", partial(send, self.leader, "GET", path, headers={"X-Consul-Token": token})

    def _transact(self, *operations: dict[str, str]) -> bytes:
        return send(self.leader, "PUT", "/v1/txn", [{"KV": operation} for operation in operations])

    def _register_big_node(self) -> None:
        rows = (registration("big", 10**7 + number, "big") for number in range(BIG_NODE_INSTANCES))
        asyncio.run(register(self.leader.address, rows))

    def _set_node_check(self, status: str) -> None:
        check = {"CheckID": "node", "Name": "node", "Status": status}
        send(self.leader, "PUT", "/v1/catalog/register", {"Node": "big", "Address": "10.0.0.1", "Check": check})

    def _set_owner_check(self, status: str) -> None:
        check = {"CheckID": "owner", "Name": "owner", "Status": status}
        send(self.leader, "PUT", "/v1/catalog/register", {"Node": "owner", "Address": "10.0.0.1", "Check": check})

    def _create_session(self) -> str:
        body = {"Node": "owner", "Checks": ["owner"], "NodeChecks": ["owner"], "TTL": "3600s", "LockDelay": "0s"}
        return str(json.loads(send(self.leader, "PUT", "/v1/session/create", body))["ID"])

    def _destroy_sessions(self) -> None:
        self._set_owner_check("passing")
        with ThreadPoolExecutor(32) as pool:
            list(pool.map(lambda _: self._create_session(), range(SESSIONS)))
        self._set_owner_check("critical")

    def _destroy_locks(self) -> None:
        self._set_owner_check("passing")
        session = self._create_session()
        for start in range(0, LOCKS, 64):
            self._transact(*({"Verb": "lock", "Key": f"lock/{start + n}", "Value": "", "Session": session} for n in range(64)))
        send(self.leader, "PUT", f"/v1/session/destroy/{session}")

    def _register_local_services(self) -> None:
        """Register services with checks at the leader's agent, which copies them to the catalog."""

        def register_one(number: int) -> None:
            body = {"ID": f"local-{number}", "Name": "local", "Port": 80, "Check": {"TTL": "1h", "Status": "passing"}}
            send(self.leader, "PUT", "/v1/agent/service/register", body)

        with ThreadPoolExecutor(32) as pool:
            list(pool.map(register_one, range(LOCAL_SERVICES)))
        self._wait_for_instances(LOCAL_SERVICES)
        for path in ("/v1/agent/services", "/v1/agent/checks", "/v1/agent/health/service/name/local"):
            send(self.leader, "GET", path)

    def _deregister_local_services(self) -> None:
        with ThreadPoolExecutor(32) as pool:
            paths = [f"/v1/agent/service/deregister/local-{number}" for number in range(LOCAL_SERVICES)]
            list(pool.map(lambda path: send(self.leader, "PUT", path), paths))
        self._wait_for_instances(0)

    def _wait_for_instances(self, count: int) -> None:
        until(lambda: len(self.leader.http("GET", "/v1/catalog/service/local")) == count, f"{count} instances", TIMEOUT)

    def _save_snapshot(self) -> None:
        url = f"http://{self.leader.address}:{HTTP_PORT}/v1/snapshot"
        with urllib.request.urlopen(url, timeout=TIMEOUT) as response, self._archive.open("wb") as file:
            shutil.copyfileobj(response, file)

    def _restore_snapshot(self) -> None:
        send(self.leader, "PUT", "/v1/snapshot", self._archive.read_bytes())

    def _replace_follower(self) -> None:
        """Start the follower without its data, so that the leader sends it a snapshot."""
        self.follower.kill()
        shutil.rmtree(self.follower.data_dir)
        self.follower.start()
        until(lambda: self.follower.get("many/0000001", "&stale"), "the data at the follower", TIMEOUT)

    async def _watch(self, path: str) -> None:
        """Open thousands of blocking queries, change their data, and wait for all responses."""
        address = self.leader.address
        writer = await connect(address)

        async def change(value: int) -> None:
            await writer("PUT", "/v1/kv/watched", str(value).encode())
            instance = registration("own", 1, "own") | {"Address": f"10.0.0.{value}"}
            await writer("PUT", "/v1/catalog/register", json.dumps(instance).encode())

        async def query(stream: asyncio.StreamWriter, reader: asyncio.StreamReader, target: str) -> int:
            """Send a query and return the index of the response."""
            stream.write(f"GET {target} HTTP/1.1\r\nHost: x\r\n\r\n".encode())
            head = (await reader.readuntil(b"\r\n\r\n")).lower()
            length, index = (int(head.partition(name)[2].split()[0]) for name in (b"content-length:", b"x-consul-index:"))
            await reader.readexactly(length)
            return index

        await change(1)
        connections = []
        for _ in range(0, WATCHERS, 200):
            connections += await asyncio.gather(*(asyncio.open_connection(address, HTTP_PORT) for _ in range(200)))
        index = await query(connections[0][1], connections[0][0], path.partition("?")[0])
        waiting = [
            asyncio.create_task(query(stream, reader, path.format(index, number % 100 + 1)))
            for number, (reader, stream) in enumerate(connections)
        ]
        await asyncio.sleep(2)
        await change(2)
        await asyncio.gather(*waiting)
        for _, stream in connections:
            stream.close()


# --- Main ------------------------------------------------------------------------------------------------------------


def run(cluster: Cluster, traces: Sequence[Trace], directory: Path, options: argparse.Namespace) -> list[Callback]:
    """Run all steps, print the longest callback of each, and return all long callbacks."""
    found: list[Callback] = []

    def measure(name: str, work: Callable[[], object]) -> None:
        started = time.monotonic()
        try:
            work()
            outcome = ""
        except (OSError, ValueError, RuntimeError, http.client.HTTPException, asyncio.IncompleteReadError) as error:
            outcome = f"  {type(error).__name__}: {error}"[:200]
        seconds = time.monotonic() - started
        time.sleep(SETTLE_SECONDS)
        new = [callback for each in traces for callback in each.read_new(name)]
        found.extend(new)
        longest = max(new, default=None)
        text = f"{longest.milliseconds:7.0f} ms in {longest.server}" if longest is not None else "      - "
        stack = f"  {longest.name} {' | '.join(longest.stack)}" if longest is not None and longest.milliseconds > 25 else ""
        print(f"{text:22}{seconds:7.2f} s  {name}{stack}{outcome}", flush=True)

    leader = cluster.leader()
    until(lambda: leader.put("ready", b""), "the first write")
    if leader.get("many/0000001", "&stale") is None:
        measure("fill", lambda: fill(leader, options))
    measure("start", lambda: None)
    leader = cluster.leader()
    follower = cluster.followers()[0] if len(cluster.servers) > 1 else leader
    steps = Steps(leader, follower, directory)
    for name, work in (*(steps.filtered_reads() if options.acl else ()), *steps.all()):
        if not options.only or any(text in name for text in options.only):
            measure(name, work)
    return found


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--services", type=int, default=10_000)
    parser.add_argument("--instances", type=int, default=100_000)
    parser.add_argument("--keys", type=int, default=1_000_000)
    parser.add_argument("--servers", type=int, default=3)
    parser.add_argument("--only", action="append")
    parser.add_argument("--stacks", action="store_true")
    parser.add_argument("--acl", action="store_true")
    parser.add_argument("--directory", type=Path)
    options = parser.parse_args()
    with contextlib.ExitStack() as stack:
        directory = options.directory or Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="discovery-callbacks-")))
        directory.mkdir(exist_ok=True)
        addresses = [f"127.0.77.{number}" for number in range(1, options.servers + 1)]
        cluster = Cluster(directory, options.servers, flags=["-log-level=info", f"-hcl={SETTINGS}"], addresses=addresses)
        traces = [trace(server, directory, with_stacks=options.stacks) for server in cluster.servers]
        for server in cluster.servers if options.acl else ():
            server.prefix.append("scripts/support/with-acls")
        stack.callback(cluster.stop)
        for server in cluster.servers:
            server.start()
        for server in cluster.servers:
            until(server.leader, "a leader", 300)
        found = run(cluster, traces, directory, options)
        print("\nlongest callbacks:")
        for callback in sorted(found, reverse=True)[:10]:
            where = f"{callback.name}  {' | '.join(callback.stack)}"
            print(f"{callback.milliseconds:7.0f} ms in {callback.server}  {callback.cause}  {where}")


if __name__ == "__main__":
    main()
