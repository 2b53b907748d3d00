"""Clusters of real servers for tests. Sockets and disks are those of production. Only the gossip pool is simulated.

The servers use the steady clock, so that a busy machine causes no elections despite their short timeouts.
"""

import asyncio
import contextlib
import gc
import itertools
import logging
import random
from collections.abc import AsyncIterator, Iterator
from contextlib import ExitStack, asynccontextmanager, closing
from pathlib import Path
from typing import Any
from unittest import mock

import msgspec

from discovery.acl.settings import AccessOptions
from discovery.base.identifiers import ServerId
from discovery.config import options as config
from discovery.model.records import DirEntry, HealthCheck, NodeService
from discovery.model.rpc import methods
from discovery.model.rpc import requests as r
from discovery.model.rpc.methods import Method
from discovery.model.server_members import ALIVE, CAPABILITIES_TAG, FAILED, LEFT
from discovery.raft.core import Options
from discovery.replication.raft_node import open_storage
from discovery.replication.snapshots import SnapshotPolicy
from discovery.server.server import Gossip, Server, ServerOptions
from discovery.tasks.response_memory import Share
from discovery.telemetry import Metrics
from discovery.transport.tls import Tls
from tests.framework.agents import PROCESS_NETWORK
from tests.framework.schema import SCHEMA
from tests.framework.steady_clock import use_steady_clock
from tests.framework.waiting import wait_until

NETWORK = f"{PROCESS_NETWORK}.255"
"""Start of the servers' addresses. `fresh_address` never returns one of these."""
PORT = 8300
RAFT = Options(heartbeat_timeout=0.3, election_timeout=0.3, lease_timeout=0.15)
NO_SNAPSHOTS = SnapshotPolicy(threshold=1 << 60, interval=3600.0)
TIMEOUT = 20.0

_hosts = itertools.count(1)
SEVERAL_LEASES = 1.5
"""Seconds. Long enough to notice a lost connection and to reconcile members again."""


def unused_host() -> str:
    """Return a loopback address that no other server of this test uses."""
    return f"{NETWORK}.{next(_hosts) % 200 + 1}"


class FakeMember(msgspec.Struct, kw_only=True):
    name: str
    address: str
    tags: dict[str, str]
    port: int = 8301
    status: int = ALIVE


class FakePool:
    """Gossip pool with the same members for all servers. It reports changes to the running servers."""

    def __init__(self) -> None:
        self.members: dict[str, FakeMember] = {}
        self.listeners: list[Server] = []
        self.fired: list[tuple[str, bytes]] = []

    def gossip(self) -> Gossip:
        return Gossip(
            members=lambda: list(self.members.values()),
            servers=lambda: [each for each in self.members.values() if each.tags.get("role") == "consul"],
            find_members=lambda name: [each for each in self.members.values() if each.name.lower() == name.lower()],
            fire=lambda name, payload: self.fired.append((name, payload)),
        )

    def put(self, member: FakeMember) -> None:
        self.members[member.name] = member
        for server in self.listeners:
            server.member_changed(member)

    def set_status(self, name: str, status: int) -> None:
        self.put(msgspec.structs.replace(self.members[name], status=status))

    def reap(self, name: str) -> None:
        member = self.members.pop(name)
        for server in self.listeners:
            server.member_reaped(member)


def client_member(name: str, *, node_id: str = "", address: str = f"{NETWORK}.250", **tags: str) -> FakeMember:
    return FakeMember(name=name, address=address, tags={"role": "node", "dc": "dc1", "id": node_id, "vsn": "2", **tags})


def _ignore(*_arguments: object) -> None:
    return


def node_id(number: int) -> str:
    return f"00000000-0000-0000-0000-{number:012d}"


