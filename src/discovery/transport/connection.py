"""Base class of all connections of the server port."""

import asyncio
import logging
import ssl
from collections.abc import Callable
from typing import ClassVar, Final, cast

from discovery.base.identifiers import join_host_port, remove_mapped_prefix
from discovery.tasks.socket_state import is_closed_by_peer
from discovery.telemetry.rate_limited_log import RateLimitedLog

from .tls_handshake import TlsFailure, describe_tls_error

_limited_log = RateLimitedLog(logging.getLogger(__name__))

WRITE_TIMEOUT_SECONDS: Final = 10.0
"""Maximum time for which a connection may stay congested, because its peer does not read, before it is aborted."""

HIGH_WATER_BYTES: Final = 1 << 20
"""Number of unsent bytes above which a connection is congested."""


def log_tls_failure(peer: str, failure: TlsFailure) -> None:
    _limited_log.warning("TLS connection failed", peer=peer, reason=failure.reason, setting=failure.setting)


class Connection(asyncio.Protocol):
    """Protocol of one connection, with its transport and its state.

    `Dialer` and `Listener` exchange the type byte (see `connection_types`), so that subclasses only handle the data after it.
    A connection that is congested for `write_timeout` seconds is aborted.
    """

    sends_first_message: ClassVar[bool] = False
    """Whether the peer must send a complete message soon after the type byte.

    A subclass that sets this must call `confirm` when the message arrives. Otherwise the connection is aborted.
    """

    def __init__(self, write_timeout: float = WRITE_TIMEOUT_SECONDS) -> None:
        self.transport: asyncio.Transport
        self._peer_address: tuple[str, int] | None = None
        self.peer_host = ""
        """IP address of the peer, or an empty text if it is unknown. An IPv4-mapped IPv6 address appears as plain IPv4."""
        self.congested = False
        self.closed = asyncio.Event()
        self.close_callbacks: list[Callable[[], None]] = []
        """Functions to call when the connection is closed."""
        self._write_timeout = write_timeout
        self._stall_timer: asyncio.TimerHandle | None = None
        self._first_message_timer: asyncio.TimerHandle | None = None
        self.confirmed = False
        """Whether the peer has sent its first complete message."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)
        # Read now, because a closed socket no longer has it.
        self._peer_address = transport.get_extra_info("peername")
        self.peer_host = remove_mapped_prefix(self._peer_address[0]) if self._peer_address else ""
        self.transport.set_write_buffer_limits(high=HIGH_WATER_BYTES)

    def connection_lost(self, exc: Exception | None) -> None:
        if isinstance(exc, ssl.SSLError):
            # With TLS 1.3, a client learns only after the handshake that the server rejects its certificate.
            log_tls_failure(self.peer, describe_tls_error(exc, verified_by="verify_outgoing"))
        self.closed.set()
        self._stop_stall_timer()
        self._stop_first_message_timer()
        for callback in self.close_callbacks:
            callback()
        # Most callbacks refer to this connection.
        self.close_callbacks.clear()

    def pause_writing(self) -> None:
        self.congested = True
        self._stall_timer = asyncio.get_running_loop().call_later(self._write_timeout, self._on_write_timeout)

    def resume_writing(self) -> None:
        self.congested = False
        self._stop_stall_timer()

    def await_first_message(self, timeout: float) -> None:
        """Abort the connection if the peer does not send a complete message within `timeout` seconds."""
        if self.sends_first_message and not self.confirmed and not self.closing:
            loop = asyncio.get_running_loop()
            self._first_message_timer = loop.call_later(timeout, self._on_first_message_timeout, timeout)

    def confirm(self) -> None:
        """Report the first complete message of the peer. Further calls have no effect."""
        if not self.confirmed:
            self.confirmed = True
            self._stop_first_message_timer()

    @property
    def peer(self) -> str:
        """Address of the peer, for the log."""
        return join_host_port(self.peer_host, self._peer_address[1]) if self._peer_address else "unknown"

    @property
    def closing(self) -> bool:
        """Whether the connection is closed or being closed, so that sending is no longer possible."""
        return self.closed.is_set() or self.transport.is_closing()

    def is_abandoned(self) -> bool:
        """Return whether the connection is closing, or the peer has closed it behind data that is still being read."""
        sock = None if self.closing else self.transport.get_extra_info("socket")
        return sock is None or is_closed_by_peer(sock)

    def _on_write_timeout(self) -> None:
        _limited_log.warning("closing connection, the peer does not read", peer=self.peer, timeout_seconds=self._write_timeout)
        self.transport.abort()

    def _on_first_message_timeout(self, timeout: float) -> None:
        _limited_log.info("closing connection, the peer sent no complete message", peer=self.peer, timeout_seconds=timeout)
        self.transport.abort()

    def _stop_first_message_timer(self) -> None:
        if self._first_message_timer is not None:
            self._first_message_timer.cancel()
            self._first_message_timer = None

    def _stop_stall_timer(self) -> None:
        if self._stall_timer is not None:
            self._stall_timer.cancel()
            self._stall_timer = None
