"""Requests that no cached response can answer, as in `scripts/bench everyday`.

A scenario is a generator for one application. It prepares its data, yields a function that performs the operation once and checks
its result, and then removes its data, so that no operation depends on an earlier one.
"""

import asyncio
import contextlib
from base64 import b64encode
from collections.abc import Awaitable, Callable, Iterator
from dataclasses import dataclass
from functools import partial
from typing import Any, Final
from urllib.parse import quote

from dnslib import RCODE

from tests.robustness.simulation.fleet.fleet import ROOT_TOKEN, Machine

from .cluster import REPETITIONS, TOKEN, CountedCluster

type Step = Callable[[int], Awaitable[None]]
"""Performs an operation. The argument is the number of the repetition."""

_VALUE: Final = b64encode(b"x" * 100).decode()
_AT_ONCE: Final = 16
_AFTERMATH_SECONDS: Final = 0.008
"""Time in which the followers apply a write. In a longer one, some agent's timer could be due in every repetition."""


@dataclass
class Application:
    cluster: CountedCluster
    machine: Machine
    name: str
    """Name that no other application of any operation has. Its length is always the same."""

    async def call(self, method: str, path: str, body: object = None, token: str = TOKEN) -> Any:
        response = await self.machine.send(method, path, body, token=token)
        assert response.status == 200, f"{method} {path}: {response}"
        return response.json()

    def manage(self, method: str, path: str, body: object = None) -> Any:
        return self.cluster.fleet.call(self.cluster.leader, method, path, body)

    @contextlib.contextmanager
    def with_keys(self, count: int) -> Iterator[list[str]]:
        keys = [f"app/{self.name}/{number:02}" for number in range(count)]
        self.manage("PUT", "/v1/txn", [{"KV": {"Verb": "set", "Key": key, "Value": _VALUE}} for key in keys])
        yield keys
        self.manage("DELETE", f"/v1/kv/app/{self.name}/?recurse")

    @contextlib.contextmanager
    def with_session(self) -> Iterator[str]:
        session = self.manage("PUT", "/v1/session/create", {"TTL": "1h", "LockDelay": "0s"})["ID"]
        yield session
        self.manage("PUT", f"/v1/session/destroy/{session}")

    @contextlib.contextmanager
    def with_catalog(self, nodes: int, services: int = len(REPETITIONS)) -> Iterator[None]:
        """Register the services `NAME-0`, `NAME-1`, ... on each of the nodes `ext-NAME-0`, `ext-NAME-1`, ..."""
        names = [f"ext-{self.name}-{number}" for number in range(nodes)]
        for number, node in enumerate(names):
            fields = {"Node": node, "Address": f"127.200.0.{number + 1}", "Meta": {"zone": f"z{number % 2}"}}
            steps: list[object] = [{"Node": {"Verb": "set", "Node": fields}}]
            for name in (f"{self.name}-{each}" for each in range(services)):
                service = {"ID": name, "Service": name, "Port": 80, "Tags": ["v1", "http"], "Meta": {"version": "1"}}
                check = {
                    "Node": node,
                    "CheckID": name,
                    "Name": "http",
                    "ServiceID": name,
                    "Status": "passing",
                    "Output": "200 OK",
                }
                steps += [
                    {"Service": {"Verb": "set", "Node": node, "Service": service}},
                    {"Check": {"Verb": "set", "Check": check}},
                ]
            self.manage("PUT", "/v1/txn", steps)
        yield
        self.manage("PUT", "/v1/txn", [{"Node": {"Verb": "delete", "Node": {"Node": node}}} for node in names])


def write_key(app: Application, *, size: int = 100, query: str = "") -> Iterator[Step]:
    async def step(number: int) -> None:
        assert await app.call("PUT", f"/v1/kv/{keys[0]}{query}", b"%*d" % (size, number))

    with app.with_keys(1) as keys:
        yield step


def read_key(app: Application, *, query: str = "") -> Iterator[Step]:
    async def step(number: int) -> None:
        assert (await app.call("GET", f"/v1/kv/{keys[number]}{query}"))[0]["Value"] == _VALUE

    with app.with_keys(len(REPETITIONS)) as keys:
        yield step


def check_and_set(app: Application) -> Iterator[Step]:
    async def step(number: int) -> None:
        [entry] = await app.call("GET", f"/v1/kv/{keys[0]}")
        assert await app.call("PUT", f"/v1/kv/{keys[0]}?cas={entry['ModifyIndex']}", number)

    with app.with_keys(1) as keys:
        yield step


def write_and_list(app: Application) -> Iterator[Step]:
    async def step(number: int) -> None:
        assert await app.call("PUT", f"/v1/kv/{keys[0]}", number)
        assert len(await app.call("GET", f"/v1/kv/app/{app.name}/?recurse")) == len(keys)

    with app.with_keys(20) as keys:
        yield step


