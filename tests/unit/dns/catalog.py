"""In-memory catalog for the DNS tests, with the fixture of the reference responses."""

import asyncio
from collections.abc import AsyncIterable, Callable, Sequence
from typing import Any

import msgspec

from discovery.base.errors import DiscoveryError, NoPathToDatacenter, NotFound
from discovery.model.mesh.virtual_ips import IndexedVirtualIps
from discovery.model.records import (
    CheckServiceNode,
    Connect,
    HealthCheck,
    Node,
    NodeService,
    PreparedQuery,
    QueryDNS,
    QueryTemplate,
    ServiceAddress,
    ServiceNode,
    Weights,
)
from discovery.model.rpc import methods
from discovery.model.rpc.delegate import ArchiveSink, LeaderContact, WatchedReply
from discovery.model.rpc.requests import (
    IndexedCheckServiceNodes,
    IndexedNodes,
    IndexedNodeServices,
    IndexedPreparedQueries,
    IndexedServiceNodes,
    NodeServices,
    PreparedQueryExecuteRequest,
    PreparedQueryExecuteResponse,
    ServiceSpecificRequest,
)


class FakeWatch:
    """Watch without callbacks. The DNS server only reads `fired`."""

    def __init__(self) -> None:
        self.fired = False

    def on_fire(self, callback: Callable[[], object]) -> None:
        raise NotImplementedError

    def cancel(self) -> None:
        raise NotImplementedError


class StoredQuery(msgspec.Struct):
    """Prepared query."""

    id: str
    service: str
    tag: str = ""
    ttl: str = ""
    template: QueryTemplate = QueryTemplate()


