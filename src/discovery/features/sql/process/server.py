"""The connections of the SQL port, from their arrival to their end, and the messages of the agent."""

import asyncio
import hmac
import itertools
import logging
import secrets
import socket
import ssl
from collections.abc import Sequence
from contextlib import ExitStack
from functools import partial
from ipaddress import ip_address
from typing import Final, NamedTuple

from discovery.cli.client import Client
from discovery.cli.endpoint import Endpoint
from discovery.daemon.children import private_http
from discovery.daemon.children.channel import Channel
from discovery.daemon.children.child import end_process
from discovery.model.limits import ClientQuota
from discovery.tasks import BackgroundTasks, keep_running
from discovery.telemetry import fields
from discovery.telemetry.rate_limited_log import RateLimitedLog
from discovery.transport.tls import InvalidTls
from discovery.transport.tls_handshake import HandshakeRefused

from ..control import Changed, Connections, Executed, LoginResult, Revoked, Settings, ToProcess
from ..errors import SqlError, State
from ..protocol.messages import AUTHENTICATION_OK, BackendKey, CancelRequest, Startup
from ..session import Session, Shared
from ..statements.turns import Turns
from ..tables import Instances
from .connection import serve_session
from .handshake import ClientSocket
from .memory import MemoryLimit
from .tokens import Tokens
from .worker import Threads, Worker

_log = logging.getLogger(__name__)
_limited_log = RateLimitedLog(_log)

LOGIN_SECONDS: Final = 30.0
MAX_LOGINS: Final = 256
"""Connections that have not logged in yet. One address may have half of them."""
_PAUSE_AFTER_ERROR_SECONDS: Final = 0.1
_CLEANUP_SECONDS: Final = 1.0
_MAX_EXHAUSTED_ROUNDS: Final = 10


async def serve(channel: Channel, sockets: Sequence[socket.socket]) -> None:
    """Serve clients until the agent closes `channel`. `sockets` are the one for HTTP and the listeners."""
    incoming = channel.receive(ToProcess)
    if (settings := await anext(incoming, None)) is None:
        return
    server = Server(channel, settings, sockets[0])
    server.start(sockets[1:])
    async for message in incoming:
        server.handle(message)
    await server.stop()


class _Login(NamedTuple):
    startup: Startup
    token: str = ""
    accessor: str = ""


class _Connection(NamedTuple):
    """Client that has logged in."""

    socket: ClientSocket
    token: str
    key: BackendKey
    worker: Worker
    task: "asyncio.Task[None]"

    def end(self, error: SqlError) -> None:
        self.socket.close(error)
        self.task.cancel()


