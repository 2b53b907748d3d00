"""Helpers for tests of the server port: methods, servers on free ports, connections, and log lines."""

import asyncio
import gzip
import random
from collections.abc import AsyncIterable, AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest

from discovery.base.errors import NoLeader
from discovery.model.rpc.delegate import ArchiveSink
from discovery.model.rpc.methods import Method
from discovery.model.rpc.requests import QueryMeta
from discovery.transport import connection_types
from discovery.transport.connection_types import RAFT, RPC, RPC_MULTIPLEXED
from discovery.transport.dialer import Dialer
from discovery.transport.listener import Listener
from discovery.transport.rpc.client import RpcPool
from discovery.transport.rpc.server import RpcServer
from discovery.transport.tls import Tls, TlsOptions
from discovery.wire import msgpack_rpc
from tests.framework.certificates import Ca
from tests.unit.wire import vectors as v

KVS_APPLY = Method("KVS.Apply", v.KVSRequest, bool)
KVS_GET = Method("KVS.Get", v.KeyRequest, v.KeyReply)
CATALOG_LIST_NODES = Method("Catalog.ListNodes", v.Query, v.NodesReply)
STATUS_LEADER = Method("Status.Leader", v.Empty, str)
STATUS_PEERS = Method("Status.Peers", v.Empty, list[str])
STATUS_PING = Method("Status.Ping", v.Empty, v.Empty)
METHODS: dict[str, Method[Any, Any]] = {
    method: method for method in (KVS_APPLY, KVS_GET, CATALOG_LIST_NODES, STATUS_LEADER, STATUS_PEERS, STATUS_PING)
}

Dispatch = Callable[[str, Any], Awaitable[Any]]
SERVER = "server.dc1.consul"


@asynccontextmanager
async def start_rpc_server(dispatch: Dispatch, **options: Any) -> AsyncIterator[str]:
    """Run an RPC server on a free port, and yield its address."""
    server = RpcServer(dispatch, METHODS, admit=None, **options)
    protocols = {connection_types.RPC: server.accept_single_stream, connection_types.RPC_MULTIPLEXED: server.accept_multiplexed}
    async with start_listener(Listener(protocols, tls=None, check_type=lambda _: None)) as address:
        yield address


@asynccontextmanager
async def start_listener(listener: Listener) -> AsyncIterator[str]:
    """Run a listener on a free port, and yield its address."""
    host, port = await listener.start("127.0.0.1", 0)
    try:
        yield f"{host}:{port}"
    finally:
        await listener.close()


@asynccontextmanager
async def open_pool(dialer: Dialer | None = None, **options: Any) -> AsyncIterator[RpcPool]:
    pool = RpcPool(dialer or Dialer(None), **options)
    try:
        yield pool
    finally:
        await pool.close()


def first_entry(reply: v.KeyReply) -> v.DirEntry:
    assert reply.entries
    return reply.entries[0]


def first_refusal(caplog: pytest.LogCaptureFixture) -> dict[str, str]:
    """Return the fields of the first log line about a rejected connection."""
    record = next(record for record in caplog.records if record.message.startswith("rejected "))
    return {name: str(value) for name, value in record.__dict__["fields"].items()}


class RawConnection:
    """TCP connection to the server port, for data that a normal client would not send."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.reader = reader
        self.writer = writer
        self._parser = msgpack_rpc.MessageParser(1 << 20)
        self._messages: list[msgpack_rpc.Message] = []

    @classmethod
    @asynccontextmanager
    async def open(cls, address: str, first: bytes = b"") -> AsyncIterator[RawConnection]:
        """Connect, and send `first`."""
        host, _, port = address.rpartition(":")
        reader, writer = await asyncio.open_connection(host, int(port))
        writer.write(first)
        try:
            yield cls(reader, writer)
        finally:
            writer.close()

    def write(self, data: bytes) -> None:
        self.writer.write(data)

    async def receive_reply(self) -> tuple[msgpack_rpc.ReplyHeader, bytes]:
        """Return the header and the encoded body of the next reply on a connection of type `RPC`."""
        while not self._messages:
            data = await self.reader.read(65536)
            assert data, "connection closed instead of a reply"
            self._messages += self._parser.feed(data)
        message = self._messages.pop(0)
        return msgpack_rpc.read_reply_header(message.header), bytes(message.body)

    async def read_until_closed(self) -> bytes:
        """Wait until the server closes the connection, and return the data that it sent before."""
        try:
            return await self.reader.read()
        except ConnectionResetError:
            return b""


ARCHIVE = gzip.compress(random.Random(1).randbytes(3 << 20))


class FakeSnapshotDelegate:
    """Delegate that stores one archive. It has no leader if the archive is empty. `requests` are the arguments of all calls."""

    def __init__(self) -> None:
        self.archive = ARCHIVE
        self.requests: list[dict[str, Any]] = []

    async def save_snapshot(self, sink: ArchiveSink, *, datacenter: str, token: str, stale: bool) -> None:
        self.requests.append({"datacenter": datacenter, "token": token, "stale": stale})
        if not self.archive:
            raise NoLeader
        await sink.start(QueryMeta(index=35, known_leader=True))
        await sink.write(self.archive)

    async def restore_snapshot(self, archive: AsyncIterable[bytes], *, datacenter: str, token: str) -> None:
        self.requests.append({"datacenter": datacenter, "token": token})
        self.archive = b"".join([chunk async for chunk in archive])


async def return_large_list(method: str, request: object) -> object:
    return ["x" * 300_000]


class Certificates:
    """Certificates of two CAs. `tls` returns TLS contexts that trust the first one."""

    def __init__(self, directory: Path) -> None:
        self.ca = Ca(directory)
        self.other_ca = Ca(directory, "other_ca")
        self.server = self.ca.issue("server", SERVER)
        self.client = self.ca.issue("client", "client.dc1.consul")
        self.expired = self.ca.issue("expired", SERVER, days=-1)
        self.server_of_other_ca = self.other_ca.issue("server_of_other_ca", SERVER)

    def tls(self, pair: tuple[str, str] | None, **flags: Any) -> Tls:
        cert_file, key_file = pair or ("", "")
        return Tls(TlsOptions(ca_file=self.ca.file, cert_file=cert_file, key_file=key_file, **flags))


@asynccontextmanager
async def start_tls_server(tls: Tls | None, **options: Any) -> AsyncIterator[str]:
    server = RpcServer(return_large_list, METHODS, admit=None)
    protocols = {RPC: server.accept_single_stream, RPC_MULTIPLEXED: server.accept_multiplexed, RAFT: server.accept_single_stream}
    async with start_listener(Listener(protocols, tls, check_type=lambda _: None, **options)) as address:
        yield address
