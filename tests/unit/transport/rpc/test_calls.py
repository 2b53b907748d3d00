"""Tests of RPC calls between our client and our server over TCP."""

import asyncio
import random
from collections import defaultdict
from unittest.mock import AsyncMock, Mock

import pytest

from discovery.base.errors import InvalidRequest, RemoteError
from discovery.tasks.request_budget import get_request_budget
from discovery.transport.connection import Connection
from discovery.transport.connection_types import RPC, RPC_MULTIPLEXED
from discovery.transport.listener import Listener
from discovery.transport.rpc.backlog import Backlog
from discovery.transport.rpc.client import NoReply, RpcError
from discovery.transport.rpc.server import RpcServer
from discovery.wire import go_msgpack, msgpack_rpc, yamux
from tests.unit.transport.rpc import helpers
from tests.unit.wire import vectors as v

from .helpers import RawConnection, first_entry, open_pool, start_rpc_server

SINGLE_STREAM, MULTIPLEXED = bytes([RPC]), bytes([RPC_MULTIPLEXED])


class Store:
    """KV store that executes calls. A read of the key `blocked` waits until `release` is set."""

    def __init__(self) -> None:
        self.values: dict[str, bytes] = {}
        self.calls: list[str] = []
        self.call_blocked = asyncio.Event()
        self.release = asyncio.Event()
        self.call_cancelled = asyncio.Event()

    async def __call__(self, method: str, request: object) -> object:
        self.calls.append(method)
        match method, request:
            case "KVS.Apply", v.KVSRequest(dir_ent=entry):
                if not entry.key:
                    raise InvalidRequest("Must provide key")
                self.values[entry.key] = entry.value or b""
                return True
            case "KVS.Get", v.KeyRequest(key="blocked"):
                await self._block()
                return v.KeyReply(index=1)
            case "KVS.Get", v.KeyRequest(key=key):
                return v.KeyReply(index=1, entries=[v.DirEntry(key=key, value=self.values[key])])
            case "Status.Leader", _:
                return "127.0.0.1:8300"
            case "Status.Peers", _:
                return []
            case _:
                return v.Empty()

    async def _block(self) -> None:
        self.call_blocked.set()
        try:
            await self.release.wait()
        except asyncio.CancelledError:
            self.call_cancelled.set()
            raise


def set_request(key: str, value: bytes) -> v.KVSRequest:
    return v.KVSRequest(datacenter="dc1", op="set", dir_ent=v.DirEntry(key=key, value=value))


async def test_replies_have_the_types_of_the_methods() -> None:
    async with start_rpc_server(Store()) as address, open_pool() as pool:
        value = bytes(range(256))
        assert await pool.call(address, helpers.KVS_APPLY, set_request("k", value)) is True
        reply = await pool.call(address, helpers.KVS_GET, v.KeyRequest(key="k"))
        assert reply == v.KeyReply(index=1, entries=[v.DirEntry(key="k", value=value)])
        assert await pool.call(address, helpers.STATUS_LEADER, v.Empty()) == "127.0.0.1:8300"
        assert await pool.call(address, helpers.STATUS_PEERS, v.Empty()) == []
        assert await pool.call(address, helpers.STATUS_PING, v.Empty()) == v.Empty()


async def test_large_requests_and_replies_are_transferred() -> None:
    value = random.Random(1).randbytes(5 << 20)
    async with start_rpc_server(Store()) as address, open_pool() as pool:
        assert await pool.call(address, helpers.KVS_APPLY, set_request("large", value))
        replies = await asyncio.gather(*(pool.call(address, helpers.KVS_GET, v.KeyRequest(key="large")) for _ in range(3)))
        assert [first_entry(reply).value for reply in replies] == [value] * 3


async def test_request_limit_of_servers_applies_to_a_connection_that_is_already_open() -> None:
    servers: set[str] = set()
    request = set_request("large", bytes(1 << 20))
    async with start_rpc_server(Store(), max_request=1000, is_server=servers.__contains__) as address, open_pool() as pool:
        assert await pool.call(address, helpers.STATUS_LEADER, v.Empty())
        servers.add("127.0.0.1")
        assert await pool.call(address, helpers.KVS_APPLY, request)
        servers.clear()
        with pytest.raises(NoReply):
            await pool.call(address, helpers.KVS_APPLY, request, timeout=20)


