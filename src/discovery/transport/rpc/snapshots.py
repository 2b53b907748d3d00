"""Transfer of snapshot archives over the server port, to save or restore the whole state. Each request uses its own connection.

The client sends a `SnapshotRequest`, and to restore also the archive. The server sends a `SnapshotReply`, and to save also the
archive, and then closes the connection. An archive ends with its gzip stream. So the receiver also notices a broken transfer.
Agents that forward an archive pass it on as fast as the receiver takes it, and store nothing.

The client ends its output after every request. Consul waits for that before a restore, and whenever it forwards a request to
its leader or to another datacenter.
"""

import asyncio
import contextlib
import logging
import ssl
from collections.abc import AsyncIterable, AsyncIterator
from typing import Final, Protocol

from discovery.base.error_kinds import ErrorKind
from discovery.base.errors import DiscoveryError, InvalidRequest, RequestFailed, get_client_status, get_kind
from discovery.model.records import Record
from discovery.model.rpc.delegate import ArchiveSink
from discovery.model.rpc.requests import QueryMeta
from discovery.syntax.field_names import always
from discovery.tasks import start_task
from discovery.telemetry import fields
from discovery.telemetry.logs import describe_error
from discovery.transport.connection import Connection
from discovery.transport.connection_types import SNAPSHOT
from discovery.transport.dialer import Dialer
from discovery.transport.network_errors import describe_network_error
from discovery.wire import go_msgpack, msgpack_rpc
from discovery.wire.archive import EndFinder

from .client import NoReply, RpcError

log = logging.getLogger(__name__)

REPLY_TIMEOUT_SECONDS: Final = 300.0
"""Maximum time for which a client waits for data from the server.

It is long because a server that ignores `wants_keepalive` sends nothing during a restore.
"""
ARCHIVE_TIMEOUT_SECONDS: Final = 30.0
"""Time after which a client that sends no more of its archive gets an error."""

_MAX_REQUEST_BYTES: Final = 1 << 16
"""Limit for the request without its archive."""
_WRITE_TIMEOUT_SECONDS: Final = 60.0
_CHUNK_BYTES: Final = 256 * 1024
_MAX_QUEUED_BYTES: Final = 1 << 20
"""Maximum number of received bytes that wait to be passed on."""
_KEEPALIVE: Final = b"\xc0"
"""Byte that a server sends before its reply to show that it is still working: MessagePack's nil."""
_KEEPALIVE_SECONDS: Final = 10.0
_LINGER_SECONDS: Final = 2.0
"""Time for which the rest of a rejected archive is read, so that the client can receive the reply."""
_SAVE, _RESTORE = range(2)


class SnapshotRequest(Record, frozen=True, kw_only=True):
    """Request to save (`op` 0) or restore (`op` 1) the state.

    If `wants_keepalive` is true, the server may send `_KEEPALIVE` bytes before its reply, to show that it is still working.
    Consul's request does not have this field.
    """

    allow_stale: bool = always(bool)
    datacenter: str = always(str)
    op: int = always(int)
    token: str = always(str)
    wants_keepalive: bool = False


class SnapshotReply(QueryMeta, frozen=True, kw_only=True):
    """Result of the request. `error` is empty if it succeeded."""

    error: str = always(str)
    status: int = 0
    kind: str = ""
    """HTTP status and kind of the error, as in `msgpack_rpc.ReplyHeader`."""


class SnapshotDelegate(Protocol):
    """Functions of `model.rpc.delegate.Delegate` that save and restore the state."""

    async def save_snapshot(self, sink: ArchiveSink, *, datacenter: str, token: str, stale: bool) -> None: ...

    async def restore_snapshot(self, archive: AsyncIterable[bytes], *, datacenter: str, token: str) -> None: ...


