"""One budget for the memory and the file descriptors of an agent's requests in flight, on all ports.

A fixed number of connections is the wrong limit for requests. It locks out the other applications of a host while thousands of
cheap watches would still fit, and it lets a few hundred large requests exhaust the memory. So each open request or connection has
a `Reservation` of about what it really uses. Raft, gossip, DNS and health checks have none.

Terms:

- A *caller* is a client's IP address. All applications on a host share it.
- A *group* is a caller's reservations with the same `Owner`, mainly the same token and endpoint. It stands for one application.
- A group that another server forwards is a caller of its own, because that server speaks for thousands of agents.

The rule: **the largest group of the largest caller gives way.** From seven eighths of the budget, its new requests are rejected.
Above the budget, its open requests are ended too, the newest first. For example:

1. A template engine opens 10,000 watches. At 8,750, the budget is nearly used, and further ones get status 429.
2. Another application on that host sends heartbeats. They are in another group, and fit into the last eighth.
3. That application opens 3,000 watches. The engine's newest watches end to make room for them.

The last eighth keeps the short requests of others from ending a watch each, which its client would start again at once.
"""

import asyncio
import logging
import math
from collections.abc import Callable
from contextvars import Context
from operator import attrgetter
from typing import Final, NamedTuple
from weakref import WeakKeyDictionary

from discovery.base.errors import TooManyRequests

from . import runtime

_log = logging.getLogger(__name__)

MEMORY_FRACTION: Final = 0.25
"""Largest part of the agent's memory limit that requests may use."""
_NEAR_FRACTION: Final = 7 / 8
_WEIGHT: Final = 16
"""Factor by which an essential group must be larger than any other group before it gives way."""
_ENDED_AT_ONCE: Final = 64
_SLACK_BYTES: Final = 1024
"""Amount by which a request may be larger than the one that it repeats, for example because its index has more digits."""
_LOG_SECONDS: Final = 10.0

OnEnded = Callable[[TooManyRequests], None]


class Owner(NamedTuple):
    """Description of the requests that form a group. `endpoint` must not contain text that the client can choose freely."""

    address: str
    endpoint: str
    token: str = ""
    is_waiting: bool = False
    """Whether the requests are blocking queries or subscriptions."""
    is_essential: bool = False
    """Whether ending a request does more harm than a retry repairs, as with the watch of a lock or an agent's connection."""
    is_consistent: bool = False
    """Whether the requests are consistent reads. This tells the holder of a lock from the clients that wait for it."""
    is_forwarded: bool = False


class Rejection(NamedTuple):
    """Request that the budget has rejected or ended, at a time of the monotonic clock. `resource` is what the agent lacked."""

    owner: Owner
    resource: str
    at: float


class _Caller:
    """Groups of one caller. Here and in `_Group`, the sums are weighted: what is not essential counts `_WEIGHT` times."""

    __slots__ = ("descriptors", "groups", "key", "size")

    def __init__(self, key: object) -> None:
        self.key = key
        self.groups: dict[_Group, None] = {}
        self.size = self.descriptors = 0


class _Group:
    __slots__ = ("caller", "descriptors", "owner", "reservations", "size", "weight")

    def __init__(self, owner: Owner, caller: _Caller) -> None:
        self.owner = owner
        self.caller = caller
        self.weight = 1 if owner.is_essential else _WEIGHT
        self.reservations: dict[Reservation, OnEnded] = {}
        self.size = self.descriptors = 0


class Reservation:
    """Memory in bytes, and file descriptors, of one request or connection. Its creator must call `release`."""

    __slots__ = ("_budget", "_group", "descriptors", "size")

    def __init__(self, *, descriptors: int = 0) -> None:
        self._budget = get_request_budget()
        self._group: _Group | None = None
        self.descriptors = descriptors
        self.size = 0

    @property
    def is_held(self) -> bool:
        return self._group is not None

    def admit(self, owner: Owner, size: int, on_ended: OnEnded) -> None:
        """Count a new request instead of the previous one. Raises `TooManyRequests`, after which nothing is counted.

        If the request has to end later, the budget releases it and calls `on_ended`. A request that only repeats the previous one
        is not new, so an established watch keeps its place.
        """
        group = self._group
        if group is not None and group.owner == owner and (size <= self.size + _SLACK_BYTES or not self._budget.is_near_limit):
            self.resize(size)
            return
        self._move(owner, size, on_ended)
        budget = self._budget
        if budget.is_near_limit:
            largest, resource = budget.find_largest(_NEAR_FRACTION)
            if largest is self._group and len(largest.reservations) > 1:
                self.release()
                raise budget.reject(owner, resource)
            budget.enforce()

    def hold(self, owner: Owner, size: int, on_ended: OnEnded) -> None:
        """Count something that cannot be rejected yet, such as a new connection. `on_ended` may be called at once."""
        self._move(owner, size, on_ended)
        self._budget.enforce(self._group)

    def resize(self, size: int) -> None:
        """Change the size, unless the reservation was released. Its `on_ended` may be called at once."""
        if (change := size - self.size) and (group := self._group) is not None:
            self.size = size
            self._count(group, change, 0)
            if change > 0:
                self._budget.enforce(group)

    def release(self) -> None:
        """Stop counting. A second call has no effect."""
        if (group := self._group) is not None:
            self._group = None
            self._count(group, -self.size, -self.descriptors)
            del group.reservations[self]
            if not group.reservations:
                self._budget.remove_group(group)

    def _move(self, owner: Owner, size: int, on_ended: OnEnded) -> None:
        self.release()
        group = self._group = self._budget.get_group(owner)
        group.reservations[self] = on_ended
        self.size = size
        self._count(group, size, self.descriptors)

    def _count(self, group: _Group, size: int, descriptors: int) -> None:
        self._budget.used_bytes += size
        size *= group.weight
        group.size += size
        group.caller.size += size
        if descriptors:
            self._budget.used_descriptors += descriptors
            descriptors *= group.weight
            group.descriptors += descriptors
            group.caller.descriptors += descriptors