class FakeCatalog:
    """Delegate that responds for each datacenter in `datacenters`, or raises `failure`. `last_contact` is in nanoseconds.

    Blocking queries wait for any change. `blocked_queries` counts the waiting ones, and `never_responds` disables their timeout.
    """

    def __init__(self) -> None:
        self.nodes: list[Node] = []
        self.instances: list[CheckServiceNode] = []
        self.queries: dict[str, StoredQuery] = {}
        self.datacenters = {"dc1"}
        self.calls: list[tuple[str, Any]] = []
        self.failure: DiscoveryError | None = None
        self.is_leader = True
        self.returns_watches = True
        self.last_contact = 0
        self.watches: list[FakeWatch] = []
        self.gate: asyncio.Event | None = None
        self.index = 1
        self.blocked_queries = 0
        self.never_responds = False
        self._change = asyncio.Event()

    # --- Changes -----------------------------------------------------------------------------------------------------

    def add_node(
        self, name: str, address: str, *, meta: dict[str, str] | None = None, tagged: dict[str, str] | None = None
    ) -> Node:
        node = Node(node=name, address=address, datacenter="dc1", tagged_addresses=tagged, meta=meta)
        self.nodes.append(node)
        self.notify_change()
        return node

    def add_service(
        self,
        node: Node,
        name: str,
        port: int = 0,
        *,
        address: str = "",
        tags: Sequence[str] = (),
        status: str = "passing",
        weights: Weights | None = None,
        native: bool = False,
        tagged: dict[str, ServiceAddress] | None = None,
    ) -> None:
        service = NodeService(
            id=f"{name}-{len(self.instances)}",
            service=name,
            tags=list(tags),
            port=port,
            address=address,
            weights=weights,
            tagged_addresses=tagged,
            connect=Connect(native=native),
        )
        check = HealthCheck(node=node.node, check_id="c", status=status, service_id=service.id, service_name=name)
        self.instances.append(CheckServiceNode(node, service, [check]))
        self.notify_change()

    def remove(self, service: str) -> None:
        self.instances = [each for each in self.instances if each.service.service != service]
        self.notify_change()

    def notify_change(self) -> None:
        self.index += 1
        self._change.set()
        self._change = asyncio.Event()
        for watch in self.watches:
            watch.fired = True
        self.watches.clear()

    # --- Delegate ----------------------------------------------------------------------------------------------------

    def read_now(self, method: str, request: Any, *, watched: bool) -> None:
        """Return None: all replies take time."""

    def holds_lease(self) -> bool:
        return self.is_leader

    def leader_contact(self) -> LeaderContact | None:
        return None

    async def confirm_consistency(self) -> bool:
        return False

    async def call(self, method: str, request: Any) -> Any:
        return (await self.call_watched(method, request)).reply

    async def call_watched(self, method: str, request: Any) -> WatchedReply[Any]:
        self.calls.append((method, request))
        if self.gate is not None:
            await self.gate.wait()
        if request.min_query_index >= self.index:
            await self._block(request.max_query_time / 1e9)
        if self.failure is not None:
            raise self.failure
        if request.datacenter not in self.datacenters:
            raise NoPathToDatacenter
        reply = getattr(self, "_" + method.replace(".", "_").lower())(request)
        last_contact = self.last_contact if request.allow_stale else 0
        reply = msgspec.structs.replace(reply, index=self.index, last_contact=last_contact)
        watch = FakeWatch() if self.returns_watches and method != methods.PREPARED_QUERY_EXECUTE else None
        if watch is not None:
            self.watches.append(watch)
        return WatchedReply(reply, watch)

    def _internal_virtualip(self, _request: object) -> IndexedVirtualIps:
        return IndexedVirtualIps()

    async def _block(self, seconds: float) -> None:
        self.blocked_queries += 1
        try:
            async with asyncio.timeout(None if self.never_responds else seconds):
                await self._change.wait()
        except TimeoutError:
            pass
        finally:
            self.blocked_queries -= 1

    async def save_snapshot(
        self, sink: ArchiveSink, *, datacenter: str, token: str, stale: bool, via_socket_file: bool = False
    ) -> None:
        raise NotImplementedError

    async def restore_snapshot(
        self, archive: AsyncIterable[bytes], *, datacenter: str, token: str, via_socket_file: bool = False
    ) -> None:
        raise NotImplementedError

    def _catalog_nodeservices(self, request: Any) -> IndexedNodeServices:
        for node in self.nodes:
            if node.node.lower() == request.node.lower():
                return IndexedNodeServices(node_services=NodeServices(node=node))
        return IndexedNodeServices()

    def _catalog_listnodes(self, request: Any) -> IndexedNodes:
        return IndexedNodes(nodes=self.nodes)

    def _preparedquery_list(self, request: Any) -> IndexedPreparedQueries:
        return IndexedPreparedQueries(
            queries=[PreparedQuery(name=name, template=query.template) for name, query in self.queries.items()]
        )

    def _catalog_servicenodes(self, request: ServiceSpecificRequest) -> IndexedServiceNodes:
        found = [
            ServiceNode(node=each.node.node, service_id=each.service.id, service_name=each.service.service)
            for each in self.instances
            if each.service.address == request.service_address
        ]
        return IndexedServiceNodes(service_nodes=found)

    def _health_servicenodes(self, request: ServiceSpecificRequest) -> IndexedCheckServiceNodes:
        if request.ingress:
            return IndexedCheckServiceNodes()
        tags = (request.service_tags or []) if request.tag_filter else []
        return IndexedCheckServiceNodes(nodes=self._find_instances(request.service_name, tags, connect=request.connect))

    def _preparedquery_execute(self, request: PreparedQueryExecuteRequest) -> PreparedQueryExecuteResponse:
        name = request.query_id_or_name
        found = self.queries.get(name) or next((query for query in self.queries.values() if query.id == name), None)
        if found is None:
            raise NotFound("Query not found")
        nodes = self._find_instances(found.service, [found.tag] if found.tag else [], connect=False)
        return PreparedQueryExecuteResponse(service=found.service, nodes=nodes, dns=QueryDNS(ttl=found.ttl), datacenter="dc1")

    def _find_instances(self, name: str, tags: Sequence[str], *, connect: bool) -> list[CheckServiceNode]:
        return [
            each
            for each in self.instances
            if each.service.service.lower() == name.lower()
            and (each.service.connect.native or not connect)
            and all(tag.lower() in [own.lower() for own in each.service.tags] for tag in tags)
        ]


NODE1_META = {"env": "prod", "rfc1035-loc": "verbatim text", "role": "a=b`c", "consul-network-segment": ""}
QUERY_ID = "8f246b77-f3e1-ff88-5b48-8ec93abf3e05"


