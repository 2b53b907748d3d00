"""The server port while etcd's API is protected and ACLs are off. The gossip pool is simulated."""

import asyncio
import contextlib
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
from msgspec.structs import replace

from discovery.base.identifiers import Address
from discovery.config.options import Etcd
from discovery.features.etcd.rpc import install
from discovery.features.etcd.schema import ETCD_MEMBER, EtcdMemberRequest
from discovery.features.etcd.state import operations as o
from discovery.features.etcd.state.roster import derive_id
from discovery.model.rpc import methods
from discovery.model.rpc import requests as r
from discovery.model.rpc.methods import Method
from discovery.model.server_members import CAPABILITIES_TAG
from discovery.replication.known_servers import KnownServers
from discovery.server.leader import autopilot, promotion
from discovery.server.leader.autopilot import DEFAULTS
from discovery.syntax.duration import Duration
from discovery.transport import connection_types
from discovery.transport.dialer import Dialer
from discovery.transport.rpc.batches import BATCH
from discovery.transport.rpc.client import NoReply, RpcError, RpcPool
from discovery.transport.rpc.subscriptions import HEARTBEAT, SUBSCRIBE
from discovery.wire import msgpack_rpc
from tests.features.etcd.members.startup import backend_of
from tests.framework.features.etcd.helpers import write
from tests.framework.schema import METHODS
from tests.framework.server_rig import LEFT, PORT, TIMEOUT, Cluster, Node, start_cluster
from tests.framework.waiting import wait_until

OPEN = {"Status.Ping", "Status.Leader", "Status.Peers", "Status.Bootstrap", "Etcd.GossipKey"}
REFUSAL = "only for servers with the cluster id"


@pytest.fixture
async def servers(tmp_path: Path) -> AsyncIterator[Cluster]:
    async with start_cluster(tmp_path, rpc_hold_time=TIMEOUT) as cluster:
        cluster.agent_options = replace(cluster.agent_options, etcd=Etcd(enabled=True, require_member_add=True))
        await cluster.bootstrap(3)
        await cluster.wait_for_reconciliation()
        await asyncio.gather(*map(backend_of, cluster.nodes))
        yield cluster


@pytest.fixture
async def pool(servers: Cluster) -> AsyncIterator[RpcPool]:
    """Yield the connections of another process on the machine of a server."""
    created = RpcPool(Dialer(bind_address=servers.nodes[0].host, tls=None))
    yield created
    await created.close()


async def enable_authentication(servers: Cluster) -> None:
    backend = await backend_of(await servers.leader())
    await write(backend, o.UserAdd("root", b"hash"), o.UserGrantRole("root", "root"), o.AuthEnable(b"key"))
    await servers.wait_for_replication()
    assert backend.store.auth.is_enabled


async def call_plainly(node: Node, name: str) -> str:
    """Call a method with an empty request on a connection without multiplexing, and return the error of its first reply."""
    reader, writer = await asyncio.open_connection(node.host, PORT, local_addr=(node.host, 0))
    with contextlib.closing(writer):
        writer.write(bytes([connection_types.RPC]) + msgpack_rpc.encode_request(1, name, msgpack_rpc.EMPTY_BODY))
        parser = msgpack_rpc.MessageParser(1 << 20)
        while not (messages := parser.feed(await asyncio.wait_for(reader.read(1 << 16), TIMEOUT))):
            assert not reader.at_eof()
        return msgpack_rpc.read_reply_header(messages[0].header).error


async def test_port_refuses_every_method_that_is_not_listed(
    servers: Cluster, pool: RpcPool, caplog: pytest.LogCaptureFixture
) -> None:
    await enable_authentication(servers)
    future: Method[Any, Any] = Method("Future.Method", r.Empty, r.Empty)
    for node in (await servers.leader(), (await servers.followers())[0]):
        for method in (methods.KVS_GET, *METHODS.values(), BATCH, SUBSCRIBE, HEARTBEAT, future):
            error = await call_plainly(node, method)
            assert ("cluster id" in error) == (method not in OPEN), (method, error)
            if method not in OPEN:
                with pytest.raises(RpcError, match="cluster id"):
                    await pool.call_encoded(node.address, method, msgpack_rpc.EMPTY_BODY, TIMEOUT)
    assert 0 < caplog.text.count("rejected call without the cluster id") < len(METHODS)
    assert servers.nodes[0].server.replica.configuration.cluster_id not in caplog.text


async def test_only_the_cluster_id_opens_the_port(servers: Cluster) -> None:
    await enable_authentication(servers)
    leader, follower = await servers.leader(), (await servers.followers())[0]
    secret = leader.server.replica.configuration.cluster_id
    presented = mock.Mock()
    pool = RpcPool(Dialer(choose_cluster_id=presented, tls=None))
    request = r.RaftRemovePeerRequest(datacenter="dc1", address=follower.address)
    async with contextlib.AsyncExitStack() as stack:
        stack.push_async_callback(pool.close)
        for presented.return_value in ("", "pending", secret[:-1], secret + "0", "é"):
            for node in servers.nodes:
                with pytest.raises(RpcError, match="cluster id"):
                    await pool.call(node.address, methods.OPERATOR_RAFT_REMOVE_PEER_BY_ADDRESS, request)
        assert len(leader.voters()) == 3
        presented.return_value = secret
        await pool.call(follower.address, methods.KVS_GET, r.KeyRequest(key="a"))
    await asyncio.gather(*(follower.put(key) for key in "abc"))
    assert await follower.get("c", require_consistent=True) == b"v"
    await follower.server.leave_raft()
    assert follower.id not in (await servers.leader()).voters()


