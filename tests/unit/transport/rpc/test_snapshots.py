"""Tests of saving and restoring snapshots over the server port."""

import asyncio
import gzip
from collections.abc import AsyncIterable, AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import pytest

from discovery.base.errors import NoLeader, RequestFailed
from discovery.model.rpc.delegate import ArchiveSink
from discovery.model.rpc.requests import QueryMeta
from discovery.transport.connection_types import SNAPSHOT
from discovery.transport.dialer import Dialer
from discovery.transport.listener import Listener
from discovery.transport.rpc import snapshots
from discovery.transport.rpc.client import NoReply, RpcError
from discovery.transport.rpc.snapshots import SnapshotReply, SnapshotRequest, SnapshotServer, restore_snapshot, save_snapshot
from discovery.wire import go_msgpack, msgpack_rpc
from tests.framework.samples.archives import MemorySink, iterate

from .helpers import ARCHIVE, FakeSnapshotDelegate, RawConnection, start_listener

ARGUMENTS: dict[str, Any] = {"datacenter": "dc3", "token": "t"}


@asynccontextmanager
async def start_snapshot_server(delegate: FakeSnapshotDelegate, **options: Any) -> AsyncIterator[str]:
    """Run a server that transfers snapshots, and yield its address."""
    async with start_listener(
        Listener({SNAPSHOT: SnapshotServer(delegate, **options).accept}, tls=None, check_type=lambda _: None)
    ) as address:
        yield address


async def test_save_returns_archive_and_metadata() -> None:
    delegate = FakeSnapshotDelegate()
    async with start_snapshot_server(delegate) as address:
        await save_snapshot(Dialer(None), address, sink := MemorySink(), stale=True, **ARGUMENTS)
    assert sink.data == ARCHIVE
    assert (sink.meta.index, sink.meta.known_leader) == (35, True)
    assert delegate.requests == [ARGUMENTS | {"stale": True}]


async def test_restore_transfers_archive() -> None:
    delegate, archive = FakeSnapshotDelegate(), gzip.compress(b"other")
    async with start_snapshot_server(delegate) as address:
        await restore_snapshot(Dialer(None), address, iterate(archive), **ARGUMENTS)
    assert delegate.archive == archive
    assert delegate.requests == [ARGUMENTS]


async def test_error_of_save_is_returned() -> None:
    delegate = FakeSnapshotDelegate()
    delegate.archive = b""
    async with start_snapshot_server(delegate) as address:
        with pytest.raises(RpcError, match="No cluster leader") as caught:
            await save_snapshot(Dialer(None), address, MemorySink(), stale=False, **ARGUMENTS)
    assert caught.value.sent_kind == "no_leader"


async def test_captured_request_gets_captured_reply() -> None:
    request = bytes.fromhex("0584aa416c6c6f775374616c65c2aa4461746163656e746572a3646378a24f7000a5546f6b656eda0024") + bytes(
        range(65, 101)
    )
    delegate = FakeSnapshotDelegate()
    async with start_snapshot_server(delegate) as address, RawConnection.open(address, request) as connection:
        connection.writer.write_eof()
        reply = await connection.read_until_closed()
    token = bytes(range(65, 101)).decode()
    assert delegate.requests == [{"datacenter": "dcx", "token": token, "stale": False}]
    assert reply == (
        bytes.fromhex(
            "85b0436f6e73697374656e63794c6576656ca0a54572726f72a0a5496e64657823ab4b6e6f776e4c6561646572c3"
            "ab4c617374436f6e7461637400"
        )
        + ARCHIVE
    )


@pytest.mark.parametrize("chunk_size", [1, 7, 100_000])
async def test_restore_starts_at_end_of_gzip_stream(chunk_size: int) -> None:
    delegate, archive = FakeSnapshotDelegate(), gzip.compress(b"other")
    request = go_msgpack.encode(SnapshotRequest(op=1, datacenter="dc3")) + archive
    async with start_snapshot_server(delegate) as address, RawConnection.open(address, bytes([SNAPSHOT])) as connection:
        for start in range(0, len(request), chunk_size):
            connection.write(request[start : start + chunk_size])
            await asyncio.sleep(0)
        reply = await connection.read_until_closed()
    assert go_msgpack.decode(reply, SnapshotReply) == SnapshotReply()
    assert delegate.archive == archive


@pytest.mark.parametrize(
    ("data", "error"),
    [
        (b"\xc1", "failed to decode request"),
        (go_msgpack.encode({"Op": "x"}), "failed to decode request: SnapshotRequest.Op"),
        (b"\xdb\x00\xff\xff\xff" + bytes(70_000), "failed to decode request: too large"),
        (go_msgpack.encode(SnapshotRequest(op=7)), "unrecognized snapshot op: 7"),
        (go_msgpack.encode(SnapshotRequest(op=1)) + b"not an archive", "failed to decompress snapshot: gzip: invalid header"),
    ],
)
async def test_invalid_snapshot_request_returns_error(data: bytes, error: str) -> None:
    delegate = FakeSnapshotDelegate()
    async with (
        start_snapshot_server(delegate) as address,
        RawConnection.open(address, bytes([SNAPSHOT]) + data) as connection,
    ):
        reply = await connection.read_until_closed()
    end = msgpack_rpc.find_object_end(reply)
    assert end == len(reply)
    assert go_msgpack.decode(reply, SnapshotReply).error.startswith(error)
    assert delegate.archive == ARCHIVE


