"""The calls with which our client agents watch the health of a service. `transport/rpc/subscriptions.py` has the protocol."""

import asyncio
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import AsyncExitStack, contextmanager
from typing import Final

import msgspec

from discovery.base.errors import InvalidRequest
from discovery.base.identifiers import fold
from discovery.model.records import CheckServiceNode
from discovery.model.rpc.requests import QueryMeta, ServiceSpecificRequest, ServiceUpdate, SubscribeRequest
from discovery.replication.replica import Replica
from discovery.tasks import get_scheduler, interrupted_by
from discovery.transport.rpc.server import ReplyStream
from discovery.wire import go_msgpack

from .heartbeats import Heartbeats
from .publisher import Publisher, Subscription
from .topics import Format

MAX_SNAPSHOTS = 16
"""Maximum number of large snapshots of a service's instances that are sent at the same time."""
SNAPSHOT_SECONDS = 0.5
"""Time after which a snapshot stops counting towards `MAX_SNAPSHOTS`, so that slow clients cannot delay the others for long."""
_LARGE_INSTANCES: Final = 100
_PART_BYTES: Final = 60_000
"""Size at which a part of an update is sent. With this many unsent bytes, the server also waits for the client to read."""
_EMPTY_PART: Final = go_msgpack.encode({})
_PAIR: Final = go_msgpack.encode(("", ""))[:1]
"""First byte of an encoded removal, which is a pair of strings. It tells a removal from an instance, which is a map."""


def _encode_instance(instance: CheckServiceNode, is_removed: bool) -> bytes:
    return go_msgpack.encode((fold(instance.node.node), fold(instance.service.id)) if is_removed else instance)


def _encode_parts(_index: int, items: Sequence[bytes], _is_snapshot: bool) -> list[bytes]:
    parts = []
    start = 0
    size = 0
    for end, item in enumerate(items, 1):
        size += len(item)
        if size >= _PART_BYTES or end == len(items):
            fields: dict[str, list[msgspec.Raw]] = {}
            for each in items[start:end]:
                fields.setdefault("Removed" if each.startswith(_PAIR) else "Nodes", []).append(msgspec.Raw(each))
            parts.append(go_msgpack.encode(fields))
            start = end
            size = 0
    return parts


_FORMAT: Final = Format(_encode_instance, _encode_parts)


class RpcSubscriptions:
    """Handlers of the RPC streams for updates and heartbeats.

    `admit` delays a subscription, or rejects it with `DiscoveryError`.
    """

    def __init__(self, publisher: Publisher, replica: Replica, admit: Callable[[], Awaitable[None]]) -> None:
        self._publisher = publisher
        self._replica = replica
        self._admit = admit
        self._snapshots = asyncio.Semaphore(MAX_SNAPSHOTS)
        self.send_heartbeats = Heartbeats(publisher, self._read_status).send

    async def send_updates(self, request: SubscribeRequest, stream: ReplyStream) -> None:
        """Send the instances of a service, and then their changes. Raises `DiscoveryError`."""
        await self._admit()
        if not request.service_name:
            raise InvalidRequest("Must provide service name")
        query = ServiceSpecificRequest(
            datacenter=request.datacenter,
            token=request.token,
            service_name=request.service_name,
            connect=request.connect,
            min_query_index=request.min_query_index,
        )
        async with self._publisher.subscribe(query, request.cursor, can_move=request.can_move) as subscription:
            if subscription.index and not subscription.is_behind():
                self._complete(subscription, stream, is_snapshot=False)
            while True:
                await subscription.wait()
                await stream.drain()
                # A subscriber that is behind gets its changes in one write.
                while subscription.is_behind() and stream.unsent_bytes < _PART_BYTES:
                    if subscription.count_next_instances() < _LARGE_INSTANCES:
                        await self._send_update(subscription, stream)
                    else:
                        await self._send_large_update(subscription, stream)

    async def _send_large_update(self, subscription: Subscription, stream: ReplyStream) -> None:
        # The client must not treat its instances as up to date while it waits.
        stream.send(_EMPTY_PART)
        async with interrupted_by(subscription.on_invalid), AsyncExitStack() as stack:
            await stack.enter_async_context(stream.backlog.large_updates)
            await self._snapshots.acquire()
            stack.enter_context(_release_after(self._snapshots, SNAPSHOT_SECONDS))
            await get_scheduler().wait()
            await self._send_update(subscription, stream)
        subscription.raise_if_ended()

    async def _send_update(self, subscription: Subscription, stream: ReplyStream) -> None:
        update, parts = await subscription.read(_FORMAT)
        # A client that does not read keeps the parts in memory after the topic has dropped them.
        with stream.backlog.count_waiting(sum(map(len, parts[1:]))):
            for part in parts:
                if stream.unsent_bytes >= _PART_BYTES:
                    await stream.drain()
                    await get_scheduler().wait()
                    subscription.raise_if_ended()
                stream.send(part)
        self._complete(subscription, stream, is_snapshot=update.is_snapshot)

    def _complete(self, subscription: Subscription, stream: ReplyStream, *, is_snapshot: bool) -> None:
        update = ServiceUpdate(
            index=subscription.index,
            cursor=subscription.cursor,
            permissions=subscription.permissions,
            changed_index=0 if subscription.is_behind() else subscription.changed_index,
            is_snapshot=is_snapshot,
            known_leader=self._replica.known_leader,
            last_contact=self._get_last_contact(),
            results_filtered_by_acls=subscription.is_filtered(),
        )
        stream.send(go_msgpack.encode(update))

    def _read_status(self) -> QueryMeta:
        return QueryMeta(known_leader=self._replica.known_leader, last_contact=self._get_last_contact())

    def _get_last_contact(self) -> int:
        return int(self._replica.freshness.last_contact() * 1e9)


@contextmanager
def _release_after(semaphore: asyncio.Semaphore, seconds: float) -> Iterator[None]:
    """Release a semaphore at the end of the context, or after `seconds` if that is earlier."""
    pending = [semaphore]
    timer = asyncio.get_running_loop().call_later(seconds, lambda: pending.pop().release())
    try:
        yield
    finally:
        timer.cancel()
        if pending:
            semaphore.release()