async def test_blocking_calls_do_not_delay_other_calls() -> None:
    store = Store()
    async with start_rpc_server(store) as address, open_pool() as pool:
        calls = [asyncio.ensure_future(pool.call(address, helpers.KVS_GET, v.KeyRequest(key="blocked"))) for _ in range(300)]
        await store.call_blocked.wait()
        assert await pool.call(address, helpers.STATUS_LEADER, v.Empty()) == "127.0.0.1:8300"
        store.release.set()
        assert await asyncio.gather(*calls) == [v.KeyReply(index=1)] * 300


async def test_error_of_server_does_not_close_connection() -> None:
    async with start_rpc_server(Store()) as address, open_pool() as pool:
        with pytest.raises(RpcError) as caught:
            await pool.call(address, helpers.KVS_APPLY, set_request("", b""))
        assert caught.value.text == "Must provide key"
        assert await pool.call(address, helpers.KVS_APPLY, set_request("k", b""))


@pytest.mark.parametrize("text", ["No cluster leader", "rpc error making call: No cluster leader"])
async def test_forwarded_error_has_consuls_prefix_once(text: str) -> None:
    async def return_remote_error(method: str, request: object) -> object:
        raise RemoteError(text)

    async with start_rpc_server(return_remote_error) as address, open_pool() as pool:
        with pytest.raises(RpcError, match=r"^rpc error making call: No cluster leader$"):
            await pool.call(address, helpers.STATUS_LEADER, v.Empty())


async def test_internal_error_is_returned_and_logged(caplog: pytest.LogCaptureFixture) -> None:
    async with start_rpc_server(Store()) as address, open_pool() as pool:
        with pytest.raises(RpcError, match="'missing'"):
            await pool.call(address, helpers.KVS_GET, v.KeyRequest(key="missing"))
    (record,) = [record for record in caplog.records if record.exc_info]
    assert record.__dict__["fields"] == {"method": "KVS.Get"}


@pytest.mark.parametrize(
    ("method", "text"),
    [
        ("KVS.Zap", "rpc: can't find method KVS.Zap"),
        ("Nothing.Here", "rpc: can't find service Nothing.Here"),
        ("nodot", "rpc: service/method request ill-formed: nodot"),
    ],
)
async def test_unknown_method_returns_error_and_closes_stream(method: str, text: str) -> None:
    async with start_rpc_server(Store()) as address, RawConnection.open(address, SINGLE_STREAM) as connection:
        connection.write(msgpack_rpc.encode_request(9, method, b"\x80"))
        header, body = await connection.receive_reply()
        assert header == msgpack_rpc.ReplyHeader(text, 9, method, kind="unknown_method")
        assert body == b"\x80"
        assert await connection.read_until_closed() == b""


async def test_request_in_later_format_is_refused() -> None:
    async with start_rpc_server(Store()) as address, RawConnection.open(address, SINGLE_STREAM) as connection:
        connection.write(go_msgpack.encode({"Seq": 9, "ServiceMethod": "Status.Leader", "Format": 2}) + b"\x80")
        header, _ = await connection.receive_reply()
        assert header.error == "rpc: the request has format 2, expected 1; upgrade this server"


async def test_invalid_request_returns_error_and_closes_stream() -> None:
    async with start_rpc_server(Store()) as address, RawConnection.open(address, SINGLE_STREAM) as connection:
        connection.write(msgpack_rpc.encode_request(1, "KVS.Get", go_msgpack.encode({"Key": 5})))
        header, _ = await connection.receive_reply()
        assert header.error == "codec.decoder: KeyRequest.Key: expected string, got int"
        assert await connection.read_until_closed() == b""


