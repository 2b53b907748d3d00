"""Messages about the replication from the primary datacenter (`server/leader/primary.py`)."""

from typing import Final

from .naming import always, new_list
from .records import Record

MAX_LAG_SECONDS: Final = 300
"""Lag at which operators are warned. Without changes, copies are compared at least once a minute."""


class Origin(Record, frozen=True, kw_only=True):
    """Marks of the cluster from which a state descends. Two states with a common mark have the same origin.

    `is_partial`: whether a secondary datacenter has not copied every kind of data from that cluster yet.
    """

    marks: list[str] = always(new_list)
    is_partial: bool = False


class ReplicationState(Record, frozen=True, kw_only=True):
    """State of one replication. `error` is that of the last attempt, and empty if it has succeeded.

    `lag_seconds` is the time since the copies were last equal to the originals, or else since this leader started to copy.
    """

    kind: str = always(str)
    lag_seconds: int = always(int)
    error: str = always(str)


class ReplicationReport(Record, frozen=True, kw_only=True):
    """State of all replications. There are none in the primary datacenter.

    `is_primary_replaced`: the primary datacenter is not the cluster from which the copies are, so nothing is copied.
    """

    primary_datacenter: str = always(str)
    is_primary_replaced: bool = always(bool)
    replications: list[ReplicationState] = always(new_list)
