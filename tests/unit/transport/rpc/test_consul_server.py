"""Tests of our RPC client with a real Consul server. They are skipped if Consul is not installed."""

import asyncio
import json
import os
import signal
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path

import pytest

from discovery.model.rpc import methods
from discovery.model.rpc.requests import ServiceSpecificRequest
from discovery.transport.connection_types import RPC
from discovery.transport.dialer import Dialer
from discovery.transport.rpc.client import NoReply, RpcError, RpcPool
from discovery.transport.tls import Tls, TlsOptions
from discovery.wire import go_msgpack, msgpack_rpc
from tests.framework.certificates import Ca
from tests.framework.installed_programs import find, needs
from tests.framework.ports import free_port
from tests.framework.waiting import wait_until
from tests.unit.transport.rpc import helpers
from tests.unit.wire import vectors as v

from .helpers import RawConnection, first_entry, open_pool

CONSUL = find("consul")
HOST = "127.0.24.91"

pytestmark = needs("consul")


@asynccontextmanager
async def start_consul(*flags: str) -> AsyncIterator[str]:
    """Run a Consul server in development mode, and yield the address of its server port."""
    async with start_consul_process(*flags) as (address, _):
        yield address


@asynccontextmanager
async def start_consul_process(*flags: str) -> AsyncIterator[tuple[str, asyncio.subprocess.Process]]:
    ports = {name: free_port() for name in ("server", "serf-lan", "serf-wan")}
    assert CONSUL is not None
    process = await asyncio.create_subprocess_exec(
        CONSUL, "agent", "-dev", "-bind", HOST, "-client", HOST, "-http-port", "-1", "-dns-port", "-1", "-grpc-port", "-1",
        "-node", "real", *flags, *(part for name, port in ports.items() for part in (f"-{name}-port", str(port))),
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.STDOUT,
        env={"PATH": os.environ["PATH"], "HOME": os.environ.get("HOME", "/")},
    )  # fmt: skip
    reading = asyncio.ensure_future(read_output(process))
    try:
        yield f"{HOST}:{ports['server']}", process
    finally:
        with suppress(ProcessLookupError):
            process.send_signal(signal.SIGKILL)
        await process.wait()
        await reading


async def read_output(process: asyncio.subprocess.Process) -> bytes:
    assert process.stdout is not None
    return await process.stdout.read()


async def wait_until_registered(pool: RpcPool, address: str) -> None:
    """Wait until the server is in its own catalog."""
    query = v.Query(datacenter="dc1")

    async def is_registered() -> bool:
        try:
            return bool((await pool.call(address, helpers.CATALOG_LIST_NODES, query, timeout=5)).nodes)
        except RpcError, NoReply:
            return False

    await wait_until(is_registered, "the server to register itself", 30, pause_seconds=0.1)


async def test_client_works_with_consul_server() -> None:
    async with start_consul() as address, open_pool() as pool:
        await wait_until_registered(pool, address)

        nodes = await pool.call(address, helpers.CATALOG_LIST_NODES, v.Query(datacenter="dc1"))
        assert [(node.node, node.address) for node in nodes.nodes or []] == [("real", HOST)]
        assert nodes.known_leader
        assert nodes.index > 0
        assert await pool.call(address, helpers.STATUS_LEADER, v.Empty()) == address
        assert await pool.call(address, helpers.STATUS_PEERS, v.Empty()) == [address]

        value = bytes(range(256)) * 2000
        entry = v.DirEntry(key="a/b", value=value, flags=42)
        assert not await pool.call(address, helpers.KVS_APPLY, v.KVSRequest(datacenter="dc1", op="set", dir_ent=entry))
        reply = await pool.call(address, helpers.KVS_GET, v.KeyRequest(datacenter="dc1", key="a/b"))
        assert [(entry.key, entry.value, entry.flags) for entry in reply.entries or []] == [("a/b", value, 42)]

        replies = await asyncio.gather(
            *(pool.call(address, helpers.KVS_GET, v.KeyRequest(datacenter="dc1", key="a/b")) for _ in range(200))
        )
        assert all(first_entry(reply).value == value for reply in replies)

        blocking = v.KeyRequest(datacenter="dc1", key="a/b", min_query_index=reply.index, max_query_time=20 * 10**9)
        waiting = asyncio.ensure_future(pool.call(address, helpers.KVS_GET, blocking))
        cas = v.DirEntry(key="a/b", value=b"new", modify_index=first_entry(reply).modify_index)
        assert await pool.call(address, helpers.KVS_APPLY, v.KVSRequest(datacenter="dc1", op="cas", dir_ent=cas))
        assert first_entry(await waiting).value == b"new"

        with pytest.raises(RpcError, match=r"^Must provide key$"):
            await pool.call(address, helpers.KVS_APPLY, v.KVSRequest(datacenter="dc1", op="set"))
        with pytest.raises(RpcError, match=r"^No path to datacenter$"):
            await pool.call(address, helpers.KVS_GET, v.KeyRequest(key="a/b"))
        missing = await pool.call(address, helpers.KVS_GET, v.KeyRequest(datacenter="dc1", key="none"))
        assert missing.entries is None

        abandoned = v.KeyRequest(datacenter="dc1", key="none", min_query_index=10**9, max_query_time=60 * 10**9)
        with pytest.raises(NoReply, match="no reply within"):
            await pool.call(address, helpers.KVS_GET, abandoned, timeout=0.2)
        assert await pool.call(address, helpers.STATUS_LEADER, v.Empty()) == address

        async with RawConnection.open(address, bytes([RPC])) as connection:
            connection.write(msgpack_rpc.encode_request(5, "KVS.Zap", go_msgpack.encode(v.Empty())))
            header, _ = await connection.receive_reply()
            assert header.error.startswith("rpc: can't find method KVS.Zap")