def reference_catalog() -> FakeCatalog:
    """Return the fixture of the reference responses, the services for the size tests, and some special cases."""
    catalog = FakeCatalog()
    lan = {"lan": "127.0.0.61", "lan_ipv4": "127.0.0.61", "wan": "127.0.0.61", "wan_ipv4": "127.0.0.61"}
    node1 = catalog.add_node("node1", "127.0.0.61", meta=NODE1_META, tagged=lan)
    catalog.add_service(node1, "consul", 8300)
    catalog.add_service(node1, "web", 80, tags=["primary", "v1"])
    catalog.add_service(node1, "web", 81, tags=["v2"], address="10.1.2.3", weights=Weights(10, 2))
    catalog.add_service(node1, "web6", 443, address="2001:db8::1")
    catalog.add_service(node1, "ext", 8080, address="www.example.com")
    catalog.add_service(node1, "cnamesvc", 8081, address="web.service.consul")
    catalog.add_service(node1, "my_svc", 90)
    catalog.add_service(node1, "warnsvc", 91, status="warning")
    catalog.add_service(node1, "weightsvc", 91, status="warning", weights=Weights(5, 3))
    catalog.add_service(node1, "critsvc", 92, status="critical")
    catalog.add_service(node1, "UpCase", 93)
    catalog.add_service(node1, "mtag", 120, tags=["a.b", "MiXed"])
    for port in (130, 131, 130):
        catalog.add_service(node1, "dup", port)
    catalog.add_service(node1, "nat", 140, native=True)
    both = {"lan_ipv4": ServiceAddress("10.8.8.8", 110), "lan_ipv6": ServiceAddress("2001:db8::88", 110)}
    catalog.add_service(node1, "dual", 110, tagged=both)
    outside = {"lan_ipv6": "2001:db8::99", "wan": "198.51.100.9"}
    catalog.add_service(catalog.add_node("extnode", "172.20.1.9", meta={"external": "yes"}, tagged=outside), "extsvc", 5000)
    ipv6node = catalog.add_node("ipv6node", "2001:db8::7")
    catalog.add_service(ipv6node, "v6svc", 5003)
    catalog.add_service(ipv6node, "v4on6", 5004, address="10.4.4.4")
    catalog.add_service(catalog.add_node("fqdnnode", "host.example.net"), "fqdnsvc", 5001)
    catalog.add_service(catalog.add_node("web.dotted", "172.20.1.11"), "dotsvc", 1)
    catalog.queries["webq"] = StoredQuery(QUERY_ID, "web", "primary", "7s")
    catalog.queries["dot.query"] = StoredQuery("", "web")
    _add_large_services(catalog)
    _add_special_cases(catalog)
    return catalog


def _add_large_services(catalog: FakeCatalog) -> None:
    for number in range(12):
        catalog.add_service(catalog.add_node(f"b{number:02}", f"10.50.0.{number + 1}"), "big", 1000 + number)
    for number in range(60):
        catalog.add_service(catalog.add_node(f"huge{number:02}", f"10.60.0.{number + 1}"), "huge", 2000 + number)


def _add_special_cases(catalog: FakeCatalog) -> None:
    catalog.add_service(catalog.add_node("self", "10.9.9.9"), "selfsvc", 7, address="selfsvc.service.consul")
    catalog.add_service(catalog.add_node("l1", "l2.node.consul"), "loopsvc", 7)
    catalog.add_node("l2", "l1.node.consul")
    catalog.add_service(catalog.add_node("metan", "10.9.9.10", meta={f"key{n}": "v" * 100 for n in range(10)}), "metas", 7)
    for name, address in (("metan2", "10.9.9.11"), ("metan3", "10.9.9.12")):
        catalog.add_service(catalog.add_node(name, address, meta={f"key{n}": "v" * 30 for n in range(4)}), "metas2", 7)
    catalog.add_service(catalog.add_node("bad_name", "10.9.9.13"), "mixhost", 7)
    catalog.add_service(catalog.add_node("bad_name2", "10.9.9.14"), "mixhost", 8, address="a.example.com")
    catalog.add_service(catalog.add_node("allhost1", "10.9.9.15"), "allhost", 8, address="a.example.com")
    catalog.add_service(catalog.add_node("allhost2", "10.9.9.16"), "allhost", 9, address="b.example.com")
    catalog.add_service(catalog.add_node("n" * 70, "10.9.9.17"), "longnode", 9)
    tagged6 = {"lan_ipv6": ServiceAddress("2001:db8::5", 1)}
    catalog.add_service(catalog.add_node("t1", "10.9.8.1"), "only6", 7, tagged=tagged6)
    catalog.add_service(catalog.add_node("t2", "10.9.8.2", tagged={"lan_ipv6": "2001:db8::6"}), "nodetag", 7)
    catalog.add_service(catalog.add_node("t3", "10.9.8.3", tagged={"lan_ipv6": "2001:db8::7"}), "svc4", 7, address="10.1.1.1")
    catalog.add_service(catalog.add_node("t4", "10.9.8.4", tagged={"lan_ipv4": "10.9.8.5"}), "lan4", 7)
    tagged4 = {"lan_ipv4": ServiceAddress("10.2.2.2", 1)}
    catalog.add_service(catalog.add_node("t5", "10.9.8.6"), "hosttag", 7, address="h.example.com", tagged=tagged4)
