"""Subscriptions to the instances of a service: the protocol, and its client. `server/subscriptions/` has the server.

Both methods are calls (`wire/msgpack_rpc.py`) with many replies. Each uses its own yamux stream, and all its replies have the
usual header with the `Seq` of the request. A reply with an error is the last one. The client ends a call by resetting the stream.
It must extend the window of the stream as it reads. Consul's servers reply with "can't find method".

`Health.Subscribe` takes a `SubscribeRequest`, and replies with `ServiceUpdate`s:

- Replies with `Index` 0 are the parts of an update, and have only `Removed` and `Nodes`. There may be none.
- The next reply with an `Index` completes the update, and has the other fields.
- The first update comes at once. It is a snapshot, unless the server can resume at `MinQueryIndex` and `Cursor`.
- An error with `Status` 409 is `ViewInvalid`.

`Health.Heartbeat` takes a `HeartbeatRequest`. It replies at once, and at least every `HEARTBEAT_SECONDS`, with `KnownLeader` and
`LastContact`. A connection needs one for all its subscriptions and stale blocking queries.

Both calls end with "No cluster leader" if the server's state is frozen. Without `CanMove`, they also end when the server has
lost the leader.
"""

import asyncio
import math
from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import asynccontextmanager, closing
from contextvars import Context
from typing import Final

from msgspec.structs import replace

from discovery.base.error_kinds import ErrorKind
from discovery.model.records import CheckServiceNode
from discovery.model.rpc.methods import Method
from discovery.model.rpc.requests import HeartbeatRequest, QueryMeta, ServiceUpdate, SubscribeRequest
from discovery.tasks import OrderedSet, cancel_task, get_scheduler, start_task

from .client import NoReply, ReplyReader, RpcError, RpcPool, ServerConnection

SUBSCRIBE: Final = Method("Health.Subscribe", SubscribeRequest, ServiceUpdate)
HEARTBEAT: Final = Method("Health.Heartbeat", HeartbeatRequest, QueryMeta)

HEARTBEAT_SECONDS = 2.0
SILENCE_SECONDS = 1.5 * HEARTBEAT_SECONDS
"""Time without any data after which a server counts as silent. On a slow link, a heartbeat may wait behind other data."""
MAX_CONTACT_SECONDS: Final = 2.0
"""Time since its last contact with the leader after which a server counts as having none."""
_ELECTION_SECONDS: Final = 3.0
"""Time for which a server may report that it has no leader before it counts as failing."""


def has_leader(status: QueryMeta) -> bool:
    return status.known_leader and status.last_contact < MAX_CONTACT_SECONDS * 1e9


class Heartbeat:
    """The `Health.Heartbeat` call of one connection, which shows whether the server is alive and has a leader.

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
        self._clock = asyncio.get_running_loop().time
        self._started_at = self._clock()
        self._leaderless_since = math.inf
        self._changed = asyncio.Event()
        self.task = start_task(self._receive(connection), context=Context())

    def count_seconds_until_failing(self) -> float:
        """Return the time until the server is silent, or has been without a leader for longer than an election takes."""
        silent_at = max(self.connection.received_at, self._started_at) + SILENCE_SECONDS
        return min(silent_at, self._leaderless_since + _ELECTION_SECONDS) - self._clock()

    async def wait_for_recovery(self) -> None:
        """Return when the server no longer counts as failing. Only one task may wait at a time."""
        self.connection.on_data = self._changed.set
        try:
            while self.count_seconds_until_failing() <= 0:
                self._changed.clear()
                await self._changed.wait()
        finally:
            self.connection.on_data = None

    def fail(self, error: RpcError | NoReply) -> None:
        self.error = error.copy()
        self.started.set()
        for reader in self.readers:
            reader.fail(self.error)

    async def _receive(self, connection: ServerConnection) -> None:
        try:
            with closing(connection.open_call(HEARTBEAT, HeartbeatRequest(can_move=True))) as replies:
                while True:
                    self.latest = await replies.receive() or self.latest
                    self._leaderless_since = math.inf if has_leader(self.latest) else min(self._leaderless_since, self._clock())
                    self.started.set()
                    self._changed.set()
                    for reader in self.readers:
                        reader.wake()
        except (RpcError, NoReply) as error:
            if isinstance(error, RpcError) and error.kind is ErrorKind.UNKNOWN_METHOD:
                connection.subscription_refusal = error.copy()
            self.fail(error)


class SubscriptionClient:
    """Subscriptions on the connections of a pool."""

    def __init__(self, pool: RpcPool) -> None:
        self._pool = pool
        self._heartbeats: dict[ServerConnection, Heartbeat] = {}

    async def subscribe(self, address: str, request: SubscribeRequest) -> AsyncGenerator[ServiceUpdate]:
        """Yield the updates from the server at `ip:port`, and one without changes for each heartbeat.

        Raises `RpcError` and `NoReply`.
        """
        async with self.use_heartbeat(address) as heartbeat:
            # Consul logs each call of an unknown method, so it gets only the one for the heartbeat.
            await _wait_for_start(heartbeat)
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
        async with self.use_heartbeat(address) as heartbeat:
            await _wait_for_start(heartbeat)
            return heartbeat.latest

    @asynccontextmanager
    async def use_heartbeat(self, address: str) -> AsyncIterator[Heartbeat]:
        """Start or share the heartbeat call to a server for a `with` block. Raises `RpcError` and `NoReply`."""
        connection = await self._pool.get_connection(address)
        if connection.subscription_refusal:
            raise connection.subscription_refusal.copy()
        heartbeat = self._heartbeats.get(connection)
        if heartbeat is None or heartbeat.error:
            heartbeat = self._heartbeats[connection] = Heartbeat(connection)
        heartbeat.users += 1
        try:
            yield heartbeat
        finally:
            heartbeat.users -= 1
            if not heartbeat.users:
                cancel_task(heartbeat.task)
                if self._heartbeats.get(connection) is heartbeat:
                    del self._heartbeats[connection]


async def _wait_for_start(heartbeat: Heartbeat) -> None:
    await heartbeat.started.wait()
    if heartbeat.error:
        raise heartbeat.error.copy()


async def _receive_update(
    replies: ReplyReader[ServiceUpdate], unchanged: ServiceUpdate | None, heartbeat: Heartbeat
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