async def test_save_from_closed_port_fails() -> None:
    async with start_snapshot_server(FakeSnapshotDelegate()) as address:
        pass
    with pytest.raises(NoReply):
        await save_snapshot(Dialer(None), address, MemorySink(), stale=False, **ARGUMENTS)


@pytest.mark.usefixtures("steady_clock")
async def test_incomplete_archive_on_open_connection_is_refused() -> None:
    """With TLS, a client cannot close only its direction of the connection."""
    request = go_msgpack.encode(SnapshotRequest(op=1)) + ARCHIVE[:4000]
    async with (
        start_snapshot_server(FakeSnapshotDelegate(), archive_timeout=0.05) as address,
        RawConnection.open(address, bytes([SNAPSHOT]) + request) as connection,
    ):
        reply = await connection.read_until_closed()
    assert go_msgpack.decode(reply, SnapshotReply).error.startswith("the snapshot archive is incomplete")


async def test_refused_restore_is_reported_while_the_archive_is_sent() -> None:
    class Refusing(FakeSnapshotDelegate):
        async def restore_snapshot(self, archive: AsyncIterable[bytes], *, datacenter: str, token: str) -> None:
            raise NoLeader

    async with start_snapshot_server(Refusing()) as address:
        with pytest.raises(RpcError, match="No cluster leader"):
            await restore_snapshot(Dialer(None), address, iterate(gzip.compress(bytes(40 << 20), 0)), **ARGUMENTS)


@pytest.mark.usefixtures("steady_clock")
async def test_restore_without_reply_times_out() -> None:
    class Hanging(FakeSnapshotDelegate):
        async def restore_snapshot(self, archive: AsyncIterable[bytes], *, datacenter: str, token: str) -> None:
            await asyncio.Event().wait()

    async with start_snapshot_server(Hanging()) as address:
        with pytest.raises(NoReply, match="no data within"):
            await restore_snapshot(Dialer(None), address, iterate(gzip.compress(b"x")), reply_timeout=0.05, **ARGUMENTS)


async def test_archive_is_not_received_faster_than_it_is_stored() -> None:
    sent = 0

    class Slow(FakeSnapshotDelegate):
        async def restore_snapshot(self, archive: AsyncIterable[bytes], *, datacenter: str, token: str) -> None:
            async for _ in archive:
                await asyncio.sleep(0.05)
                raise RequestFailed(f"sent {sent}")

    request = go_msgpack.encode(SnapshotRequest(op=1)) + gzip.compress(b"")[:10]
    stored_block = b"\x00\xff\xff\x00\x00" + bytes(0xFFFF)
    async with start_snapshot_server(Slow()) as address, RawConnection.open(address, bytes([SNAPSHOT]) + request) as connection:

        async def send() -> None:
            nonlocal sent
            while sent < 100 << 20:
                connection.write(stored_block * 16)
                await connection.writer.drain()
                sent += 1 << 20

        task = asyncio.create_task(send())
        reply = go_msgpack.decode(await connection.read_until_closed(), SnapshotReply)
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)
    assert int(reply.error.removeprefix("sent ")) < 50 << 20


@pytest.mark.usefixtures("steady_clock")
async def test_restore_may_take_longer_than_the_reply_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    class Slow(FakeSnapshotDelegate):
        async def restore_snapshot(self, archive: AsyncIterable[bytes], *, datacenter: str, token: str) -> None:
            await super().restore_snapshot(archive, datacenter=datacenter, token=token)
            await asyncio.sleep(1.5)

    monkeypatch.setattr(snapshots, "_KEEPALIVE_SECONDS", 0.001)
    delegate = Slow()
    delegate.archive = b""
    async with start_snapshot_server(delegate) as address:
        await restore_snapshot(Dialer(None), address, iterate(ARCHIVE), reply_timeout=1, **ARGUMENTS)
    assert delegate.archive == ARCHIVE


async def test_save_that_ends_early_fails() -> None:
    delegate = FakeSnapshotDelegate()
    delegate.archive = ARCHIVE[:-1]
    async with start_snapshot_server(delegate) as address:
        with pytest.raises(RequestFailed, match=f"the transfer of the snapshot from {address} failed: .* unexpected EOF"):
            await save_snapshot(Dialer(None), address, MemorySink(), stale=False, **ARGUMENTS)


async def test_archive_is_not_sent_faster_than_it_is_read() -> None:
    sent, ended = 0, asyncio.Event()

    class Endless(FakeSnapshotDelegate):
        async def save_snapshot(self, sink: ArchiveSink, *, datacenter: str, token: str, stale: bool) -> None:
            nonlocal sent
            await sink.start(QueryMeta())
            await sink.write(ARCHIVE[:10])
            try:
                while sent < 200 << 20:
                    await sink.write(b"\x00\xff\xff\x00\x00" + bytes(0xFFFF))
                    sent += 0xFFFF
            finally:
                ended.set()

    class Slow(MemorySink):
        async def write(self, chunk: bytes) -> None:
            await asyncio.sleep(0.3)
            raise ConnectionResetError

    async with start_snapshot_server(Endless()) as address:
        with pytest.raises(ConnectionResetError):
            await save_snapshot(Dialer(None), address, Slow(), stale=False, **ARGUMENTS)
        await ended.wait()
    assert sent < 50 << 20