def write_watched_key(app: Application) -> Iterator[Step]:
    async def step(number: int) -> None:
        nonlocal entry
        watch = asyncio.ensure_future(app.call("GET", f"/v1/kv/{keys[0]}?index={entry['ModifyIndex']}"))
        await asyncio.sleep(0.005)
        assert await app.call("PUT", f"/v1/kv/{keys[0]}", number)
        [entry] = await watch
        assert entry["Value"] == b64encode(b"%d" % number).decode()

    with app.with_keys(1) as keys:
        [entry] = app.manage("GET", f"/v1/kv/{keys[0]}")
        yield step


def run_transaction(app: Application, *, size: int, fields: dict[str, str]) -> Iterator[Step]:
    async def step(_: int) -> None:
        assert len((await app.call("PUT", "/v1/txn", [{"KV": {"Key": key, **fields}} for key in keys]))["Results"]) == size

    with app.with_keys(size) as keys:
        yield step


def lock_and_unlock(app: Application) -> Iterator[Step]:
    async def step(number: int) -> None:
        assert await app.call("PUT", f"/v1/kv/{keys[0]}?acquire={session}", number)
        assert await app.call("PUT", f"/v1/kv/{keys[0]}?release={session}", number)

    with app.with_keys(1) as keys, app.with_session() as session:
        yield step


def renew_session(app: Application) -> Iterator[Step]:
    async def step(_: int) -> None:
        assert (await app.call("PUT", f"/v1/session/renew/{session}"))[0]["ID"] == session

    with app.with_session() as session:
        yield step


def create_and_destroy_session(app: Application) -> Iterator[Step]:
    async def step(_: int) -> None:
        session = await app.call("PUT", "/v1/session/create", {"Name": "job", "TTL": "30s"})
        assert await app.call("PUT", f"/v1/session/destroy/{session['ID']}")

    yield step


def register_in_catalog(app: Application) -> Iterator[Step]:
    async def step(number: int) -> None:
        service = {"Service": app.name, "Port": 8000 + number, "Tags": ["http"]}
        check = {"CheckID": "http", "Name": "http", "ServiceID": app.name, "Status": "passing", "Output": "200 OK"}
        assert await app.call(
            "PUT", "/v1/catalog/register", node | {"Address": "127.201.0.1", "Service": service, "Check": check}
        )

    node: dict[str, object] = {"Node": f"ext-{app.name}"}
    app.cluster.fleet.run(step(-1))
    yield step
    app.manage("PUT", "/v1/catalog/deregister", node)


def update_ttl(app: Application) -> Iterator[Step]:
    async def step(_: int) -> None:
        assert (await app.machine.send("PUT", f"/v1/agent/check/pass/service:{app.name}", token=TOKEN)).status == 200

    app.cluster.call(
        app.machine, "PUT", "/v1/agent/service/register", {"Name": app.name, "Check": {"TTL": "1h", "Status": "passing"}}
    )
    yield step
    app.cluster.call(app.machine, "PUT", f"/v1/agent/service/deregister/{app.name}")


def list_agent_services(app: Application) -> Iterator[Step]:
    async def step(_: int) -> None:
        assert (await app.call("GET", "/v1/agent/services"))[app.name]["Port"] == 80

    app.cluster.call(app.machine, "PUT", "/v1/agent/service/register", {"Name": app.name, "Port": 80})
    yield step
    app.cluster.call(app.machine, "PUT", f"/v1/agent/service/deregister/{app.name}")


def fire_event(app: Application) -> Iterator[Step]:
    async def step(number: int) -> None:
        assert (await app.call("PUT", f"/v1/event/fire/{app.name}", number))["Name"] == app.name

    yield step
    # The gossip about the events must not count for the next operation.
    app.cluster.fleet.sleep(5)


def create_and_delete_token(app: Application) -> Iterator[Step]:
    async def step(_: int) -> None:
        token = await app.call("PUT", "/v1/acl/token", {"Policies": [{"Name": "read"}]}, ROOT_TOKEN)
        assert await app.call("DELETE", f"/v1/acl/token/{token['AccessorID']}", None, ROOT_TOKEN)

    yield step


def write_intention(app: Application) -> Iterator[Step]:
    async def step(number: int) -> None:
        assert await app.call("PUT", path, {"Action": "allow", "Description": str(number)})

    path = f"/v1/connect/intentions/exact?source=web&destination={app.name}"
    app.cluster.fleet.run(step(-1))
    yield step
    app.manage("DELETE", path)


def write_config_entry(app: Application) -> Iterator[Step]:
    async def step(number: int) -> None:
        entry = {"Kind": "service-defaults", "Name": app.name, "Protocol": "http", "Meta": {"n": str(number)}}
        assert await app.call("PUT", "/v1/config", entry)

    app.cluster.fleet.run(step(-1))
    yield step
    app.manage("DELETE", f"/v1/config/service-defaults/{app.name}")


