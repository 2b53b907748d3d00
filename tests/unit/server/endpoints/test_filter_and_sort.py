"""Filters, origins and unsupported fields in requests that arrive at the server port, in the form that Consul's agents send."""

import asyncio
import itertools
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any, Final

import msgpack
import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from discovery.base.errors import InvalidRequest
from discovery.features.mesh import schema
from discovery.model.records import Coordinate, HealthCheck, NodeService
from discovery.model.rpc import methods
from discovery.model.rpc import requests as r
from discovery.transport.connection_types import RPC
from discovery.wire import consul_forms, msgpack_rpc
from tests.framework.server_rig import Cluster, Node
from tests.framework.waiting import wait_until
from tests.unit.server.access.tokens import ROOT, Tokens, start_protected_cluster
from tests.unit.transport.rpc.helpers import RawConnection

ROWS: Final = 18
"""Enough for blocking queries to share their result."""
NODES: Final = [f"n{number:02d}" for number in range(ROWS)]
STATUSES: Final = ("passing", "warning", "critical")
WEB: Final = {"ServiceName": "web"}
COMMON: Final = {"Datacenter": "dc1", "Token": ROOT, "MustRevalidate": False, "AllowNotModifiedResponse": False, "PeerName": ""}


def pack(*values: object) -> bytes:
    return b"".join(msgpack.packb(value, use_bin_type=False) for value in values)


class Rig:
    """Servers with one instance of `web` on each node of `NODES`. Calls go to a follower."""

    def __init__(self, cluster: Cluster, tokens: Tokens, leader: Node, follower: Node) -> None:
        self.cluster, self.tokens, self.leader, self.follower = cluster, tokens, leader, follower

    async def register(self, number: int, port: int = 80) -> None:
        service = NodeService(id="w", service="web", port=port, tags=[f"t{number}"], meta={"version": f"v{number % 2}"})
        check = HealthCheck(check_id="c", service_id="w", status=STATUSES[number % 3])
        request = r.RegisterRequest(node=NODES[number], address="10.0.0.1", service=service, checks=[check], token=ROOT)
        await self.leader.call(methods.CATALOG_REGISTER, request)

    async def send(self, method: str, body: bytes) -> bytes | str:
        """Return the encoded reply, or the text of the error."""
        async with RawConnection.open(self.follower.address, bytes([RPC])) as connection:
            connection.write(msgpack_rpc.encode_request(1, method, body))
            header, reply = await connection.receive_reply()
            return header.error or bytes(reply)

    async def call(self, method: str, fields: dict[str, Any]) -> Any:
        reply = await self.send(method, pack(COMMON | fields))
        return reply if isinstance(reply, str) else msgpack.unpackb(reply)

    async def list_nodes(self, **fields: Any) -> list[str]:
        return [row["Node"]["Node"] for row in (await self.call("Health.ServiceNodes", WEB | fields))["Nodes"]]


@pytest.fixture
async def rig(tmp_path: Path) -> AsyncIterator[Rig]:
    async with start_protected_cluster(tmp_path, 3, coordinate_update_period=0.01) as (cluster, tokens):
        rig = Rig(cluster, tokens, await cluster.leader(), (await cluster.followers())[0])
        await asyncio.gather(*map(rig.register, range(ROWS)))
        await cluster.wait_for_replication()
        yield rig


FILTERS: Final[tuple[tuple[str, dict[str, Any], str, bytes, bytes], ...]] = (
    ("Catalog.ListNodes", {}, "Node == n01", b"n01", b"n02"),
    ("Catalog.ListServices", {}, "ServiceMeta.version == v1", b"t3", b"t2"),
    ("Catalog.ServiceNodes", WEB, "t1 in ServiceTags", b"n01", b"n02"),
    ("Catalog.NodeServices", {"Node": "n01"}, "ID != w", b"n01", b"web"),
    ("Catalog.NodeServiceList", {"Node": "n01"}, "ID != w", b"n01", b"web"),
    ("Health.ChecksInState", {"State": "any"}, "Status == warning", b"n01", b"n02"),
    ("Health.NodeChecks", {"Node": "n01"}, "CheckID != c", b"HealthChecks", b"n01"),
    ("Health.ServiceChecks", WEB, "Status == warning", b"n01", b"n02"),
    ("Health.ServiceNodes", WEB, "Service.Meta.version == v1", b"n01", b"n02"),
    ("Internal.NodeDump", {}, "t1 in Services.Tags", b"n01", b"n02"),
    ("Internal.ServiceDump", {}, "Node.Node == n01", b"n01", b"n02"),
    ("Intention.List", {}, "SourceName == first", b"first", b"second"),
    ("ConfigEntry.List", {"Kind": "service-defaults"}, "Name == first", b"first", b"second"),
)
"""Method, request, expression, and texts that the reply keeps and loses."""


