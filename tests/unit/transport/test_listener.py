"""Tests of the server port: type bytes, timeouts, limits, and malformed data."""

import asyncio
import contextlib
import random
import socket
import struct
import time
import tracemalloc
from collections import Counter
from collections.abc import Callable

import pytest
import uvloop

from discovery.transport import connection_types
from discovery.transport.connection import Connection
from discovery.transport.connection_types import RPC, RPC_MULTIPLEXED
from discovery.transport.listener import HANDSHAKES_AT_ONCE, Listener
from discovery.transport.rpc.server import RpcServer
from discovery.wire import msgpack_rpc
from tests.unit.transport.rpc import helpers
from tests.unit.transport.rpc.helpers import METHODS, RawConnection, first_refusal, open_pool, start_listener
from tests.unit.wire import vectors as v


async def return_no_peers(method: str, request: object) -> object:
    return []


def rpc_protocols() -> dict[int, Callable[[], Connection]]:
    server = RpcServer(return_no_peers, METHODS, admit=None)
    return {RPC: server.accept_single_stream, RPC_MULTIPLEXED: server.accept_multiplexed}


@pytest.mark.parametrize(
    ("type_byte", "type_name"),
    [
        (0x01, "Raft of a Consul server"),
        (0x02, "RPC with the old multiplexing"),
        (0x03, "no TLS certificate"),
        (0x06, "gossip over RPC"),
        (0x07, "TLS without certificate"),
        (0x09, "Raft forwarding"),
        (0x16, "TLS without type byte"),
        (0xD1, "unknown"),
        (0xFF, "unknown"),
    ],
)
async def test_unsupported_connection_type_is_refused_and_logged(
    type_byte: int, type_name: str, caplog: pytest.LogCaptureFixture
) -> None:
    async with (
        start_listener(Listener(rpc_protocols(), tls=None, check_type=lambda _: None)) as address,
        RawConnection.open(address, bytes([type_byte]) + b"more") as connection,
    ):
        assert await connection.read_until_closed() == b""
    refusal = first_refusal(caplog)
    assert refusal["peer"].startswith("127.0.0.1:")
    assert type_name in refusal["reason"]


async def test_many_refused_connections_cause_few_log_lines(caplog: pytest.LogCaptureFixture) -> None:
    async with start_listener(Listener(rpc_protocols(), tls=None, check_type=lambda _: None)) as address:
        for _ in range(50):
            async with RawConnection.open(address, b"\xff") as connection:
                assert await connection.read_until_closed() == b""
    assert len([record for record in caplog.records if record.message == "rejected connection"]) < 10


async def test_connection_without_type_byte_times_out() -> None:
    async with (
        start_listener(Listener(rpc_protocols(), handshake_timeout=0.05, tls=None, check_type=lambda _: None)) as address,
        RawConnection.open(address) as connection,
    ):
        assert await connection.read_until_closed() == b""


def test_connection_ends_if_the_handshake_times_out_during_a_stall() -> None:
    """Its timers and buffers would remain otherwise. Only transports of uvloop can cause this."""
    created: list[Connection] = []

    def create() -> Connection:
        time.sleep(1.1)
        created.append(Connection())
        return created[0]

    async def connect() -> None:
        async with (
            start_listener(Listener({RPC: create}, handshake_timeout=1.0, tls=None, check_type=lambda _: None)) as address,
            RawConnection.open(address, bytes([RPC])) as connection,
        ):
            assert await connection.read_until_closed() == b""
            await asyncio.wait_for(created[0].closed.wait(), 10)

    uvloop.run(connect())


@pytest.mark.usefixtures("steady_clock")
async def test_idle_connection_stays_open_after_type_byte() -> None:
    async with (
        start_listener(Listener(rpc_protocols(), handshake_timeout=0.05, tls=None, check_type=lambda _: None)) as address,
        RawConnection.open(address, bytes([RPC])) as connection,
    ):
        await asyncio.sleep(0.15)
        connection.write(msgpack_rpc.encode_request(1, "Status.Peers", b"\xc0"))
        assert (await connection.receive_reply())[1] == b"\x90"


async def test_connections_per_client_are_limited(caplog: pytest.LogCaptureFixture) -> None:
    async with start_listener(Listener(rpc_protocols(), max_per_client=2, tls=None, check_type=lambda _: None)) as address:
        call = bytes([RPC]) + msgpack_rpc.encode_request(1, "Status.Peers", b"\xc0")
        async with RawConnection.open(address, call) as first_connection, RawConnection.open(address, call) as second_connection:
            await first_connection.receive_reply()
            await second_connection.receive_reply()
            async with RawConnection.open(address, call) as refused_connection:
                assert await refused_connection.read_until_closed() == b""
            assert first_refusal(caplog)["setting"] == "limits.rpc_max_conns_per_client"
            first_connection.writer.transport.abort()
            while True:
                async with RawConnection.open(address, call) as new_connection:
                    if await new_connection.reader.read(1):
                        break


async def test_closing_listener_closes_all_connections() -> None:
    listener = Listener(rpc_protocols(), tls=None, check_type=lambda _: None)
    host, port = await listener.start("127.0.0.1", 0)
    address = f"{host}:{port}"
    async with RawConnection.open(address, bytes([RPC])) as rpc_connection, RawConnection.open(address) as idle_connection:
        rpc_connection.write(msgpack_rpc.encode_request(1, "Status.Peers", b"\xc0"))
        await rpc_connection.receive_reply()
        await listener.close()
        assert await rpc_connection.read_until_closed() == await idle_connection.read_until_closed() == b""
    with pytest.raises(ConnectionRefusedError):
        await asyncio.open_connection(host, port)


