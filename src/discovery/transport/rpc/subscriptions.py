"""Subscriptions to the instances of a service: the protocol, and its client. `server/subscriptions/` has the server.

Both methods are calls (`wire/msgpack_rpc.py`) with many replies. Each uses its own yamux stream, and all its replies have the
usual header with the `Seq` of the request. A reply with an error is the last one. The client ends a call by resetting the stream.
It must extend the window of the stream as it reads. Consul's servers reply with "can't find method".

`Health.Subscribe` takes a `SubscribeRequest`, and replies with `ServiceUpdate`s:

- Replies with `Index` 0 are the parts of an update, and have only `Removed` and `Nodes`. There may be none.
- The next reply with an `Index` completes the update, and has the other fields.
- The first update comes at once. It is a snapshot, unless the server can resume at `MinQueryIndex` and `Cursor`.
- An error with `Status` 409 is `ViewInvalid`.

`Health.Heartbeat` takes an empty map. It replies at once, and then every `HEARTBEAT_SECONDS`, with `KnownLeader` and
`LastContact`. It ends with an error when the server has lost the leader. A connection needs one for all its subscriptions
and stale blocking queries.
"""

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Callable
from contextlib import asynccontextmanager, closing
from contextvars import Context
from typing import Final

from msgspec.structs import replace

from discovery.base.error_kinds import ErrorKind
from discovery.model.records import CheckServiceNode
from discovery.model.rpc.methods import Method
from discovery.model.rpc.requests import Empty, QueryMeta, ServiceUpdate, SubscribeRequest
from discovery.tasks import OrderedSet, cancel_task, get_scheduler, start_task

from .client import NoReply, ReplyReader, RpcError, RpcPool, ServerConnection

SUBSCRIBE: Final = Method("Health.Subscribe", SubscribeRequest, ServiceUpdate)
HEARTBEAT: Final = Method("Health.Heartbeat", Empty, QueryMeta)

HEARTBEAT_SECONDS = 2.0
SILENCE_SECONDS = 5.0
"""Time without any data from a server after which its subscriptions end."""


class _Heartbeat:
    """The `Health.Heartbeat` call of one connection, which shows that the server is alive and has a leader.

    The call runs while a subscription or a stale query uses it. If it fails, all subscriptions on the connection end.
    """

    def __init__(self, connection: ServerConnection) -> None:
        self.connection = connection
        self.readers: OrderedSet[ReplyReader[ServiceUpdate]] = OrderedSet()
        self.latest = QueryMeta()
        self.error: RpcError | NoReply | None = None
        self.started = asyncio.Event()
        """Event that is set when the first heartbeat has arrived or the call has failed."""
        self.users = 0
        self.task = start_task(self._receive(connection), context=Context())

    async def _receive(self, connection: ServerConnection) -> None:
        try:
            with closing(connection.open_call(HEARTBEAT, Empty())) as replies:
                while True:
                    self.latest = await _receive_unless_silent(replies, connection)
                    self.started.set()
                    for reader in self.readers:
                        reader.wake()
        except (RpcError, NoReply) as error:
            self.error = error.copy()
            if isinstance(error, RpcError) and error.kind is ErrorKind.UNKNOWN_METHOD:
                connection.subscription_refusal = error.copy()
            self.started.set()
            for reader in self.readers:
                reader.fail(self.error)


async def _receive_unless_silent(replies: ReplyReader[QueryMeta], connection: ServerConnection) -> QueryMeta:
    """Return the next heartbeat. Raise `NoReply` if the connection receives no data at all for `SILENCE_SECONDS`.

    On a slow link, the heartbeat may wait behind other data, which also shows that the server is alive.
    """
    # In two halves, so that data which arrived while this process was suspended is read before the decision.
    silent_halves = 0
    while silent_halves < 2:
        received_bytes = connection.received_bytes
        try:
            async with asyncio.timeout(SILENCE_SECONDS / 2):
                if (reply := await replies.receive()) is not None:
                    return reply
        except TimeoutError:
            silent_halves = silent_halves + 1 if connection.received_bytes == received_bytes else 0
    raise NoReply(connection.address, sent=True, reason=f"no heartbeat within {SILENCE_SECONDS:g} s")