class Server:
    def __init__(self, channel: Channel, settings: Settings, http: socket.socket) -> None:
        self._channel = channel
        self._http = http
        self._settings = settings
        self._tls: ssl.SSLContext | None = None
        self._configure(settings)
        self._memory = MemoryLimit(settings.max_memory_bytes)
        self._threads = Threads(self._memory)
        # The rest is for the libraries, for results, and for the tables of other tokens.
        self._instances = Instances(settings.max_memory_bytes // 2)
        self._tokens = Tokens(channel, self._instances)
        self._keys = Turns()
        self._logins = ClientQuota(MAX_LOGINS)
        self._connections: dict[int, _Connection] = {}
        self._numbers = (number % 0x7FFFFFFF + 1 for number in itertools.count())
        self._tasks = BackgroundTasks()

    def start(self, listeners: Sequence[socket.socket]) -> None:
        for listener in listeners:
            listener.setblocking(False)
            self._tasks.spawn(keep_running(self._accept, listener))
        self._tasks.spawn(keep_running(self._clean_up))

    async def stop(self) -> None:
        for connection in self._connections.values():
            connection.end(SqlError(State.ADMIN_SHUTDOWN, "terminating connection, because the agent stops"))
        await self._tasks.cancel_all()

    def handle(self, message: ToProcess) -> None:
        match message:
            case Settings():
                self._configure(message)
            case LoginResult():
                self._tokens.finish_check(message)
            case Changed():
                self._instances.invalidate(message.token)
            case Revoked():
                # A login whose result has just arrived becomes a connection first.
                asyncio.get_running_loop().call_soon(self._revoke, message)

    def _configure(self, settings: Settings) -> None:
        if settings.tls.options != self._settings.tls.options:
            # The previous context may verify less, so it must not remain after an error.
            self._tls = None
        self._settings = settings
        try:
            self._tls = settings.tls.create_context()
        except InvalidTls as error:
            # The files have changed while the agent read them. It sends the settings again when they are usable.
            _log.error("certificates of the SQL port cannot be used, correct the files", extra=fields(error=error))

    def _revoke(self, message: Revoked) -> None:
        error = SqlError(State.INVALID_AUTHORIZATION_SPECIFICATION, f"the token is no longer accepted: {message.reason}")
        for connection in self._connections.values():
            if connection.token == message.token:
                connection.end(error)
        self._instances.remove(message.token)

    async def _clean_up(self) -> None:
        exhausted_rounds = 0
        while True:
            await asyncio.sleep(_CLEANUP_SECONDS)
            self._tokens.drop_unused()
            for connection in self._connections.values():
                if connection.socket.has_left:
                    connection.worker.interrupt()
            # Without free memory, the process could not even serve the clients whose departure would free some.
            exhausted_rounds = exhausted_rounds + 1 if not self._threads.running and self._memory.is_exhausted() else 0
            if exhausted_rounds >= _MAX_EXHAUSTED_ROUNDS:
                _log.error("no memory is left, ending the SQL process; raise sql.max_memory if this repeats")
                end_process()

    # --- Connections -------------------------------------------------------------------------------------------------

    async def _accept(self, listener: socket.socket) -> None:
        loop = asyncio.get_running_loop()
        is_exposed = not ip_address(listener.getsockname()[0]).is_loopback
        while True:
            try:
                accepted, (host, *_) = await loop.sock_accept(listener)
            except OSError as error:
                _limited_log.warning("connections cannot be accepted, trying again", port="SQL", error=error)
                await asyncio.sleep(_PAUSE_AFTER_ERROR_SECONDS)
                continue
            # Nothing else would end the connection of a host that has disappeared.
            accepted.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
            if self._logins.acquire(host):
                self._tasks.spawn(self._serve_client(ClientSocket(accepted), host, is_exposed=is_exposed))
            else:
                _limited_log.warning("refused SQL connection, too many unfinished logins", client=host)
                accepted.close()

    async def _serve_client(self, client: ClientSocket, host: str, *, is_exposed: bool) -> None:
        with ExitStack() as cleanup:
            cleanup.callback(client.close)
            try:
                try:
                    async with asyncio.timeout(LOGIN_SECONDS):
                        login = await self._log_in(client, cleanup, is_exposed=is_exposed)
                finally:
                    self._logins.release(host)
                if login is not None:
                    await self._serve_session(client, host, login)
            except SqlError as error:
                _limited_log.warning("refused SQL connection", client=host, sqlstate=error.state, reason=error.state.name.lower())
                client.close(error)
            except HandshakeRefused as refusal:
                _limited_log.warning("refused TLS connection", port="SQL", client=host, reason=refusal, setting=refusal.setting)
            except (OSError, asyncio.IncompleteReadError):
                # The client has left, or was too slow. psql also leaves to ask its user for the password.
                return

    async def _log_in(self, client: ClientSocket, cleanup: ExitStack, *, is_exposed: bool) -> _Login | None:
        """Return None after a cancel request. Raises `SqlError`."""
        settings = self._settings
        startup = await client.read_startup(self._tls)
        if isinstance(startup, CancelRequest):
            # Most clients send it without TLS.
            self._cancel(startup.key)
            return None
        if not client.has_tls and (settings.tls.options.verify_incoming or (settings.has_acls and is_exposed)):
            raise SqlError(State.INVALID_AUTHORIZATION_SPECIFICATION, "this port requires TLS", "Use sslmode=verify-full.")
        client.writer.write(startup.negotiation)
        if not settings.has_acls:
            return _Login(startup)
        token = await client.read_password()
        cleanup.enter_context(self._tokens.use(token))
        return _Login(startup, token, await self._tokens.check(token))

    def _cancel(self, key: BackendKey) -> None:
        connection = self._connections.get(key.process_id)
        if connection is not None and hmac.compare_digest(connection.key.secret, key.secret):
            connection.worker.interrupt()

    async def _serve_session(self, client: ClientSocket, host: str, login: _Login) -> None:
        settings = self._settings
        if len(self._connections) >= settings.max_connections:
            hint = f"sql.max_connections is {settings.max_connections}."
            raise SqlError(State.TOO_MANY_CONNECTIONS, "sorry, too many clients already", hint)
        endpoint = Endpoint(
            "localhost", 80, authority="agent", token=login.token, connect=partial(private_http.connect, self._http, host)
        )
        session = Session(self._instances, Client(endpoint), settings.statement_timeout_seconds, shared=Shared(self._keys))
        session.start(login.startup.parameters)

        def report(seconds: float) -> None:
            self._channel.send(Executed(host, login.accessor, seconds))

        worker = Worker(self._threads, session, login.accessor, settings.statement_timeout_seconds, report)
        key = BackendKey(next(self._numbers), secrets.token_bytes(4))
        client.writer.write(AUTHENTICATION_OK)
        serving = self._tasks.spawn(serve_session(client.reader, client.writer, session, worker.run, key), expected=(OSError,))
        self._connections[key.process_id] = _Connection(client, login.token, key, worker, serving)
        self._channel.send(Connections(len(self._connections)))
        try:
            await asyncio.wait([serving])
            client.close()
            await worker.finish()
        finally:
            del self._connections[key.process_id]
            self._channel.send(Connections(len(self._connections)))
        await self._threads.start(session.close)
