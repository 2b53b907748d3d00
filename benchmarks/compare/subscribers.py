"""Simulated client agents that subscribe to a service. They use the agent's own code for connections, retries and decoding.

They store no instances, make no lookups and do not gossip, so one process can run thousands. That is enough to measure the cost
of a change. `simulated_agents.py` has agents that also react to failures as real ones do.
"""

import asyncio
import gc
import random
from contextlib import suppress
from functools import partial
from pathlib import Path

from tests.framework.agents import SERVER_PORT, Agent
from tests.framework.certificates import Ca

from discovery.base.errors import DiscoveryError
from discovery.model.acl import PermissionsRequest
from discovery.model.rpc import methods
from discovery.model.rpc.requests import KeyRequest, NodeSpecificRequest, RegisterRequest, ServiceSpecificRequest
from discovery.reads.subscriptions import SPREAD_SECONDS
from discovery.reads.timeouts import TIMEOUT_SECONDS
from discovery.syntax.duration import Nanoseconds
from discovery.tasks import Pacing, follow
from discovery.transport.dialer import Dialer
from discovery.transport.rpc.client import RpcPool
from discovery.transport.rpc.lookup_forwarder import LookupForwarder
from discovery.transport.rpc.server_selection import ServerList
from discovery.transport.tls import Tls, TlsOptions

from .simulated_agents import ignore_error
from .simulated_gossip import NAME_PREFIX, get_address

STARTING_AGENTS = 32
"""With many more, the lookups of the agents would connect to all servers, and the start would take longer."""
SYNC_PACING = Pacing(first_retry_seconds=1, max_retry_seconds=30)
MANAGEMENT_TOKEN = "5a1d2f6e-7b3c-4d58-9e21-0c4b8f7a6d13"
READER_TOKEN = "0e7c41b9-52d6-4a38-8f10-6b9d3c2e7a45"
READER_RULES = 'service "web" { policy = "read" } node_prefix "" { policy = "read" } key_prefix "config/" { policy = "read" }'


class Security:
    """TLS with client certificates on the server port, and ACLs with default deny. `settings` is HCL for all real agents."""

    def __init__(self, directory: Path) -> None:
        ca = Ca(directory)
        certificate, key = ca.issue("agent", "server.dc1.consul")
        self.tls: Tls = Tls(TlsOptions(ca_file=ca.file, cert_file=certificate, key_file=key, verify_server_hostname=True))
        self.settings = (
            f'ca_file = "{ca.file}" cert_file = "{certificate}" key_file = "{key}" '
            "verify_incoming_rpc = true verify_outgoing = true verify_server_hostname = true "
            'acl { enabled = true default_policy = "deny" '
            f'tokens {{ master = "{MANAGEMENT_TOKEN}" default = "{MANAGEMENT_TOKEN}" }} }}'
        )

    def create_reader(self, server: Agent) -> None:
        server.http("PUT", "/v1/acl/policy", {"Name": "reader", "Rules": READER_RULES})
        server.http("PUT", "/v1/acl/token", {"SecretID": READER_TOKEN, "Policies": [{"Name": "reader"}]})


class Subscribers:
    """Agents that register and subscribe to `web`. Each also watches a key, and with `security` the permissions of its token."""

    def __init__(self, servers: list[Agent], security: Security | None) -> None:
        self._addresses = [f"{server.address}:{SERVER_PORT}" for server in servers]
        self._tls = security.tls if security else None
        self._token = READER_TOKEN if security else ""
        self._tasks: list[asyncio.Task[None]] = []
        self._latest = 0, ""
        self.indexes: list[int] = []
        """Index of each agent. 0: it has no subscription."""
        self.unregistered = 0

    async def grow(self, count: int) -> None:
        """Start agents. Once an agent has the instances, later ones resume without a snapshot."""
        # A full collection would pause all agents of this process for seconds.
        gc.disable()
        for number in range(len(self.indexes), count):
            while self.indexes.count(0) >= STARTING_AGENTS:  # noqa: ASYNC110 - polling keeps the agents free of signals
                await asyncio.sleep(0.02)
            # Thousands of handshakes in one iteration would make this process miss the deadlines of its agents.
            await asyncio.sleep(0)
            self.indexes.append(0)
            self.unregistered += 1
            self._tasks.append(asyncio.create_task(self._run_agent(number, *self._latest)))

    async def close(self) -> None:
        for task in self._tasks:
            task.cancel()
        await asyncio.wait(self._tasks)
        gc.enable()

    async def _run_agent(self, number: int, index: int, cursor: str) -> None:
        rng = random.Random(number)
        pool = RpcPool(Dialer(self._tls, bind_address=get_address(number), back_off=rng))
        servers = ServerList(rng)
        servers.update(self._addresses)
        forwarder = LookupForwarder(pool, servers, rng, datacenter="dc1", hold_time=7)
        try:
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(follow(partial(self._register, forwarder, number), SYNC_PACING, ignore_error))
                tasks.create_task(self._subscribe(forwarder, number, index, cursor))
                tasks.create_task(self._watch_key(forwarder, number))
                if self._token:
                    tasks.create_task(self._watch_permissions(forwarder))
        finally:
            await pool.close()

    async def _register(self, forwarder: LookupForwarder, number: int, _index: int) -> None:
        node, token = f"{NAME_PREFIX}{number}", MANAGEMENT_TOKEN if self._token else ""
        read = NodeSpecificRequest(node=node, token=token, allow_stale=True)
        await forwarder.call(methods.CATALOG_NODE_SERVICE_LIST, read)
        await forwarder.call(methods.HEALTH_NODE_CHECKS, read)
        await forwarder.call(methods.CATALOG_REGISTER, RegisterRequest(node=node, address=get_address(number), token=token))
        self.unregistered -= 1

    async def _subscribe(self, forwarder: LookupForwarder, number: int, index: int, cursor: str) -> None:
        failures = 0
        while True:
            request = ServiceSpecificRequest(service_name="web", token=self._token, min_query_index=index)
            with suppress(DiscoveryError):
                async for update in forwarder.subscribe(request, cursor):
                    self._latest = index, cursor = update.index, update.cursor
                    self.indexes[number] = index
                    del update
            failures = 0 if self.indexes[number] else min(failures + 1, 3)
            self.indexes[number] = 0
            await asyncio.sleep(random.uniform(0, SPREAD_SECONDS * 2**failures))

    async def _watch_key(self, forwarder: LookupForwarder, number: int) -> None:
        async def read(index: int) -> int:
            request = KeyRequest(key=f"config/{number % 500}", token=self._token, allow_stale=True, min_query_index=index)
            return (await forwarder.call(methods.KVS_GET, request)).index

        await follow(read, Pacing(), ignore_error)

    async def _watch_permissions(self, forwarder: LookupForwarder) -> None:
        async def read(index: int) -> int:
            request = PermissionsRequest(token=self._token, min_query_index=index, max_query_time=Nanoseconds(300 * 10**9))
            return (await forwarder.call(methods.ACL_PERMISSIONS, request)).index

        # The first use of a token is a lookup, which also goes to the next servers if the first one is slow.
        index = 0
        with suppress(DiscoveryError, TimeoutError):
            async with asyncio.timeout(TIMEOUT_SECONDS):
                index = (await forwarder.look_up(methods.ACL_PERMISSIONS, PermissionsRequest(token=self._token))).index
        await follow(read, Pacing(), ignore_error, index=index)
