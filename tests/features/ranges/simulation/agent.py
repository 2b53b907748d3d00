"""An agent with the real router, whose table may be outdated."""

from collections.abc import Sequence
from functools import partial
from typing import Any, Final

from discovery.base.errors import DiscoveryError
from discovery.features.ranges.logic.routing import Call, Router
from discovery.model.rpc.methods import Method

from . import leader
from .network import Network, TableCopy
from .scheduler import Future, Sleep

HOLD_SECONDS: Final = 2.0


class Agent(TableCopy):
    """Implementation of the router's `Groups`."""

    def __init__(self, network: Network) -> None:
        super().__init__(network.environment)
        self._network = network
        self.router = Router(self, HOLD_SECONDS, lambda execute, method, request, _: execute(method, request), lambda: None)

    def now(self) -> float:
        return self._environment.now

    async def pause(self, seconds: float) -> None:
        await Sleep(seconds)

    async def call(self, group: int, method: Method[Any, Any], request: Any) -> Any:
        return await self._network.call(group, partial(leader.execute, self._network, method, request), is_write=method.write)

    async def call_all(self, calls: Sequence[Call]) -> list[Any]:
        outcomes = [Future(self._environment) for _ in calls]
        for call, outcome in zip(calls, outcomes, strict=True):
            self._environment.start(self._call_into(call, outcome))
        return [(await outcome)[0] for outcome in outcomes]

    async def call_first(self, calls: Sequence[Call]) -> None:
        first = Future(self._environment)
        tasks = [self._environment.start(self._call_into(call, first)) for call in calls]
        await first
        for task in tasks:
            task.cancel()

    async def _call_into(self, call: Call, outcome: Future) -> None:
        """Set `outcome` to a list with the reply or the error, so that it does not raise the error."""
        try:
            outcome.set([await self.call(*call)])
        except DiscoveryError as error:
            outcome.set([error])
