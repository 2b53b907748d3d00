"""Calls that Consul has only in gRPC, in both directions. The other side is the library `grpc`: no test can run Consul 1.16.4."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Any, Final

import grpc
import pytest

from discovery.base.errors import DiscoveryError
from discovery.features.mesh.schema import CONFIG_ENTRY_APPLY
from discovery.features.peering.schema import TokenCreation, TrustBundleImport
from discovery.model.rpc.methods import OPERATOR_TRANSFER_LEADER
from discovery.model.rpc.requests import ConfigEntryRequest, TransferLeaderRequest
from discovery.tasks import BackgroundTasks
from discovery.transport.connection_types import GRPC
from discovery.transport.rpc.leader_forwarder import LeaderForwarder
from tests.framework.operations.protobuf_fields import Message, encode_message
from tests.framework.server_rig import start_cluster
from tests.unit.server.access.tokens import ROOT, start_protected_cluster
from tests.unit.server.subscriptions.helpers import connect
from tests.unit.transport.rpc.helpers import open_pool, start_rpc_server

OPERATOR: Final = "hashicorp.consul.internal.operator.OperatorService"
TRANSFER: Final = f"/{OPERATOR}/TransferLeader"
BUNDLES: Final = "/hashicorp.consul.internal.peering.PeeringService/TrustBundleListByService"
FIELD_1_IS_1: Final = b"\x08\x01"


async def call(channel: Any, path: str, text: str, **headers: str) -> Any:
    """Return the reply, or the text of the error. `text` is field 1 of the request."""
    metadata = [(name.replace("_", "-"), value) for name, value in headers.items()]
    try:
        return await channel.unary_unary(path)(encode_message({1: text}), metadata=metadata, timeout=30)
    except grpc.aio.AioRpcError as error:
        return error.details()


async def test_consul_client_transfers_leadership_through_a_follower(tmp_path: Path) -> None:
    async with start_protected_cluster(tmp_path, 3) as (cluster, tokens):
        await tokens.grant("reader", "operator:read")
        leader, (follower, target) = await cluster.leader(), await cluster.followers()
        async with connect(follower) as channel:
            assert "Permission denied" in await call(channel, TRANSFER, target.id)
            assert "Permission denied" in await call(channel, TRANSFER, target.id, x_consul_token="reader")
            assert "was not found" in await call(channel, TRANSFER, "x", x_consul_token=ROOT)
            assert await cluster.leader() is leader
            assert await call(channel, TRANSFER, target.id, x_consul_token=ROOT) == FIELD_1_IS_1
        assert await cluster.leader(other_than=leader) is target


async def test_trust_bundles_are_an_empty_blocking_query(tmp_path: Path) -> None:
    async with start_cluster(tmp_path, 1) as cluster, connect(await cluster.leader()) as channel:
        assert await call(channel, BUNDLES, "web", allow_stale="true", max_query_time="10m0s") == FIELD_1_IS_1
        waiting = asyncio.ensure_future(call(channel, BUNDLES, "web", min_query_index="1", max_query_time="10m0s"))
        assert await call(channel, BUNDLES, "web", min_query_index="1", max_query_time="50ms") == FIELD_1_IS_1
        assert "invalid duration" in await call(channel, BUNDLES, "web", min_query_index="1", max_query_time="x")
        assert not waiting.done()
        waiting.cancel()


async def test_sidecar_of_consul_trusts_only_the_peers_that_may_call_it(tmp_path: Path) -> None:
    async with start_protected_cluster(tmp_path) as (cluster, tokens), connect(leader := await cluster.leader()) as channel:
        for peer in ("east", "west"):
            await leader.server.replica.propose(TokenCreation(peer, peer, None, "secret"))
            await leader.server.replica.propose(TrustBundleImport(peer, f"{peer}.consul", [f"root of {peer}"]))
        owner, reader = await tokens.grant("owner", "service:write"), await tokens.grant("reader", "service:read")
        assert "Permission denied" in await call(channel, BUNDLES, "web", x_consul_token=reader)
        index = Message(empty := await call(channel, BUNDLES, "web", x_consul_token=owner)).get_integer(1)
        assert empty == encode_message({1: index})

        waiting = asyncio.ensure_future(call(channel, BUNDLES, "web", x_consul_token=owner, min_query_index=str(index)))
        entry = {"Services": [{"Name": "web", "Consumers": [{"Peer": "east"}]}]}
        await leader.call(
            CONFIG_ENTRY_APPLY, ConfigEntryRequest(op="upsert", kind="exported-services", name="default", entry=entry, token=ROOT)
        )
        index = Message(reply := await waiting).get_integer(1)
        assert reply == encode_message({1: index, 2: [encode_message({1: "east.consul", 2: "east", 4: ["root of east"]})]})
        assert await call(channel, BUNDLES, "db", x_consul_token=owner) == encode_message({1: index})


@asynccontextmanager
async def start_consul_port(calls: list[tuple[bytes, str]]) -> AsyncIterator[str]:
    """Yield the address of a port that has none of our RPC methods, and Consul's transfer by gRPC. It records these calls."""

    async def transfer(request: bytes, context: Any) -> bytes:
        calls.append((request, token := dict(context.invocation_metadata())["x-consul-token"]))
        if token != ROOT:
            await context.abort(grpc.StatusCode.UNKNOWN, "Permission denied: the token lacks permission 'operator:write'")
        return FIELD_1_IS_1

    async def refuse(name: str, _request: object) -> None:
        pytest.fail(f"unexpected call of {name}")

    async def copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            with suppress(OSError):
                while data := await reader.read(65536):
                    writer.write(data)
        finally:
            writer.close()

    async def relay(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        is_grpc = (kind := await reader.readexactly(1)) == bytes([GRPC])
        replies, requests = await asyncio.open_connection("127.0.0.1", grpc_port if is_grpc else int(rpc.rpartition(":")[2]))
        requests.write(b"" if is_grpc else kind)
        await asyncio.gather(copy(reader, requests), copy(replies, writer))

    def accept(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        tasks.spawn(relay(reader, writer))

    handlers = {"TransferLeader": grpc.unary_unary_rpc_method_handler(transfer)}
    server, tasks = grpc.aio.server(handlers=[grpc.method_handlers_generic_handler(OPERATOR, handlers)]), BackgroundTasks()
    grpc_port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    listener = await asyncio.start_server(accept, "127.0.0.1", 0)
    try:
        async with start_rpc_server(refuse) as rpc:
            yield f"127.0.0.1:{listener.sockets[0].getsockname()[1]}"
    finally:
        listener.close()
        await tasks.cancel_all()
        await server.stop(None)


async def test_our_client_transfers_the_leadership_of_consul_servers() -> None:
    calls: list[tuple[bytes, str]] = []
    async with start_consul_port(calls) as address, open_pool() as pool:
        (await pool.get_connection(address)).is_consul = True

        async def transfer(**fields: Any) -> bool:
            forwarder = LeaderForwarder(pool, datacenter="dc1")
            return (await forwarder.call(address, OPERATOR_TRANSFER_LEADER, TransferLeaderRequest(**fields))).success

        assert await transfer(id="s2", token=ROOT)
        with pytest.raises(DiscoveryError, match="operator:write") as refusal:
            await transfer()
        assert refusal.value.status == 403
        # Consul's request has no datacenter, so the leader of dc1 would resign.
        with pytest.raises(DiscoveryError, match="send the request to an agent of dc2") as refusal:
            await transfer(datacenter="dc2", token=ROOT)
        assert refusal.value.status == 400
    assert calls == [(b"\x0a\x02s2", ROOT), (b"", "")]
