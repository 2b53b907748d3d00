"""Consul's health stream, with a real gRPC client behind a relay that sends the type bytes as Consul's agents do."""

import asyncio
import time
from collections import defaultdict
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import grpc
import pytest
from google.protobuf import duration_pb2, json_format, struct_pb2

from discovery.acl.settings import AccessOptions
from discovery.features.peering.schema import PeeringEnd, ServiceImport, TokenCreation
from discovery.model import commands as c
from discovery.model import records
from discovery.model.acl import TokenRow
from discovery.model.records import HealthCheck, NodeService
from discovery.model.rpc import methods
from discovery.model.rpc import requests as r
from discovery.model.settings import sections
from discovery.server.subscriptions import consul_stream, publisher
from discovery.syntax.duration import Duration
from discovery.syntax.varint import read_varint
from discovery.tasks.runtime import Runtime, use_runtime
from discovery.transport.tls import Tls, TlsOptions
from discovery.wire import health_events
from discovery.wire.consul_forms import SUBSCRIBE_PATH
from tests.framework.certificates import Ca
from tests.framework.operations.protobuf_fields import encode_message
from tests.framework.samples.archives import MemorySink, iterate
from tests.framework.server_rig import Node, start_cluster
from tests.framework.waiting import wait_until
from tests.unit.server.access.tokens import ROOT, start_protected_cluster
from tests.unit.server.subscriptions.helpers import connect

# Captured from Consul 1.16.4.
REQUEST = bytes.fromhex("08012a0364633152050a03776562")
REQUEST_WITH_OLD_INDEX = bytes.fromhex("080120032a0364633152050a03776562")
INSTANCE = bytes.fromhex(
    "0811527712750a1912016e1a093139322e302e322e3122036463313a04081110111226120277311a0377656238504204080110015a083a00420052006a00"
    "62007204081110118201001a300a016e12036377311a0163220770617373696e673a0277314203776562520932003a0042008a01005a04081110116a00"
)
END_OF_SNAPSHOT = bytes.fromhex("08111001")
REMOVAL = bytes.fromhex(
    "081352330801122f0a0512016e3a001226120277311a0377656238504204080110015a083a00420052006a006200720408111011820100"
)
Code = grpc.StatusCode


def parse(data: bytes) -> dict[int, list[Any]]:
    """Return the values of each field of a message."""
    fields: dict[int, list[Any]] = defaultdict(list)
    position = 0
    while position < len(data):
        tag, position = read_varint(data, position)
        number, position = read_varint(data, position)
        fields[tag >> 3].append(data[position : position + number] if tag & 7 else number)
        position += number if tag & 7 else 0
    return fields


def describe(event: bytes) -> list[str]:
    """Return the updates of an event, such as `+node/id passing` or `-node/id`."""
    fields = parse(event)
    if fields[4]:
        return sorted(line for inner in parse(fields[4][0])[1] for line in describe(inner))
    update = parse(fields[10][0])
    instance = parse(update[2][0])
    name = b"/".join(parse(instance[part][0])[2][0] for part in (1, 2))
    return [("-" if update[1] else "+") + b" ".join([name, *(parse(check)[4][0] for check in instance[3])]).decode()]


class Stream:
    def __init__(self, channel: Any, request: bytes, path: str = SUBSCRIBE_PATH) -> None:
        self.call = channel.unary_stream(path)(request, timeout=60)
        self.index = 0

    async def read_snapshot(self) -> list[str]:
        lines = []
        while not parse(event := await self.call.read())[2]:
            lines += describe(event)
        self.index = parse(event)[1][0]
        return sorted(lines)

    async def read_change(self) -> list[str]:
        event = await self.call.read()
        self.index = parse(event)[1][0]
        return describe(event)

    async def expect_end(self, code: Any, text: str = "") -> None:
        with pytest.raises(grpc.aio.AioRpcError) as end:
            await self.call.read()
        assert (end.value.code(), text in end.value.details()) == (code, True), end.value


def request(token: str = "", *, index: int = 0, datacenter: str = "dc1", topic: int = 1, peer: str = "") -> bytes:
    return encode_message({1: topic, 3: token, 4: index, 5: datacenter, 10: encode_message({1: "web", 4: peer})})


async def register(server: Node, node: str, status: str = "passing", **fields: Any) -> None:
    await server.register(node, "web", check=HealthCheck(check_id="c", service_id="web", status=status), **fields)


