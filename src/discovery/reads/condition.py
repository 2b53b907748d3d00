"""Condition of a service's record, and what each kind of read gets in it. A new rule for outages belongs here.

The rule behind the table: **a slow server gets no more work than a healthy one.** So a read waits or fails at the agent, and is
forwarded only if a server refuses the subscription. One full read costs a server as much as fifty changes, and it delays the
subscriptions that would end these reads. A large fleet would then stay overloaded long after the cause has gone.
"""

import math
from enum import Enum, auto
from typing import Final, NamedTuple

import msgspec

CATCH_UP_SECONDS = 0.5
"""Time within which a healthy server sends what it has."""
LATE_SECONDS = 30.0
"""Maximum time without a message from its subscription for which a record answers stale reads, or lets reads wait."""
MOVE_SECONDS = 3.0
"""Time that the agent gets to subscribe at another server after a refusal."""


class Condition(Enum):
    CURRENT = auto()
    NO_LEADER = auto()
    """The subscription works, but its server has no leader."""
    RETURNING = auto()
    """The agent was cut off from the servers, and nodes of the service have not synced since (`reconnection.py`)."""
    NEW_CLUSTER = auto()
    """The servers have lost their data, and do not know some instances yet (`new_cluster.py`)."""
    RESUMING = auto()
    """The subscription has just started or ended."""
    LATE = auto()
    """No update or heartbeat has arrived in time, but a server responds."""
    REFUSED = auto()
    """The server refuses the subscription, for example because its state is frozen, but it may serve a read."""
    REJECTED = auto()
    """The servers have also just rejected a forwarded read."""
    SILENT = auto()
    """The subscription is overdue, and the agent does not know yet that it cannot reach a server."""
    NO_SERVER = auto()


class Action(Enum):
    ANSWER = auto()
    CHECK = auto()
    """Answer, unless the condition's module finds that this reply omits live instances."""
    WAIT = auto()
    """Wait for another condition, and fail after the hold time."""
    FORWARD = auto()
    LAST_KNOWN = auto()
    """Return the last known instances with this agent's own checks. DNS fails instead, unless its options allow that."""


class Actions(NamedTuple):
    """What each kind of read gets. Default reads that do not block, and consistent reads, always go to the leader."""

    blocking: Action
    stale: Action
    dns: Action
    cached: Action


ACTIONS: Final = {
    Condition.CURRENT:     Actions(Action.ANSWER, Action.ANSWER,  Action.ANSWER,     Action.ANSWER),
    Condition.NO_LEADER:   Actions(Action.WAIT,   Action.ANSWER,  Action.ANSWER,     Action.ANSWER),
    Condition.RETURNING:   Actions(Action.CHECK,  Action.CHECK,   Action.CHECK,      Action.LAST_KNOWN),
    Condition.NEW_CLUSTER: Actions(Action.CHECK,  Action.CHECK,   Action.CHECK,      Action.LAST_KNOWN),
    Condition.RESUMING:    Actions(Action.WAIT,   Action.WAIT,    Action.WAIT,       Action.ANSWER),
    Condition.LATE:        Actions(Action.WAIT,   Action.ANSWER,  Action.ANSWER,     Action.ANSWER),
    Condition.REFUSED:     Actions(Action.WAIT,   Action.FORWARD, Action.FORWARD,    Action.LAST_KNOWN),
    Condition.REJECTED:    Actions(Action.WAIT,   Action.WAIT,    Action.LAST_KNOWN, Action.LAST_KNOWN),
    Condition.SILENT:      Actions(Action.WAIT,   Action.WAIT,    Action.WAIT,       Action.LAST_KNOWN),
    Condition.NO_SERVER:   Actions(Action.WAIT,   Action.WAIT,    Action.LAST_KNOWN, Action.LAST_KNOWN),
}  # fmt: skip


class Contact(msgspec.Struct, gc=False):
    """State of a subscription. It is *confirmed* while updates or heartbeats arrive. Times are those of the monotonic clock."""

    received_at: float
    unconfirmed_since: float | None
    has_snapshot: bool = False
    has_leader: bool = False
    refused_since: float | None = None
    rejected_until: float | None = None
    """Earliest time of the next forwarded read, while the servers reject them."""

    def find_condition(self, now: float, *, is_responding: bool, has_failed: bool) -> Condition:
        """Return the condition, given whether any server sends data, and whether the last attempt to reach one has failed."""
        if self.unconfirmed_since is None:
            return Condition.CURRENT if self.has_leader else Condition.NO_LEADER
        is_resuming = now < self.unconfirmed_since + CATCH_UP_SECONDS
        if self.has_snapshot and is_responding and not is_resuming and now < self._find_end_of_late():
            return Condition.LATE
        if self.refused_since is not None and self.rejected_until is not None and now < self.rejected_until:
            return Condition.REJECTED
        if self.refused_since is not None and not is_resuming:
            return Condition.REFUSED
        if has_failed and not is_responding:
            return Condition.NO_SERVER
        return Condition.RESUMING if is_resuming else Condition.SILENT

    def find_next_change(self, now: float) -> float:
        """Return when time alone can next change the condition."""
        if self.unconfirmed_since is None:
            return math.inf
        times = (self.unconfirmed_since + CATCH_UP_SECONDS, self._find_end_of_late(), self.rejected_until or now)
        return min((each for each in times if each > now), default=math.inf)

    def _find_end_of_late(self) -> float:
        return min(self.received_at + LATE_SECONDS, math.inf if self.refused_since is None else self.refused_since + MOVE_SECONDS)
