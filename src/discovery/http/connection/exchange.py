"""State of the request that a connection is processing.

An *exchange* is one request with its response. As in h11, the two directions have separate states, because a handler may
respond before the request's body has arrived. The exchange is over when `body` is None and the response is `SENT`.
"""

import asyncio
from contextlib import ExitStack
from enum import Enum, auto

import msgspec

from discovery.http.fastpath.cached_queries import BlockingQuery, FastPath
from discovery.http.fastpath.response_cache import CachedResponse, Subscribers
from discovery.http.guard import SAFE_METHODS
from discovery.http.request.http_request import HttpRequest
from discovery.http.request.parser import ChunkedBody, SizedBody
from discovery.tasks import BackgroundTasks, cancel_task


class ResponseState(Enum):
    PENDING = auto()
    """Nothing was written yet, so the client can still get an error response instead."""
    SENDING = auto()
    SENT = auto()


class Exchange(msgspec.Struct):
    """Request in progress, with everything that must be released when it is over."""

    request: HttpRequest
    state: ResponseState = ResponseState.PENDING
    body: SizedBody | ChunkedBody | None = None
    """Decoder for the request's body, while that body is still arriving."""
    body_bytes: int = 0
    """Number of body bytes that count towards the memory budget. 0 for a short body that arrived at once."""
    reserved_bytes: int = 0
    """Memory that the budget counts for a body that has not arrived yet."""
    is_reserved: bool = False
    """Whether the request counts in the budget. Short requests on the fast path do not."""
    uses_aiohttp: bool = False
    task: asyncio.Task[object] | None = None
    """Task that produces or sends the response. It is not set for requests that aiohttp runs."""
    blocking_query: BlockingQuery | None = None
    holds: ExitStack | None = None
    """Open lookups of a blocking query that began in the fast path. They last until its end, whichever path answers."""
    subscribers: Subscribers | None = None
    """Blocking queries of other connections that wait for the same data, and will share the response."""
    started: float = 0.0
    """Event loop time at which the request's head was parsed. Not set on the fast path for keys, which never blocks."""

    def decode_body(self, data: bytes) -> tuple[bytes, int]:
        """Return the next part of the body, and the number of bytes of `data` consumed. Raise `MalformedRequest`."""
        assert self.body is not None
        part, consumed = self.body.decode(data)
        if not (self.state is ResponseState.SENT or self.request.streams_body):
            self.body_bytes += len(part)
        if self.body.is_complete:
            self.body = None
        return part, consumed

    def share_response(self, cached: CachedResponse | None, fast_path: FastPath) -> None:
        """Cache the response and send it to the subscribers. If that is not possible, make them run their own queries."""
        response = None
        if cached is not None and self.request.cache_key is not None and fast_path.is_current(self.request):
            fast_path.cache.add(self.request.cache_key, cached)
            response = fast_path.encode(cached)
        if (subscribers := self.subscribers) is not None:
            self.subscribers = None
            if cached is None or response is None:
                subscribers.repeat_queries()
            else:
                subscribers.publish(cached, response)

    def hand_over_task(self, tasks: BackgroundTasks) -> None:
        """Add the running handler to `tasks`, so that a write can finish without its client."""
        if self.task is not None and not self.task.done():
            tasks.add(self.task)

    def abandon(self, tasks: BackgroundTasks) -> None:
        """Cancel a read because the client has disconnected. A write continues in `tasks`."""
        if self.blocking_query is not None:
            self.blocking_query.end()
            self.blocking_query = None
        if self.holds is not None:
            self.holds.close()
        if (subscribers := self.subscribers) is not None:
            self.subscribers = None
            subscribers.refresh()
        if self.task is not None and self.request.method in SAFE_METHODS:
            cancel_task(self.task)
        self.hand_over_task(tasks)
        # A cancelled task refers to its frames, and thereby to this object. Together they would remain in memory.
        self.task = None