async def test_listener_supports_ipv6() -> None:
    listener = Listener(rpc_protocols(), tls=None, check_type=lambda _: None)
    host, port = await listener.start("::1", 0)
    async with open_pool() as pool:
        assert await pool.call(f"[{host}]:{port}", helpers.STATUS_PEERS, v.Empty()) == []
    await listener.close()


def malformed_data(rng: random.Random) -> bytes:
    """Return random bytes, some of them after a valid beginning."""
    garbage = rng.randbytes(rng.choice((3, 40, 2000)))
    frame = struct.pack(">BBHII", 0, 0, 1, 1, rng.choice((len(garbage), 2**32 - 1, 262_144)))
    call = msgpack_rpc.encode_request(1, "Status.Peers", b"")
    return rng.choice(
        (
            garbage,
            bytes([RPC]) + garbage,
            bytes([RPC]) + call + garbage,
            bytes([RPC]) + b"\xdd\xff\xff\xff\xff" + garbage,
            bytes([RPC_MULTIPLEXED]) + garbage,
            bytes([RPC_MULTIPLEXED]) + frame + garbage,
            bytes([RPC_MULTIPLEXED]) + struct.pack(">BBHII", 0, 1, 1, 1, 0) + frame[:4] + garbage,
            bytes([connection_types.TLS]) + garbage,
        )
    )


@pytest.mark.parametrize("seed", range(4))
async def test_malformed_data_causes_no_crash_and_little_memory(seed: int, caplog: pytest.LogCaptureFixture) -> None:
    rng = random.Random(seed)
    async with (
        start_listener(Listener(rpc_protocols(), max_per_client=500, tls=None, check_type=lambda _: None)) as address,
        open_pool() as pool,
    ):
        await pool.call(address, helpers.STATUS_PEERS, v.Empty())
        tracemalloc.start()
        try:
            for _ in range(60):
                async with RawConnection.open(address, malformed_data(rng)) as connection:
                    connection.writer.write_eof()
                    await connection.read_until_closed()
            _, peak = tracemalloc.get_traced_memory()
        finally:
            tracemalloc.stop()
        assert peak < 16 << 20, f"seed {seed}"
        assert await pool.call(address, helpers.STATUS_PEERS, v.Empty()) == []
    assert not [record for record in caplog.records if record.exc_info], f"seed {seed}"


@pytest.mark.parametrize(
    "first", [bytes([RPC]), bytes([RPC, 0x82]), bytes([RPC_MULTIPLEXED]), bytes([RPC_MULTIPLEXED]) + bytes(11)]
)
async def test_connection_without_complete_call_is_closed(first: bytes) -> None:
    async with (
        start_listener(Listener(rpc_protocols(), first_message_timeout=0.05, tls=None, check_type=lambda _: None)) as address,
        RawConnection.open(address, first) as connection,
    ):
        await connection.read_until_closed()


async def test_client_at_its_limit_can_connect_if_others_are_silent(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("discovery.transport.listener._MIN_SILENCE_SECONDS", 0.0)
    call = bytes([RPC]) + msgpack_rpc.encode_request(1, "Status.Peers", b"\xc0")
    async with (
        start_listener(Listener(rpc_protocols(), max_per_client=3, tls=None, check_type=lambda _: None)) as address,
        contextlib.AsyncExitStack() as stack,
    ):
        active = await stack.enter_async_context(RawConnection.open(address, call))
        await active.receive_reply()
        silent = [await stack.enter_async_context(RawConnection.open(address, first)) for first in (b"", bytes([RPC]))]
        for number in range(2, 6):
            async with RawConnection.open(address, call) as connection:
                assert (await connection.receive_reply())[1] == b"\x90", number
                await asyncio.sleep(0)
        assert [await connection.read_until_closed() for connection in silent[:1]] == [b""]
        active.write(call[1:])
        assert (await active.receive_reply())[1] == b"\x90"


async def start_together(hosts: list[str], server: str) -> list[tuple[str, int]]:
    """Connect from all hosts before the listener runs. Return each host with the loop iteration in which its protocol starts."""
    started: list[tuple[str, int]] = []
    iteration = 0

    class Recorded(Connection):
        def connection_made(self, transport: asyncio.BaseTransport) -> None:
            super().connection_made(transport)
            started.append((self.peer_host, iteration))

    listener = Listener(
        {RPC: Recorded}, is_server=lambda host: host == server, handshake_timeout=60, tls=None, check_type=lambda _: None
    )
    async with start_listener(listener) as address, asyncio.timeout(60):
        with contextlib.ExitStack() as sockets:
            for host in hosts:
                target = ("127.0.0.1", int(address.rpartition(":")[2]))
                sockets.enter_context(socket.create_connection(target, source_address=(host, 0))).send(bytes([RPC]))
            while len(started) < len(hosts):
                iteration += 1
                await asyncio.sleep(0)
    return started


@pytest.mark.parametrize("run", [asyncio.run, uvloop.run], ids=["asyncio", "uvloop"])
def test_many_new_connections_start_gradually_and_a_server_first(run: Callable[..., list[tuple[str, int]]]) -> None:
    agents, server = [f"127.0.1.{number}" for number in range(1, 121)], "127.0.2.1"
    started = run(start_together([*agents, server], server))
    assert [host for host, _ in started].index(server) < len(agents) / 2
    assert max(Counter(iteration for host, iteration in started if host != server).values()) <= HANDSHAKES_AT_ONCE
