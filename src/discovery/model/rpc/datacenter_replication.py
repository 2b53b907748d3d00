"""Messages about the replication from the primary datacenter (`server/leader/primary.py`)."""

from typing import Final

from discovery.model.records import Record
from discovery.syntax.field_names import always, new_list

MAX_LAG_SECONDS: Final = 300
"""Replication lag at which operators are warned.

An idle cluster does not reach it, because a secondary datacenter compares its copies at least once a minute.
"""


class Origin(Record, frozen=True, kw_only=True):
    """Identity of the primary datacenter's cluster. A secondary datacenter uses it to notice that the primary was replaced.

    `marks` has identifiers of the cluster that the data originally came from. Two `Origin` values mean the same cluster if they
    share a mark. `is_partial` is true while a secondary datacenter has not yet copied every kind of data from that cluster.
    """

    marks: list[str] = always(new_list)
    is_partial: bool = False


class ReplicationState(Record, frozen=True, kw_only=True):
    """State of the replication of one kind of data from the primary datacenter.

    `error` is the error of the last attempt, and is empty after a success. `lag_seconds` is the time since the copies were last
    equal to the originals. If this leader has never seen them equal, it is the time since the leader started to copy.
    """

    kind: str = always(str)
    lag_seconds: int = always(int)
    error: str = always(str)


class ReplicationReport(Record, frozen=True, kw_only=True):
    """Replication state for all kinds of data. The list is empty in the primary datacenter.

    `is_primary_replaced` is true if the primary datacenter is no longer the cluster from which the data was copied. Nothing is
    copied then.
    """

    primary_datacenter: str = always(str)
    is_primary_replaced: bool = always(bool)
    replications: list[ReplicationState] = always(new_list)