def test_events_equal_those_captured_from_consul() -> None:
    indexes: dict[str, Any] = {"create_index": 17, "modify_index": 17}
    instance = records.CheckServiceNode(
        records.Node(node="n", address="192.0.2.1", datacenter="dc1", **indexes),
        NodeService(id="w1", service="web", port=80, weights=records.Weights(1, 1), **indexes),
        [HealthCheck(node="n", check_id="cw1", name="c", status="passing", service_id="w1", service_name="web", **indexes)],
    )
    assert health_events.encode_events(17, [health_events.encode_update(instance, False)], True) == [INSTANCE, END_OF_SNAPSHOT]
    assert health_events.encode_events(19, [health_events.encode_update(instance, True)], False) == [REMOVAL]


def test_check_has_its_interval_and_timeout() -> None:
    instance = records.CheckServiceNode(records.Node(), NodeService(), [HealthCheck(interval="10s", timeout="2s")])
    update = parse(parse(health_events.encode_update(instance, False))[10][0])
    check = parse(parse(update[2][0])[3][0])
    assert (check[15], check[16]) == ([b"10s"], [b"2s"])


def test_structs_and_durations_are_read_by_the_protobuf_library() -> None:
    config = {"": "", "zero": 0, "no": False, "null": None, "list": [1.5, -2, "é", [], {}], "map": {"a": {"b": True}}}
    assert json_format.MessageToDict(struct_pb2.Struct.FromString(health_events.encode_struct(config))) == config
    for nanoseconds in (0, 1, 90_500_000_000, -1_500_000_000):
        check = HealthCheck(definition=records.CheckDefinition(interval=Duration(nanoseconds)))
        encoded = health_events.encode_instance(records.CheckServiceNode(records.Node(), NodeService(), [check]))
        interval = parse(parse(parse(encoded)[3][0])[10][0])[6][0]
        assert duration_pb2.Duration.FromString(interval).ToNanoseconds() == nanoseconds


async def test_client_gets_a_snapshot_and_then_changes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with start_cluster(tmp_path, 1) as cluster, connect(server := await cluster.wait_for_reconciliation()) as channel:
        stream = Stream(channel, REQUEST)
        assert await stream.read_snapshot() == []
        assert stream.index > 0
        await register(server, "n")
        assert await stream.read_change() == ["+n/web passing"]
        before = stream.index
        await server.register("n", check=HealthCheck(check_id="disk", status="critical"))
        assert await stream.read_change() == ["+n/web critical passing"]
        assert (
            stream.index == (await server.call(methods.HEALTH_SERVICE_NODES, r.ServiceSpecificRequest(service_name="web"))).index
        )

        assert await Stream(channel, encode_message({1: 1, 2: "WEB"})).read_snapshot() == ["+n/web critical passing"]
        for old in (REQUEST_WITH_OLD_INDEX, request(index=10**9)):
            restarted = Stream(channel, old)
            assert await restarted.call.read() == bytes.fromhex("1801")
            assert await restarted.read_snapshot() == ["+n/web critical passing"]
        monkeypatch.setattr(consul_stream, "MIN_INSTANCES_TO_RESUME", 0)
        assert await Stream(channel, request(index=before)).read_change() == ["+n/web critical passing"]

        mesh = Stream(channel, request(topic=2))
        assert await mesh.read_snapshot() == []
        proxy = NodeService(
            kind="connect-proxy", id="p", service="p", port=1, proxy=records.Proxy(destination_service_name="web")
        )
        await server.call(methods.CATALOG_REGISTER, r.RegisterRequest(node="m", address="10.0.0.2", service=proxy))
        assert await mesh.read_change() == ["+m/p"]
        await server.call(methods.CATALOG_DEREGISTER, r.DeregisterRequest(node="n"))
        assert await stream.read_change() == ["-n/web"]
        await channel.close()
        await wait_until(lambda: not server.server.publisher.count_subscriptions(), "the end of the subscriptions")