async def test_authentication_ends_subscriptions_and_refuses_grpc(servers: Cluster, pool: RpcPool) -> None:
    node = servers.nodes[0]

    async def open_grpc() -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        reader, writer = await asyncio.open_connection(node.host, PORT)
        writer.write(bytes([connection_types.GRPC]) + b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + bytes((0, 0, 0, 4, 0, 0, 0, 0, 0)))
        return reader, writer

    async def read_heartbeats() -> None:
        while True:
            await heartbeats.receive()

    reader, writer = await open_grpc()
    with contextlib.closing(writer):
        assert await reader.read(1)
        heartbeats = (await pool.get_connection(node.address)).open_call(HEARTBEAT, HEARTBEAT.request_type())
        await heartbeats.receive()
        await enable_authentication(servers)
        async with asyncio.timeout(TIMEOUT):
            await reader.read()
            with pytest.raises(NoReply):
                await read_heartbeats()
    reader, writer = await open_grpc()
    with contextlib.closing(writer):
        (outcome,) = await asyncio.gather(reader.read(1), return_exceptions=True)
        assert outcome == b"" or isinstance(outcome, ConnectionResetError)


async def test_server_that_has_not_caught_up_executes_and_forwards_nothing(servers: Cluster, pool: RpcPool) -> None:
    await enable_authentication(servers)
    restarted = servers.nodes[0]
    await servers.stop()
    for node in (await restarted.start(), await servers.add_node().start()):
        (await node.server.context.load_feature(install)).membership.start_leaving = leave = mock.Mock()
        with pytest.raises(RpcError, match=f"does not know yet|{REFUSAL}"):
            await pool.call(node.address, methods.OPERATOR_RAFT_REMOVE_PEER_BY_ID, r.RaftRemovePeerRequest(id=node.id))
        with pytest.raises(RpcError, match="cluster id"):
            await pool.call(node.address, ETCD_MEMBER, EtcdMemberRequest(action="leave", member_id=derive_id(node.id)))
        leave.assert_not_called()


async def test_only_members_get_the_cluster_id(servers: Cluster) -> None:
    await enable_authentication(servers)
    leader, waiting = await servers.leader(), servers.add_node()
    await waiting.start()
    with mock.patch.object(msgpack_rpc, "encode_request", wraps=msgpack_rpc.encode_request) as encode:
        for node in (waiting, (await servers.followers())[0]):
            await leader.server.context.leader_link.call(Address(node.address), methods.STATUS_PING, r.PingRequest())
    sent = [call.args[3] for call in encode.call_args_list if call.args[1] == methods.STATUS_PING]
    assert sent == ["", leader.server.replica.configuration.cluster_id]


async def test_gossip_removes_no_member_that_is_down(servers: Cluster) -> None:
    await enable_authentication(servers)
    leader, down = await servers.leader(), (await servers.followers())[0]
    backend = await backend_of(leader)
    update = o.UpdateMember(derive_id(down.id), (f"http://{down.address}",), (down.address,), False, derive_id(down.id))
    await backend.write([o.encode(o.Request(update, caller=o.SERVER))])
    await down.stop()
    await wait_until(lambda: not leader.server.raft_node.has_contact(down.id), "the loss of contact")
    servers.pool.set_status(down.name, LEFT)
    await wait_until(lambda: leader.serf_status(down.name) is None, "the node to be deregistered")
    assert down.id in leader.voters()

    forged = servers.add_node()
    forged.host = down.host
    with mock.patch.object(KnownServers, "_find_doubt", autospec=True, side_effect=KnownServers._find_doubt) as call:
        servers.pool.put(forged.member())
        await wait_until(lambda: call.called, "the leader to look for the forged server")
    assert down.id in leader.voters()

    # A real server without data takes the place of the member.
    await forged.start()
    await backend_of(forged)
    await forged.put("a")


async def test_gossip_takes_no_vote_from_a_member(tmp_path: Path) -> None:
    settings = replace(DEFAULTS, server_stabilization_time=Duration.from_seconds(0))
    async with start_cluster(tmp_path, autopilot=settings, autopilot_interval=0.05, server_health_interval=0.02) as cluster:
        cluster.agent_options = replace(cluster.agent_options, etcd=Etcd(enabled=True))
        await cluster.bootstrap(3)
        await cluster.wait_for_reconciliation()
        await enable_authentication(cluster)
        for victim in await cluster.followers():
            victim.tags["read_replica"] = "1"
            cluster.pool.put(victim.member())
        servers = (await cluster.leader()).server.context.members.list_servers
        await wait_until(lambda: sum(not each.voter for each in servers()) == 2, "the tags to be confirmed")
        with mock.patch.object(autopilot, "decide", wraps=promotion.decide) as decide:
            await wait_until(lambda: decide.call_count > 2, "passes of autopilot")
        assert len((await cluster.leader()).voters()) == 3


async def test_client_certificates_close_the_port(tmp_path: Path) -> None:
    async with start_cluster(tmp_path) as cluster:
        cluster.agent_options = replace(cluster.agent_options, etcd=Etcd(enabled=True, trusted_ca_file="ca.pem"))
        first, second = cluster.add_node(expect=2), cluster.add_node(expect=2)
        # Gossip needs no cluster id, so a forged tag must not open the port.
        second.tags[CAPABILITIES_TAG] = ""
        await asyncio.gather(first.start(), second.start())
        await cluster.wait_for_reconciliation()
        assert REFUSAL in await call_plainly(first, methods.CATALOG_LIST_NODES)