class Node:
    """Server that can be stopped and started again, also at a new address. `server` is the instance of the last start."""

    def __init__(self, cluster: Cluster, name: str, number: int, directory: Path) -> None:
        self.cluster = cluster
        self.name = name
        self.id = ServerId(node_id(number))
        self.directory = directory
        self.host = unused_host()
        self.expect = 0
        self.tags: dict[str, str] = {}
        self.metrics = Metrics(node=name, of_features=SCHEMA.metrics)
        self.failures: list[BaseException] = []
        self.running = False
        self.server: Server

    @property
    def address(self) -> str:
        return f"{self.host}:{PORT}"

    async def start(self) -> Node:
        options = ServerOptions(
            node_id=self.id,
            node_name=self.name,
            datacenter=self.cluster.datacenter,
            directory=self.directory,
            bind_address=self.host,
            advertise_address=self.host,
            port=PORT,
            bootstrap_expect=self.expect,
            raft=RAFT,
            **{"access": AccessOptions(), **self.cluster.options},
        )
        log = logging.getLogger(f"test.{self.name}")
        self.server = Server(
            SCHEMA,
            options,
            open_storage(SCHEMA, options.directory, options.node_id, log),
            agent_options=self.cluster.agent_options,
            gossip=self.cluster.pool.gossip(),
            metrics=self.metrics,
            tls=self.cluster.tls,
            rng=random.Random(f"{self.cluster.seed}/{self.name}"),
            log=log,
            restart_without_log=None,
            failed=self.failures.append,
        )
        await self.server.start()
        self.running = True
        self.cluster.pool.listeners.append(self.server)
        self.cluster.pool.put(self.member())
        return self

    def member(self) -> FakeMember:
        expect = {"expect": str(self.expect)} if self.expect else {}
        tags = {
            "role": "consul",
            "dc": self.cluster.datacenter,
            "id": self.id,
            "port": str(PORT),
            "vsn": "2",
            "raft_vsn": "3",
            "build": "1.8.7:x",
            "ca": "1",
            CAPABILITIES_TAG: SCHEMA.encode_capabilities(),
        }
        acls = {"acls": "1"} if "access" in self.cluster.options else {}
        return FakeMember(name=self.name, address=self.host, tags=tags | expect | acls | self.tags)

    async def stop(self, status: int = FAILED) -> None:
        """Stop the server. `status` is its gossip status afterwards. With `ALIVE`, gossip has not noticed the stop."""
        if not self.running:
            return
        self.running = False
        if self.server in self.cluster.pool.listeners:
            self.cluster.pool.listeners.remove(self.server)
        await self.server.stop()
        if status != ALIVE:
            self.cluster.pool.set_status(self.name, status)

    async def restart(self, host: str | None = None) -> Node:
        await self.stop(ALIVE)
        self.host = host or self.host
        return await self.start()

    @contextlib.contextmanager
    def isolated(self) -> Iterator[None]:
        """Drop all Raft messages to and from this server."""
        replica = self.server.replica
        with mock.patch.object(replica, "_send", _ignore), mock.patch.object(replica, "receive", _ignore):
            yield

    # --- Requests of clients ---

    async def call[Request: msgspec.Struct, Reply](self, method: Method[Request, Reply], request: Request) -> Reply:
        async with asyncio.timeout(TIMEOUT):
            return await asyncio.create_task(self.server.call(method, request))

    async def put(self, key: str, value: bytes = b"v") -> Any:
        return await self.call(methods.KVS_APPLY, r.KVSRequest(op="set", dir_ent=DirEntry(key=key, value=value)))

    async def get(self, key: str, **options: Any) -> bytes | None:
        reply = await self.call(methods.KVS_GET, r.KeyRequest(key=key, **options))
        return reply.entries[0].value if reply.entries else None

    async def register(self, node: str, service: str = "", **fields: Any) -> Any:
        instance = NodeService(id=service, service=service, port=80) if service else None
        return await self.call(
            methods.CATALOG_REGISTER, r.RegisterRequest(node=node, address="10.0.0.1", service=instance, **fields)
        )

    async def register_as_agent(self, member: FakeMember, service: str = "", *, with_node: bool = True) -> Any:
        """Send the registration that the agent of a member would send."""
        request = r.RegisterRequest(
            node=member.name,
            id=member.tags["id"],
            address=member.address,
            tagged_addresses={"lan": member.address},
            node_meta={"consul-network-segment": ""},
            service=NodeService(id=service, service=service, port=80) if service else None,
            skip_node_update=not with_node,
        )
        return await self.call(methods.CATALOG_REGISTER, request)

    def serf_status(self, node: str) -> str | None:
        """Return the status of a member's `serfHealth` check in this server's catalog."""
        checks: list[HealthCheck] = self.server.store.catalog_reads.node_checks(node).value
        return next((check.status for check in checks if check.check_id == "serfHealth"), None)

    def voters(self) -> set[str]:
        """Return the ids of the voters."""
        return set(self.server.replica.configuration.voters())