async def test_local_service_and_those_of_peers_have_separate_streams(tmp_path: Path) -> None:
    async with start_cluster(tmp_path, 1) as cluster, connect(server := await cluster.wait_for_reconciliation()) as channel:

        async def store(peer: str, status: str) -> None:
            check = HealthCheck(check_id="c", service_id="web", status=status)
            instance = records.CheckServiceNode(records.Node(node="n"), NodeService(id="web", service="web"), [check])
            await server.server.replica.propose(ServiceImport(peer, "web", [instance]))

        await register(server, "n")
        local, east, west = (Stream(channel, request(peer=peer)) for peer in ("", "east", "west"))
        assert [await stream.read_snapshot() for stream in (local, east, west)] == [["+n/web passing"], [], []]
        for peer, stream, status in (("east", east, "warning"), ("west", west, "critical")):
            await server.server.replica.propose(TokenCreation(peer, peer, None, "secret"))
            await store(peer, status)
            assert await stream.read_change() == [f"+n/web {status}"]
        await store("east", "passing")
        instance = parse(parse(parse(await east.call.read())[10][0])[2][0])
        assert [parse(instance[part][0])[field] for part, field in ((1, 9), (2, 18), (3, 17))] == [[b"east"]] * 3
        await server.server.replica.propose(PeeringEnd("west", is_deletion=True))
        assert await west.read_change() == ["-n/web"]
        await register(server, "n", "warning")
        assert await local.read_change() == ["+n/web warning"]


async def test_invalid_and_excess_calls_get_their_status(tmp_path: Path) -> None:
    async with start_cluster(tmp_path, 1) as cluster, connect(server := await cluster.leader()) as channel:
        await Stream(channel, b"", "/hashicorp.consul.internal.peering.PeeringService/PeeringList").expect_end(Code.UNIMPLEMENTED)
        partition = encode_message({1: 1, 10: encode_message({1: "web", 3: "other"})})
        for invalid in (b"", b"\x08", b"\x08\x01", b"\x08\x01\x12\x01\xff", b"\x0f", REQUEST[:-1], request(topic=3), partition):
            await Stream(channel, invalid).expect_end(Code.INVALID_ARGUMENT)
        await Stream(channel, request(datacenter="dc9")).expect_end(Code.UNKNOWN, "No path to datacenter")
        server.server.limits.reconfigure(sections.RequestLimits(mode="enforcing", read_rate=0.0001))
        await Stream(channel, REQUEST).read_snapshot()
        await Stream(channel, REQUEST).expect_end(Code.RESOURCE_EXHAUSTED, "rate limit exceeded")


async def test_verify_incoming_holds_for_the_stream(tmp_path: Path) -> None:
    ca = Ca(tmp_path)
    certificate, key = ca.issue("server", "server.dc1.consul")
    tls = Tls(TlsOptions(ca_file=ca.file, cert_file=certificate, key_file=key, verify_incoming=True, verify_outgoing=True))
    context = ca.create_context()
    context.check_hostname = False
    async with start_cluster(tmp_path, 1, tls=tls) as cluster:
        await register(server := await cluster.leader(), "n")
        for refused in (None, context):
            async with connect(server, refused) as channel:
                await Stream(channel, REQUEST).expect_end(Code.UNAVAILABLE)
        context.load_cert_chain(*ca.issue("client", "client.dc1.consul"))
        async with connect(server, context) as channel:
            assert await Stream(channel, REQUEST).read_snapshot() == ["+n/web passing"]