@pytest.mark.parametrize("body", [b"\xc0", b"\x80"])
async def test_nil_and_empty_requests_are_accepted(body: bytes) -> None:
    async with start_rpc_server(Store()) as address, RawConnection.open(address, SINGLE_STREAM) as connection:
        connection.write(msgpack_rpc.encode_request(1, "Status.Leader", body))
        assert await connection.receive_reply() == (
            msgpack_rpc.ReplyHeader("", 1, "Status.Leader"),
            b"\xae127.0.0.1:8300",
        )


async def test_captured_call_is_executed() -> None:
    async with start_rpc_server(Store()) as address, RawConnection.open(address, SINGLE_STREAM) as connection:
        connection.write(v.R3_HEADER + v.R3_BODY)
        header, body = await connection.receive_reply()
        assert (header.seq, body) == (0x13, b"\xc3")


async def test_calls_of_one_stream_are_executed_in_order() -> None:
    store = Store()
    async with start_rpc_server(store) as address, RawConnection.open(address, SINGLE_STREAM) as connection:
        connection.write(
            msgpack_rpc.encode_request(1, "KVS.Get", go_msgpack.encode(v.KeyRequest(key="blocked")))
            + msgpack_rpc.encode_request(2, "Status.Leader", b"\xc0")
            + msgpack_rpc.encode_request(3, "Status.Peers", b"\xc0")
        )
        await store.call_blocked.wait()
        assert store.calls == ["KVS.Get"]
        store.release.set()
        assert [(await connection.receive_reply())[0].seq for _ in range(3)] == [1, 2, 3]


async def test_half_closed_stream_still_gets_reply() -> None:
    store = Store()
    session = yamux.Session(client=True)
    stream_id = session.open_stream()
    session.send(stream_id, msgpack_rpc.encode_request(1, "KVS.Get", go_msgpack.encode(v.KeyRequest(key="blocked"))))
    session.end_stream(stream_id)
    async with start_rpc_server(store) as address, RawConnection.open(address, MULTIPLEXED) as connection:
        connection.write(session.data_to_send())
        await store.call_blocked.wait()
        store.release.set()
        events: list[yamux.Event] = []
        while session.open_stream_count:
            events += session.receive_data(await connection.reader.read(65536))
        assert [type(event) for event in events] == [yamux.DataReceived, yamux.StreamEnded]


async def test_stopping_server_closes_blocking_queries_without_a_reset() -> None:
    store = Store()
    server = RpcServer(store, helpers.METHODS, admit=None)
    async with (
        helpers.start_listener(
            Listener({RPC_MULTIPLEXED: server.accept_multiplexed}, tls=None, check_type=lambda _: None)
        ) as address,
        open_pool() as pool,
    ):
        call = asyncio.create_task(pool.call(address, helpers.KVS_GET, v.KeyRequest(key="blocked", min_query_index=1)))
        await store.call_blocked.wait()
        await server.drain(30)
        assert not server.connections
        with pytest.raises(NoReply, match="stream closed"):
            await call


async def test_server_stops_reading_from_client_that_does_not_read() -> None:
    value = bytes(1 << 20)

    async def dispatch(method: str, request: object) -> object:
        return v.KeyReply(entries=[v.DirEntry(value=value)])

    call = msgpack_rpc.encode_request(1, "KVS.Get", go_msgpack.encode(v.KeyRequest(key="k" * 50_000)))
    async with start_rpc_server(dispatch) as address, RawConnection.open(address, SINGLE_STREAM) as connection:
        connection.writer.transport.set_write_buffer_limits(high=0)
        for _ in range(400):
            connection.write(call)
        # If the server read these 20 MB, all of them would be sent by the time the other calls have returned.
        async with open_pool() as pool:
            for _ in range(20):
                await pool.call(address, helpers.KVS_GET, v.KeyRequest())
        assert connection.writer.transport.get_write_buffer_size() > 0


async def test_cancelled_call_is_cancelled_on_server() -> None:
    store = Store()
    async with start_rpc_server(store) as address, open_pool() as pool:
        call = asyncio.ensure_future(pool.call(address, helpers.KVS_GET, v.KeyRequest(key="blocked")))
        await store.call_blocked.wait()
        call.cancel()
        await store.call_cancelled.wait()
        assert await pool.call(address, helpers.STATUS_PEERS, v.Empty()) == []