async def test_each_list_applies_its_filter(rig: Rig) -> None:
    for name in ("first", "second"):
        intention = schema.Intention(source_name=name, destination_name="db", action="allow")
        await rig.leader.call(schema.INTENTION_APPLY, schema.IntentionRequest(op="create", intention=intention, token=ROOT))
        entry = r.ConfigEntryRequest(op="upsert", kind="service-defaults", name=name, entry={"Protocol": "tcp"}, token=ROOT)
        await rig.leader.call(schema.CONFIG_ENTRY_APPLY, entry)
    await rig.cluster.wait_for_replication()
    modes: tuple[dict[str, Any], ...] = ({}, {"AllowStale": True}, {"RequireConsistent": True}, {"MinQueryIndex": 1})
    for (method, fields, expression, kept, lost), mode in itertools.product(FILTERS, modes):
        plain, filtered = [await rig.send(method, pack(COMMON | fields | mode | {"Filter": each})) for each in ("", expression)]
        assert isinstance(plain, bytes), (method, plain)
        assert isinstance(filtered, bytes), (method, filtered)
        assert (kept in plain, lost in plain, kept in filtered, lost in filtered) == (True, True, True, False), (method, mode)
    for (method, fields, *_), index in itertools.product(FILTERS, (0, 2**60)):
        error = await rig.call(method, fields | {"Filter": "Nonsense == 1", "MinQueryIndex": index})
        assert 'Selector "Nonsense" is not valid' in error, method
    # Consul ignores the filter of these methods, which are translated to some of the above.
    exact = {"Exact": {"SourceName": "second", "DestinationName": "db"}}
    for method, fields in (("Intention.Get", exact), ("ConfigEntry.ListAll", {}), ("Catalog.ServiceList", {})):
        replies = [await rig.send(method, pack(COMMON | fields | {"Filter": each})) for each in ("", "Nonsense == 1")]
        assert [type(each) for each in replies] == [bytes, bytes], method


async def test_health_filter_type_removes_failing_instances(rig: Rig) -> None:
    assert await rig.list_nodes(HealthFilterType=1) == [name for number, name in enumerate(NODES) if number % 3 != 2]
    assert await rig.list_nodes(HealthFilterType=2, Filter="Service.Meta.version == v0") == NODES[::6]
    assert "unknown HealthFilterType 3" in await rig.call("Health.ServiceNodes", WEB | {"HealthFilterType": 3})


async def test_waiting_queries_get_their_own_selection(rig: Rig) -> None:
    token = await rig.tokens.grant("some", "service:read:web", "node:read:n0*")
    await rig.cluster.wait_for_replication()
    wait = {"MinQueryIndex": rig.leader.server.store.index}
    filters = {"": NODES, "Service.Meta.version == v0": NODES[::2], "Service.Meta.version == v1": NODES[1::2]}
    queries = list(itertools.product(filters, (ROOT, token))) * 2
    calls = [asyncio.create_task(rig.list_nodes(Filter=text, Token=secret, **wait)) for text, secret in queries]
    await wait_until(lambda: rig.follower.server.blocking_queries.waiting == len(calls), "the queries to wait")
    await rig.register(0, port=81)
    expected = [[name for name in filters[text] if secret == ROOT or name < "n10"] for text, secret in queries]
    assert await asyncio.gather(*calls) == expected


async def test_filter_cannot_confirm_a_guess_about_hidden_rows(rig: Rig) -> None:
    token = await rig.tokens.grant("some", "service:read:web", "node:read:n0*")
    for method, selector in (("Health.ServiceNodes", "Node.Node"), ("Catalog.ListServices", "Node")):
        hidden, missing = [
            await rig.call(method, WEB | {"Token": token, "Filter": f"{selector} == {name}"}) for name in ("n11", "n99")
        ]
        assert hidden == missing
        assert not hidden.get("Nodes", hidden.get("Services"))


async def test_filter_applies_if_another_datacenter_ignores_it(rig: Rig, monkeypatch: pytest.MonkeyPatch) -> None:
    origins = []

    async def forward(_datacenter: str, method: Any, request: r.ServiceSpecificRequest) -> Any:
        origins.append(request.source.node)
        return await rig.leader.call(method, replace(request, datacenter="dc1", filter=""))

    monkeypatch.setattr(rig.follower.server.dispatcher, "_forward_to_datacenter", forward)
    source = {"Datacenter": "dc2", "Node": "far"}
    assert await rig.list_nodes(Datacenter="dc2", Filter="Service.Meta.version == v1", Source=source) == NODES[1::2]
    assert origins == ["far"]


