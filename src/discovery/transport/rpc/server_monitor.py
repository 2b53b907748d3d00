"""Moving of subscriptions and stale blocking queries away from a server that is silent or has lost its leader.

Such a server returns no error, so they would wait there and miss changes. But moving is not free: it costs another server a TLS
handshake and new subscriptions, and all servers may be slow or without a leader for the same reason.

The rule: they move only after another server has replied that it has a leader, and only if theirs is still failing by then.

1. All servers pause for 8 s. After 3 s, the agent starts to connect to a second server.
2. The servers resume, and the first one sends a heartbeat. The agent cancels the connection, and keeps its subscriptions.
"""

import asyncio
import logging
import random
from collections.abc import Callable
from contextlib import suppress
from contextvars import Context
from functools import partial

from discovery.base.backoff import Backoff
from discovery.base.error_kinds import ErrorKind
from discovery.tasks import BackgroundTasks, OrderedSet, cancel_task, start_task
from discovery.telemetry import fields

from .client import NoReply, RpcError, RpcPool
from .server_selection import ServerList
from .subscriptions import HEARTBEAT_SECONDS, Heartbeat, SubscriptionClient, has_leader

_log = logging.getLogger(__name__)


class ServerMonitor:
    """Monitor of each server at which this agent has subscriptions or stale blocking queries."""

    def __init__(self, pool: RpcPool, subscriptions: SubscriptionClient, servers: ServerList, rng: random.Random) -> None:
        self._pool = pool
        self._subscriptions = subscriptions
        self._servers = servers
        self._rng = rng
        self._callbacks: dict[str, OrderedSet[Callable[[], None]]] = {}
        self.tasks = BackgroundTasks()

    def on_replaced(self, address: str, callback: Callable[[], None]) -> Callable[[], None]:
        """Monitor a server, and call `callback` when its subscriptions have ended because another server is better.

        Return a function that unregisters the callback.
        """
        if address not in self._callbacks:
            self._callbacks[address] = OrderedSet()
            # The task serves all queries, so it must not count as the work of the first one.
            self.tasks.add(start_task(self._monitor(address), context=Context()))
        self._callbacks[address].add(callback)
        return partial(self._callbacks[address].discard, callback)

    async def _monitor(self, address: str) -> None:
        try:
            while self._callbacks[address]:
                await asyncio.sleep(HEARTBEAT_SECONDS * self._rng.uniform(0.5, 1))
                if self._callbacks[address] and await self._watch_until_error(address):
                    await self._move(address, None, HEARTBEAT_SECONDS)
        finally:
            del self._callbacks[address]

    async def _watch_until_error(self, address: str) -> bool:
        """Watch a server's heartbeats while it is in use. Return whether they have ended because the server has failed."""
        try:
            async with self._subscriptions.use_heartbeat(address) as heartbeat:
                await self._watch(address, heartbeat)
        except RpcError as error:
            return error.kind is ErrorKind.NO_LEADER
        except NoReply:
            return True
        return False

    async def _watch(self, address: str, heartbeat: Heartbeat) -> None:
        backoff = Backoff(first_seconds=HEARTBEAT_SECONDS, max_seconds=3 * HEARTBEAT_SECONDS)
        while self._callbacks[address]:
            if heartbeat.error:
                raise heartbeat.error.copy()
            if (seconds := heartbeat.count_seconds_until_failing()) > 0:
                backoff.reset()
            elif await self._move(address, heartbeat, backoff.seconds):
                heartbeat.fail(NoReply(address, sent=True, reason="the server is silent or has no leader"))
                return
            else:
                seconds = backoff.advance(jitter=self._rng)
            await asyncio.wait([heartbeat.task], timeout=seconds)

    async def _move(self, failing: str, heartbeat: Heartbeat | None, timeout_seconds: float) -> bool:
        """Look for a server with a leader, and move to it unless `heartbeat` recovers first. Return whether the agent has moved.

        Each server has `timeout_seconds` to reply. Later attempts allow more time, because all other servers may be slow.
        """
        for address in [each for each in self._servers.in_order() if each != failing]:
            is_better = await self._has_leader(address, heartbeat, timeout_seconds)
            if heartbeat is not None and heartbeat.count_seconds_until_failing() > 0:
                self._pool.cancel_unused_dials()
                break
            if is_better:
                _log.info("server is silent or has no leader, using another one", extra=fields(server=failing, successor=address))
                self._servers.demote(failing)
                self._servers.prefer(address)
                for callback in list(self._callbacks[failing]):
                    callback()
                return True
        return False

    async def _has_leader(self, address: str, failing: Heartbeat | None, timeout_seconds: float) -> bool:
        question = start_task(self._subscriptions.read_contact(address), expected=(RpcError, NoReply))
        # Give up early if the first server recovers, before this one has spent time on the handshake.
        recoveries = [] if failing is None else [start_task(failing.wait_for_recovery())]
        try:
            await asyncio.wait([question, *recoveries], timeout=timeout_seconds, return_when=asyncio.FIRST_COMPLETED)
            with suppress(RpcError, NoReply):
                return question.done() and has_leader(question.result())
            return False
        finally:
            question.cancel()
            for recovery in recoveries:
                cancel_task(recovery)
            # The traceback of its exception may refer to this frame.
            del question
