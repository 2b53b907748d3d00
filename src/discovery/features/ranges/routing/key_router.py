"""The `KeyRouter` of servers and client agents."""

import asyncio
from collections.abc import Callable, Iterable, Sequence
from contextvars import copy_context
from functools import partial
from typing import Any, Final

import msgspec

from discovery.base.errors import DiscoveryError, InvalidRequest, NoLeader, is_moved
from discovery.base.identifiers import Address
from discovery.features.ranges.logic.routes import ROUTED_METHODS
from discovery.features.ranges.logic.routing import Call, Divide, Execute, Router
from discovery.features.ranges.process import addresses
from discovery.features.ranges.process.group_client import GroupClient
from discovery.features.ranges.schema import RangeTable
from discovery.features.ranges.schema import routing as s
from discovery.features.ranges.schema.spans import MAIN
from discovery.model.blocking_waits import is_blocking, reduce_wait, resume_query
from discovery.model.feature import KeyRead
from discovery.model.rpc.methods import Method
from discovery.model.server_members import Member, ServerMember, find_servers
from discovery.tasks import authors, cancel_task, replace_outcomes, runtime, start_task
from discovery.transport.dialer import Dialer
from discovery.transport.rpc.server import caller

_RANGE_HOLD_SECONDS: Final = 0.5
"""How long a call waits for a range's leader before the router checks the table again."""
_OPTIONAL_SECONDS: Final = 1.0
_MIN_REPEAT_SECONDS: Final = 2.0
_SERVER_LIST_SECONDS: Final = 1.0
"""How long server addresses are cached, because searching all gossip members for them is slow."""


async def repeat_in_time(
    execute: Execute, method: Method[Any, Any], request: Any, failure: DiscoveryError, *, waited: float, hold_seconds: float
) -> Any:
    """Retry a request that failed with `failure` after `waited` seconds. Raises `DiscoveryError`.

    `execute` would wait another full hold time for a leader. To avoid that, a non-blocking read gets a shorter timeout. Writes do
    not, because only reads are safe to abandon.
    """
    is_late = waited > _MIN_REPEAT_SECONDS and isinstance(failure, NoLeader) and not method.write and not is_blocking(request)
    try:
        async with asyncio.timeout(max(hold_seconds - waited, _MIN_REPEAT_SECONDS) if is_late else None):
            return await resume_query(partial(execute, method), reduce_wait(request, waited))
    except TimeoutError:
        raise failure from None


class AgentGroups:
    """Implementation of `logic.routing.Groups`. `call_main` executes a request in the main group."""

    def __init__(
        self,
        get_table: Callable[[], RangeTable],
        call_main: Execute,
        dialer: Dialer,
        members: Callable[[], Iterable[Member]],
        datacenter: str,
    ) -> None:
        self._get_table = get_table
        self._call_main = call_main
        self._members = members
        self._datacenter = datacenter
        self._servers: list[ServerMember] = []
        self._servers_expire_at = 0.0
        self.ranges = GroupClient(dialer, self._find_addresses, hold_time=_RANGE_HOLD_SECONDS)

    @property
    def table(self) -> RangeTable:
        return self._get_table()

    def _find_addresses(self, range_id: int) -> Sequence[Address]:
        if self.now() >= self._servers_expire_at:
            self._servers = find_servers(self._members(), self._datacenter)
            self._servers_expire_at = self.now() + _SERVER_LIST_SECONDS
        return addresses.list_claimed_addresses(self._get_table().find_range(range_id), self._servers)

    def now(self) -> float:
        return runtime.monotonic()

    async def pause(self, seconds: float) -> None:
        await asyncio.sleep(seconds)

    async def call(self, group: int, method: Method[Any, Any], request: Any) -> Any:
        return await (self._call_main(method, request) if group == MAIN else self.ranges.call(group, method, request))

    async def call_many(self, range_id: int, method: Method[Any, Any], requests: Sequence[Any]) -> list[Any]:
        """Execute requests in one range. Return the reply or the `DiscoveryError` of each."""
        return await self.ranges.call_many(range_id, method, requests)

    async def call_all(self, calls: Sequence[Call]) -> list[Any]:
        return list(await asyncio.gather(*map(self._start, calls)))

    async def call_first(self, calls: Sequence[Call]) -> None:
        tasks = list(map(self._start, calls))
        try:
            await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        finally:
            for task in tasks:
                cancel_task(task)

    def _start(self, call: Call) -> asyncio.Task[Any]:
        """Start one part of a request whose token is already checked. The groups must see this server as the caller."""
        context = copy_context()
        context.run(caller.set, None)
        return start_task(self._try_call(*call), context=context)

    async def _try_call(self, group: int, method: Method[Any, Any], request: Any) -> Any:
        try:
            async with asyncio.timeout(_OPTIONAL_SECONDS if method is s.RAISE_INDEX and request.is_optional else None):
                return await self.call(group, method, request)
        except DiscoveryError as error:
            return error.with_traceback(None)
        except TimeoutError:
            return NoLeader()


class RangeRouter:
    """Implementation of `model.rpc.delegate.KeyRouter`. See `logic.routing.Router` for the arguments."""

    def __init__(self, groups: AgentGroups, hold_seconds: float, divide: Divide, key_reads: Sequence[KeyRead] = ()) -> None:
        self.methods: Final[frozenset[str]] = frozenset((*ROUTED_METHODS, *(read.method for read in key_reads)))
        self._groups = groups
        self._hold_seconds = hold_seconds
        self._router = Router(groups, hold_seconds, divide, authors.get_author, key_reads)

    def find_group(self, key: str) -> int:
        return self._router.routes.find_owner(key)

    def takes(self, method: Method[Any, Any], request: Any) -> bool:
        try:
            return self._router.find_group(self._router.routes, method, request) != MAIN
        except InvalidRequest:
            # Accept the request, so that `call` reports the error.
            return True

    async def call[Request: msgspec.Struct, Reply](self, method: Method[Request, Reply], request: Request) -> Reply:
        reply: Reply = await self._router.execute(method, request)
        return reply

    async def call_many(self, method: Method[Any, Any], requests: Sequence[Any]) -> list[Any]:
        routes = self._router.routes
        groups = [routes.find_group(method, request) for request in requests]
        group = groups[0]
        if not group or groups.count(group) < len(groups):
            # Individual calls are also batched, but with more overhead.
            return list(await asyncio.gather(*(self.call(method, each) for each in requests), return_exceptions=True))
        started = self._groups.now()
        outcomes = await self._groups.call_many(group, method, requests)
        failed = [position for position, each in enumerate(outcomes) if isinstance(each, NoLeader) or is_moved(each)]
        repeat = partial(repeat_in_time, self.call, method, waited=self._groups.now() - started, hold_seconds=self._hold_seconds)
        return await replace_outcomes(outcomes, {each: repeat(requests[each], outcomes[each]) for each in failed})
