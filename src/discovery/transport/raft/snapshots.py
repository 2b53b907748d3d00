"""Transfer of one snapshot on a connection between two servers.

After the `Hello`, the sender sends an offer with the metadata, then the chunks, then an end frame. The receiver acknowledges each
frame with the offset that it has reached, or rejects the snapshot with a reason. The acknowledgement of the offer is greater than
0 if the receiver has the beginning of the snapshot from an interrupted transfer, which then continues at this offset.

The sender waits only for the first and the last acknowledgement, so that only TCP limits the data in flight.

    offer            0 | metadata
    chunk            1 | offset u64 | CRC-32 of the data u32 | data
    end              2 | total size u64 | CRC-32 of all data sent on this connection u32
    acknowledgement  offset u64 | reason, empty if the frame was accepted
"""

import asyncio
import logging
import struct
import zlib
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from typing import Final, Protocol

from discovery.tasks import RAFT_THREADS, start_task
from discovery.telemetry import fields

from .frames import FrameConnection

log = logging.getLogger(__name__)

_OFFER, _CHUNK, _END = range(3)
_CHECKED_HEADER: Final = struct.Struct(">BQI")
"""Header of chunk and end frames."""
_OFFSET: Final = struct.Struct(">Q")
_MAX_CHUNK_BYTES: Final = 1 << 20
_MAX_QUEUED_BYTES: Final = 4 << 20
"""Maximum number of received bytes that wait to be stored."""
_IDLE_TIMEOUT_SECONDS: Final = 120.0
"""Time after which the receiver closes the connection if the sender sends no frame."""


class SnapshotRefused(Exception):
    """Rejection of a snapshot by the receiver. The text is the reason."""


class SnapshotSink(Protocol):
    """Destination of an incoming snapshot.

    If a method raises an exception, the snapshot is rejected, with the exception's text as the reason.
    """

    @property
    def offset(self) -> int:
        """Number of bytes that are stored already. It is read once, before the first `write`."""

    async def write(self, data: bytes) -> None:
        """Store the next bytes."""

    async def finish(self) -> None:
        """Store the complete, verified snapshot durably and install it. The sender waits until this returns."""

    def pause(self) -> None:
        """Prepare to resume the transfer, because the connection was lost."""

    async def abort(self) -> None:
        """Discard the snapshot, because it was rejected."""


ReceiveSnapshot = Callable[[str, bytes], Awaitable[SnapshotSink]]
"""Function that returns the destination of a snapshot, given the sender's ID and the metadata. Raises `SnapshotRefused`."""


class OutboundSnapshot(FrameConnection):
    """Connection that sends a snapshot. `timeout` is the maximum time in seconds without progress."""

    def __init__(self, timeout: float) -> None:
        super().__init__(write_timeout=timeout)
        self._timeout = timeout
        self._expected: deque[int | None] = deque()
        """Offset that the receiver must acknowledge for each sent frame.

        It is None for the offer, to which the receiver may reply with any offset.
        """
        self._acknowledged = 0
        self._error: Exception | None = None
        self._progress = asyncio.Event()

    async def send(self, meta: bytes, chunks: AsyncIterator[bytes] | Iterator[bytes]) -> None:
        """Send the whole snapshot. `chunks` may have any size. Raises `SnapshotRefused` and `OSError`."""
        await self._send_frame(bytes([_OFFER]) + meta, None, waits=True)
        offset = self._acknowledged
        position = checksum = 0
        async for source_chunk in _iterate_in_thread(chunks):
            missing = source_chunk[max(0, offset - position) :]
            position += len(source_chunk)
            for start in range(0, len(missing), _MAX_CHUNK_BYTES):
                data = missing[start : start + _MAX_CHUNK_BYTES]
                checksum = zlib.crc32(data, checksum)
                header = _CHECKED_HEADER.pack(_CHUNK, offset, zlib.crc32(data))
                offset += len(data)
                await self._send_frame(header + data, offset, waits=False)
        await self._send_frame(_CHECKED_HEADER.pack(_END, position, checksum), position, waits=True)

    async def _send_frame(self, frame: bytes, expected_offset: int | None, *, waits: bool) -> None:
        """Send a frame, and wait until the next one may be sent. With `waits`, wait for all acknowledgements."""
        self._expected.append(expected_offset)
        if not self.closing:
            self.send_frames([frame])
        while self._expected and (waits or self.congested or self.closing):
            if self._error is not None:
                raise self._error
            self._progress.clear()
            async with asyncio.timeout(self._timeout):
                await self._progress.wait()

    def frames_received(self, frames: list[bytes]) -> None:
        try:
            for frame in frames:
                self._check_acknowledgement(frame)
        except (ConnectionAbortedError, SnapshotRefused) as error:
            self._error = error
            self.transport.abort()
        self._progress.set()

    def _check_acknowledgement(self, frame: bytes) -> None:
        if len(frame) < _OFFSET.size or not self._expected:
            raise ConnectionAbortedError("invalid acknowledgement of a snapshot frame")
        offset = _OFFSET.unpack_from(frame)[0]
        reason = frame[_OFFSET.size :]
        expected = self._expected[0]
        if reason:
            raise SnapshotRefused(reason.decode(errors="replace"))
        if expected not in (None, offset):
            raise ConnectionAbortedError(f"expected the acknowledgement of offset {expected}, got {offset}")
        self._expected.popleft()
        self._acknowledged = offset

    def resume_writing(self) -> None:
        super().resume_writing()
        self._progress.set()

    def connection_lost(self, exc: Exception | None) -> None:
        super().connection_lost(exc)
        self._error = self._error or exc or ConnectionResetError("connection lost")
        self._progress.set()