class Cluster:
    """Servers that share a gossip pool. `options`, except `tls`, are passed to the `ServerOptions` of each.

    `connect_ca` has the initial settings of the CA. None: there is none.
    """

    def __init__(self, directory: Path, *, seed: int = 1, connect_ca: dict[str, Any] | None = None, **options: Any) -> None:
        self.directory = directory
        self.seed = seed
        self.datacenter: str = options.pop("datacenter", "dc1")
        self.tls: Tls | None = options.pop("tls", None)
        self.agent_options = config.Options(connect=config.Connect(enabled=connect_ca is not None, ca_config=connect_ca or {}))
        self.options: dict[str, Any] = {"snapshots": NO_SNAPSHOTS, "rpc_hold_time": 5.0, **options}
        self.pool = FakePool()
        self.nodes: list[Node] = []

    def add_node(self, name: str = "", *, expect: int = 0, **tags: str) -> Node:
        """Add a server, but do not start it."""
        number = len(self.nodes) + 1
        name = name or f"server{number}"
        node = Node(self, name, number, self.directory / f"{name}-{number}")
        node.expect, node.tags = expect, tags
        self.nodes.append(node)
        return node

    async def bootstrap(self, size: int) -> list[Node]:
        """Add and start `size` servers, and wait until they have a leader."""
        nodes = [self.add_node(expect=size) for _ in range(size)]
        await asyncio.gather(*(node.start() for node in nodes))
        await self.leader()
        return nodes

    def running(self) -> list[Node]:
        return [node for node in self.nodes if node.running]

    async def leader(self, *, other_than: Node | None = None) -> Node:
        """Wait for a leader that is ready for requests, and return it."""

        def ready_leaders() -> list[Node]:
            return [node for node in self.running() if node.server.replica.leader_ready and node is not other_than]

        await wait_until(ready_leaders, "a leader")
        return ready_leaders()[0]

    async def followers(self) -> list[Node]:
        leader = await self.leader()
        return [node for node in self.running() if node is not leader]

    async def wait_for_replication(self) -> None:
        """Wait until all running servers have applied all entries of the leader."""
        leader = (await self.leader()).server.replica
        replicas = [node.server.replica for node in self.running()]
        await wait_until(
            lambda: all(each.known_leader and each.applied_index >= leader.last_index for each in replicas),
            "every server to catch up",
        )

    async def wait_for_reconciliation(self) -> Node:
        """Wait until the leader has written the cluster id and its first catalog entries. Return the leader."""
        leader = await self.leader()
        store, replica = leader.server.store, leader.server.replica
        await wait_until(
            lambda: (
                replica.configuration.cluster_id
                and store.autopilot.get().value
                and len(store.catalog_reads.service_nodes("consul").value) == len(self.running())
            ),
            "the first reconciliation",
        )
        await self.wait_for_replication()
        return leader

    async def stop(self) -> None:
        async with contextlib.AsyncExitStack() as stack:
            for node in reversed(self.running()):
                stack.push_async_callback(node.stop, ALIVE)


@asynccontextmanager
async def start_cluster(directory: Path, size: int = 0, **options: Any) -> AsyncIterator[Cluster]:
    """Start a cluster of `size` servers with a leader. At the end, assert that no server has failed unexpectedly."""
    cluster = Cluster(directory, **options)
    # A collection that visits the objects of all tests would pause the servers for longer than the leader's lease.
    gc.freeze()
    is_uvloop = not isinstance(asyncio.get_running_loop(), asyncio.BaseEventLoop)
    with contextlib.nullcontext() if is_uvloop else use_steady_clock():
        try:
            if size:
                await cluster.bootstrap(size)
            yield cluster
        finally:
            await cluster.stop()
            gc.unfreeze()
    assert not [failure for node in cluster.nodes for failure in node.failures]


def reserve_all(client: str) -> ExitStack:
    """Reserve all memory of `client` until the result is closed."""
    stack = ExitStack()
    for _ in range(2):
        assert stack.enter_context(closing(Share(client))).try_acquire()
    return stack


async def keep_working(cluster: Cluster, seconds: float = SEVERAL_LEASES) -> Node:
    """Write for a while, and check that the leader and all voters remain. Return the leader."""
    leader = await cluster.leader()
    term, voters = leader.server.replica.term, {node.id for node in cluster.nodes if node.running}
    loop = asyncio.get_running_loop()
    end = loop.time() + seconds
    while loop.time() < end:
        assert await leader.put("key") is True
        assert leader.voters() == voters
        await asyncio.sleep(0.05)
    assert (leader.server.replica.is_leader, leader.server.replica.term) == (True, term)
    return leader


__all__ = ["ALIVE", "FAILED", "LEFT", "Cluster", "FakeMember", "Node", "client_member", "node_id", "start_cluster"]
