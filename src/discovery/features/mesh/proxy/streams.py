"""Plain and encrypted connections that forward their data to each other, with flow control.

The TLS transport of the event loop is not used: it cannot close only one direction, and it allocates 256 KiB per connection.
"""

import asyncio
import contextlib
import logging
import socket
import ssl
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final, Self, cast

from discovery.tasks.resolver import resolve_host
from discovery.telemetry.rate_limited_log import RateLimitedLog

from .settings import Address

_log = RateLimitedLog(logging.getLogger("discovery.cli"))

_MAX_RECORD_BYTES: Final = 16384
"""Maximum size of the content of a TLS record (RFC 8446, section 5.1)."""


class Stream(asyncio.Protocol):
    """Plain connection. It forwards nothing until `link` gives it a peer."""

    def __init__(self, on_connected: Callable[[Self], object] | None = None) -> None:
        self._on_connected: Callable[[Any], object] | None = on_connected
        self._transport: asyncio.Transport
        self._peer: Stream | None = None
        self._early_data = b""
        self._has_ended = False
        """Whether the remote side has finished sending."""
        self._group: set[Stream] = set()

    def join(self, group: set[Stream], limit: int | None) -> bool:
        """Add this connection to `group` until it closes, and return True.

        Return False if `group` already has `limit` members.
        """
        if limit is not None and len(group) >= limit:
            return False
        if not self._transport.is_closing():
            self._group = group
            group.add(self)
        return True

    async def connect(self, address: Address) -> None:
        """Open the connection. Raises `OSError`."""
        loop = asyncio.get_running_loop()
        if address.path:
            await loop.create_unix_connection(lambda: self, address.path)
            return
        try:
            *preferred, last = await resolve_host(address.host)
            for ip in preferred:
                with suppress(OSError):
                    await loop.create_connection(lambda: self, ip, address.port)
                    return
            await loop.create_connection(lambda: self, last, address.port)
        except (ValueError, OverflowError) as error:
            raise OSError(f"invalid address: {error}") from None

    def link(self, peer: Stream) -> None:
        """Forward data in both directions, until both have ended or one connection fails."""
        self._peer = peer
        peer._peer = self
        self._forward_early_data()
        peer._forward_early_data()
        if self._transport.is_closing() or peer._transport.is_closing() or (self._has_ended and peer._has_ended):
            self.close()
            peer.close()

    def close(self) -> None:
        """Close the connection after its buffered data is sent."""
        self._transport.close()

    def close_unless_linked(self) -> None:
        if self._peer is None:
            self.close()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        # Without this, an idle connection to a failed machine would stay open forever.
        transport.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        if self._on_connected is not None:
            self._on_connected(self)

    def _forward(self, data: bytes) -> None:
        if self._peer is not None:
            self._peer._send(data)
        else:
            self._early_data += data
            self._set_reading(False)

    data_received = _forward

    def eof_received(self) -> bool:
        self._has_ended = True
        if self._peer is not None:
            self._peer._send_end()
            if self._peer._has_ended:
                self.close()
        return True

    def connection_lost(self, exc: Exception | None) -> None:
        self._group.discard(self)
        if self._peer is not None:
            self._peer.close()
            self._peer = None

    def pause_writing(self) -> None:
        if self._peer is not None:
            self._peer._set_reading(False)

    def resume_writing(self) -> None:
        if self._peer is not None:
            self._peer._set_reading(True)

    def _set_reading(self, enabled: bool) -> None:
        if self._has_ended or self._transport.is_closing():
            return
        if enabled:
            self._transport.resume_reading()
        else:
            self._transport.pause_reading()

    def _forward_early_data(self) -> None:
        assert self._peer is not None
        if self._early_data:
            self._set_reading(True)
            self._peer._send(self._early_data)
            self._early_data = b""
        if self._has_ended:
            self._peer._send_end()

    def _send(self, data: bytes) -> None:
        if not self._transport.is_closing():
            self._transport.write(data)

    def _send_end(self) -> None:
        if not self._transport.is_closing():
            self._transport.write_eof()


class TlsStream(Stream):
    """Encrypted connection. It is the server or the client of TLS, depending on the protocol of `context`."""

    def __init__(
        self,
        context: ssl.SSLContext,
        on_connected: Callable[[TlsStream], object] | None = None,
        server_name: bytes | None = None,
    ) -> None:
        super().__init__(on_connected)
        self._incoming = ssl.MemoryBIO()
        self._outgoing = ssl.MemoryBIO()
        is_server = context.protocol == ssl.PROTOCOL_TLS_SERVER  # noqa: TID251
        self._tls = context.wrap_bio(self._incoming, self._outgoing, is_server, server_name)
        self._is_established = False
        self._handshake_ended = asyncio.Event()
        self._handshake_error = ""
        self._peer_uri = ""

    async def read_peer_uri(self) -> str:
        """Wait for the handshake, and return the URI in the peer's verified certificate.

        Return an empty text unless the certificate has exactly one URI. Raises `ConnectionResetError` if the peer closes the
        connection, and `OSError` if the handshake fails.
        """
        await self._handshake_ended.wait()
        if self._handshake_error:
            raise OSError(self._handshake_error)
        if not self._is_established:
            raise ConnectionResetError("connection closed during the TLS handshake")
        return self._peer_uri

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        if not self._tls.server_side:
            self.data_received(b"")

    def data_received(self, data: bytes) -> None:
        if self._has_ended:
            return
        self._incoming.write(data)
        try:
            if not self._is_established:
                self._continue_handshake()
            self._decrypt()
        except ssl.SSLWantReadError:
            pass
        except ssl.SSLZeroReturnError:
            super().eof_received()
        except ssl.SSLError as error:
            self._fail(error)
        if self._outgoing.pending:
            self._flush()

    def eof_received(self) -> bool:
        """Leave the other direction open only if the peer has announced the end with a TLS alert."""
        return self._has_ended and self._is_established

    def connection_lost(self, exc: Exception | None) -> None:
        self._handshake_ended.set()
        super().connection_lost(exc)

    def _continue_handshake(self) -> None:
        self._tls.do_handshake()
        certificate: dict[str, Any] = self._tls.getpeercert() or {}
        uris = [name for kind, name in certificate.get("subjectAltName", ()) if kind == "URI"]
        self._peer_uri = uris[0] if len(uris) == 1 else ""
        self._is_established = True
        self._handshake_ended.set()

    def _decrypt(self) -> None:
        while self._incoming.pending:
            data = self._tls.read(_MAX_RECORD_BYTES)
            if not data:
                super().eof_received()
                return
            self._forward(data)

    def _fail(self, error: ssl.SSLError) -> None:
        if self._is_established:
            _log.warning("TLS connection failed", peer=self._peer_uri, error=error)
        else:
            self._handshake_error = str(error)
        self._flush()
        self.close()

    def _flush(self) -> None:
        super()._send(self._outgoing.read())

    def _send(self, data: bytes) -> None:
        if not self._transport.is_closing():
            self._tls.write(data)
            self._transport.write(self._outgoing.read())

    def _send_end(self) -> None:
        if not self._transport.is_closing():
            # The error says that the peer has not ended its direction yet.
            with contextlib.suppress(ssl.SSLWantReadError):
                self._tls.unwrap()
            self._flush()