async def test_lists_are_sorted_by_distance_from_the_source(rig: Rig) -> None:
    for node, position in (("n05", 0.0), ("n07", 1.0), ("n03", 2.0)):
        update = r.CoordinateUpdateRequest(node=node, coord=Coordinate(vec=[position] + [0.0] * 7, error=1.0), token=ROOT)
        await rig.leader.call(methods.COORDINATE_UPDATE, update)
    await wait_until(lambda: len(rig.follower.server.store.coordinates.table.rows) == 3, "the coordinates")
    source = {"Datacenter": "dc1", "Node": "n05"}
    assert (await rig.list_nodes(Source=source, Filter="Service.Meta.version == v1"))[:4] == ["n05", "n07", "n03", "n01"]
    for method, field in (
        ("Catalog.ListNodes", "Nodes"),
        ("Catalog.ServiceNodes", "ServiceNodes"),
        ("Health.ChecksInState", "HealthChecks"),
        ("Health.ServiceChecks", "HealthChecks"),
    ):
        reply = await rig.call(method, WEB | {"State": "any", "Source": source, "MinQueryIndex": 1})
        assert [row["Node"] for row in reply[field][:4]] == ["n05", "n07", "n03", "n00"], method
    assert (await rig.list_nodes(Source=source | {"Node": "N05"}))[:3] == ["n05", "n07", "n03"]
    for other in ({"Datacenter": "dc2"}, {"Node": "n00"}, {"Node": ""}):
        assert await rig.list_nodes(Source=source | other, MinQueryIndex=1) == NODES


async def test_fields_that_would_be_dropped_are_refused(rig: Rig) -> None:
    node = {"Node": "n01", "Address": "10.0.0.9"}
    names = {"SourceName": "a", "DestinationName": "b"}
    for method, fields, name in (
        ("Catalog.Register", node | {"PeerName": "other"}, "PeerName"),
        ("Catalog.Deregister", node | {"PeerName": "other"}, "PeerName"),
        ("Catalog.Register", node | {"Checks": [{"Name": "c", "Partition": "other"}]}, "Partition"),
        ("KVS.Apply", {"Op": "set", "DirEnt": {"Key": "a", "Value": b"\xff", "Namespace": "other"}}, "Namespace"),
        ("PreparedQuery.Apply", {"Op": "create", "Query": {"Service": {"SamenessGroup": "other"}}}, "SamenessGroup"),
        ("DiscoveryChain.Get", {"Name": "web", "EvaluateInNamespace": "other"}, "EvaluateInNamespace"),
        ("Intention.Get", {"Exact": names | {"SourcePartition": "other"}}, "SourcePartition"),
    ):
        # The prefix marks an error of the leader, to which the request was forwarded.
        assert str(await rig.call(method, fields)).removeprefix("rpc error making call: ").startswith(f"{name} "), method
    write = {"KV": {"Verb": "set", "DirEnt": {"Key": "a"}}}
    for method, others in (("Txn.Apply", [write]), ("Txn.Read", [])):
        reply = await rig.call(method, {"Ops": [*others, {"KV": None, "Session": {"Verb": "delete", "Session": {"ID": ROOT}}}]})
        assert f"operation {len(others)} of the transaction is not supported" in reply, method
    assert not (await rig.call("KVS.Get", {"Key": "a"}))["Entries"]
    blob = pack("service-defaults", COMMON | {"Entry": {"Name": "web", "Namespace": "other"}})
    assert str(await rig.send("ConfigEntry.Delete", pack(blob))).startswith("Namespace ")
    assert await rig.list_nodes(Namespace="*", Partition="default", MergeCentralConfig=False) == NODES
    service = {"Service": "other", "Meta": {"Namespace": "a", "Peer": "b"}}
    assert await rig.call("Catalog.Register", node | {"Service": service}) == {}


@given(
    name=st.sampled_from(["Namespace", "Partition", "Peer", "SamenessGroup"]),
    value=st.sampled_from(["", "default", "defaults"]) | st.text(max_size=300),
    place=st.sampled_from(["Node", "Service", "Check"]),
)
def test_scope_is_found_at_any_depth(name: str, value: str, place: str) -> None:
    body = pack({"Ops": [{"KV": None}, {place: {"Verb": "set", place: {name: value}}}]})
    document = msgpack.unpackb(body, raw=True)
    if value and not (value in ("default", "*") and name in ("Namespace", "Partition")):
        assert consul_forms.may_be_unsupported(body)
        with pytest.raises(InvalidRequest, match=name):
            consul_forms.refuse_unsupported(document, r.TxnRequest)
    else:
        consul_forms.refuse_unsupported(document, r.TxnRequest)
