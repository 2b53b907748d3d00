"""Flow control for the replies of one RPC connection that the client has not read yet, its *backlog*.

The problem: a client can request long replies on thousands of streams and read none of them. If the server encoded each reply at
once, it would run out of memory. A reply that is not encoded yet is much smaller, because its *rows*, the items of its lists and
maps, share most of their data with the store.

The rule: a reply is encoded only as fast as the client reads. While the client is behind, the waiting rows also count as memory
of the connection (`tasks/request_budget.py`).

1. A client requests a large catalog on 1,000 streams, and stops reading.
2. The server encodes replies until `_MAX_UNSENT_BYTES` are unsent. The other replies wait without being encoded.
3. When the waiting replies reach `_MAX_WAITING_BYTES`, the server stops reading long lists from the store for this connection.
4. The client reads again, and the server resumes the waiting calls one at a time.

The large reply of a query also counts in the limit for all responses of the agent (`tasks/response_memory.py`).
"""

import asyncio
import logging
from collections import deque
from collections.abc import AsyncGenerator, Callable, Iterator
from contextlib import aclosing, contextmanager, nullcontext
from contextvars import ContextVar
from typing import Any, Final
from weakref import WeakKeyDictionary

from msgspec import Struct
from msgspec.structs import astuple

from discovery.base.errors import TooManyRequests
from discovery.model.rpc.delegate import SharedResult
from discovery.model.rpc.requests import QueryMeta
from discovery.tasks import get_scheduler, release_in_steps, response_memory, runtime
from discovery.tasks.request_budget import Owner, Reservation, get_request_budget
from discovery.tasks.response_memory import LARGE_BYTES, response_share
from discovery.telemetry.rate_limited_log import RateLimitedLog
from discovery.transport.connection import Connection
from discovery.wire import go_msgpack

from .long_messages import encode_in_parts

_limited_log = RateLimitedLog(logging.getLogger(__name__))

_MAX_UNSENT_BYTES: Final = 4 << 20
"""Size of a connection's encoded but unsent replies at which the encoding of further replies pauses."""
_MAX_WAITING_BYTES: Final = 16 << 20
"""Maximum estimated size of a connection's replies that wait to be encoded.

At this size, further calls of the connection wait before they read a long list from the store.
"""
_ROW_BYTES: Final = 32
"""Estimated memory for one row of a reply that is not encoded yet. The row shares most of its data with the store."""
_SHORT_REPLY_BYTES: Final = 64 * _ROW_BYTES
_MAX_LONG_REPLIES: Final = 8
"""Maximum number of long replies that one connection sends at the same time.

The client must store the parts of each reply until it is complete. Replies that are subject to the agent's limit for response
memory do not count here.
"""
_DECODED_FACTOR: Final = 3
"""Estimated memory for the decoded reply of another server, relative to its encoded size."""
_STREAM_BYTES: Final = 3000
"""Memory of an open stream without a call."""
_UNCOUNTED_STREAMS: Final = 8
"""Number of idle streams that are not worth counting. Their number changes with each call."""

caller_backlog: Final[ContextVar[Backlog | None]] = ContextVar("caller_backlog", default=None)
"""Backlog of the connection whose call is being executed, or None if the request is from this agent."""