class RequestBudget:
    """Sums of all reservations of one agent. Call `enforce` after you lower a limit."""

    def __init__(self) -> None:
        self.max_bytes = 2**30
        self.max_descriptors = 2**30
        self.used_bytes = self.used_descriptors = 0
        self.rejections = 0
        self.last_rejection: Rejection | None = None
        self.on_logged: Callable[[Owner], None] = lambda _: None
        """Function that is called with the owner of a rejected request, at most every ten seconds."""
        self._groups: dict[Owner, _Group] = {}
        self._callers: dict[object, _Caller] = {}
        self._is_scheduled = False
        self._logged_at = -math.inf

    @property
    def is_near_limit(self) -> bool:
        return self.used_bytes > self.max_bytes * _NEAR_FRACTION or self.used_descriptors > self.max_descriptors * _NEAR_FRACTION

    @property
    def _is_exceeded(self) -> bool:
        return self.used_bytes > self.max_bytes or self.used_descriptors > self.max_descriptors

    def measure_largest_caller(self) -> int:
        """Return the bytes of the caller that holds the most."""
        return max((caller.size for caller in self._callers.values()), default=0) // _WEIGHT

    def get_group(self, owner: Owner) -> _Group:
        group = self._groups.get(owner)
        if group is None:
            key = owner if owner.is_forwarded else owner.address
            caller = self._callers.get(key)
            if caller is None:
                caller = self._callers[key] = _Caller(key)
            group = self._groups[owner] = _Group(owner, caller)
            caller.groups[group] = None
        return group

    def remove_group(self, group: _Group) -> None:
        del self._groups[group.owner], group.caller.groups[group]
        if not group.caller.groups:
            del self._callers[group.caller.key]

    def find_largest(self, fraction: float) -> tuple[_Group, str]:
        """Return the group that has to give way, and the resource of which more than `fraction` is used."""
        lacks_memory = self.used_bytes > self.max_bytes * fraction
        measure = attrgetter("size" if lacks_memory else "descriptors")
        return max(max(self._callers.values(), key=measure).groups, key=measure), "memory" if lacks_memory else "file descriptors"

    def reject(self, owner: Owner, resource: str) -> TooManyRequests:
        """Count and log a rejection, and return the error for the client."""
        now = runtime.monotonic()
        self.rejections += 1
        self.last_rejection = Rejection(owner, resource, now)
        if now >= self._logged_at + _LOG_SECONDS:
            self._logged_at = now
            self.on_logged(owner)
            _log.warning(
                'rejecting requests of the client that holds the most %s; run "discovery doctor" on this agent',
                resource,
                extra={"fields": {"client": owner.address, "endpoint": owner.endpoint}},
            )
        return TooManyRequests(resource, owner.address, owner.endpoint)

    def enforce(self, grown: _Group | None = None) -> None:
        """End requests until the rest fits, in the next iterations of the event loop.

        Buffers can grow fast, so if the group that has `grown` is the one to give way, it does so at once.
        """
        if not self._is_exceeded:
            return
        if grown is not None and not grown.owner.is_waiting and (largest := self.find_largest(1))[0] is grown:
            self._end_one(*largest)
        if not self._is_scheduled:
            self._is_scheduled = True
            # The current context refers to the connection of a client.
            asyncio.get_running_loop().call_soon(self._end_some, context=Context())

    def _end_some(self) -> None:
        self._is_scheduled = False
        for _ in range(_ENDED_AT_ONCE):
            if self._is_exceeded:
                self._end_one(*self.find_largest(1))
        self.enforce()

    def _end_one(self, group: _Group, resource: str) -> None:
        held = group.reservations
        # Of connections and unfinished requests, the largest one goes, and of equal ones the oldest.
        reservation = next(reversed(held)) if group.owner.is_waiting else max(held, key=attrgetter("size"))
        on_ended = held[reservation]
        reservation.release()
        on_ended(self.reject(group.owner, resource))


_budgets: Final[WeakKeyDictionary[asyncio.AbstractEventLoop, RequestBudget]] = WeakKeyDictionary()


def get_request_budget() -> RequestBudget:
    """Return the budget of the running event loop."""
    loop = asyncio.get_running_loop()
    budget = _budgets.get(loop)
    if budget is None:
        budget = _budgets[loop] = RequestBudget()
    return budget
