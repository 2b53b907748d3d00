"""Identical blocking queries of a client agent share one call to a server.

Queries are identical if they differ at most in their wait time. They have the same token, because a server can learn before this
agent that two tokens no longer have the same permissions.

A query joins a call whose reply may be on its way already. So it does not join if that reply could lack a write that the caller
must see: after a write through this agent, and in consistent mode once the call has been sent.
"""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any, Final

import msgspec
from msgspec.structs import replace

from discovery.model.methods import Method
from discovery.model.requests import QueryMeta, QueryOptions
from discovery.tasks import cancel_task, start_task

_MAX_EXTENSION: Final = 17 / 16
"""Servers extend a wait by up to a sixteenth."""
_encoder: Final = msgspec.msgpack.Encoder(enc_hook=int)
"""Encoder that writes `Duration` fields as integers."""

Send = Callable[[Method[Any, Any], Any], Awaitable[Any]]


class _Call:
    """Call to a server, and the number of queries that wait for it."""

    __slots__ = ("callers", "is_sent", "task")

    def __init__(self, send: Send, method: Method[Any, Any], request: QueryOptions) -> None:
        self.callers = 0
        self.is_sent = False
        # The callers receive the errors.
        self.task = start_task(self._run(send, method, request), expected=(Exception,))

    async def _run(self, send: Send, method: Method[Any, Any], request: QueryOptions) -> Any:
        self.is_sent = True
        return await send(method, request)


class SharedQueries:
    """Executes blocking queries through `send`. The two times are those of the options with these names, in seconds."""

    def __init__(self, send: Send, *, default_query_time: float, max_query_time: float) -> None:
        self._send = send
        self._default_seconds = default_query_time
        self._max_seconds = max_query_time
        self._calls: dict[bytes, _Call] = {}
        """Calls that further queries may join."""

    def on_write(self) -> None:
        """Let further queries start new calls. Call this when a write has ended, also with an error."""
        self._calls.clear()

    async def call(self, method: Method[Any, Any], request: QueryOptions) -> Any:
        """Return the reply when the data has changed, or the wait time of `request` is over. Raises `DiscoveryError`."""
        key = method.encode() + _encoder.encode(replace(request, max_query_time=0))
        clock = asyncio.get_running_loop().time
        seconds = min(request.max_query_time / 1e9, self._max_seconds) if request.max_query_time > 0 else self._default_seconds
        started = clock()
        while (call := self._calls.get(key)) and not call.task.done() and not (request.require_consistent and call.is_sent):
            is_done = await self._wait(key, call, started + seconds * _MAX_EXTENSION - clock())
            left = started + seconds - clock()
            if is_done:
                reply = _take_reply(call)
                if left <= 0 or not isinstance(reply, QueryMeta) or (reply.index or 1) != request.min_query_index:
                    return reply
            if left <= 0:
                return await self._send(method, replace(request, max_query_time=1))
            request = replace(request, max_query_time=int(left * 1e9) + 1)
        call = self._calls[key] = _Call(self._send, method, request)
        await self._wait(key, call, None)
        return _take_reply(call)

    async def _wait(self, key: bytes, call: _Call, seconds: float | None) -> bool:
        """Return whether `call` has ended within `seconds`. The last query that leaves cancels it."""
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


def _take_reply(call: _Call) -> Any:
    """Return the reply. All callers but the last get copies of its lists, which they may empty (`release_in_steps`)."""
    reply = call.task.result()
    if not call.callers or not isinstance(reply, msgspec.Struct):
        return reply
    return replace(
        reply, **{name: list(value) for name in reply.__struct_fields__ if type(value := getattr(reply, name)) is list}
    )