async def test_calls_fail_at_once_when_consul_is_killed() -> None:
    async with start_consul_process() as (address, process), open_pool() as pool:
        await wait_until_registered(pool, address)
        blocking = v.KeyRequest(datacenter="dc1", key="none", min_query_index=10**9, max_query_time=60 * 10**9)
        waiting = [asyncio.ensure_future(pool.call(address, helpers.KVS_GET, blocking)) for _ in range(20)]
        assert await pool.call(address, helpers.STATUS_LEADER, v.Empty()) == address
        process.send_signal(signal.SIGKILL)
        for call in waiting:
            with pytest.raises(NoReply) as lost:
                await call
            assert lost.value.sent
        await process.wait()
        with pytest.raises(NoReply) as lost:
            await pool.call(address, helpers.STATUS_LEADER, v.Empty())
        assert not lost.value.sent


async def test_client_works_with_consul_server_over_tls(tmp_path: Path) -> None:
    ca = Ca(tmp_path)
    server, client = ca.issue("server", "server.dc1.consul"), ca.issue("client", "client.dc1.consul")
    other_ca_pair = Ca(tmp_path, "other-authority").issue("other-authority", "server.dc1.consul")

    def tls(cert_and_key: tuple[str, str] | None, datacenter: str = "dc1") -> Tls:
        cert, key = cert_and_key or ("", "")
        options = TlsOptions(
            ca_file=ca.file, cert_file=cert, key_file=key, datacenter=datacenter,
            verify_outgoing=True, verify_server_hostname=True,
        )  # fmt: skip
        return Tls(options)

    settings = {
        "ca_file": ca.file, "cert_file": server[0], "key_file": server[1],
        "verify_incoming_rpc": True, "verify_outgoing": True, "verify_server_hostname": True,
    }  # fmt: skip
    file = tmp_path / "tls.json"
    file.write_text(json.dumps(settings))
    async with start_consul("-config-file", str(file)) as address:
        async with open_pool(dialer=Dialer(tls(client))) as pool:
            await wait_until_registered(pool, address)
            assert await pool.call(address, helpers.STATUS_LEADER, v.Empty()) == address
        for dialer in (
            Dialer(None),
            Dialer(tls(None)),
            Dialer(tls(other_ca_pair)),
            Dialer(tls(client)).for_datacenter("dc2"),
        ):
            async with open_pool(dialer=dialer) as pool:
                with pytest.raises(NoReply):
                    await pool.call(address, helpers.STATUS_LEADER, v.Empty(), timeout=10)


async def test_read_for_a_peer_never_returns_the_local_instances_of_consul() -> None:
    async with start_consul() as address, open_pool() as pool:
        await wait_until_registered(pool, address)
        request = ServiceSpecificRequest(datacenter="dc1", service_name="consul", peer_name="east")
        (outcome,) = await asyncio.gather(pool.call(address, methods.HEALTH_SERVICE_NODES, request), return_exceptions=True)
        # The result depends on the release of Consul.
        assert "peering only since 1.13" in str(outcome) if isinstance(outcome, BaseException) else not outcome.nodes