class SubscriptionClient:
    """Subscriptions on the connections of a pool."""

    def __init__(self, pool: RpcPool) -> None:
        self._pool = pool
        self._heartbeats: dict[ServerConnection, _Heartbeat] = {}

    async def subscribe(self, address: str, request: SubscribeRequest) -> AsyncGenerator[ServiceUpdate, None]:
        """Yield the updates from the server at `ip:port`, and one without changes for each heartbeat.

        Raises `RpcError` and `NoReply`.
        """
        async with self._use_heartbeat(address) as heartbeat:
            with closing(heartbeat.connection.open_call(SUBSCRIBE, request)) as replies:
                heartbeat.readers.add(replies)
                try:
                    unchanged = None
                    while True:
                        update = await _receive_update(replies, unchanged, heartbeat)
                        unchanged = replace(update, is_snapshot=False, nodes=[], removed=[])
                        yield update
                        del update
                finally:
                    heartbeat.readers.discard(replies)

    async def read_contact(self, address: str) -> QueryMeta:
        """Return whether a server knows a leader, and the time since their last contact. Raises `RpcError` and `NoReply`."""
        async with self._use_heartbeat(address) as heartbeat:
            return heartbeat.latest

    async def require_heartbeats(self, address: str, is_needed: Callable[[], bool]) -> None:
        """Watch a server's heartbeats until `is_needed` returns False.

        Raises `RpcError` if the server loses its leader meanwhile, and `NoReply` if it is silent or unreachable.
        """
        async with self._use_heartbeat(address) as heartbeat:
            while is_needed():
                await asyncio.wait([heartbeat.task], timeout=HEARTBEAT_SECONDS)
                if heartbeat.error:
                    raise heartbeat.error.copy()

    @asynccontextmanager
    async def _use_heartbeat(self, address: str) -> AsyncIterator[_Heartbeat]:
        """Start or share the heartbeat call to a server for a `with` block. The block begins after the first heartbeat.

        Raises `RpcError` and `NoReply`.
        """
        connection = await self._pool.get_connection(address)
        if connection.subscription_refusal:
            raise connection.subscription_refusal.copy()
        heartbeat = self._heartbeats.get(connection)
        if heartbeat is None or heartbeat.error:
            heartbeat = self._heartbeats[connection] = _Heartbeat(connection)
        heartbeat.users += 1
        try:
            # Consul logs each call of an unknown method, so it gets only the one for the heartbeat.
            await heartbeat.started.wait()
            if heartbeat.error:
                raise heartbeat.error.copy()
            yield heartbeat
        finally:
            heartbeat.users -= 1
            if not heartbeat.users:
                cancel_task(heartbeat.task)
                if self._heartbeats.get(connection) is heartbeat:
                    del self._heartbeats[connection]


async def _receive_update(
    replies: ReplyReader[ServiceUpdate], unchanged: ServiceUpdate | None, heartbeat: _Heartbeat
) -> ServiceUpdate:
    """Return the next update, or `unchanged` with the server's latest leader contact if a heartbeat arrives first.

    Once the first part of an update has arrived, heartbeats are ignored until the update is complete.
    """
    nodes: list[CheckServiceNode] = []
    removed: list[tuple[str, str]] = []
    while True:
        reply = await replies.receive()
        if reply is None:
            if unchanged is not None:
                return replace(unchanged, known_leader=heartbeat.latest.known_leader, last_contact=heartbeat.latest.last_contact)
        elif reply.index:
            return replace(reply, nodes=nodes, removed=removed)
        else:
            unchanged = None
            nodes += reply.nodes
            removed += reply.removed
            if not get_scheduler().has_time():
                await get_scheduler().wait()
