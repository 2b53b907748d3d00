"""Tests that cached responses equal fresh ones after every change of the state store."""

import asyncio
from collections.abc import AsyncIterable
from functools import partial
from typing import Any
from unittest import mock

import dns.message
import msgspec
from hypothesis import given
from hypothesis import strategies as st

from discovery.dns.options import DnsOptions
from discovery.dns.server import DnsServer
from discovery.model.commands import Command, Deregister, Register
from discovery.model.records import HealthCheck, NodeService
from discovery.model.rpc import methods
from discovery.model.rpc.delegate import ArchiveSink, LeaderContact, WatchedReply
from discovery.model.rpc.requests import DeregisterRequest, RegisterRequest
from discovery.server.context import ServerContext
from discovery.server.endpoints import catalog
from discovery.state.store import StateStore
from tests.framework.plugins.tiers import split_examples
from tests.framework.schema import SCHEMA
from tests.unit.dns.helpers import make_server

NODES = ["n1", "n2", "N3"]
SERVICES = ["web", "API"]
QUERIES = [
    (name, record_type)
    for name in ("web.service.consul", "api.service.consul", "blue.web.service.consul", "n1.node.consul", "n3.node.consul")
    for record_type in ("A", "SRV", "TXT")
]


class StoreDelegate:
    """Delegate that reads a state store."""

    def __init__(self, store: StateStore) -> None:
        self._store = store
        server = mock.Mock()
        server.add_read = server.add_catalog_read = partial(ServerContext.add_read, server)
        catalog.install(server)
        self._reads = {call.args[0]: call.args[1].read for call in server.dispatcher.add.call_args_list}

    def read_now(self, method: str, request: Any, *, watched: bool) -> None:
        """Return None: all replies take time."""

    def holds_lease(self) -> bool:
        return True

    def leader_contact(self) -> LeaderContact | None:
        return None

    async def confirm_consistency(self) -> bool:
        return False

    async def call(self, method: Any, request: Any) -> Any:
        return (await self.call_watched(method, request)).reply

    async def call_watched(self, method: Any, request: Any) -> WatchedReply:
        read = self._reads[method]
        is_list = method == methods.CATALOG_LIST_NODES
        result = (read.long.query if is_list and read.long else read.query)(self._store, request)
        value: Any = [node for chunk in result.value for node in chunk] if is_list else result.value
        reply = method.reply_type(index=result.index, **{read.field: value})
        return WatchedReply(reply, self._store.watches.watch(result.topics))

    async def save_snapshot(
        self, sink: ArchiveSink, *, datacenter: str, token: str, stale: bool, via_socket_file: bool = False
    ) -> None:
        raise NotImplementedError

    async def restore_snapshot(
        self, archive: AsyncIterable[bytes], *, datacenter: str, token: str, via_socket_file: bool = False
    ) -> None:
        raise NotImplementedError


@st.composite
def registrations(draw: st.DrawFn) -> Register:
    node = draw(st.sampled_from(NODES))
    request = RegisterRequest(
        node=node,
        address=draw(st.sampled_from(["10.0.0.1", "10.0.0.2", "2001:db8::1"])),
        node_meta=draw(st.none() | st.just({"k": "v"})),
    )
    if draw(st.booleans()):
        service = draw(st.sampled_from(SERVICES))
        tags = draw(st.sampled_from([[], ["blue"], ["BLUE", "x"]]))
        port, address = draw(st.integers(1, 3)), draw(st.sampled_from(["", "10.9.9.9"]))
        request = msgspec.structs.replace(
            request, service=NodeService(id=service, service=service, tags=tags, port=port, address=address)
        )
    if draw(st.booleans()):
        status = draw(st.sampled_from(["passing", "warning", "critical"]))
        service_id = request.service.id if request.service is not None and draw(st.booleans()) else ""
        check = HealthCheck(node=node, check_id=f"c-{service_id}", name="c", status=status, service_id=service_id)
        request = msgspec.structs.replace(request, checks=[check])
    return Register(request)


deregistrations = st.builds(
    lambda node, service, check: Deregister(DeregisterRequest(node=node, service_id=service, check_id=check)),
    st.sampled_from(NODES),
    st.sampled_from(["", *SERVICES]),
    st.sampled_from(["", "", "c-", "c-web"]),
)


async def get_response(server: DnsServer, name: str, record_type: str) -> tuple[int, list[str]]:
    packet = dns.message.make_query(name, record_type, use_edns=0, payload=4096).to_wire()
    response = server.find_cached_response(packet, "127.0.0.1", asyncio.get_running_loop().time(), tcp=False)
    if response is None:
        future: asyncio.Future[bytes] = asyncio.get_running_loop().create_future()
        server.handle_query(packet, "127.0.0.1", future.set_result, tcp=False)
        response = await future
    message = dns.message.from_wire(response, one_rr_per_rrset=True)
    records = sorted(str(record) for section in (message.answer, message.additional) for record in section)
    return int(message.rcode()), records


async def compare_after_each_change(changes: list[Command]) -> None:
    store = StateStore(SCHEMA)
    delegate = StoreDelegate(store)
    cached_server = make_server(delegate, DnsOptions())
    uncached_server = make_server(delegate, DnsOptions(max_cached_responses=0))
    for change in changes:
        store.apply([change])
        for name, record_type in QUERIES:
            assert await get_response(cached_server, name, record_type) == await get_response(
                uncached_server, name, record_type
            ), (change, name, record_type)
    assert uncached_server.hits == 0


@split_examples(short=20, long=60)
@given(st.lists(registrations() | deregistrations, min_size=1, max_size=8))
def test_cached_responses_match_store_after_every_change(changes: list[Command]) -> None:
    asyncio.run(compare_after_each_change(changes))


async def test_unrelated_change_does_not_invalidate_cached_response() -> None:
    store = StateStore(SCHEMA)
    server = make_server(StoreDelegate(store), DnsOptions())
    service = NodeService(id="web", service="web", port=80)
    store.apply([Register(RegisterRequest(node="n1", address="10.0.0.1", service=service))])
    first = await get_response(server, "web.service.consul", "A")
    other = NodeService(id="api", service="api", port=80)
    store.apply([Register(RegisterRequest(node="n2", address="10.0.0.2", service=other))])
    assert await get_response(server, "web.service.consul", "A") == first
    assert server.hits == 1