async def test_token_sees_its_instances_until_its_permissions_change(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(consul_stream, "MIN_INSTANCES_TO_RESUME", 0)
    async with start_protected_cluster(tmp_path) as (cluster, tokens), connect(server := await cluster.leader()) as channel:
        await tokens.grant("t", "service:read:web", "node:read:a")
        for node in "ab":
            await register(server, node, token=ROOT)
        await Stream(channel, request("unknown")).expect_end(Code.UNKNOWN, "ACL not found")
        everything, stream = Stream(channel, request(ROOT)), Stream(channel, request("t"))
        assert await everything.read_snapshot() == ["+a/web passing", "+b/web passing"]
        assert await stream.read_snapshot() == ["+a/web passing"]
        assert await Stream(channel, request()).read_snapshot() == []
        await tokens.grant("other", "node:read")
        for node in "ba":
            await register(server, node, "critical", token=ROOT)
            assert await everything.read_change() == [f"+{node}/web critical"]
        assert await stream.read_change() == ["+a/web critical"]

        await tokens.grant("t", "service:read:web", "node:read:b")
        await stream.expect_end(Code.ABORTED)
        stream = Stream(channel, request("t", index=(former_index := stream.index)))
        assert await stream.call.read() == health_events.NEW_SNAPSHOT_FOLLOWS
        assert await stream.read_snapshot() == ["+b/web critical"]
        assert stream.index > former_index
        await tokens.revoke("t")
        await stream.expect_end(Code.ABORTED)


async def test_expiry_of_the_token_ends_the_stream(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(publisher, "_MAX_RECHECK_SECONDS", 0.1)
    clock, now = SimpleNamespace(**vars(time)), time.time()
    # Only the time of day jumps. gRPC's client needs the real timers.
    clock.time, clock.monotonic = lambda: now, asyncio.get_running_loop().time
    with use_runtime(Runtime(clock=clock)):
        async with start_protected_cluster(tmp_path) as (cluster, _), connect(server := await cluster.leader()) as channel:
            token = TokenRow("accessor", "t", expires=int((now + 3600) * 1e9))
            await server.server.replica.propose(c.AclSet(tokens=[token]))
            stream = Stream(channel, request("t"))
            await stream.read_snapshot()
            now += 3601
            await stream.expect_end(Code.ABORTED)


async def test_token_that_the_primary_datacenter_deletes_ends_the_stream(tmp_path: Path) -> None:
    access = AccessOptions(enabled=True, allow_by_default=False, primary_datacenter="dc1", cache_ttl=0.1)
    async with (
        start_protected_cluster(tmp_path / "1") as (first, tokens),
        start_cluster(tmp_path / "2", 1, datacenter="dc2", access=access) as second,
        connect(secondary := await second.leader()) as channel,
    ):
        secondary.server._forwarder.update({"dc1": [(await first.leader()).address]})
        await tokens.grant("t", "service:read:web")
        stream = Stream(channel, request("t", datacenter="dc2"))
        await stream.read_snapshot()
        await tokens.revoke("t")
        await stream.expect_end(Code.ABORTED)


async def test_other_datacenter_is_followed_with_its_acls(tmp_path: Path) -> None:
    async with (
        start_protected_cluster(tmp_path / "1") as (first, tokens),
        start_cluster(tmp_path / "2", 1, datacenter="dc2") as second,
        connect(local := await second.leader()) as channel,
    ):
        remote = await first.leader()
        local.server._forwarder.update({"dc1": [remote.address]})
        await tokens.grant("t", "service:read:web", "node:read:a")
        for node in "ab":
            await register(remote, node, token=ROOT)
        stream, everything = Stream(channel, request("t")), Stream(channel, request(ROOT))
        assert await stream.read_snapshot() == ["+a/web passing"]
        assert await everything.read_snapshot() == ["+a/web passing", "+b/web passing"]
        await register(remote, "a", "critical", token=ROOT)
        assert await stream.read_change() == await everything.read_change() == ["+a/web critical"]
        await remote.call(methods.CATALOG_DEREGISTER, r.DeregisterRequest(node="b", token=ROOT))
        assert await everything.read_change() == ["-b/web"]
        await tokens.revoke("t")
        await stream.expect_end(Code.ABORTED)
        await Stream(channel, request("t")).expect_end(Code.UNKNOWN, "ACL not found")


async def test_restore_oversized_change_and_stop_end_the_stream(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(consul_stream, "MAX_CHANGE_BYTES", 10)
    async with start_cluster(tmp_path, 1) as cluster, connect(server := await cluster.wait_for_reconciliation()) as channel:
        await server.server.save_snapshot(sink := MemorySink(), datacenter="dc1", token="", stale=False)
        stream = Stream(channel, REQUEST)
        assert await stream.read_snapshot() == []
        await register(server, "n")
        await stream.expect_end(Code.ABORTED, "too large")
        stream = Stream(channel, REQUEST)
        assert await stream.read_snapshot() == ["+n/web passing"]
        await server.server.restore_snapshot(iterate(bytes(sink.data)), datacenter="dc1", token="")
        await stream.expect_end(Code.ABORTED, "replaced")
        stream = Stream(channel, REQUEST)
        assert await stream.read_snapshot() == []
        await server.server.finish_calls()
        await stream.expect_end(Code.UNAVAILABLE, "this server stops")


async def test_server_without_leader_sends_its_clients_away(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(publisher, "CONTACT_SECONDS", 1.0)
    async with start_cluster(tmp_path, 3) as cluster, connect(follower := (await cluster.followers())[0]) as channel:
        await register(await cluster.leader(), "n")
        await cluster.wait_for_reconciliation()
        stream = Stream(channel, REQUEST)
        assert await stream.read_snapshot() == ["+n/web passing"]
        with follower.isolated():
            await stream.expect_end(Code.UNAVAILABLE, "No cluster leader")
            await Stream(channel, request(index=stream.index)).expect_end(Code.UNAVAILABLE, "No cluster leader")
