"""Tests of the transfer of Raft messages and snapshots over TCP."""

import asyncio
import random
import struct
import zlib
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import AsyncExitStack, asynccontextmanager
from typing import Any, cast

import msgspec
import pytest

from discovery.base.identifiers import Address, ServerId
from discovery.transport.connection_types import RAFT
from discovery.transport.dialer import Dialer
from discovery.transport.listener import Listener
from discovery.transport.raft.hello import FORMAT, Hello, PeerRefused
from discovery.transport.raft.peers import RaftPeers
from discovery.transport.raft.snapshots import SnapshotRefused, SnapshotSink
from tests.unit.transport.rpc.helpers import RawConnection, first_refusal, start_listener


class Sink:
    """Destination that stores one snapshot in memory."""

    def __init__(self, meta: bytes, changed: asyncio.Event) -> None:
        self.meta = meta
        self._changed = changed
        self.data = b""
        self.writes = 0
        self.finished = False
        self.aborted = asyncio.Event()
        self.paused = asyncio.Event()

    @property
    def offset(self) -> int:
        return len(self.data)

    async def write(self, data: bytes) -> None:
        self.writes += 1
        self.data += data
        self._changed.set()

    async def finish(self) -> None:
        if self.meta == b"does not fit":
            raise ValueError("cannot install")
        self.finished = True

    def pause(self) -> None:
        self.paused.set()

    async def abort(self) -> None:
        self.aborted.set()


class Server:
    """Raft transport of one server, with the messages and snapshots that it has received."""

    def __init__(self, name: str, **options: Any) -> None:
        self.hellos: list[tuple[Hello, str]] = []
        self.received: list[bytes] = []
        self.batches = 0
        self.unreachable: list[str] = []
        self.sinks: list[Sink] = []
        self.resumes_transfers = False
        self.changed = asyncio.Event()
        self.peers = RaftPeers(
            ServerId(name),
            self._receive,
            check_hello=self._check_hello,
            report_unreachable=self._report,
            receive_snapshot=self._receive_snapshot,
            rng=random.Random(1),
            dialer=options.pop("dialer", Dialer(None)),
            **options,
        )

    def _check_hello(self, hello: Hello, host: str) -> None:
        self.hellos.append((hello, host))
        self.changed.set()
        if hello.server_id == "unknown":
            raise PeerRefused("unknown server")

    def _receive(self, sender: str, frames: list[bytes]) -> None:
        if b"forged" in frames:
            raise PeerRefused("forged message")
        self.received += frames
        self.batches += 1
        self.changed.set()

    def _report(self, address: str) -> None:
        self.unreachable.append(address)
        self.changed.set()

    async def _receive_snapshot(self, server_id: str, meta: bytes) -> SnapshotSink:
        if meta == b"unwanted":
            raise SnapshotRefused(f"no snapshot expected from {server_id}")
        interrupted = self.sinks[-1].data if self.resumes_transfers and self.sinks else b""
        self.sinks.append(Sink(meta, self.changed))
        self.sinks[-1].data = interrupted
        self.changed.set()
        return self.sinks[-1]

    async def wait_until(self, condition: Callable[[], bool]) -> None:
        """Wait until a condition on the received messages and reports is true."""
        async with asyncio.timeout(10):
            while not condition():
                self.changed.clear()
                await self.changed.wait()


@asynccontextmanager
async def start_server(server: Server) -> AsyncIterator[str]:
    """Listen for the peers of a server, and yield its address."""
    async with start_listener(Listener({RAFT: server.peers.accept}, tls=None, check_type=lambda _: None)) as address:
        try:
            yield address
        finally:
            await server.peers.close()


async def test_messages_arrive_in_order_in_both_directions() -> None:
    sender, receiver = Server("sender"), Server("receiver")
    async with start_server(sender) as sender_address, start_server(receiver) as receiver_address:
        messages = [b"%d" % number for number in range(1000)]
        for message in messages:
            sender.peers.send(Address(receiver_address), message)
            receiver.peers.send(Address(sender_address), message)
        await sender.wait_until(lambda: sender.received == messages)
        await receiver.wait_until(lambda: receiver.received == messages)
        assert receiver.batches < 100
        assert sender.unreachable == []


@pytest.mark.parametrize("size", [0, 1, 65_536, 20 << 20])
async def test_messages_of_all_sizes_arrive(size: int) -> None:
    sender, receiver = Server("sender"), Server("receiver")
    async with start_server(receiver) as receiver_address:
        message = random.Random(size).randbytes(size)
        sender.peers.send(Address(receiver_address), message)
        sender.peers.send(Address(receiver_address), b"after")
        await receiver.wait_until(lambda: receiver.received == [message, b"after"])
        await sender.peers.close()


