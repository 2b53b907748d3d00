"""Heartbeats, which tell client agents that this server is alive, and how recently it has heard from the leader.

Every agent gets one every two seconds, so they are most of what an idle agent costs. The streams therefore form *batches*. Each
batch has one task, which encodes the heartbeat once and writes it to all its streams. The tasks of the streams do not wake up.

A single batch would block the event loop. And if this server paused, all its agents would turn to the other servers at the same
moment.
"""

import asyncio
from collections.abc import Callable
from contextvars import Context
from typing import Final, NamedTuple
from weakref import WeakKeyDictionary

from discovery.model.rpc.requests import HeartbeatRequest, QueryMeta
from discovery.tasks import cancel_task, start_task
from discovery.tasks.ticks import find_next_tick
from discovery.transport.rpc import subscriptions
from discovery.transport.rpc.backlog import Backlog
from discovery.transport.rpc.server import ReplyStream
from discovery.wire import go_msgpack

from .publisher import Publisher

BATCH_STREAMS: Final = 64


class _Receiver(NamedTuple):
    can_move: bool
    wakeup: asyncio.Event
    """Event that makes the task of the stream check whether the stream must end."""


_Batch = dict[ReplyStream, _Receiver]


class Heartbeats:
    """Handler of the RPC streams for heartbeats. `read_status` returns the content of a heartbeat."""

    def __init__(self, publisher: Publisher, read_status: Callable[[], QueryMeta]) -> None:
        self._publisher = publisher
        self._read_status = read_status
        self._batches: dict[asyncio.Task[None], _Batch] = {}
        self._newest: WeakKeyDictionary[Backlog, _Receiver] = WeakKeyDictionary()
        """Newest heartbeat stream of each connection. An older one ends."""

    async def send(self, request: HeartbeatRequest, stream: ReplyStream) -> None:
        """Send a heartbeat at once, and then regularly. Raises `NoLeader` if the agent has to use another server.

        The heartbeats of a client that does not read count in its `Backlog`, until its connection resets the stream.
        """
        if older := self._newest.get(stream.backlog):
            older.wakeup.set()
        receiver = self._newest[stream.backlog] = _Receiver(request.can_move, asyncio.Event())
        stream.send(go_msgpack.encode(self._read_status()))
        task = self._find_space()
        batch = self._batches[task]
        batch[stream] = receiver
        try:
            while self._newest[stream.backlog] is receiver:
                await receiver.wakeup.wait()
                receiver.wakeup.clear()
                self._publisher.require_contact(can_move=request.can_move)
        finally:
            del batch[stream]
            if not batch:
                del self._batches[task]
                cancel_task(task)

    def _find_space(self) -> asyncio.Task[None]:
        """Return the task of a batch that is not full. Start one if necessary."""
        for task, batch in self._batches.items():
            if len(batch) < BATCH_STREAMS:
                return task
        batch = {}
        # The task serves all streams, so it must not count as the work of the first one.
        task = start_task(self._beat(batch), context=Context())
        self._batches[task] = batch
        return task

    async def _beat(self, batch: _Batch) -> None:
        clock = asyncio.get_running_loop().time
        started = clock()
        while True:
            # A pause of the server makes all batches due at once, and they must spread out again afterwards.
            age = clock() - started
            await asyncio.sleep(find_next_tick(age, subscriptions.HEARTBEAT_SECONDS) - age)
            body = go_msgpack.encode(self._read_status())
            must_end = {can_move: self._publisher.is_cut_off(can_move=can_move) for can_move in (False, True)}
            for stream, receiver in batch.items():
                if must_end[receiver.can_move]:
                    receiver.wakeup.set()
                else:
                    stream.send(body)
