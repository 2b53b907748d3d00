"""Fake primary datacenters and random histories for the tests of replication."""

import asyncio
import logging
import random
from collections.abc import Callable, Sequence
from types import SimpleNamespace
from typing import Any, cast

from hypothesis import settings
from hypothesis import strategies as st
from msgspec.structs import replace

from discovery.acl.settings import AccessOptions
from discovery.base.errors import DiscoveryError, InvalidRequest, NoLeader, NoPathToDatacenter, RequestFailed
from discovery.features.mesh.leader.entry_replication import EntryReplicator
from discovery.features.mesh.state import State as MeshState
from discovery.model import commands as c
from discovery.replication.store_reader import StoreReader
from discovery.state.config_entries import without_indexes
from discovery.state.store import StateStore
from tests.framework.schema import SCHEMA
from tests.framework.server_rig import Node
from tests.unit.state.store_helpers import config_entry, intention

LOG = logging.getLogger(__name__)
SERVICES = ["a", "b", "c", "d"]
PERMISSIONS = [{"Action": "allow", "HTTP": {"PathPrefix": "/"}}]
DECISIONS: list[dict[str, Any]] = [{"Action": "deny"}, {"Permissions": PERMISSIONS}]


def choose_seeds(number: int) -> st.SearchStrategy[random.Random]:
    """Return `number` fixed generators, except when exploring. Hypothesis would add constants of the imported modules."""
    return st.integers(0, number - 1 if settings().derandomize else 2**32).map(random.Random)


class Log:
    """Replica that gives each proposal a log entry of its own. It loses its leadership after `limit` more of them."""

    def __init__(self, store: StateStore) -> None:
        self.store = store
        self.reader = StoreReader(store, self)
        self.is_applying = False
        self.limit = -1
        self.term = 1
        self.has_space: Callable[[c.Command], bool] = lambda _command: True
        self.blocks: list[bytes] = []
        self.hooks = SimpleNamespace(require_capability=lambda _capability: None)

    async def finish_entry(self) -> None:
        return

    def propose(self, command: c.Command, _mark: object = None) -> asyncio.Future[Any]:
        return resolve(self.propose_group([command]).result()[0])

    def propose_group(self, commands: Sequence[c.Command], _mark: object = None) -> asyncio.Future[Any]:
        if self.limit == 0:
            raise NoLeader
        if not all(map(self.has_space, commands)):
            raise RequestFailed("no space")
        try:
            self.blocks.append(c.encode_block(commands))
        except ValueError as error:
            raise InvalidRequest(str(error)) from None
        self.limit -= 1
        return resolve(self.store.apply(SCHEMA.decode_block(self.blocks[-1])))


def resolve(value: object) -> asyncio.Future[Any]:
    future = asyncio.get_running_loop().create_future()
    future.set_result(value)
    return future


def create_store(commands: Sequence[c.Command]) -> StateStore:
    """Return the state after those of `commands` that the store accepts."""
    store = StateStore(SCHEMA)
    store.apply(commands)
    return store


def generate_mesh_history(rng: random.Random) -> list[c.Command]:
    """Return changes of entries that depend on each other. Many of them break the leader's rules."""
    usual = rng.choice(["http", "grpc"])

    def protocol() -> str:
        return rng.choice([usual] * 5 + ["http", "grpc", "tcp"])

    def service() -> str:
        return rng.choice([*SERVICES * 3, "B"])

    def target() -> dict[str, str]:
        return {"Service": service(), **rng.choice([{}, {}, {"ServiceSubset": "v1"}, {"ServiceSubset": "v2"}])}

    def change() -> c.Command:
        subsets: dict[str, Any] = {"Subsets": {name: {} for name in rng.sample(["v1", "v2"], rng.randrange(3))}}
        redirect = target() | rng.choice([{}, {"Datacenter": "dc2"}])
        source: dict[str, Any] = {"Name": service(), **rng.choice(DECISIONS)}
        jwt: dict[str, Any] = rng.choice([{}, {"JWT": {"Providers": [{"Name": "a"}]}}])
        listeners = [{"Protocol": protocol(), "Services": [{"Name": service()}]} for _ in range(rng.randint(1, 2))]
        choices: list[tuple[str, str, dict[str, Any]]] = [
            ("proxy-defaults", "global", {"Config": {"protocol": protocol()}}),
            *[("service-defaults", service(), {"Protocol": protocol()})] * 3,
            ("service-defaults", service(), {"Protocol": protocol(), "ExternalSNI": "external"}),
            ("service-resolver", service(), subsets),
            ("service-resolver", service(), {"Redirect": redirect}),
            *[("service-resolver", service(), {**subsets, "Failover": {rng.choice(["*", "v1", "v2"]): target()}})] * 2,
            ("service-splitter", service(), {"Splits": [{"Weight": 50, **target()}, {"Weight": 50, **target()}]}),
            ("service-router", service(), {"Routes": [{"Destination": target()}]}),
            ("service-intentions", service(), {"Sources": [source], **jwt}),
            ("jwt-provider", "a", {}),
            ("ingress-gateway", service(), {"Listeners": listeners}),
        ]
        if rng.random() < 0.2:
            fields = {"action": rng.choice(["allow", "deny"]), "source_ns": rng.choice(["default"] * 3 + ["other"])}
            return intention(rng.randint(1, 5), service(), service(), op=rng.choice(["create"] * 3 + ["delete"]), **fields)
        kind, name, entry = rng.choice(choices)
        return config_entry(kind, name, op=rng.choice(["upsert"] * 6 + ["delete"]), **entry)

    return [change() for _ in range(rng.randrange(120))]


def describe_mesh(store: StateStore) -> list[object]:
    found = store.feature(MeshState).read_configuration().value
    intentions = [replace(row, create_index=0, modify_index=0) for row in found.intentions]
    return [*map(without_indexes, found.entries), *sorted(intentions, key=repr)]


def create_mesh_copier(log: Log, *, allows_by_default: bool = True) -> Callable[[StateStore], None]:
    """Return a function that runs one round on the same leader, and raises its error."""
    primaries: list[StateStore] = []

    async def read(*_arguments: object) -> object:
        return primaries[-1].feature(MeshState).read_configuration().value

    def add_replication(_kind: str, read_remote: Any, store: Any, _warning: str) -> object:
        async def run_once() -> None:
            await store(await read_remote(0))

        return SimpleNamespace(run=run_once)

    def copy(primary: StateStore) -> None:
        primaries.append(primary)
        asyncio.run(replicator.run())

    access = AccessOptions(default_intention_policy="allow" if allows_by_default else "deny")
    server = SimpleNamespace(replica=log, reader=log.reader, log=LOG, options=SimpleNamespace(datacenter="dc2", access=access))
    link = SimpleNamespace(name="dc1", read=read, add_replication=add_replication)
    replicator = EntryReplicator(cast(Any, server), cast(Any, link))
    return copy


class Link:
    """Link to the primary datacenter. Calls fail with `error`, which is set at first."""

    def __init__(self, primary: Node, secondary: Node) -> None:
        self.primary, self.secondary = primary, secondary
        self.error: DiscoveryError | None = NoPathToDatacenter()

    async def call(self, _datacenter: str, method: Any, request: Any) -> Any:
        reply = None if self.error else await self.primary.call(method, replace(request, datacenter=""))
        if self.error:
            raise self.error
        return reply