async def test_sending_oversized_message_fails_assertion() -> None:
    sender = Server("sender")
    with pytest.raises(AssertionError, match="67108865 bytes"):
        sender.peers.send(Address("127.0.0.1:1"), bytes((64 << 20) + 1))


async def test_message_to_unreachable_peer_is_dropped_and_reported() -> None:
    sender, receiver = Server("sender"), Server("receiver")
    async with start_server(receiver) as address:
        pass
    sender.peers.send(Address(address), b"lost")
    await sender.wait_until(lambda: sender.unreachable == [address])
    for _ in range(10):
        sender.peers.send(Address(address), b"dropped at once")
    assert sender.unreachable == [address] * 11
    await sender.peers.close()


@pytest.mark.usefixtures("steady_clock")
async def test_restarted_peer_is_reached_after_back_off() -> None:
    sender, receiver = Server("sender", max_back_off=0.1), Server("receiver")
    async with AsyncExitStack() as stack:
        first = Listener({RAFT: receiver.peers.accept}, tls=None, check_type=lambda _: None)
        host, port = await first.start("127.0.0.1", 0)
        address = f"{host}:{port}"
        sender.peers.send(Address(address), b"before")
        await receiver.wait_until(lambda: receiver.received == [b"before"])
        await first.close()
        await sender.wait_until(lambda: address in sender.unreachable)
        for _ in range(8):
            sender.peers.send(Address(address), b"while down")
            await asyncio.sleep(0.02)
        second = Listener({RAFT: receiver.peers.accept}, tls=None, check_type=lambda _: None)
        await second.start(host, port)
        stack.push_async_callback(second.close)
        started = asyncio.get_running_loop().time()
        while b"after" not in receiver.received:
            sender.peers.send(Address(address), b"after")
            await asyncio.sleep(0.01)
        assert asyncio.get_running_loop().time() - started < 5
        await sender.peers.close()