class Backlog:
    """Replies that the client of `connection` has not read yet.

    `get_unsent_bytes` returns the size of the replies that are encoded but not sent. They and the open streams count in the
    agent's budget for requests, which may close the connection.
    """

    def __init__(self, connection: Connection, get_unsent_bytes: Callable[[], int]) -> None:
        self._connection: Connection | None = connection
        self._reservation = Reservation()
        self._stream_count = 0
        self.call_count = 0
        """Number of streams that are counted with their call. An application's calls must not get its agent disconnected."""
        self._get_unsent_bytes = get_unsent_bytes
        self._waiting: deque[asyncio.Future[None]] = deque()
        self._waiting_bytes = 0
        self._forwarded_bytes: WeakKeyDictionary[Any, int] = WeakKeyDictionary()
        """Estimated memory of each reply that came from another server, by the task that will encode the reply."""
        self._shared: WeakKeyDictionary[Any, tuple[object, SharedResult]] = WeakKeyDictionary()
        """Replies whose result is shared with identical calls, by the task that will encode the reply."""
        self._long_replies = asyncio.Semaphore(_MAX_LONG_REPLIES)
        self.large_updates = asyncio.Semaphore(2)
        """Semaphore that limits how many large subscription updates this connection sends at the same time."""
        self._is_resuming = False
        self._progress_at = 0.0
        """Time of the last progress: a call became the first in `_waiting`, or the client read another `LARGE_BYTES`."""
        self._most_unsent_bytes = 0
        """Highest number of unsent bytes since the client last read `LARGE_BYTES`. Progress is measured against it."""
        self.accepts_long_reply = asyncio.Event()
        """Event that is set while the replies that wait to be encoded are smaller than `_MAX_WAITING_BYTES`."""
        self.accepts_long_reply.set()
        owner = Owner(connection.peer_host, "RPC streams and unread replies", is_essential=True)
        self._reservation.hold(owner, 0, self._on_ended)

    def count_streams(self, count: int) -> None:
        """Record the number of open streams of the connection."""
        self._stream_count = count
        self._report_size()

    def _on_ended(self, _error: TooManyRequests) -> None:
        if self._connection is not None:
            self._connection.transport.abort()

    def count_forwarded(self, encoded_bytes: int) -> None:
        """Record the size of the current call's reply, which came from another server.

        Such a reply shares no data with the store, so its memory is estimated from `encoded_bytes` and not from its rows.
        """
        self._forwarded_bytes[asyncio.current_task()] = encoded_bytes * _DECODED_FACTOR

    def set_shared(self, reply: object, shared: SharedResult) -> None:
        """Record that the current call's reply shares its result with identical calls, so that it is encoded only once."""
        self._shared[asyncio.current_task()] = reply, shared

    def take_shared(self, reply: object) -> SharedResult | None:
        """Return what `set_shared` has recorded for `reply`, and forget it."""
        recorded, shared = self._shared.pop(asyncio.current_task(), (None, None))
        return shared if recorded is reply else None

    def encode_now(self, reply: object) -> bytes | None:
        """Return the encoded reply, or None if it is long or must wait. Use `encode` then."""
        task = asyncio.current_task()
        if task in self._forwarded_bytes or task in self._shared or _count_rows(reply) * _ROW_BYTES > _SHORT_REPLY_BYTES:
            return None
        if not (self._has_space() and get_scheduler().has_time()):
            return None
        body = go_msgpack.encode_unsorted(reply)
        share = response_share.get()
        share.on_stall = self._on_stall
        return body if len(body) < LARGE_BYTES or not isinstance(reply, QueryMeta) or share.try_acquire() else None

    async def encode(self, reply: object) -> AsyncGenerator[list[bytes]]:
        """Yield the encoded reply in parts, each when the client has read most of the previous ones."""
        size = _cap(self._forwarded_bytes.pop(asyncio.current_task(), 0) or _count_rows(reply) * _ROW_BYTES)
        shared = self.take_shared(reply)
        # A shared encoding exists once for all. Other replies than those of queries may contain the results of writes.
        needs_memory = shared is None and isinstance(reply, QueryMeta)
        share = response_share.get()
        part_count = 0
        share.on_stall = self._on_stall
        self._add_waiting(size)
        try:
            async with self._long_replies if size > _SHORT_REPLY_BYTES and not needs_memory else nullcontext():
                while not part_count:
                    await self._wait_for_time_and_space()
                    async with aclosing(encode_in_parts(reply, shared)) as parts:
                        async for part in parts:
                            part_bytes = sum(map(len, part))
                            has_memory = not needs_memory or part_bytes < LARGE_BYTES or share.try_acquire()
                            if part_count:
                                await self._wait_with_part(part_bytes)
                            elif not has_memory:
                                del part
                                break
                            yield part
                            part_count += 1
                    if not part_count:
                        await share.acquire()
            if part_count > 1:
                await release_in_steps(reply)
        finally:
            self._add_waiting(-size)

    @contextmanager
    def count_waiting(self, size: int) -> Iterator[None]:
        """Count an encoded reply of `size` bytes as memory of this connection, for the duration of the `with` block."""
        size = _cap(size)
        self._add_waiting(size)
        try:
            yield
        finally:
            self._add_waiting(-size)

    async def _wait_with_part(self, size: int) -> None:
        with self.count_waiting(size):
            await self._wait_for_space()

    def on_progress(self) -> None:
        """Resume the first waiting call if the client has read enough. Further calls follow in later loop iterations."""
        self._report_size()
        if self._waiting:
            self._record_reading()
        if self._waiting and not self._is_resuming and self._has_space():
            self._resume_next()

    def _record_reading(self) -> None:
        """Record progress each time the client has read another `LARGE_BYTES`.

        Counting whole parts of a reply would not do: a slow network may need many seconds for one large part.
        """
        unsent_bytes = self._get_unsent_bytes()
        if unsent_bytes <= self._most_unsent_bytes - LARGE_BYTES:
            self._progress_at = runtime.monotonic()
            self._most_unsent_bytes = unsent_bytes
        else:
            self._most_unsent_bytes = max(self._most_unsent_bytes, unsent_bytes)

    def _on_stall(self) -> None:
        """Close the connection if a reply has stalled because the client reads nothing.

        The connection stays open if the reply only waits behind other replies that the client is reading.
        """
        is_stalled = self._waiting and runtime.monotonic() - self._progress_at >= response_memory.STALL_SECONDS / 2
        if is_stalled and self._connection is not None and not self._connection.closing:
            _limited_log.warning(
                "closing connection, the client does not read its RPC replies, and other replies need the memory",
                peer=self._connection.peer,
            )
            self._connection.transport.abort()

    def close(self) -> None:
        """Stop counting the replies, because the connection is closed."""
        if self._connection is not None:
            self._reservation.release()
            self._connection = None
            # This function also refers to the connection, and would keep it in memory.
            self._get_unsent_bytes = lambda: 0

    def _add_waiting(self, change: int) -> None:
        if not change:
            return
        self._waiting_bytes += change
        if self._connection is not None and not self._has_space():
            self._report_size()
        if self._waiting_bytes < _MAX_WAITING_BYTES:
            self.accepts_long_reply.set()
        else:
            self.accepts_long_reply.clear()

    def _report_size(self) -> None:
        """Report the memory of this connection's replies and streams to the budget.

        Replies that are not encoded yet count only if they wait for the client to read, and not if they wait for a busy server.
        """
        unsent_bytes = self._get_unsent_bytes()
        waiting_bytes = 0 if unsent_bytes < _MAX_UNSENT_BYTES else self._waiting_bytes
        idle_streams = self._stream_count - self.call_count
        size = unsent_bytes + waiting_bytes + (idle_streams * _STREAM_BYTES if idle_streams > _UNCOUNTED_STREAMS else 0)
        if size != self._reservation.size:
            self._reservation.resize(size)

    def _has_space(self) -> bool:
        return self._get_unsent_bytes() < _MAX_UNSENT_BYTES

    async def _wait_for_time_and_space(self) -> None:
        scheduler = get_scheduler()
        while not self._has_space() or not scheduler.has_time():
            # The same event may have ended the wait of many calls, for example the confirmation of the leader.
            await self._wait_for_space()
            await scheduler.wait()
            if self._has_space():
                return

    async def _wait_for_space(self) -> None:
        if self._waiting or not self._has_space():
            resumed: asyncio.Future[None] = asyncio.get_running_loop().create_future()
            if not self._waiting:
                self._progress_at = runtime.monotonic()
            self._waiting.append(resumed)
            await resumed

    def _resume_next(self) -> None:
        """Resume one waiting call in each event loop iteration, while less than `_MAX_UNSENT_BYTES` is unsent."""
        while self._waiting and self._waiting[0].done():
            self._waiting.popleft()
        self._is_resuming = bool(self._waiting) and self._has_space()
        if self._is_resuming:
            self._progress_at = runtime.monotonic()
            self._waiting.popleft().set_result(None)
            asyncio.get_running_loop().call_soon(self._resume_next)


def _cap(size: int) -> int:
    """Return the bytes to count for one reply. A single huge reply must not exceed the budget, and so close its connection."""
    return size if size <= LARGE_BYTES else min(size, get_request_budget().max_bytes // 3)


def _count_rows(reply: object) -> int:
    """Return the number of items in the lists and maps of a Struct."""
    values = astuple(reply) if isinstance(reply, Struct) else ()
    return sum([len(value) for value in values if type(value) in (list, dict)])