class SnapshotServer:
    """Creates the protocols of connections that transfer snapshots."""

    def __init__(
        self,
        delegate: SnapshotDelegate,
        *,
        archive_timeout: float = ARCHIVE_TIMEOUT_SECONDS,
    ) -> None:
        self._delegate = delegate
        self._archive_timeout = archive_timeout

    def accept(self) -> Connection:
        """Return the protocol for a new connection of type `SNAPSHOT`."""
        return _ServerConnection(self._delegate, self._archive_timeout)


async def save_snapshot(dialer: Dialer, address: str, sink: ArchiveSink, *, datacenter: str, token: str, stale: bool) -> None:
    """Write an archive of the state of the server at `ip:port` to `sink`.

    Raises `RpcError` and `NoReply` before `sink` is started, and `RequestFailed` afterwards.
    """
    request = SnapshotRequest(allow_stale=stale, datacenter=datacenter, op=_SAVE, token=token, wants_keepalive=True)
    connection = await _dial(dialer, address)
    try:
        connection.end_output(go_msgpack.encode(request))
        await sink.start(await _read_reply(connection, address, REPLY_TIMEOUT_SECONDS))
        try:
            async for chunk in _read_to_end(connection.iterate_chunks(REPLY_TIMEOUT_SECONDS)):
                await sink.write(chunk)
        except RequestFailed as error:
            raise RequestFailed(f"the transfer of the snapshot from {address} failed: {error}") from None
    finally:
        connection.transport.abort()


async def restore_snapshot(
    dialer: Dialer,
    address: str,
    archive: AsyncIterable[bytes],
    *,
    datacenter: str,
    token: str,
    reply_timeout: float = REPLY_TIMEOUT_SECONDS,
) -> None:
    """Make the server at `ip:port` replace its state by that of an archive.

    Raises `RpcError`, `NoReply`, and `RequestFailed` if the archive is corrupt.
    """
    request = SnapshotRequest(datacenter=datacenter, op=_RESTORE, token=token, wants_keepalive=True)
    connection = await _dial(dialer, address)
    try:
        connection.transport.write(go_msgpack.encode(request))
        async for chunk in _read_to_end(archive):
            if connection.has_replied or connection.closing:
                break
            with contextlib.suppress(ConnectionError):
                await connection.write(chunk)
        if not connection.closing:
            connection.end_output()
        await _read_reply(connection, address, reply_timeout)
    finally:
        connection.transport.abort()


async def _dial(dialer: Dialer, address: str) -> _ClientConnection:
    try:
        return await dialer.dial(address, SNAPSHOT, _ClientConnection())
    except OSError as error:
        raise NoReply(address, sent=False, reason=describe_network_error(error) or "dial timed out") from error


async def _read_reply(connection: _ClientConnection, address: str, timeout: float) -> QueryMeta:
    """Return the reply, and leave the data after it in the connection. Raises `RpcError` if it contains an error."""
    received = b""
    try:
        while (end := msgpack_rpc.find_object_end(received)) is None:
            chunk = await connection.read(timeout)
            if not chunk:
                raise NoReply(address, sent=True, reason="closed before the reply to a snapshot request")
            received = (received + chunk).lstrip(_KEEPALIVE)
        reply = go_msgpack.decode(received[:end], SnapshotReply)
    except TimeoutError:
        raise NoReply(address, sent=True, reason=f"no data within {timeout:g} s") from None
    except (msgpack_rpc.MalformedStream, go_msgpack.DecodeError) as error:
        raise RpcError(f"failed to decode response: {error}") from error
    if reply.error:
        failure = RpcError(reply.error, reply.status, reply.kind)
        # An error about the archive has the same text through every agent, without the prefix of forwarded calls.
        raise InvalidRequest(failure.text, kind=failure.kind) if failure.kind is ErrorKind.INVALID_ARCHIVE else failure
    connection.unread(received[end:])
    return reply


async def _read_to_end(chunks: AsyncIterable[bytes]) -> AsyncIterator[bytes]:
    """Yield the chunks up to the end of the archive. Raises `RequestFailed` if the archive is corrupt or incomplete."""
    end = EndFinder()
    async for chunk in chunks:
        is_last = await asyncio.to_thread(end.is_in, chunk)
        yield chunk
        if is_last:
            return
    end.refuse_incomplete()


