"""The controller's RPC methods: operator requests, and the reports that it collects from the servers.

The main leader executes operator requests. They return as soon as the range table is updated, and `Range.Status` shows progress.
"""

from typing import Any, Final

from discovery.model.records import Record
from discovery.model.rpc.methods import Method
from discovery.model.rpc.requests import DCSpecificRequest, Empty, Request
from discovery.syntax.field_names import always, new_list, null

REPLICA_COUNTS: Final = (3, 5, 7)

CREATING: Final = "creating"
READY: Final = "ready"
DELETING: Final = "deleting"
"""States of a ranged prefix."""

HEALTHY: Final = "healthy"
NO_LEADER: Final = "no leader"
"""Two of the states of a range. Other states may include a server name, as in `adding s6`."""


# --- Operator requests ---


class CreateRequest(Request, frozen=True, kw_only=True):
    """Request to create a ranged prefix.

    Sizes are in bytes. 0 means no limit for `max_size`, and the default for `split_size`. Without `replicas`, the ranges
    tolerate as many failures as the main group.
    """

    prefix: str = ""
    depth: int = 0
    replicas: int | None = None
    max_size: int = 0
    split_size: int = 0


class UpdateRequest(Request, frozen=True, kw_only=True):
    """New settings of a ranged prefix, as in `CreateRequest`. None leaves a setting unchanged."""

    prefix: str = ""
    replicas: int | None = None
    max_size: int | None = None
    split_size: int | None = None


class DeleteRequest(Request, frozen=True, kw_only=True):
    prefix: str = ""


class SplitRequest(Request, frozen=True, kw_only=True):
    """Request to split a range at the key group `key`. `cancel` allows the ranges to merge there again."""

    key: str = ""
    cancel: bool = False


class DrainRequest(Request, frozen=True, kw_only=True):
    """Request to move all replicas off a server, identified by name or node ID. It is safe to repeat."""

    server: str = ""
    cancel: bool = False


class DrainReply(Record, frozen=True, kw_only=True):
    """Progress of a drain.

    `remaining` lists the IDs of the ranges that still have a replica on the server. If they cannot move right now, `obstacle`
    says why.
    """

    server: str = always(str)
    remaining: list[int] = always(new_list)
    obstacle: str = always(str)


class RecoverRequest(Request, frozen=True, kw_only=True):
    """Request to recover the ranges with these IDs. If any of them is rejected, none is recovered."""

    ids: tuple[int, ...] = ()


class RecoverReply(Record, frozen=True, kw_only=True):
    """Name of the server whose replica the range is recovered from. For several ranges, a comma-separated list of names."""

    server: str = always(str)


class PrefixStatus(Record, frozen=True, kw_only=True):
    """Status of a ranged prefix. `state` is `creating`, `ready` or `deleting`. Sizes are in bytes.

    `size` is null while the size of any of its ranges is unknown.
    """

    prefix: str = always(str)
    depth: int = always(int)
    replicas: int = always(int)
    max_size: int = always(int)
    split_size: int = always(int)
    size: int | None = always(null)
    state: str = always(str)


class ReplicaStatus(Record, frozen=True, kw_only=True):
    """Status of a replica. `server` is the server's name, and `process` is the number of the range process on that server.

    `problem` is set only if the replica has stopped applying its log, and gives the reason.
    """

    id: int = always(int)
    server: str = always(str)
    server_id: str = always(str)
    zone: str = always(str)
    process: int = always(int)
    voter: bool = always(bool)
    healthy: bool = always(bool)
    problem: str = ""


class RecoveryPlan(Record, frozen=True, kw_only=True):
    """What a recovery would do with a range that has lost quorum. All values are server names.

    `survivor` has the newest reachable log, and is empty if there is none. The replicas on the `lost` servers would be abandoned.
    The `starting` servers have not opened their replicas yet, and a recovery waits for them.
    """

    survivor: str = always(str)
    lost: list[str] = always(new_list)
    starting: list[str] = always(new_list)


