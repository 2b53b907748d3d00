"""The RPC method `Callers.Read`, which collects the inputs of `answer.py`.

Any server executes it, even without a leader. A server that keeps no records tries the other servers in turn.
"""

import asyncio
from contextlib import suppress
from typing import Final

from msgspec.structs import replace

from discovery.acl.identity import Identity
from discovery.base.errors import DiscoveryError, get_client_status
from discovery.base.identifiers import fold
from discovery.model.mesh.peers import EXPORTED_SERVICES
from discovery.model.records import CONSUL_SERVICE, SERF_CHECK_ID
from discovery.model.server_members import ALIVE, FAILED, ServerMember, is_current
from discovery.server.access.call import SELF_CHECKED
from discovery.server.context import ServerContext
from discovery.state.containers.tables import Steps
from discovery.state.store import StateStore
from discovery.tasks import runtime

from .answer import Cluster, compute, to_key
from .collector import Collector
from .record import decode
from .schema import CALLERS_READ, ReadReply, ReadRequest
from .store import StoreUnavailable

_MAX_ANSWERS: Final = 2
"""Maximum number of answers in progress. Each holds all records in memory, in their encoded form."""
_DATACENTER_SECONDS: Final = 3.0
"""Maximum time to wait for another datacenter. Without its reply, the answer names it as lacking."""
_SERVER_SECONDS: Final = 10.0
"""Maximum time to wait for another server, whose process may be suspended."""


class Reader:
    """Handler of `Callers.Read` on one server."""

    def __init__(self, server: ServerContext, collector: Collector) -> None:
        self._server = server
        self._collector = collector
        self._turns = asyncio.Semaphore(_MAX_ANSWERS)

    async def read(self, request: ReadRequest) -> ReadReply:
        """Return the reply of the first server that keeps records. Raises `DiscoveryError` for an invalid token."""
        server = self._server
        identity = await server.identities.resolve(request.token)
        unreachable = []
        if self._collector.store is not None:
            # With an outdated catalog, registered services would look missing.
            if server.dispatcher.may_read("stale"):
                with suppress(StoreUnavailable):
                    return await self._answer(request, identity)
            unreachable.append(server.agent_options.node_name)
        for other in [] if request.forwarded else self._find_others():
            reply = await self._forward(other, request)
            if reply.answer is not None:
                return reply
            unreachable += reply.unreachable
        return ReadReply(unreachable=unreachable)

    async def _answer(self, request: ReadRequest, identity: Identity) -> ReadReply:
        own = self._server.dispatcher.datacenter
        known = [] if request.origin or request.node else self._server.datacenters.list_by_distance()
        names = [name for name in known if name != own]
        replies = await asyncio.gather(*(self._ask_datacenter(name, request) for name in names))
        others = dict(zip(names, replies, strict=True))

        def answer(store: StateStore, records: list[bytes]) -> Steps[ReadReply]:
            cluster = yield from self._describe_cluster(store)
            return (yield from compute(request, identity, cluster, map(decode, records), others))

        async with self._turns:
            return await self._server.reader.read_in_steps(answer, await self._collector.load())

    async def _ask_datacenter(self, name: str, request: ReadRequest) -> ReadReply:
        dispatcher = self._server.dispatcher
        request = replace(request, datacenter=name, origin=dispatcher.datacenter, forwarded=False)
        with suppress(DiscoveryError, TimeoutError):
            async with asyncio.timeout(_DATACENTER_SECONDS):
                return await dispatcher.call_datacenter(name, CALLERS_READ, request)
        return ReadReply()

    def _describe_cluster(self, store: StateStore) -> Steps[Cluster]:
        """Describe the cluster. The functions in the result read the store, so use it only within the same read."""
        server = self._server
        catalog = store.catalog
        instances = catalog.services
        agents: dict[str, str] = {}
        addresses: dict[str, str] = {}
        for node in list(catalog.nodes.rows.values()):
            yield
            if has_agent := catalog.find_check(node.node, SERF_CHECK_ID) is not None:
                agents[to_key(node.node)] = node.node
            if node.address and (has_agent or node.address not in addresses):
                addresses[node.address] = node.node
        services = {to_key(name): name for name in instances.by_connect_name}
        applications: set[str] = set()
        for name in list(instances.by_name):
            yield
            if instance := instances.any_instance(name):
                services[to_key(name)] = instance.service
            if name != CONSUL_SERVICE and any(not instances.rows[key].kind for key in instances.by_name[name]):
                applications.add(to_key(name))
        exports = (store.config_entries.find(EXPORTED_SERVICES, "default") or {}).get("Services") or ()

        def describe_token(accessor: str) -> str:
            token = store.acl.tokens.rows.get(fold(accessor))
            return "" if token is None else token.description

        # Names can differ only in case, and the member that runs must win.
        members = sorted(server.members.list_all(), key=lambda each: each.status == ALIVE)
        return Cluster(
            datacenter=server.dispatcher.datacenter,
            now=runtime.time_ns() // 10**9,
            members={to_key(each.name): each for each in (*self._collector.recent_runs, *members)},
            agents=agents,
            addresses=addresses,
            services=services,
            applications=applications,
            exported={to_key(each["Name"]) for each in exports if each.get("Consumers")},
            list_tags=lambda name: (instances.rows[key].tags for key in instances.by_name[fold(name)]),
            describe_token=describe_token,
        )

    def _find_others(self) -> list[ServerMember]:
        server = self._server
        peers = server.replica.configuration.ids()
        others = (each for each in server.members.list_servers() if each.id != server.options.node_id)
        return [each for each in others if each.status in (ALIVE, FAILED) and is_current(each, peers)]

    async def _forward(self, other: ServerMember, request: ReadRequest) -> ReadReply:
        try:
            if other.status == ALIVE:
                async with asyncio.timeout(_SERVER_SECONDS):
                    return await self._server.leader_link.call(other.rpc_address, CALLERS_READ, replace(request, forwarded=True))
        except (DiscoveryError, TimeoutError) as error:
            if get_client_status(error):
                raise
        return ReadReply(unreachable=[other.name])


def install(server: ServerContext, collector: Collector) -> None:
    server.add_endpoint(CALLERS_READ, Reader(server, collector).read, rule=SELF_CHECKED, any_server=True)