class _StreamConnection(Connection):
    """Connection that a single task reads and writes with `await`. It has flow control in both directions."""

    def __init__(self) -> None:
        super().__init__(_WRITE_TIMEOUT_SECONDS)
        self._queue = bytearray()
        self._peer_has_ended = False
        self._changed = asyncio.Event()
        self._tls: ssl.SSLObject | None = None

    async def read(self, timeout: float) -> bytes:
        """Return the next data. Empty if the peer has closed the connection. Raises `TimeoutError`."""
        async with asyncio.timeout(timeout):
            while not self._queue and not self._peer_has_ended:
                self._changed.clear()
                await self._changed.wait()
        chunk = bytes(self._queue)
        self._queue.clear()
        if not self.closing:
            self.transport.resume_reading()
        return chunk

    def unread(self, data: bytes) -> None:
        self._queue[:0] = data

    async def iterate_chunks(self, timeout: float) -> AsyncIterator[bytes]:
        """Yield all data until the peer closes the connection. Raises `RequestFailed` after `timeout` seconds without any."""
        try:
            while chunk := await self.read(timeout):
                yield chunk
        except TimeoutError:
            raise RequestFailed(f"the snapshot archive is incomplete: no data for {timeout:g} s") from None

    async def write(self, chunk: bytes) -> None:
        """Send data, and wait while the connection is congested. Raises `ConnectionResetError` if it is closed."""
        if self.closing:
            raise ConnectionResetError(f"the connection to {self.peer} is closed")
        self.transport.write(chunk)
        while self.congested and not self.closing:
            self._changed.clear()
            await self._changed.wait()

    def data_received(self, data: bytes) -> None:
        self._queue += data
        self._changed.set()
        if len(self._queue) > _MAX_QUEUED_BYTES and not self.closing:
            self._tls = self.transport.get_extra_info("ssl_object")
            self.transport.pause_reading()

    def resume_writing(self) -> None:
        super().resume_writing()
        self._changed.set()

    def connection_lost(self, exc: Exception | None) -> None:
        # The event loop drops what TLS has received, but not yet decrypted, if the peer closes while reading is paused.
        with contextlib.suppress(ssl.SSLError):
            while self._tls is not None and (data := self._tls.read(_CHUNK_BYTES)):
                self._queue += data
        self._peer_has_ended = True
        self._changed.set()
        super().connection_lost(exc)


class _ClientConnection(_StreamConnection):
    def __init__(self) -> None:
        super().__init__()
        self.has_replied = False

    def end_output(self, last: bytes = b"") -> None:
        """Send `last`, and tell the server that no more data follows. The reply can still be read."""
        if self.transport.can_write_eof():
            self.transport.write(last)
            self.transport.write_eof()
            return
        # The event loop does not offer `close_notify`. It shares a packet with `last`, because Consul's leader does not wait
        # for it in a save. If it stayed unread, the leader's close would reset the connection and cut off the archive.
        tls: ssl.SSLObject = self.transport.get_extra_info("ssl_object")
        with contextlib.suppress(ssl.SSLError):
            if last:
                tls.write(last)
            tls.unwrap()
        # After it has resumed, the event loop sends what TLS has produced.
        self.transport.pause_reading()
        self.transport.resume_reading()

    def data_received(self, data: bytes) -> None:
        self.has_replied = self.has_replied or bool(data.lstrip(_KEEPALIVE))
        super().data_received(data)


