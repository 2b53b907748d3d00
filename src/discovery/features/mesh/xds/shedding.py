"""Rejection of xDS streams at a server that is short of memory (`replication/memory.py`).

A stream uses the memory of only one server, so that server decides by its own latest measurement. The status
`RESOURCE_EXHAUSTED` makes `consul-dataplane` try another server, and Envoy keeps its configuration meanwhile.

Admission alone is not enough. A stream allocates its memory only after it is admitted, and may grow later. And the leader does
not stop writes for one follower whose streams have left it less memory than the others have. So:

1. From the first watermark, new streams are rejected, and so are those that have not received their first response.
2. Above the last watermark, the newest streams are closed too, a few at a time.
"""

import logging
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from discovery.replication.memory import MemoryMonitor
from discovery.state.growth import Watermark
from discovery.tasks import OrderedSet
from discovery.telemetry.rate_limited_log import RateLimitedLog
from discovery.transport.grpc.calls import Call
from discovery.wire.grpc import GrpcError, Status

from .queries import SharedQueries

_log = RateLimitedLog(logging.getLogger("discovery.xds"), burst=10)

_CLOSING_PERCENT: Final = Watermark.LAST + 3
"""Level from which working streams are closed. Writes alone do not reach it, because they stop at the last watermark."""
_CLOSED_FRACTION: Final = 0.05
"""Fraction of the streams that is closed after each measurement."""
_STREAM_BYTES: Final = 200 << 10
_QUERY_BYTES: Final = 14 << 10
"""Typical memory of a stream and of a query. They only serve to name the largest consumers."""
_REASON: Final = "this server is short of memory; use another server"


class StreamShedder:
    """All xDS streams of a server."""

    def __init__(self, memory: MemoryMonitor, queries: SharedQueries) -> None:
        self._memory = memory
        self._streams: OrderedSet[Call] = OrderedSet()
        memory.on_measured.append(self._shed)
        memory.consumers.append(lambda: {"xds_streams": len(self._streams) * _STREAM_BYTES + len(queries) * _QUERY_BYTES})

    def require_memory(self) -> None:
        """Raise `GrpcError` unless there is memory for a new stream.

        This measures again, because hundreds of streams can allocate their memory within one iteration of the event loop.
        """
        self._memory.refresh()
        if self._memory.has_reached(Watermark.FIRST):
            _log.warning("xDS stream rejected, because memory is low; add servers or give them more memory")
            raise GrpcError(Status.RESOURCE_EXHAUSTED, _REASON)

    @contextmanager
    def admit(self, stream: Call) -> Iterator[None]:
        """Track a stream until the context ends. Raises `GrpcError`."""
        self.require_memory()
        self._streams.add(stream)
        try:
            yield
        finally:
            self._streams.discard(stream)

    def _shed(self) -> None:
        if not self._memory.has_reached(Watermark.FIRST):
            return
        closed = [stream for stream in self._streams if not stream.has_responded]
        if not closed and self._memory.has_reached(_CLOSING_PERCENT):
            closed = list(self._streams)[-1 - int(len(self._streams) * _CLOSED_FRACTION) :]
        if closed:
            _log.warning("xDS streams closed, because memory is low; add servers or give them more memory", streams=len(closed))
        for stream in closed:
            self._streams.discard(stream)
            stream.fail(GrpcError(Status.RESOURCE_EXHAUSTED, _REASON))