@pytest.mark.usefixtures("steady_clock")
async def test_timed_out_call_is_cancelled_on_server() -> None:
    store = Store()
    async with start_rpc_server(store) as address, open_pool() as pool:
        with pytest.raises(NoReply, match=r"no reply within 0.05 s") as caught:
            await pool.call(address, helpers.KVS_GET, v.KeyRequest(key="blocked"), timeout=0.05)
        assert caught.value.sent
        await store.call_cancelled.wait()


@pytest.mark.parametrize("seed", range(3))
async def test_each_call_of_a_connection_ends_at_its_own_deadline(seed: int) -> None:
    clock = asyncio.get_running_loop().time

    async def call(timeout: float) -> float:
        started = clock()
        with pytest.raises(NoReply, match="no reply within"):
            await pool.call(address, helpers.KVS_GET, v.KeyRequest(key="blocked"), timeout=timeout)
        return clock() - started

    store, rng = Store(), random.Random(seed)
    async with start_rpc_server(store) as address, open_pool() as pool:
        assert await pool.call(address, helpers.STATUS_PEERS, v.Empty(), timeout=600) == []
        patient = asyncio.ensure_future(pool.call(address, helpers.KVS_GET, v.KeyRequest(key="blocked"), timeout=600))
        timeouts = [rng.uniform(0.01, 0.2) for _ in range(20)]
        waits = await asyncio.gather(*map(call, timeouts))
        assert all(wait > timeout - 0.002 for wait, timeout in zip(waits, timeouts, strict=True))
        assert not patient.done()
        store.release.set()
        await patient


async def test_closed_connection_cancels_its_calls() -> None:
    store = Store()
    async with start_rpc_server(store) as address:
        async with RawConnection.open(address, SINGLE_STREAM) as connection:
            connection.write(msgpack_rpc.encode_request(1, "KVS.Get", go_msgpack.encode(v.KeyRequest(key="blocked"))))
            await store.call_blocked.wait()
            connection.writer.transport.abort()
            await store.call_cancelled.wait()
        store.call_cancelled.clear()
        store.call_blocked.clear()
        async with open_pool() as pool:
            call = asyncio.ensure_future(pool.call(address, helpers.KVS_GET, v.KeyRequest(key="blocked")))
            await store.call_blocked.wait()
            await pool.close()
            await store.call_cancelled.wait()
            with pytest.raises(NoReply):
                await call


async def test_closed_connection_cancels_hundreds_of_calls() -> None:
    calls, running, cancelled = 250, asyncio.Semaphore(0), asyncio.Semaphore(0)

    async def block(method: str, request: object) -> object:
        running.release()
        try:
            return await asyncio.Event().wait()
        finally:
            cancelled.release()

    session = yamux.Session(client=True)
    for _ in range(calls):
        session.send(session.open_stream(), msgpack_rpc.encode_request(1, "Status.Peers", b"\xc0"))
    data = MULTIPLEXED + session.data_to_send()
    async with start_rpc_server(block) as address, RawConnection.open(address, data) as connection:
        for _ in range(calls):
            await running.acquire()
        connection.writer.transport.abort()
        for _ in range(calls):
            await cancelled.acquire()


async def test_call_to_closed_port_is_not_sent() -> None:
    async with start_rpc_server(Store()) as address:
        pass
    async with open_pool() as pool:
        with pytest.raises(NoReply) as caught:
            await pool.call(address, helpers.STATUS_LEADER, v.Empty())
        assert not caught.value.sent
        assert caught.value.address == address


async def test_pool_reconnects_after_server_restart() -> None:
    store = Store()
    async with open_pool() as pool:
        async with start_rpc_server(store) as address:
            call = asyncio.ensure_future(pool.call(address, helpers.KVS_GET, v.KeyRequest(key="blocked")))
            await store.call_blocked.wait()
        with pytest.raises(NoReply) as caught:
            await call
        assert caught.value.sent
        async with start_rpc_server(Store()) as address:
            assert await pool.call(address, helpers.STATUS_PEERS, v.Empty()) == []