class _ServerConnection(_StreamConnection):
    """Server side of a snapshot connection, which receives one request and sends the reply.

    When a snapshot is saved, this connection is also the `ArchiveSink` to which the archive is written.
    """

    sends_first_message = True

    def __init__(self, delegate: SnapshotDelegate, archive_timeout: float) -> None:
        super().__init__()
        self._delegate = delegate
        self._archive_timeout = archive_timeout
        self._request: SnapshotRequest | None = None
        self._received = bytearray()
        """Part of the request that has been received so far."""
        self._has_replied = False
        self._task: asyncio.Task[None] | None = None

    def data_received(self, data: bytes) -> None:
        if self._has_replied:
            return
        if self._request is None:
            self._received += data
            try:
                data = self._read_request()
            except (msgpack_rpc.MalformedStream, go_msgpack.DecodeError) as error:
                self._refuse(RequestFailed(f"failed to decode request: {error}"))
        if data and self._request is not None:
            super().data_received(data)

    def eof_received(self) -> bool:
        self._peer_has_ended = True
        self._changed.set()
        # Keep the connection open for the reply. With TLS, the session does that (`tls_handshake.py`).
        is_executing = self._task is not None and not self._task.done()
        return is_executing and self.transport.get_extra_info("ssl_object") is None

    def connection_lost(self, exc: Exception | None) -> None:
        # A restore continues without the client: a partial restore would be worse than a reply that is not delivered.
        if self._task is not None and self._request is not None and self._request.op == _SAVE:
            self._task.cancel()
        super().connection_lost(exc)

    def _read_request(self) -> bytes:
        """Start to execute the request if it is complete, and return the data after it."""
        end = msgpack_rpc.find_object_end(self._received)
        if end is None:
            if len(self._received) > _MAX_REQUEST_BYTES:
                raise msgpack_rpc.MalformedStream("too large")
            return b""
        self._request = go_msgpack.decode(bytes(self._received[:end]), SnapshotRequest)
        self.confirm()
        loop = asyncio.get_running_loop()
        self._task = start_task(self._execute(self._request))
        if self._request.wants_keepalive:
            loop.call_later(_KEEPALIVE_SECONDS, self._send_keepalive)
        return bytes(self._received[end:])

    def _send_keepalive(self) -> None:
        if not self._has_replied and not self.closing:
            self.transport.write(_KEEPALIVE)
            asyncio.get_running_loop().call_later(_KEEPALIVE_SECONDS, self._send_keepalive)

    async def _execute(self, request: SnapshotRequest) -> None:
        try:
            if request.op == _SAVE:
                await self._delegate.save_snapshot(
                    self, datacenter=request.datacenter, token=request.token, stale=request.allow_stale
                )
            elif request.op == _RESTORE:
                chunks = _read_to_end(self.iterate_chunks(self._archive_timeout))
                await self._delegate.restore_snapshot(chunks, datacenter=request.datacenter, token=request.token)
                self._reply(QueryMeta())
            else:
                raise RequestFailed(f"unrecognized snapshot op: {request.op}")
        except (DiscoveryError, ConnectionError) as failure:
            self._refuse(failure)
        except Exception as failure:
            log.exception("snapshot request failed with an internal error", extra=fields(peer=self.peer))
            self._refuse(failure)
        else:
            self.transport.close()

    async def start(self, meta: QueryMeta) -> None:
        self._reply(meta)

    def _reply(self, meta: QueryMeta, error: Exception | None = None) -> None:
        reply = SnapshotReply(
            index=meta.index,
            last_contact=meta.last_contact,
            known_leader=meta.known_leader,
            consistency_level=meta.consistency_level,
            error="" if error is None else describe_error(error),
            status=get_client_status(error),
            kind="" if error is None else get_kind(error).value,
        )
        self._has_replied = True
        self._queue.clear()
        if not self.closing:
            self.transport.write(go_msgpack.encode(reply))
            self.transport.resume_reading()

    def _refuse(self, error: Exception) -> None:
        if self._has_replied:
            log.warning("snapshot was not sent completely", extra=fields(peer=self.peer, error=describe_error(error)))
            self.transport.abort()
            return
        self._reply(QueryMeta(), error)
        if self._peer_has_ended or self.closing:
            self.transport.close()
            return
        # Closing a connection with unread data would discard the reply.
        if self.transport.can_write_eof():
            self.transport.write_eof()
        asyncio.get_running_loop().call_later(_LINGER_SECONDS, self.transport.close)