def look_up(app: Application, *, path: str, nodes: int = 2, found: int = 2) -> Iterator[Step]:
    """Read `path`, in which `{}` stands for a service that has not been read before."""

    async def step(number: int) -> None:
        assert len(await app.call("GET", path.format(f"{app.name}-{number}"))) == found

    with app.with_catalog(nodes):
        yield step


def read_node(app: Application) -> Iterator[Step]:
    async def step(number: int) -> None:
        node = await app.call("GET", f"/v1/catalog/node/ext-{app.name}-0?filter={quote(f'Port != {81 + number}')}")
        assert len(node["Services"]) == 31

    with app.with_catalog(1, 31):
        yield step


def execute_query(app: Application) -> Iterator[Step]:
    async def step(number: int) -> None:
        assert len((await app.call("GET", f"/v1/query/q-{app.name}-{number}/execute"))["Nodes"]) == 2

    query = {
        "Name": "q-",
        "Template": {"Type": "name_prefix_match"},
        "Service": {"Service": "${name.suffix}", "OnlyPassing": True},
    }
    created = app.manage("POST", "/v1/query", query)
    with app.with_catalog(2):
        yield step
    app.manage("DELETE", f"/v1/query/{created['ID']}")


def resolve(app: Application, *, name: str, kind: str, found: int) -> Iterator[Step]:
    async def step(number: int) -> None:
        response = await app.machine.resolve(name.format(service=f"{app.name}-{number}", host=number + 1), kind)
        assert response is not None
        assert (response.header.rcode, len(response.rr)) == (RCODE.NOERROR if found else RCODE.NXDOMAIN, found)

    with app.with_catalog(len(REPETITIONS) if kind == "PTR" else 2):
        yield step


def _count(scenario: Callable[[Application], Iterator[Step]], cluster: CountedCluster, *, applications: int = 1) -> None:
    """Count one application at a client agent, or several that send their requests to the leader at the same moment."""

    async def run_all(number: int) -> None:
        await asyncio.gather(*(step(number) for step in steps))

    machine = cluster.client if applications == 1 else cluster.leader
    with contextlib.ExitStack() as stack:
        prepare = contextlib.contextmanager(scenario)
        steps = [
            stack.enter_context(prepare(Application(cluster, machine, f"job{cluster.fleet.tick():04}")))
            for _ in range(applications)
        ]
        for number in REPETITIONS:
            with cluster.counting(aftermath_seconds=_AFTERMATH_SECONDS):
                cluster.fleet.run(run_all(number))


_SCENARIOS: Final[dict[str, Callable[[Application], Iterator[Step]]]] = {
    "consistent_key_read": partial(read_key, query="?consistent"),
    "key_write_with_flags": partial(write_key, query="?flags=7"),
    "key_write_of_32_kib": partial(write_key, size=32768),
    "key_read_and_cas": check_and_set,
    "key_write_and_list_of_20": write_and_list,
    "key_write_with_watcher": write_watched_key,
    "transaction_of_64_reads": partial(run_transaction, size=64, fields={"Verb": "get"}),
    "lock_and_unlock": lock_and_unlock,
    "session_renewal": renew_session,
    "session_create_and_destroy": create_and_destroy_session,
    "catalog_registration": register_in_catalog,
    "unchanged_ttl_update": update_ttl,
    "agent_services": list_agent_services,
    "event": fire_event,
    "token_create_and_delete": create_and_delete_token,
    "intention": write_intention,
    "config_entry": write_config_entry,
    "health_with_tag_and_near": partial(look_up, path="/v1/health/service/{}?tag=http&near=_agent"),
    "health_of_10_with_filter": partial(look_up, path="/v1/health/service/{}?filter=Node.Meta.zone==z1", nodes=10, found=5),
    "catalog_service": partial(look_up, path="/v1/catalog/service/{}"),
    "catalog_node_with_31_services": read_node,
    "prepared_query": execute_query,
    "dns_address": partial(resolve, name="{service}.service.consul", kind="A", found=2),
    "dns_unknown_name": partial(resolve, name="no-{service}.service.consul", kind="A", found=0),
    "dns_reverse": partial(resolve, name="{host}.0.200.127.in-addr.arpa", kind="PTR", found=1),
}
_CONCURRENT_SCENARIOS: Final[dict[str, Callable[[Application], Iterator[Step]]]] = {
    "16_key_reads": read_key,
    "16_key_writes": write_key,
    "16_transactions_of_8_writes": partial(run_transaction, size=8, fields={"Verb": "set", "Value": _VALUE}),
    "16_sessions": create_and_destroy_session,
    "16_catalog_registrations": register_in_catalog,
    "16_intentions": write_intention,
    "16_config_entries": write_config_entry,
}
OPERATIONS: Final[dict[str, Callable[[CountedCluster], None]]] = {
    **{name: partial(_count, scenario) for name, scenario in _SCENARIOS.items()},
    **{name: partial(_count, scenario, applications=_AT_ONCE) for name, scenario in _CONCURRENT_SCENARIOS.items()},
}