async def test_disconnect_fails_calls_at_once() -> None:
    store = Store()
    async with start_rpc_server(store) as address, open_pool() as pool:
        call = asyncio.ensure_future(pool.call(address, helpers.KVS_GET, v.KeyRequest(key="blocked")))
        await store.call_blocked.wait()
        pool.disconnect(address)
        with pytest.raises(NoReply):
            await call
        assert await pool.call(address, helpers.STATUS_PEERS, v.Empty()) == []


async def test_closed_pool_refuses_calls() -> None:
    async with start_rpc_server(Store()) as address, open_pool() as pool:
        await pool.close()
        with pytest.raises(NoReply, match="pool is closed"):
            await pool.call(address, helpers.STATUS_PEERS, v.Empty())


async def test_calls_share_one_connection_and_reuse_streams() -> None:
    async with CountingServer() as (address, connections), open_pool() as pool:
        await asyncio.gather(*(pool.call(address, helpers.STATUS_PEERS, v.Empty()) for _ in range(20)))
        for _ in range(50):
            await pool.call(address, helpers.STATUS_PEERS, v.Empty())
        assert len(connections) == 1
        assert max(connections[0]) == 39


async def test_server_sends_and_acknowledges_pings() -> None:
    session = yamux.Session(client=True)
    async with start_rpc_server(Store(), keep_alive=0.02) as address, RawConnection.open(address, MULTIPLEXED) as connection:
        received_pings, acknowledged = 0, 0
        while received_pings < 3 or acknowledged < 3:
            session.ping()
            connection.write(session.data_to_send())
            data = await connection.reader.readexactly(12)
            received_pings += data[1:4] == bytes([yamux.PING, 0, yamux.SYN])
            acknowledged += sum(isinstance(event, yamux.PingAcknowledged) for event in session.receive_data(data))


async def test_client_sends_and_acknowledges_pings() -> None:
    done = asyncio.Event()

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        session, received_pings, acknowledged = yamux.Session(client=False), 0, 0
        await reader.read(1)
        while received_pings < 3 or acknowledged < 3:
            session.ping()
            writer.write(session.data_to_send())
            data = await reader.read(65536)
            received_pings += bytes([0, yamux.PING, 0, yamux.SYN]) in data
            acknowledged += sum(isinstance(event, yamux.PingAcknowledged) for event in session.receive_data(data))
        done.set()
        writer.close()

    server = await asyncio.start_server(serve, "127.0.0.1", 0)
    host, port = server.sockets[0].getsockname()
    async with server, open_pool(keep_alive=0.02) as pool:
        with pytest.raises(NoReply):
            await pool.call(f"{host}:{port}", helpers.STATUS_PEERS, v.Empty())
    assert done.is_set()


