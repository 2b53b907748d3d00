"""Limits for all work that one DNS query causes.

An address in the catalog can be a host name, whose lookup can lead to further host names, or back to the first one. So the
server creates one `Budget` for a query, and each lookup of a further name uses it, whichever path has led there.
"""

import asyncio
from collections.abc import AsyncIterator, Coroutine
from contextlib import asynccontextmanager
from typing import Final

from discovery.base.errors import DiscoveryError
from discovery.tasks import Pauses, finish_by

from .options import DnsOptions
from .uses import Uses

MAX_LOOKUPS: Final = 128
"""Maximum number of further lookups. It is enough for both address families of 16 SRV targets that have three aliases each."""
MAX_INSTANCES: Final = 50_000
"""Number of instances that the further lookups may read together before no other one starts."""
LOOKUP_SECONDS: Final = 4.5
"""Time after which further lookups end. Most clients wait 5 s."""
_GRACE_SECONDS: Final = 0.5


class BudgetExhausted(DiscoveryError):
    """A query needs more lookups or time than it may use. This says nothing about whether the name exists."""


class Budget:
    """Work and time that are left for one query of the client with the IP address `client`.

    If lookups are counted, `uses` collects the services that the query asks for.
    """

    __slots__ = ("_deadline", "_instances", "_lookups", "_pauses", "_seconds", "client", "uses")

    def __init__(self, client: str, options: DnsOptions, uses: Uses | None = None) -> None:
        self.client = client
        self.uses = uses
        # The last recursor must get its turn if the others are silent.
        self._seconds = max(LOOKUP_SECONDS, len(options.recursors) * options.recursor_timeout + _GRACE_SECONDS)
        self._deadline = asyncio.get_running_loop().time() + self._seconds
        self._lookups = 0
        self._instances = 0
        self._pauses = Pauses()

    async def limit_query[T](self, work: Coroutine[object, None, T]) -> T:
        """Await all work for the query, and raise `BudgetExhausted` when the response is due.

        That is slightly after the end of the further lookups, so that a response can have the records that were found in time.
        """
        deadline = self._deadline + _GRACE_SECONDS
        try:
            if asyncio.get_running_loop().time() >= deadline:
                work.close()
                raise TimeoutError
            return await finish_by(deadline, work)
        except TimeoutError:
            raise self._describe_timeout() from None

    @asynccontextmanager
    async def spend_lookup(self) -> AsyncIterator[None]:
        """Count the lookup of a further name, which runs in this context. Raises `BudgetExhausted`."""
        if self._lookups >= MAX_LOOKUPS or self._instances >= MAX_INSTANCES:
            raise BudgetExhausted(
                f"the query needs more than {MAX_LOOKUPS} lookups or {MAX_INSTANCES} instances; "
                "check the addresses of services and nodes that are host names"
            )
        self._lookups += 1
        try:
            if asyncio.get_running_loop().time() >= self._deadline:
                raise TimeoutError
            async with asyncio.timeout_at(self._deadline):
                # A server reads its own store without waiting, so nothing else would let other work run.
                await self._pauses.pause_if_due()
                yield
        except TimeoutError:
            raise self._describe_timeout() from None

    def count_instances(self, count: int) -> None:
        """Count the instances that a lookup has read. Those of the queried name are free, so a service can have any size."""
        if self._lookups:
            self._instances += count

    def _describe_timeout(self) -> BudgetExhausted:
        return BudgetExhausted(
            f"the lookups of the query took more than {self._seconds:.1f} s; check that servers and recursors respond"
        )
