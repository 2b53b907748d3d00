"""Sharing of one call to a server between identical blocking queries on a client agent.

Queries are identical if they differ at most in their wait time. They must have the same token, not only equal permissions,
because a server can learn before this agent that the permissions of two tokens now differ.

When a query joins a call, the server may already have sent the reply. That reply could be missing a write that the new caller
must see. So a query starts its own call in two cases: if a write has passed through this agent since the existing call began, or
if the query is in consistent mode and the existing call has been sent.
"""

import asyncio
from collections.abc import Awaitable
from typing import Final, Protocol

import msgspec
from msgspec.structs import replace

from discovery.model.blocking_waits import MAX_JITTER_FACTOR
from discovery.model.rpc.methods import Method
from discovery.model.rpc.requests import QueryMeta, QueryOptions, replace_options
from discovery.syntax.duration import Nanoseconds
from discovery.tasks import cancel_task, start_task

_encoder: Final = msgspec.msgpack.Encoder(enc_hook=int)
"""Encoder that writes `Duration` fields as integers."""


class Send(Protocol):
    def __call__[QueryT: QueryOptions, Reply](self, method: Method[QueryT, Reply], request: QueryT, /) -> Awaitable[Reply]: ...


class _Call:
    """Call to a server, and the number of queries that wait for it."""

    __slots__ = ("callers", "is_sent", "task")

    def __init__[QueryT: QueryOptions, Reply](self, send: Send, method: Method[QueryT, Reply], request: QueryT) -> None:
        self.callers = 0
        self.is_sent = False
        # The callers receive the errors.
        self.task: asyncio.Task[object] = start_task(self._run(send, method, request), expected=(Exception,))

    async def _run[QueryT: QueryOptions, Reply](self, send: Send, method: Method[QueryT, Reply], request: QueryT) -> object:
        self.is_sent = True
        return await send(method, request)


class SharedQueries:
    """Executor of blocking queries that calls `send` once for all identical ones.

    `default_query_time` and `max_query_time` are the configuration options of the same names, in seconds.
    """

    def __init__(self, send: Send, *, default_query_time: float, max_query_time: float) -> None:
        self._send = send
        self._default_seconds = default_query_time
        self._max_seconds = max_query_time
        self._calls: dict[bytes, _Call] = {}
        """Calls that further queries may join."""

    def on_write(self) -> None:
        """Keep later queries from joining the calls that are open now. Call this after each write, even if it failed."""
        self._calls.clear()

    async def call[QueryT: QueryOptions, Reply](self, method: Method[QueryT, Reply], request: QueryT) -> Reply:
        """Return the reply when the data has changed, or the wait time of `request` is over. Raises `DiscoveryError`."""
        key = method.encode() + _encoder.encode(replace_options(request, max_query_time=Nanoseconds(0)))
        clock = asyncio.get_running_loop().time
        seconds = min(request.max_query_time / 1e9, self._max_seconds) if request.max_query_time > 0 else self._default_seconds
        started = clock()
        while (call := self._calls.get(key)) and not call.task.done() and not (request.require_consistent and call.is_sent):
            is_done = await self._wait(key, call, started + seconds * MAX_JITTER_FACTOR - clock())
            left = started + seconds - clock()
            if is_done:
                reply = _take_reply(call, method)
                if left <= 0 or not isinstance(reply, QueryMeta) or (reply.index or 1) != request.min_query_index:
                    return reply
            if left <= 0:
                return await self._send(method, replace_options(request, max_query_time=Nanoseconds(1)))
            request = replace_options(request, max_query_time=Nanoseconds(int(left * 1e9) + 1))
        call = self._calls[key] = _Call(self._send, method, request)
        await self._wait(key, call, None)
        return _take_reply(call, method)

    async def _wait(self, key: bytes, call: _Call, seconds: float | None) -> bool:
        """Wait up to `seconds` for `call`, and return whether it has ended. Cancel the call if no other query waits for it."""
        call.callers += 1
        try:
            await asyncio.wait([call.task], timeout=seconds)
            return call.task.done()
        finally:
            call.callers -= 1
            if not call.callers:
                if self._calls.get(key) is call:
                    del self._calls[key]
                cancel_task(call.task)


def _take_reply[QueryT: QueryOptions, Reply](call: _Call, _method: Method[QueryT, Reply]) -> Reply:
    """Return the reply of a shared call to one of its callers.

    A caller may empty the reply's lists (`release_in_steps`). So each caller except the last one gets copies of these lists.
    """
    # Only queries of the same method share a call.
    reply: Reply = call.task.result()  # type: ignore[assignment]
    if not call.callers or not isinstance(reply, msgspec.Struct):
        return reply
    return replace(
        reply, **{name: list(value) for name in reply.__struct_fields__ if type(value := getattr(reply, name)) is list}
    )