async def test_client_disconnects_if_pings_are_not_acknowledged() -> None:
    async def ignore_pings(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.read()
        writer.close()

    server = await asyncio.start_server(ignore_pings, "127.0.0.1", 0)
    host, port = server.sockets[0].getsockname()
    async with server, open_pool(keep_alive=0.02) as pool:
        with pytest.raises(NoReply):
            await pool.call(f"{host}:{port}", helpers.STATUS_PEERS, v.Empty())


class CountingServer:
    """Server that records the IDs of the streams with calls, for each connection."""

    def __init__(self) -> None:
        self._connections: list[set[int]] = []

    async def __aenter__(self) -> tuple[str, list[set[int]]]:
        self._server = await asyncio.start_server(self._serve, "127.0.0.1", 0)
        host, port = self._server.sockets[0].getsockname()
        return f"{host}:{port}", self._connections

    async def __aexit__(self, *_: object) -> None:
        self._server.close()
        await self._server.wait_closed()

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        assert await reader.read(1) == MULTIPLEXED
        session, streams, parsers = yamux.Session(client=False), set[int](), dict[int, msgpack_rpc.MessageParser]()
        self._connections.append(streams)
        while data := await reader.read(65536):
            for event in session.receive_data(data):
                if isinstance(event, yamux.StreamOpened):
                    parsers[event.stream_id] = msgpack_rpc.MessageParser(1 << 20)
                elif isinstance(event, yamux.DataReceived):
                    streams.add(event.stream_id)
                    for message in parsers[event.stream_id].feed(event.data):
                        header = msgpack_rpc.read_request_header(message.header)
                        session.send(event.stream_id, msgpack_rpc.encode_reply(header.seq, header.service_method, b"\x90"))
            writer.write(session.data_to_send())
        writer.close()


@pytest.mark.parametrize("violation", ["reset", "end", "twice", "wrong number", "garbage"])
async def test_protocol_violation_of_server_fails_call(violation: str) -> None:
    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        session = yamux.Session(client=False)
        await reader.read(1)
        while data := await reader.read(65536):
            events = session.receive_data(data)
            if any(isinstance(event, yamux.DataReceived) for event in events):
                violate_protocol(session)
                writer.write(session.data_to_send())
        writer.close()

    def violate_protocol(session: yamux.Session) -> None:
        match violation:
            case "reset":
                session.reset_stream(1)
            case "end":
                session.end_stream(1)
            case "twice":
                session.send(1, msgpack_rpc.encode_reply(1, "Status.Peers", b"\x90") * 2)
            case "wrong number":
                session.send(1, msgpack_rpc.encode_reply(99, "Status.Peers", b"\x90"))
            case "garbage":
                session.send(1, b"\xc1\xc1\xc1")

    server = await asyncio.start_server(serve, "127.0.0.1", 0)
    host, port = server.sockets[0].getsockname()
    async with server, open_pool() as pool:
        with pytest.raises(NoReply) as caught:
            await pool.call(f"{host}:{port}", helpers.STATUS_PEERS, v.Empty())
        assert caught.value.sent


async def test_stream_reset_cancels_only_its_own_call() -> None:
    store = Store()
    session = yamux.Session(client=True)
    first, second = session.open_stream(), session.open_stream()
    session.send(first, msgpack_rpc.encode_request(1, "KVS.Get", go_msgpack.encode(v.KeyRequest(key="blocked"))))
    async with start_rpc_server(store) as address, RawConnection.open(address, MULTIPLEXED) as connection:
        connection.write(session.data_to_send())
        await store.call_blocked.wait()
        session.reset_stream(first)
        session.send(second, msgpack_rpc.encode_request(2, "Status.Leader", b"\xc0"))
        connection.write(session.data_to_send())
        await store.call_cancelled.wait()
        received = b""
        while b"127.0.0.1:8300" not in received:
            for event in session.receive_data(await connection.reader.read(65536)):
                assert isinstance(event, yamux.DataReceived)
                assert event.stream_id == second
                received += event.data


async def test_unknown_method_closes_only_its_stream() -> None:
    async with start_rpc_server(Store()) as address, open_pool() as pool:
        await pool.call(address, helpers.STATUS_PEERS, v.Empty())
        session = yamux.Session(client=True)
        stream_id = session.open_stream()
        session.send(stream_id, msgpack_rpc.encode_request(1, "No.Such", b"\xc0"))
        async with RawConnection.open(address, MULTIPLEXED) as connection:
            connection.write(session.data_to_send())
            events: list[yamux.Event] = []
            while yamux.StreamEnded(stream_id) not in events:
                events += session.receive_data(await connection.reader.read(65536))
            other = session.open_stream()
            session.send(other, msgpack_rpc.encode_request(2, "Status.Peers", b"\xc0"))
            connection.write(session.data_to_send())
            while not any(isinstance(event, yamux.DataReceived) and event.stream_id == other for event in events):
                events += session.receive_data(await connection.reader.read(65536))


@pytest.mark.parametrize("element", [b"\x80", b"\xa0", b"\x01"])
async def test_request_of_tiny_values_is_refused(element: bytes) -> None:
    count = 6_000_000
    body = b"\x81" + go_msgpack.encode("Key") + b"\xdd" + count.to_bytes(4, "big") + element * count
    async with start_rpc_server(Store()) as address, RawConnection.open(address, SINGLE_STREAM) as connection:
        connection.write(msgpack_rpc.encode_request(1, "KVS.Get", body))
        header, _ = await connection.receive_reply()
    assert header.error.startswith("codec.decoder: request rejected: one of its lists has 6000000 elements")


@pytest.mark.parametrize("levels", [100, 986])
async def test_deeply_nested_request_is_refused(levels: int) -> None:
    body = b"\x81" + go_msgpack.encode("Key") + b"\x91" * levels + b"\xc0"
    async with start_rpc_server(Store()) as address, RawConnection.open(address, SINGLE_STREAM) as connection:
        connection.write(msgpack_rpc.encode_request(1, "KVS.Get", body))
        assert "nested more than" in (await connection.receive_reply())[0].error


@pytest.mark.parametrize("size", [2000, 5 << 20])
async def test_large_request_header_is_refused(size: int) -> None:
    header = b"\x82" + go_msgpack.encode("Seq") + b"\x01" + go_msgpack.encode("ServiceMethod") + go_msgpack.encode("x" * size)
    async with start_rpc_server(Store()) as address, RawConnection.open(address, SINGLE_STREAM + header + b"\x80") as connection:
        assert await connection.read_until_closed() == b""


@pytest.mark.usefixtures("steady_clock")
async def test_incomplete_request_times_out(caplog: pytest.LogCaptureFixture) -> None:
    request = msgpack_rpc.encode_request(1, "Status.Peers", b"\xc0")
    async with (
        start_rpc_server(Store(), request_timeout=0.05) as address,
        RawConnection.open(address, SINGLE_STREAM + request + request[:-1]) as connection,
    ):
        assert (await connection.receive_reply())[1] == b"\x90"
        assert await connection.read_until_closed() == b""
    assert "did not complete its request" in caplog.text


async def receive_until_ended(connection: RawConnection, session: yamux.Session, count: int) -> list[bytes]:
    """Wait until the server has ended `count` streams, and return the data of each."""
    received, ended = defaultdict[int, bytes](bytes), list[bytes]()
    while len(ended) < count:
        data = await connection.reader.read(1 << 20)
        assert data, "the connection was closed"
        for event in session.receive_data(data):
            if isinstance(event, yamux.DataReceived):
                received[event.stream_id] += event.data
            elif isinstance(event, yamux.StreamEnded):
                ended.append(received[event.stream_id])
    return ended


async def test_incomplete_requests_need_limited_memory() -> None:
    """A connection has thousands of streams, and each of them may carry a large request."""
    part = msgpack_rpc.encode_request(1, "KVS.Apply", b"\xc6\x00\x7f\xff\xff") + bytes(200_000)
    session = yamux.Session(client=True)
    for _ in range(12):
        session.send(session.open_stream(), part)
    data = b""
    while chunk := session.data_to_send():
        data += chunk
    budget = get_request_budget()
    budget.max_bytes = 2 << 20
    async with (
        start_rpc_server(Store()) as address,
        open_pool() as pool,
        RawConnection.open(address, MULTIPLEXED + data) as connection,
    ):
        # The parser has two copies of each part, so five fit.
        for reply in await receive_until_ended(connection, session, 7):
            assert b"too many requests in flight" in reply
        assert await pool.call(address, helpers.STATUS_PEERS, v.Empty()) == []
        assert budget.used_bytes <= budget.max_bytes


async def test_incomplete_headers_on_many_streams_count_as_memory() -> None:
    """The state of the parser is much larger than the received bytes."""
    session = yamux.Session(client=True)
    for _ in range(100):
        session.send(session.open_stream(), b"\x82")
    get_request_budget().max_bytes = 2 << 20
    async with (
        start_rpc_server(Store()) as address,
        RawConnection.open(address, MULTIPLEXED + session.data_to_send()) as connection,
    ):
        await receive_until_ended(connection, session, 1)
    assert get_request_budget().rejections


async def test_other_calls_run_while_a_large_request_is_decoded() -> None:
    entries = [v.DirEntry(key=f"k{number}", value=b"x") for number in range(15_000)]
    request = msgpack_rpc.encode_request(1, "Status.Ping", go_msgpack.encode({"Entries": entries}))
    async with start_rpc_server(Store()) as address, open_pool() as pool:
        await pool.call(address, helpers.STATUS_PEERS, v.Empty())
        async with RawConnection.open(address, SINGLE_STREAM + request) as connection:
            large_call = asyncio.create_task(connection.receive_reply())
            await pool.call(address, helpers.STATUS_PEERS, v.Empty())
            assert not large_call.done()
            assert not (await large_call)[0].error


async def test_replies_that_are_not_read_need_limited_memory(caplog: pytest.LogCaptureFixture) -> None:
    """A client can request long replies on thousands of streams."""
    executed = 0
    all_executed = asyncio.Event()
    reply = v.KeyReply(entries=[v.DirEntry(value=bytes(1 << 20))])

    async def dispatch(method: str, request: object) -> object:
        nonlocal executed
        executed += 1
        if executed == len(streams):
            all_executed.set()
        return reply

    session = yamux.Session(client=True)
    streams = [session.open_stream() for _ in range(60)]
    for stream_id in streams:
        session.send(stream_id, msgpack_rpc.encode_request(1, "KVS.Get", go_msgpack.encode(v.KeyRequest(key="k"))))
    async with (
        start_rpc_server(dispatch) as address,
        RawConnection.open(address, MULTIPLEXED + session.data_to_send()) as connection,
        open_pool() as pool,
    ):
        await all_executed.wait()
        for _ in range(20):
            await pool.call(address, helpers.KVS_GET, v.KeyRequest())
        assert get_request_budget().used_bytes < 8 << 20
        received = dict.fromkeys(streams, 0)
        while min(received.values()) < 1 << 20:
            for event in session.receive_data(await connection.reader.read(1 << 20)):
                if isinstance(event, yamux.DataReceived):
                    received[event.stream_id] += len(event.data)
                    session.extend_window(event.stream_id, len(event.data))
            connection.write(session.data_to_send())


class FakeTransport(asyncio.Transport):
    """Transport without socket."""

    def __init__(self, peer: str) -> None:
        super().__init__({"peername": (peer, 1)})
        self.aborted = False

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        pass

    def is_closing(self) -> bool:
        return self.aborted

    def abort(self) -> None:
        self.aborted = True


def connect_from(peer: str) -> Connection:
    connection = Connection()
    connection.connection_made(FakeTransport(peer))
    return connection


async def test_client_with_the_largest_buffers_loses_a_connection() -> None:
    """One client with many small connections must not close the larger one of another client."""
    get_request_budget().max_bytes = 1000
    small = [connect_from("10.0.0.1") for _ in range(3)]
    large = connect_from("10.0.0.2")
    Backlog(large, lambda: 400).count_streams(0)
    for connection in small:
        Backlog(connection, lambda: 300).count_streams(0)
    assert [connection.closing for connection in (large, *small)] == [False, True, False, False]


@pytest.mark.parametrize("is_server", [False, True])
@pytest.mark.parametrize("method", [helpers.STATUS_PING, helpers.STATUS_LEADER])
async def test_only_the_ping_of_a_server_skips_the_queue(monkeypatch: pytest.MonkeyPatch, method, is_server: bool) -> None:
    async def dispatch(called, _request):
        return called.reply_type()

    scheduler = Mock(has_time=lambda: False, wait=AsyncMock())
    monkeypatch.setattr("discovery.transport.rpc.server.get_scheduler", lambda: scheduler)
    async with start_rpc_server(dispatch, is_server=lambda _: is_server) as address, open_pool() as pool:
        await pool.call(address, method, v.Empty())
    assert scheduler.wait.called != (is_server and method == helpers.STATUS_PING)
