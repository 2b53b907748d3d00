"""`/v1/snapshot`: backup and restore of the whole state."""

import logging
import socket
import struct
import zlib
from collections.abc import AsyncIterator
from typing import TYPE_CHECKING, Final

from discovery.base.errors import DiscoveryError
from discovery.http.openapi.operation import documented
from discovery.http.request.context import DONE, RequestContext
from discovery.http.response.cache_policy import meta_headers
from discovery.http.response.reply import Reply
from discovery.http.routes import Route
from discovery.model.feature import START_BYTES, Schema
from discovery.model.rpc.requests import QueryMeta
from discovery.telemetry import fields

from .access import server_decides

if TYPE_CHECKING:
    from aiohttp.web import StreamResponse

_log = logging.getLogger(__name__)


@documented("Returns a snapshot archive of the cluster state.", params=("dc", "token", "stale"), reply="application/x-gzip")
async def save(context: RequestContext) -> StreamResponse:
    download = _Download(context)
    try:
        await context.api.delegate.save_snapshot(
            download,
            datacenter=context.datacenter,
            token=context.token,
            stale="stale" in context.params,
            via_socket_file=not context.request.remote,
        )
    except DiscoveryError as error:
        if context.streaming:
            _log.warning("snapshot was not sent completely", extra=fields(client=context.request.remote, error=error))
            download.abort()
        raise
    download.reset_on_close(False)
    return download.response


class _Download:
    """Response with an archive. Implements `ArchiveSink`."""

    def __init__(self, context: RequestContext) -> None:
        self._context = context
        self.response: StreamResponse

    async def start(self, meta: QueryMeta) -> None:
        headers = dict(line.split(": ") for line in meta_headers(meta).decode().splitlines())
        self.reset_on_close(True)
        self.response = await self._context.start_stream("application/x-gzip", headers)

    async def write(self, chunk: bytes) -> None:
        await self.response.write(chunk)

    def abort(self) -> None:
        """Close the connection without TLS's `close_notify` message, so that the client sees that the download is incomplete."""
        request = self._context.request.aiohttp
        if request is not None and request.transport is not None:
            request.transport.abort()

    def reset_on_close(self, enabled: bool) -> None:
        """Set whether closing the connection resets it, so that an HTTP/1.0 client notices an incomplete download.

        In HTTP/1.0, which proxies use, a normal close marks the end of the body.
        """
        request = self._context.request
        if request.head.is_http_1_0 and request.aiohttp is not None and (connection := request.aiohttp.get_extra_info("socket")):
            connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", enabled, 0))


@documented("Restores a snapshot archive, replacing the entire cluster state.", params=("dc", "token"), body=bytes)
async def restore(context: RequestContext) -> Reply:
    # The leader limits the size by its free disk space.
    archive = _compress_foreign(context.api.schema, context.iterate_body())
    await context.api.delegate.restore_snapshot(
        archive, datacenter=context.datacenter, token=context.token, via_socket_file=not context.request.remote
    )
    return DONE


async def _compress_foreign(schema: Schema, chunks: AsyncIterator[bytes]) -> AsyncIterator[bytes]:
    """Yield an uploaded snapshot archive unchanged, but wrap another product's snapshot file in gzip.

    Agents that forward the upload rely on the gzip format to find its end.
    """
    chunk = b""
    while len(chunk) < START_BYTES and (more := await anext(chunks, b"")):
        chunk += more
    # Level 0 only copies the data, so it needs no thread.
    compressor = zlib.compressobj(0, wbits=16 + zlib.MAX_WBITS) if schema.find_format(chunk) else None
    while chunk:
        if piece := compressor.compress(chunk) if compressor else chunk:
            yield piece
        chunk = await anext(chunks, b"")
    if compressor:
        yield compressor.flush()


ROUTES: Final = (Route("/v1/snapshot", {"GET": save, "PUT": restore}, server_decides, streams=True),)
