"""Calls whose messages are JSON in the bodies of one HTTP request and its response."""

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Iterable
from typing import Final, Protocol

from discovery.tasks import Pauses
from discovery.transport.grpc.calls import Call
from discovery.wire.grpc import GrpcError, Status

from .from_json import ObjectSplitter, decode_request
from .replies import GRPC_METADATA, JSON, Reply, error_reply, stream_error_reply
from .routing import Endpoint, Gateway
from .to_json import MAX_STEP_BYTES, encode_in_parts, encode_response

_PART_BYTES: Final = 32 * 1024


class Responder(Protocol):
    """What a call needs of its connection. `HttpConnection` describes the methods."""

    is_writable: bool

    remote: str
    has_credential: bool

    def reply(self, reply: Reply) -> None: ...
    def start_response(self, status: int, size: int | None) -> None: ...
    def write_chunk(self, data: bytes) -> None: ...
    async def write_long_chunk(self, parts: deque[bytes]) -> None: ...
    async def write_parts(self, parts: Iterable[bytes]) -> None: ...
    def end_response(self) -> None: ...
    def run(self, work: Callable[[], Awaitable[None]]) -> None: ...
    def continue_soon(self) -> None: ...
    def count_memory(self) -> None: ...


def check_size(size: int, gateway: Gateway) -> None:
    """Raise `GrpcError` if a request with `size` bytes of JSON is too long to be buffered."""
    if size > gateway.max_json_bytes:
        raise GrpcError(
            Status.RESOURCE_EXHAUSTED, f"grpc: received message larger than max ({size} vs. {gateway.max_json_bytes})"
        )


class JsonCall(Call):
    """Call with one response."""

    unconsumed_requests = 0
    deadline_timer: asyncio.TimerHandle | None = None
    """Timer for `Grpc-Timeout`. The connection cancels it."""
    _message_bytes = 0
    """Size of the responses that a task has yet to send."""
    _json_bytes = 0
    """Size of the JSON for the first of them."""

    def __init__(self, connection: Responder, endpoint: Endpoint) -> None:
        self._connection = connection
        self._method = endpoint.method
        self.has_credential = connection.has_credential
        super().__init__(endpoint.route, endpoint.metadata, connection.remote)
        if endpoint.timeout_seconds:
            self.deadline_timer = asyncio.get_running_loop().call_later(endpoint.timeout_seconds, self.expire)

    @property
    def is_writable(self) -> bool:
        return self._connection.is_writable

    @property
    def buffered_bytes(self) -> int:
        return self._message_bytes + self._json_bytes + self._held_bytes

    def hold(self, size: int) -> None:
        if not self.has_ended:
            super().hold(size)
            self._connection.count_memory()

    def _write_message(self, message: bytes) -> None:
        if len(message) <= MAX_STEP_BYTES:
            self._connection.reply(Reply(200, encode_response(self._method.response, message), JSON, GRPC_METADATA))
        else:
            self._message_bytes = len(message)
            self._connection.run(lambda: self._reply_in_steps(message))

    _write_response = _write_message

    def _write_status(self, status: Status, text: str) -> None:
        self._connection.reply(error_reply(status, text))

    def _request_consumed(self, size: int) -> None:
        self.unconsumed_requests -= 1
        self._connection.continue_soon()

    async def _reply_in_steps(self, message: bytes) -> None:
        parts = await self._encode_in_steps(message)
        self._connection.start_response(200, sum(map(len, parts)))
        await self._connection.write_parts(parts.popleft() for _ in range(len(parts)))
        self._connection.end_response()

    async def _encode_in_steps(self, message: bytes) -> deque[bytes]:
        parts: deque[bytes] = deque()
        pauses = Pauses()
        part = bytearray()
        for data in encode_in_parts(self._method.response, memoryview(message)):
            part += data
            if len(part) >= _PART_BYTES:
                parts.append(bytes(part))
                self._json_bytes += len(part)
                self._connection.count_memory()
                part.clear()
                await pauses.pause_if_due()
        parts.append(bytes(part))
        return parts


class StreamCall(JsonCall):
    """Call with one line for each response. Each line is one chunk, because some clients parse chunks instead of lines."""

    def __init__(self, connection: Responder, endpoint: Endpoint) -> None:
        self._splitter = ObjectSplitter()
        self._has_started = False
        self._backlog: deque[bytes] = deque()
        """A long response that a task is sending, and those after it."""
        self._result: tuple[Status, str] | None = None
        """Status that follows the backlog."""
        super().__init__(connection, endpoint)

    @property
    def is_writable(self) -> bool:
        return self._connection.is_writable and not self._backlog

    @property
    def buffered_bytes(self) -> int:
        return super().buffered_bytes + len(self._splitter.rest)

    def feed_body(self, part: bytes, gateway: Gateway, *, is_last: bool) -> None:
        """Pass on the requests of a bidirectional stream that `part` completes. Raises `GrpcError`."""
        if self.has_ended or self._has_all_requests:
            return
        documents = list(self._splitter.split(part))
        check_size(len(self._splitter.rest), gateway)
        if is_last and self._splitter.rest.strip():
            documents.append(bytes(self._splitter.rest))
        for document in documents:
            try:
                self.feed(decode_request(self._method.request, document, gateway.max_json_values))
            except GrpcError:
                if not (self._has_started or self.unconsumed_requests):
                    raise
                # As in etcd, the earlier requests remain in effect.
                self.end_requests()
                return
            self.unconsumed_requests += 1
        if is_last:
            self.end_requests()

    def _write_response(self, message: bytes) -> None:
        Call._write_response(self, message)

    def _write_message(self, message: bytes) -> None:
        self._start(200)
        if not self._backlog:
            if len(message) <= MAX_STEP_BYTES:
                self._connection.write_chunk(b'{"result":%b}\n' % encode_response(self._method.response, message))
                return
            self._connection.run(self._write_backlog)
        self._backlog.append(message)
        self._message_bytes += len(message)
        self._connection.count_memory()

    def _write_status(self, status: Status, text: str) -> None:
        if self._backlog:
            self._result = (status, text)
            return
        if status is Status.OK:
            self._start(200)
        else:
            reply = stream_error_reply(status, text)
            self._start(reply.status)
            self._connection.write_chunk(reply.body)
        self._connection.write_chunk(b"")
        self._connection.end_response()

    def _start(self, http_status: int) -> None:
        if not self._has_started:
            self._has_started = True
            self._connection.start_response(http_status, None)

    async def _write_backlog(self) -> None:
        pauses = Pauses()
        while self._backlog:
            await pauses.pause_if_due()
            parts = await self._encode_in_steps(self._backlog[0])
            parts[0] = b'{"result":' + parts[0]
            parts[-1] += b"}\n"
            await self._connection.write_long_chunk(parts)
            self._message_bytes -= len(self._backlog.popleft())
            self._json_bytes = 0
            self._connection.count_memory()
        self.notify_writable()
        if self._result is not None:
            self._write_status(*self._result)
