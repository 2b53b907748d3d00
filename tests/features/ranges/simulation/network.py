"""Calls to groups, which may be lost or late, and the outdated copies of the range table."""

from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, Final

from discovery.base.errors import DiscoveryError, NoLeader, OutcomeUnknown
from discovery.features.ranges.schema import RangeTable

from .environment import Environment
from .group import Group
from .scheduler import Future, Sleep

Handler = Callable[[Group], Awaitable[Any]]
_MAX_LATE_SECONDS: Final = 8.0


class Network:
    def __init__(self, environment: Environment) -> None:
        self.environment = environment
        self.groups: dict[int, Group] = {}

    async def call(self, group_id: int, handler: Handler, *, is_write: bool) -> Any:
        """Run `handler` at a group. Raises its `DiscoveryError`, or `OutcomeUnknown`. A write outlives its caller."""
        environment = self.environment
        reply = Future(environment)
        is_lost = environment.draw_fault(environment.plan.loss_rate)
        if is_lost:
            environment.counters["calls lost"] += 1
            environment.disturb(environment.plan.latency_seconds)
            environment.call_later(environment.draw_latency(), partial(reply.set, OutcomeUnknown("connection closed")))
        serve = partial(self._serve, group_id, handler)
        if not is_write:
            return await (reply if is_lost else serve())

        async def write() -> None:
            if is_lost and environment.rng.random() < 0.6:
                await self._hold(group_id)
            try:
                reply.set(await serve())
            except DiscoveryError as error:
                reply.set(error)

        environment.start(write())
        return await reply

    async def _serve(self, group_id: int, handler: Handler) -> Any:
        await Sleep(self.environment.draw_latency())
        if group_id not in self.groups:
            raise NoLeader
        reply = await handler(self.groups[group_id])
        await Sleep(self.environment.draw_latency())
        return reply

    async def _hold(self, group_id: int) -> None:
        """Delay a request for a long time, or until the nemesis delivers it between two steps of a move."""
        arrival = Future(self.environment)
        if group_id in self.groups:
            self.groups[group_id].late_requests.append(arrival)
        self.environment.call_later(self.environment.rng.random() * _MAX_LATE_SECONDS, arrival.set)
        await arrival
        self.environment.counters["late requests"] += 1


class TableCopy:
    """An agent's copy of the range table."""

    def __init__(self, environment: Environment) -> None:
        self.table = RangeTable()
        self._environment = environment
        self._waiting: list[Future] = []

    def send(self, table: RangeTable) -> None:
        environment = self._environment
        lag = environment.rng.random() * 2 if environment.draw_fault(0.1) else environment.draw_latency()
        environment.call_later(lag, partial(self._receive, table))

    def _receive(self, table: RangeTable) -> None:
        if table.index > self.table.index:
            self.table = table
            while self._waiting:
                self._waiting.pop().set()

    async def wait_for_other(self, table: RangeTable) -> None:
        if self.table is table:
            self._waiting.append(Future(self._environment))
            await self._waiting[-1]