class RangeStatus(Record, frozen=True, kw_only=True):
    """Status of a range. An empty `end` means the end of the prefix. `size` is in bytes, and `write_rate` in writes per second.

    `keys`, `size` and `write_rate` are null until a reachable replica has applied its log, which requires a leader after a
    restart. `leader` is a server name, or empty. `healthy` means that the range has a leader and all voters are keeping up with
    it. `recovery` is set only if the range has lost quorum.
    """

    id: int = always(int)
    prefix: str = always(str)
    start: str = always(str)
    end: str = always(str)
    keys: int | None = always(null)
    size: int | None = always(null)
    write_rate: float | None = always(null)
    leader: str = always(str)
    replicas: list[ReplicaStatus] = always(new_list)
    state: str = always(str)
    healthy: bool = always(bool)
    failure_tolerance: int = always(int)
    recovery: RecoveryPlan | None = None


class RangeList(Record, frozen=True, kw_only=True):
    """All ranged prefixes and ranges, in key order. `draining` lists server names.

    `prevents_rollback` is true if the cluster has ever had a ranged prefix. A release without ranges cannot read its data then.
    """

    prefixes: list[PrefixStatus] = always(new_list)
    ranges: list[RangeStatus] = always(new_list)
    draining: list[str] = always(new_list)
    prevents_rollback: bool = always(bool)


# --- Reports ---


class MemberReport(Record, frozen=True, kw_only=True):
    """Member of a range's Raft configuration. `healthy` means that it responds to the leader and is nearly caught up."""

    id: int
    voter: bool = False
    healthy: bool = False


class ReplicaReport(Record, frozen=True, kw_only=True):
    """State of one replica, as reported to the controller.

    - `lost`: the replica was started once, but its log is now missing or corrupt.
    - `members`: the Raft configuration as this replica knows it. Only a leader knows the members' health.
    - `last_term`, `last_index`: the last log entry.
    - `size`, `write_rate`: in bytes, and in writes per second.
    - `split_key`: the key that would split the range roughly in half, if it is too large.
    - `is_outdated`: the replica serves no requests, because its server does not know the current tokens and sessions.
    - `unfit_to_lead`: the leader's followers that might not keep leadership, for example because of disk problems.
    - `is_replaying`: the store has not caught up with its earlier state, so `keys` and `size` are meaningless.
    - `is_rebuilding`: the replica may have lost entries, and cannot vote until a leader has rebuilt it.
    - `problem`: why the replica has stopped applying its log, or empty.
    """

    id: int
    lost: bool = False
    is_leader: bool = False
    term: int = 0
    last_term: int = 0
    last_index: int = 0
    members: tuple[MemberReport, ...] = ()
    keys: int = 0
    size: int = 0
    write_rate: float = 0.0
    split_key: str = ""
    is_outdated: bool = False
    unfit_to_lead: tuple[int, ...] = ()
    is_replaying: bool = False
    is_rebuilding: bool = False
    problem: str = ""


class ServerReport(Record, frozen=True, kw_only=True):
    """State of a server.

    `processes` is its maximum number of range processes. `is_leaving` is set while it leaves the cluster.
    """

    zone: str = ""
    processes: int = 1
    is_leaving: bool = False
    replicas: tuple[ReplicaReport, ...] = ()


RANGE_CREATE: Final = Method("Range.Create", CreateRequest, Empty, write=True)
RANGE_UPDATE: Final = Method("Range.Update", UpdateRequest, Empty, write=True)
RANGE_DELETE: Final = Method("Range.Delete", DeleteRequest, Empty, write=True)
RANGE_SPLIT: Final = Method("Range.Split", SplitRequest, Empty, write=True)
RANGE_DRAIN: Final = Method("Range.Drain", DrainRequest, DrainReply, write=True)
RANGE_RECOVER: Final = Method("Range.Recover", RecoverRequest, RecoverReply, write=True)
RANGE_LIST: Final = Method("Range.Status", DCSpecificRequest, RangeList)
RANGE_REPORT: Final = Method("Range.Report", Request, ServerReport, servers_only=True)

METHODS: Final[tuple[Method[Any, Any], ...]] = (
    RANGE_CREATE,
    RANGE_UPDATE,
    RANGE_DELETE,
    RANGE_SPLIT,
    RANGE_DRAIN,
    RANGE_RECOVER,
    RANGE_LIST,
    RANGE_REPORT,
)