async def test_peer_that_does_not_read_is_reported_unreachable() -> None:
    stop = asyncio.Event()

    async def ignore_data(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        cast(asyncio.Transport, writer.transport).pause_reading()
        await stop.wait()
        writer.close()

    server = await asyncio.start_server(ignore_data, "127.0.0.1", 0)
    host, port = server.sockets[0].getsockname()
    address = f"{host}:{port}"
    sender = Server("sender", max_buffer=1 << 20)
    async with server:
        for _ in range(1000):
            sender.peers.send(Address(address), bytes(100_000))
            await asyncio.sleep(0)
            if sender.unreachable:
                break
        assert sender.unreachable == [address]
        stop.set()
        await sender.peers.close()


async def test_closed_transport_sends_nothing() -> None:
    sender, receiver = Server("sender"), Server("receiver")
    async with start_server(receiver) as address:
        await sender.peers.close()
        sender.peers.send(Address(address), b"late")
        assert not any("_dial" in repr(task) for task in asyncio.all_tasks())
        assert not sender.unreachable
        assert not receiver.received


async def test_disconnect_does_not_report_peer_unreachable() -> None:
    sender, receiver = Server("sender"), Server("receiver")
    async with start_server(receiver) as address:
        sender.peers.send(Address(address), b"hello")
        await receiver.wait_until(lambda: receiver.received == [b"hello"])
        sender.peers.disconnect(Address(address))
        sender.peers.send(Address(address), b"again")
        await receiver.wait_until(lambda: receiver.received == [b"hello", b"again"])
        assert sender.unreachable == []
        await sender.peers.close()


def encode_frame(data: bytes) -> bytes:
    return struct.pack(">I", len(data)) + data


def encode_hello(**changes: Any) -> bytes:
    fields: dict[str, Any] = {"format": FORMAT, "cluster": "", "server_id": "x", "snapshot": False, "receiver": ""} | changes
    return encode_frame(msgspec.msgpack.encode(Hello(**fields)))


@pytest.mark.parametrize(
    "data",
    [
        encode_hello(format=FORMAT + 1),
        encode_hello(cluster="other"),
        encode_hello(server_id="unknown"),
        encode_frame(b"no hello"),
        encode_frame(b"\x84\xa6format\x01\xa7cluster\xa0\xa9server_id\xa1\xff\xa8snapshot\xc2"),
        encode_frame(b"\x81\xa1x" + b"\x91" * 4000 + b"\x90"),
        encode_hello() + encode_frame(b"forged"),
        encode_frame(b""),
        encode_frame(bytes(4097)),
        b"\xff\xff\xff\xff",
        encode_hello() + b"\x04\x00\x00\x01",
    ],
)
async def test_invalid_hello_and_oversized_frame_close_connection(data: bytes, caplog: pytest.LogCaptureFixture) -> None:
    receiver = Server("receiver")
    async with start_server(receiver) as address, RawConnection.open(address, bytes([RAFT]) + data) as connection:
        assert await connection.read_until_closed() == b""
        assert receiver.received == []
        assert "Fatal error" not in caplog.text


@pytest.mark.parametrize("cut", range(1, 60, 7))
async def test_frames_may_be_split_at_any_position(cut: int) -> None:
    receiver = Server("receiver")
    stream = encode_hello() + encode_frame(b"first") + encode_frame(b"") + encode_frame(b"third")
    async with start_server(receiver) as address, RawConnection.open(address, bytes([RAFT]) + stream[:cut]) as connection:
        await connection.writer.drain()
        await asyncio.sleep(0)
        connection.write(stream[cut:])
        await receiver.wait_until(lambda: receiver.received == [b"first", b"", b"third"])


async def test_limit_of_hello_does_not_apply_to_next_frame() -> None:
    receiver = Server("receiver")
    data = bytes([RAFT]) + encode_hello() + encode_frame(bytes(10_000))
    async with start_server(receiver) as address, RawConnection.open(address, data):
        await receiver.wait_until(lambda: receiver.received == [bytes(10_000)])


@pytest.mark.usefixtures("steady_clock")
async def test_peer_without_hello_is_disconnected(caplog: pytest.LogCaptureFixture) -> None:
    receiver = Server("receiver", hello_timeout=0.05)
    async with start_server(receiver) as address:
        for start in (b"", encode_hello()[:20]):
            async with RawConnection.open(address, bytes([RAFT]) + start) as connection:
                assert await connection.read_until_closed() == b""
        assert first_refusal(caplog)["setting"] == "limits.rpc_handshake_timeout"
        async with RawConnection.open(address, bytes([RAFT]) + encode_hello()) as connection:
            await asyncio.sleep(0.1)
            connection.write(encode_frame(b"late"))
            await receiver.wait_until(lambda: receiver.received == [b"late"])


async def test_hello_is_completed_for_each_address() -> None:
    receiver = Server("receiver")
    sender = Server("sender", complete_hello=lambda hello, address: msgspec.structs.replace(hello, cluster_id=f"for {address}"))
    async with start_server(receiver) as address:
        sender.peers.send(Address(address), b"message")
        await receiver.wait_until(lambda: receiver.received == [b"message"])
        await sender.peers.send_snapshot(Address(address), b"meta", iter(()))
        await sender.peers.send_hello(Address(address))
        await sender.peers.close()
        await receiver.wait_until(lambda: len(receiver.hellos) == 3)
    expected = [Hello(FORMAT, "", ServerId("sender"), each, f"for {address}", receiver="") for each in (False, True, False)]
    assert receiver.hellos == [(hello, "127.0.0.1") for hello in expected]


async def test_server_that_names_no_receiver_is_refused_with_advice(caplog: pytest.LogCaptureFixture) -> None:
    receiver = Server("receiver")
    hello = msgspec.msgpack.encode({"format": FORMAT, "cluster": "", "server_id": "x", "snapshot": False, "cluster_id": ""})
    data = bytes([RAFT]) + encode_frame(hello) + encode_frame(b"message")
    async with start_server(receiver) as address, RawConnection.open(address, data) as connection:
        assert await connection.read_until_closed() == b""
    assert receiver.received == []
    assert ["too old: first" in str(vars(record)) for record in caplog.records if record.levelname == "WARNING"] == [True]


SNAPSHOT = random.Random(3).randbytes(5 << 20)


def split_snapshot(size: int) -> Iterator[bytes]:
    return (SNAPSHOT[start : start + size] for start in range(0, len(SNAPSHOT), size))


async def split_snapshot_async() -> AsyncIterator[bytes]:
    for chunk in split_snapshot(1_000_003):
        await asyncio.sleep(0)
        yield chunk


@pytest.mark.parametrize("chunks", [lambda: split_snapshot(300_000), lambda: iter([SNAPSHOT]), split_snapshot_async])
async def test_snapshot_is_transferred_completely(chunks: Callable[[], Any]) -> None:
    sender, receiver = Server("sender"), Server("receiver")
    async with start_server(receiver) as address:
        await sender.peers.send_snapshot(Address(address), b"meta", chunks())
        (sink,) = receiver.sinks
        assert (sink.meta, sink.data, sink.finished) == (b"meta", SNAPSHOT, True)
        assert sink.writes >= 5
        assert not sink.aborted.is_set()


async def test_empty_snapshot_is_transferred() -> None:
    sender, receiver = Server("sender"), Server("receiver")
    async with start_server(receiver) as address:
        await sender.peers.send_snapshot(Address(address), b"", iter(()))
        assert (receiver.sinks[0].data, receiver.sinks[0].finished) == (b"", True)


async def test_snapshot_does_not_delay_messages() -> None:
    sender, receiver = Server("sender"), Server("receiver")
    more = asyncio.Event()

    async def chunks() -> AsyncIterator[bytes]:
        yield b"begin"
        await more.wait()
        yield b"end"

    async with start_server(receiver) as address:
        sending = asyncio.ensure_future(sender.peers.send_snapshot(Address(address), b"meta", chunks()))
        await receiver.wait_until(lambda: bool(receiver.sinks))
        sender.peers.send(Address(address), b"heartbeat")
        await receiver.wait_until(lambda: receiver.received == [b"heartbeat"])
        more.set()
        await sending
        assert receiver.sinks[0].data == b"beginend"
        await sender.peers.close()


@pytest.mark.parametrize(
    ("meta", "reason"), [(b"unwanted", "no snapshot expected from sender"), (b"does not fit", "cannot install")]
)
async def test_sender_gets_reason_of_refused_snapshot(meta: bytes, reason: str) -> None:
    sender, receiver = Server("sender"), Server("receiver")
    async with start_server(receiver) as address:
        with pytest.raises(SnapshotRefused, match=reason):
            await sender.peers.send_snapshot(Address(address), meta, iter([b"data"]))
        assert all(sink.aborted.is_set() and not sink.finished for sink in receiver.sinks)


async def test_snapshot_to_closed_port_fails() -> None:
    sender, receiver = Server("sender"), Server("receiver")
    async with start_server(receiver) as address:
        pass
    with pytest.raises(OSError):
        await sender.peers.send_snapshot(Address(address), b"meta", iter(()))


async def test_failure_of_sender_pauses_snapshot() -> None:
    sender, receiver = Server("sender"), Server("receiver")

    def failing_chunks() -> Iterator[bytes]:
        yield b"begin"
        raise ValueError("disk")

    async with start_server(receiver) as address:
        with pytest.raises(ValueError, match="disk"):
            await sender.peers.send_snapshot(Address(address), b"meta", failing_chunks())
        await receiver.sinks[0].paused.wait()


async def test_stopped_receiver_fails_sender() -> None:
    sender, receiver = Server("sender"), Server("receiver")

    async def chunks() -> AsyncIterator[bytes]:
        yield b"begin"
        await stopped.wait()
        yield b"more"

    stopped = asyncio.Event()
    async with start_server(receiver) as address:
        sending = asyncio.ensure_future(sender.peers.send_snapshot(Address(address), b"meta", chunks()))
        await receiver.wait_until(lambda: bool(receiver.sinks) and receiver.sinks[0].data == b"begin")
    assert receiver.sinks[0].paused.is_set()
    stopped.set()
    with pytest.raises(OSError):
        await sending


@pytest.mark.parametrize("size", [300_000, 1 << 20, len(SNAPSHOT)])
async def test_interrupted_snapshot_resumes_at_last_offset(size: int) -> None:
    sender, receiver = Server("sender"), Server("receiver")
    receiver.resumes_transfers = True

    async def interrupted_chunks() -> AsyncIterator[bytes]:
        yield SNAPSHOT[:2_500_000]
        await receiver.wait_until(lambda: receiver.sinks[0].offset == 2_500_000)
        raise ValueError("cut")

    async with start_server(receiver) as address:
        with pytest.raises(ValueError, match="cut"):
            await sender.peers.send_snapshot(Address(address), b"meta", interrupted_chunks())
        await receiver.sinks[0].paused.wait()
        assert receiver.sinks[0].offset == 2_500_000
        await sender.peers.send_snapshot(Address(address), b"meta", split_snapshot(size))
        assert (receiver.sinks[1].data, receiver.sinks[1].finished) == (SNAPSHOT, True)
        assert receiver.sinks[1].writes <= 1 + (len(SNAPSHOT) - 2_500_000) // min(size, 1 << 20) + 1


async def test_offset_beyond_end_of_snapshot_fails_sender() -> None:
    sender, receiver = Server("sender"), Server("receiver")
    receiver.resumes_transfers = True
    receiver.sinks.append(Sink(b"meta", receiver.changed))
    receiver.sinks[0].data = b"far too much"
    async with start_server(receiver) as address:
        with pytest.raises((OSError, SnapshotRefused)):
            await sender.peers.send_snapshot(Address(address), b"meta", iter([b"short"]))
        assert not receiver.sinks[1].finished


def encode_chunk(offset: int, data: bytes, checksum: int | None = None) -> bytes:
    return encode_frame(struct.pack(">BQI", 1, offset, zlib.crc32(data) if checksum is None else checksum) + data)


def encode_end(total: int, checksum: int) -> bytes:
    return encode_frame(struct.pack(">BQI", 2, total, checksum))


@pytest.mark.parametrize(
    ("frames", "reason"),
    [
        (
            [encode_frame(b"\x00meta"), encode_chunk(0, b"abc"), encode_chunk(4, b"d")],
            b"expected the snapshot chunk at offset 3, got the one at 4",
        ),
        ([encode_frame(b"\x00meta"), encode_chunk(0, b"abc", 1)], b"snapshot chunk at offset 0 has a wrong checksum"),
        (
            [encode_frame(b"\x00meta"), encode_chunk(0, b"abc"), encode_end(4, zlib.crc32(b"abc"))],
            b"expected a snapshot of 4 bytes, got 3 bytes",
        ),
        ([encode_frame(b"\x00meta"), encode_chunk(0, b"abc"), encode_end(3, 5)], b"the snapshot has a wrong checksum"),
        ([encode_chunk(0, b"abc")], b"unexpected snapshot frame"),
        ([encode_frame(b"")], b"unexpected snapshot frame"),
        ([encode_frame(b"\x00meta"), encode_frame(b"\x01\x00")], b"unexpected snapshot frame"),
        ([encode_frame(b"\x00meta"), encode_frame(b"\x00again")], b"unexpected snapshot frame"),
    ],
)
async def test_invalid_snapshot_frame_is_refused(frames: list[bytes], reason: bytes) -> None:
    receiver = Server("receiver")
    data = bytes([RAFT]) + encode_hello(snapshot=True)
    async with start_server(receiver) as address, RawConnection.open(address, data) as connection:
        for frame in frames:
            connection.write(frame)
            (length,) = struct.unpack(">I", await connection.reader.readexactly(4))
            acknowledgement = await connection.reader.readexactly(length)
        assert reason in acknowledgement[8:]
        assert all(sink.aborted.is_set() and not sink.finished for sink in receiver.sinks)


async def test_sender_does_not_wait_for_acknowledgements_of_chunks(monkeypatch: pytest.MonkeyPatch) -> None:
    sender, receiver, all_sent, write = Server("sender"), Server("receiver"), asyncio.Event(), Sink.write

    async def write_late(sink: Sink, data: bytes) -> None:
        await all_sent.wait()
        await write(sink, data)

    async def chunks() -> AsyncIterator[bytes]:
        for _ in range(20):
            yield b"x" * 1000
        all_sent.set()

    monkeypatch.setattr(Sink, "write", write_late)
    async with start_server(receiver) as address:
        await sender.peers.send_snapshot(Address(address), b"meta", chunks(), timeout=10)
    assert receiver.sinks[0].data == b"x" * 20_000


async def test_stalled_receiver_limits_the_data_in_flight(monkeypatch: pytest.MonkeyPatch) -> None:
    sender, receiver, chunks = Server("sender"), Server("receiver"), iter([bytes(1 << 20)] * 200)
    released = asyncio.Event()
    monkeypatch.setattr(Sink, "write", lambda _sink, _data: released.wait())
    async with start_server(receiver) as address:
        with pytest.raises(OSError):
            await sender.peers.send_snapshot(Address(address), b"meta", chunks, timeout=1)
        released.set()
    assert len(list(chunks)) > 140


async def test_refusal_in_the_middle_reaches_the_sender(monkeypatch: pytest.MonkeyPatch) -> None:
    async def fail(_sink: Sink, _data: bytes) -> None:
        raise OSError(28, "No space left on device")

    sender, receiver = Server("sender"), Server("receiver")
    monkeypatch.setattr(Sink, "write", fail)
    async with start_server(receiver) as address:
        with pytest.raises(SnapshotRefused, match="No space left"):
            await sender.peers.send_snapshot(Address(address), b"meta", iter([bytes(1 << 20)] * 200))
    assert receiver.sinks[0].aborted.is_set()
