"""The connections of the SQL port, from their arrival to their end, and the messages of the agent."""

import asyncio
import hmac
import itertools
import logging
import secrets
import socket
import ssl
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from functools import partial
from ipaddress import ip_address
from typing import Final, NamedTuple

from discovery.api_client.client import Client
from discovery.api_client.endpoint import Endpoint
from discovery.daemon.children import private_http
from discovery.daemon.children.channel import Channel
from discovery.daemon.children.child import end_process
from discovery.tasks import BackgroundTasks, keep_running
from discovery.telemetry import fields
from discovery.telemetry.rate_limited_log import RateLimitedLog
from discovery.transport.tls import InvalidTls
from discovery.transport.tls_handshake import HandshakeRefused

from ..control import Changed, Connections, Executed, LoginResult, Revoked, Settings, ToProcess
from ..errors import SqlError, State
from ..protocol.messages import AUTHENTICATION_OK, BackendKey, CancelRequest, Startup
from ..results import Row
from ..session import Session, Shared
from ..statements.turns import Turns
from ..tables import Instances
from .activity import Activity
from .admission import Place, admit
from .connection import serve_session
from .handshake import ClientSocket
from .memory import MemoryLimit
from .tokens import Tokens
from .worker import Threads, Worker

_log = logging.getLogger(__name__)
_limited_log = RateLimitedLog(_log)

LOGIN_SECONDS: Final = 30.0
MAX_LOGINS: Final = 256
"""Connections that have not logged in yet. A further one replaces the oldest of the address that has the most."""
MAX_RUNNING_STATEMENTS: Final = 8
"""For one token, or without ACLs for one address. Further ones wait, so that other clients get their share of the CPU."""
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
    task: asyncio.Task[None]
    place: Place
    activity: Activity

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
        self._statements = Turns(MAX_RUNNING_STATEMENTS)
        self._logins: dict[ClientSocket, tuple[str, asyncio.Task[None]]] = {}
        """Addresses and tasks of the unfinished logins, oldest first."""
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
                self._tokens.set_operator(message.token, is_operator=message.is_operator)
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
                elif (error := connection.activity.find_timeout()) is not None:
                    address, accessor, _ = connection.place
                    _log.info("closed idle SQL connection", extra=fields(client=address, accessor=accessor, sqlstate=error.state))
                    connection.end(error)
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
            if len(self._logins) >= MAX_LOGINS:
                self._drop_login()
            client = ClientSocket(accepted)
            self._logins[client] = host, self._tasks.spawn(self._serve_client(client, host, is_exposed=is_exposed))
            # `sock_accept` does not wait while connections are queued, and only a task that has started closes its socket.
            await asyncio.sleep(0)

    def _drop_login(self) -> None:
        counts = Counter(host for host, _ in self._logins.values())
        # Of equal ones, `max` returns the first.
        host, task = self._logins.pop(max(self._logins, key=lambda client: counts[self._logins[client][0]]))
        _limited_log.warning("closed SQL connection, too many unfinished logins", client=host)
        task.cancel()

    async def _serve_client(self, client: ClientSocket, host: str, *, is_exposed: bool) -> None:
        with ExitStack() as cleanup:
            cleanup.callback(client.close)
            login = None
            try:
                try:
                    async with asyncio.timeout(LOGIN_SECONDS):
                        login = await self._log_in(client, cleanup, is_exposed=is_exposed)
                finally:
                    self._logins.pop(client, None)
                if login is not None:
                    await self._serve_session(client, host, login)
            except SqlError as error:
                accessor = login.accessor if login else ""
                reason = error.state.name.lower()
                _limited_log.warning(
                    "rejected SQL connection", client=host, accessor=accessor, sqlstate=error.state, reason=reason
                )
                client.close(error)
            except HandshakeRefused as refusal:
                _limited_log.warning("rejected TLS connection", port="SQL", client=host, reason=refusal, setting=refusal.setting)
            except OSError, asyncio.IncompleteReadError:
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
        taken = [connection.place for connection in self._connections.values()]
        place = admit(
            Place(host, login.accessor), taken, settings.max_connections, is_operator=self._tokens.is_operator(login.token)
        )
        endpoint = Endpoint(
            "localhost", 80, authority="agent", token=login.token, connect=partial(private_http.connect, self._http, host)
        )
        session = Session(
            self._instances,
            Client(endpoint),
            settings.statement_timeout_seconds,
            shared=Shared(self._keys, self._statements, login.accessor or host, partial(self._list_activity, login.token)),
            idle_seconds=(settings.idle_timeout_seconds, settings.idle_transaction_timeout_seconds),
        )
        session.start(login.startup.parameters)

        def report(seconds: float) -> None:
            self._channel.send(Executed(host, login.accessor, seconds))

        worker = Worker(self._threads, session, login.accessor, settings.statement_timeout_seconds, report)
        activity = Activity(session)

        async def run(function: Callable[[], bytes]) -> bytes:
            activity.set_active()
            output = await worker.run(function)
            activity.set_idle()
            return output

        key = BackendKey(next(self._numbers), secrets.token_bytes(4))
        client.writer.write(AUTHENTICATION_OK)
        serving = self._tasks.spawn(serve_session(client.reader, client.writer, session, run, key), expected=(OSError,))
        self._connections[key.process_id] = _Connection(client, login.token, key, worker, serving, place, activity)
        self._channel.send(Connections(len(self._connections)))
        try:
            await asyncio.wait([serving])
            client.close()
            await worker.finish()
            # The place remains taken until the session has released the tables of its token.
            await self._threads.start(session.close)
        finally:
            del self._connections[key.process_id]
            self._channel.send(Connections(len(self._connections)))

    def _list_activity(self, token: str) -> list[Row]:
        """Return the connections of a token, or all for an operator. Any thread may call this."""
        sees_all = self._tokens.is_operator(token)
        rows: list[Row] = []
        for number, connection in self._connections.copy().items():
            if sees_all or connection.token == token:
                (address, accessor, _) = connection.place
                activity = connection.activity
                times = activity.start_time, activity.state, activity.change_time
                rows.append((number, accessor or None, activity.application_name, address.partition("%")[0], *times))
        return rows
