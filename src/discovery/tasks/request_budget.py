"""One budget for the memory and the file descriptors of an agent's requests in flight, on all ports.

A fixed number of connections is the wrong limit for requests. It locks out the other applications of a host while thousands of
cheap watches would still fit, and it lets a few hundred large requests exhaust the memory. So each open request or connection has
a `Reservation` of about what it really uses. Raft, gossip, DNS and health checks have none.

Terms:

- There are three *kinds* of reservations: waiting requests, essential ones, and all others, such as short requests and uploads.
- A *caller* is the reservations of one kind from one IP address. All applications on a host share that address.
- A *group* is a caller's reservations with the same `Owner`, mainly the same token and endpoint. It stands for one application.
- A group that another server forwards is a caller of its own, because that server speaks for thousands of agents.

The rule: **the largest group of the largest caller gives way.** If no caller stands out, only those of the kind that holds the
most are considered, so that watches from many addresses cannot displace heartbeats. From seven eighths of the budget, the group's
new requests are rejected. Above the budget, its open requests are ended too, the newest first. For example:

1. A template engine opens 10,000 watches. At 8,750, the budget is nearly used, and further ones get status 429.
2. Another application on that host sends heartbeats. They are in another group, and fit into the last eighth.
3. That application opens 3,000 watches. The engine's newest watches end to make room for them.

The last eighth keeps the short requests of others from ending a watch each, which its client would start again at once.

A running write is never ended, because its client would not know the outcome. While such writes exceed the budget, all new
watches and large requests are rejected instead.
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
_DOMINANT_FRACTION: Final = 1 / 3
"""Part of the used budget from which a caller gives way whatever its kind. This ends the protection of essential requests."""
_ESSENTIAL_DISCOUNT: Final = 4
_WAITING, _OTHER, _ESSENTIAL = range(3)
_ENDED_AT_ONCE: Final = 64
_SLACK_BYTES: Final = 1024
"""Amount by which a request may be larger than the one that it repeats, for example because its index has more digits."""
_LARGE_BYTES: Final = 128 << 10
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


class _Kind:
    __slots__ = ("callers", "descriptors", "size")

    def __init__(self) -> None:
        self.callers: dict[object, _Caller] = {}
        self.size = self.descriptors = 0


class _Caller:
    __slots__ = ("descriptors", "groups", "key", "kind", "size")

    def __init__(self, key: object, kind: _Kind) -> None:
        self.key = key
        self.kind = kind
        self.groups: dict[_Group, None] = {}
        self.size = self.descriptors = 0


class _Group:
    __slots__ = ("caller", "descriptors", "owner", "reservations", "size")

    def __init__(self, owner: Owner, caller: _Caller) -> None:
        self.owner = owner
        self.caller = caller
        self.reservations: dict[Reservation, OnEnded] = {}
        self.size = self.descriptors = 0


class Reservation:
    """Memory in bytes, and file descriptors, of one request or connection. Its creator must call `release`."""

    __slots__ = ("_budget", "_group", "descriptors", "is_pinned", "size")

    def __init__(self, *, descriptors: int = 0) -> None:
        self._budget = get_request_budget()
        self._group: _Group | None = None
        self.descriptors = descriptors
        self.size = 0
        self.is_pinned = False
        """Whether the request is a running write."""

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
            if size > self.size or size < self.size - _SLACK_BYTES:
                self.resize(size)
            return
        self._move(owner, size, on_ended)
        budget = self._budget
        if budget.is_near_limit:
            largest, resource = budget.find_largest(_NEAR_FRACTION)
            is_costly = owner.is_waiting or size > _LARGE_BYTES
            if (largest is self._group and len(largest.reservations) > 1) or (is_costly and budget.is_stuck(largest)):
                self.release()
                raise budget.reject(owner, resource)
            budget.enforce()

    def hold(self, owner: Owner, size: int, on_ended: OnEnded) -> None:
        """Count something that cannot be rejected yet, such as a new connection. `on_ended` may be called at once."""
        self._move(owner, size, on_ended)
        self._budget.enforce(self)

    def resize(self, size: int) -> None:
        """Change the size, unless the reservation was released. Its `on_ended` may be called at once."""
        if (change := size - self.size) and (group := self._group) is not None:
            self.size = size
            self._count(group, change, 0)
            if change > 0:
                self._budget.enforce(self)

    def release(self) -> None:
        """Stop counting. A second call has no effect."""
        if (group := self._group) is not None:
            self._group = None
            self._count(group, -self.size, -self.descriptors)
            self.size = 0
            del group.reservations[self]
            if not group.reservations:
                self._budget.remove_group(group)

    def _move(self, owner: Owner, size: int, on_ended: OnEnded) -> None:
        if self._group is not None:
            self.release()
        group = self._group = self._budget.get_group(owner)
        group.reservations[self] = on_ended
        self.size = size
        self._count(group, size, self.descriptors)

    def _count(self, group: _Group, size: int, descriptors: int) -> None:
        caller = group.caller
        self._budget.used_bytes += size
        group.size += size
        caller.size += size
        caller.kind.size += size
        if descriptors:
            self._budget.used_descriptors += descriptors
            group.descriptors += descriptors
            caller.descriptors += descriptors
            caller.kind.descriptors += descriptors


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
        self._kinds = (_Kind(), _Kind(), _Kind())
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
        return max((caller.size for kind in self._kinds for caller in kind.callers.values()), default=0)

    def get_group(self, owner: Owner) -> _Group:
        group = self._groups.get(owner)
        if group is None:
            key = owner if owner.is_forwarded else owner.address
            ordinary = _WAITING if owner.is_waiting else _OTHER
            kind = self._kinds[_ESSENTIAL if owner.is_essential else ordinary]
            caller = kind.callers.get(key)
            if caller is None:
                caller = kind.callers[key] = _Caller(key, kind)
            group = self._groups[owner] = _Group(owner, caller)
            caller.groups[group] = None
        return group

    def remove_group(self, group: _Group) -> None:
        del self._groups[group.owner], group.caller.groups[group]
        if not group.caller.groups:
            del group.caller.kind.callers[group.caller.key]

    def find_largest(self, fraction: float) -> tuple[_Group, str]:
        """Return the group that has to give way, and the resource of which more than `fraction` is used."""
        is_low_on_memory = self.used_bytes > self.max_bytes * fraction
        measure = attrgetter("size" if is_low_on_memory else "descriptors")
        largest = {kind: max(kind.callers.values(), key=measure) for kind in self._kinds if kind.callers}
        caller = max(largest.values(), key=measure)
        if measure(caller) < sum(map(measure, self._kinds)) * _DOMINANT_FRACTION:
            essential = self._kinds[_ESSENTIAL]
            caller = largest[max(largest, key=lambda kind: measure(kind) / (_ESSENTIAL_DISCOUNT if kind is essential else 1))]
        return max(caller.groups, key=measure), "memory" if is_low_on_memory else "file descriptors"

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

    def is_stuck(self, largest: _Group) -> bool:
        """Return whether the budget is exceeded, but the group that has to give way has only running writes."""
        return self._is_exceeded and all(each.is_pinned for each in largest.reservations)

    def enforce(self, grown: Reservation | None = None) -> None:
        """End requests until the rest fits, in the next iterations of the event loop.

        Buffers can grow fast, so if the group of the one that has `grown` has to give way, it does so at once.
        """
        if not self._is_exceeded:
            return
        if grown is not None and (group := grown._group) is not None and not group.owner.is_waiting:
            largest, resource = self.find_largest(1)
            if largest is group or (grown.size > _LARGE_BYTES and self.is_stuck(largest)):
                self._end_one(group, resource)
        if not self._is_scheduled:
            self._is_scheduled = True
            # The current context refers to the connection of a client.
            asyncio.get_running_loop().call_soon(self._end_some, context=Context())

    def _end_some(self) -> None:
        self._is_scheduled = False
        if all(self._is_exceeded and self._end_one(*self.find_largest(1)) for _ in range(_ENDED_AT_ONCE)):
            self.enforce()

    def _end_one(self, group: _Group, resource: str) -> bool:
        """End a request of `group`, and return whether it has one that may be ended."""
        held = group.reservations
        # Of connections and unfinished requests, the largest one goes, and of equal ones the oldest.
        if group.owner.is_waiting:
            reservation: Reservation | None = next(reversed(held))
        else:
            reservation = max((each for each in held if not each.is_pinned), key=attrgetter("size"), default=None)
        if reservation is None:
            return False
        on_ended = held[reservation]
        reservation.release()
        on_ended(self.reject(group.owner, resource))
        return True


_budgets: Final[WeakKeyDictionary[asyncio.AbstractEventLoop, RequestBudget]] = WeakKeyDictionary()


def get_request_budget() -> RequestBudget:
    """Return the budget of the running event loop."""
    loop = asyncio.get_running_loop()
    budget = _budgets.get(loop)
    if budget is None:
        budget = _budgets[loop] = RequestBudget()
    return budget