class InboundSnapshot:
    """Receiver of a snapshot, on a connection whose `Hello` announced one."""

    def __init__(self, connection: FrameConnection, sender: str, receive_snapshot: ReceiveSnapshot) -> None:
        self._connection = connection
        self._sender = sender
        self._receive_snapshot = receive_snapshot
        self._sink: SnapshotSink | None = None
        self._offset = 0
        self._checksum = 0
        self._frames: deque[bytes] = deque()
        self._queued_bytes = 0
        self._is_refused = False
        self._task: asyncio.Task[None] | None = None
        self._idle_timer = self._start_idle_timer()

    def handle_frames(self, frames: list[bytes]) -> None:
        """Queue received frames.

        After a rejection, frames are still read but dropped, because closing a connection with unread data could keep the reason
        from reaching the sender.
        """
        if self._is_refused:
            return
        self._frames += frames
        self._queued_bytes += sum(len(frame) + _CHECKED_HEADER.size for frame in frames)
        if self._queued_bytes > _MAX_QUEUED_BYTES:
            self._connection.transport.pause_reading()
        if self._task is None:
            self._idle_timer.cancel()
            self._task = start_task(self._process_frames())

    def on_connection_lost(self) -> None:
        """Arrange for the sink's `pause` to be called after the current frame, so that a later transfer can resume."""
        self._idle_timer.cancel()
        if self._task is None and self._sink is not None:
            self._sink.pause()
            self._sink = None

    async def _process_frames(self) -> None:
        """Handle the queued frames, and acknowledge each or reject the snapshot."""
        while self._frames and not self._connection.closing:
            frame = self._frames.popleft()
            self._queued_bytes -= len(frame) + _CHECKED_HEADER.size
            try:
                await self._handle_frame(frame)
                reason = b""
            except Exception as error:
                reason = await self._refuse(str(error) or type(error).__name__)
            if not self._connection.closing:
                self._connection.send_frames([_OFFSET.pack(self._offset) + reason])
                if self._queued_bytes <= _MAX_QUEUED_BYTES:
                    self._connection.transport.resume_reading()
        self._task = None
        self._idle_timer = self._start_idle_timer()
        if self._connection.closed.is_set():
            self.on_connection_lost()

    async def _handle_frame(self, frame: bytes) -> None:
        kind = frame[0] if frame else None
        if kind == _OFFER and self._sink is None:
            self._sink = await self._receive_snapshot(self._sender, frame[1:])
            self._offset = self._sink.offset
        elif kind == _CHUNK and len(frame) >= _CHECKED_HEADER.size and self._sink is not None:
            await self._handle_chunk(self._sink, frame)
        elif kind == _END and len(frame) == _CHECKED_HEADER.size and self._sink is not None:
            await self._handle_end(self._sink, frame)
        else:
            raise ValueError(f"unexpected snapshot frame {frame[:16].hex()}")

    async def _handle_chunk(self, sink: SnapshotSink, frame: bytes) -> None:
        _, offset, checksum = _CHECKED_HEADER.unpack_from(frame)
        data = frame[_CHECKED_HEADER.size :]
        if offset != self._offset:
            raise ValueError(f"expected the snapshot chunk at offset {self._offset}, got the one at {offset}")
        if zlib.crc32(data) != checksum:
            raise ValueError(f"the snapshot chunk at offset {offset} has a wrong checksum")
        await sink.write(data)
        self._offset += len(data)
        self._checksum = zlib.crc32(data, self._checksum)

    async def _handle_end(self, sink: SnapshotSink, frame: bytes) -> None:
        _, total, checksum = _CHECKED_HEADER.unpack(frame)
        if total != self._offset:
            raise ValueError(f"expected a snapshot of {total} bytes, got {self._offset} bytes")
        if checksum != self._checksum:
            raise ValueError("the snapshot has a wrong checksum")
        await sink.finish()
        self._sink = None

    async def _refuse(self, reason: str) -> bytes:
        """Discard the snapshot, and return the reason for the acknowledgement."""
        log.warning("rejected snapshot", extra=fields(sender=self._sender, peer=self._connection.peer, reason=reason))
        self._is_refused = True
        self._queued_bytes = 0
        self._frames.clear()
        if self._sink is not None:
            await self._sink.abort()
            self._sink = None
        return reason.encode()

    def _start_idle_timer(self) -> asyncio.TimerHandle:
        return asyncio.get_running_loop().call_later(_IDLE_TIMEOUT_SECONDS, self._connection.transport.abort)


async def _iterate_in_thread(chunks: AsyncIterator[bytes] | Iterator[bytes]) -> AsyncIterator[bytes]:
    """Yield all chunks. A synchronous iterator runs in a thread, because it probably reads a file."""
    if isinstance(chunks, AsyncIterator):
        async for chunk in chunks:
            yield chunk
        return
    while (next_chunk := await RAFT_THREADS.run(next, chunks, None)) is not None:
        yield next_chunk
