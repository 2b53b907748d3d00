"""The first messages of a connection: requests for encryption, the startup message and the password.

Source: PostgreSQL 15, sections 55.2.1, "Start-up", and 55.2.10, "SSL Session Encryption".
"""

import asyncio
import socket
import ssl
from contextlib import suppress
from typing import Final

from discovery.transport.tls_handshake import accept_tls

from ..errors import SqlError, State
from ..protocol import messages
from ..protocol.messages import CancelRequest, GssRequest, SslRequest, Startup

_CLOSE_SECONDS: Final = 5.0
"""Time that a client has to read the last messages."""


class ClientSocket:
    """Connection of a client. Methods raise `SqlError`, `OSError` and `asyncio.IncompleteReadError`.

    Until the client has chosen its encryption, nothing is buffered. So no bytes that were sent in the clear can pass for
    encrypted ones (CVE-2021-23214).
    """

    def __init__(self, accepted: socket.socket) -> None:
        self._socket = accepted
        self._loop = asyncio.get_running_loop()
        self._writer: asyncio.StreamWriter | None = None
        self.reader = asyncio.StreamReader()
        self.has_tls = False

    @property
    def writer(self) -> asyncio.StreamWriter:
        """Exists once `read_startup` has returned."""
        assert self._writer is not None
        return self._writer

    @property
    def has_left(self) -> bool:
        """Whether the client has closed the connection, and all its messages have been read."""
        return self.writer.is_closing() or self.reader.at_eof()

    async def read_startup(self, tls: ssl.SSLContext | None) -> Startup | CancelRequest:
        """Start TLS if the client asks for it, and return its first other message. Also raises `HandshakeRefused`."""
        answered: set[type] = set()
        while isinstance(message := messages.decode_startup(await self._read_body()), SslRequest | GssRequest):
            if self.has_tls or type(message) in answered:
                raise messages.violation("encryption was requested twice")
            answered.add(type(message))
            if self._has_unread_bytes():
                raise messages.violation("received unencrypted data after a request for encryption")
            self.has_tls = tls is not None and isinstance(message, SslRequest)
            await self._loop.sock_sendall(self._socket, b"S" if self.has_tls else b"N")
            if self.has_tls and tls is not None:
                await accept_tls(self._socket, self._create_protocol, tls)
        if not self.has_tls:
            await self._loop.connect_accepted_socket(self._create_protocol, self._socket)
        return message

    async def read_password(self) -> str:
        self.writer.write(messages.AUTHENTICATION_CLEARTEXT_PASSWORD)
        if await self._read(1) != messages.PASSWORD:
            raise SqlError(State.PROTOCOL_VIOLATION, "expected a password")
        return messages.decode_string(await self._read_body())

    def close(self, error: SqlError | None = None) -> None:
        """Send `error`, and close the connection. Further calls have no effect."""
        last = messages.encode_error(error, fatal=True) if error else b""
        if self._writer is None:
            with self._socket, suppress(OSError):
                self._socket.send(last)
        elif not self._writer.is_closing():
            self._writer.write(last)
            self._writer.close()
        if self._writer is not None:
            self._loop.call_later(_CLOSE_SECONDS, self._writer.transport.abort)

    def _create_protocol(self) -> asyncio.StreamReaderProtocol:
        def store_writer(_: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            self._writer = writer

        return asyncio.StreamReaderProtocol(self.reader, store_writer)

    def _has_unread_bytes(self) -> bool:
        try:
            return bool(self._socket.recv(1, socket.MSG_PEEK))
        except BlockingIOError:
            return False

    async def _read_body(self) -> bytes:
        length = messages.decode_length(await self._read(messages.LENGTH_BYTES), messages.MAX_LOGIN_MESSAGE_BYTES)
        return await self._read(length)

    async def _read(self, count: int) -> bytes:
        if self._writer is not None:
            return await self.reader.readexactly(count)
        data = b""
        while len(data) < count:
            if not (received := await self._loop.sock_recv(self._socket, count - len(data))):
                raise asyncio.IncompleteReadError(data, count)
            data += received
        return data
