"""RPC methods of the controller: the requests of operators, and the reports that it collects from the servers.

The main leader executes the requests. They return when the range table has changed; `Range.Status` shows the progress.
"""

from typing import Any, Final

from discovery.model.records import Record
from discovery.model.rpc.methods import Method
from discovery.model.rpc.requests import DCSpecificRequest, Empty, Request
from discovery.syntax.field_names import always, new_list, null

DEFAULT_REPLICAS: Final = 3

CREATING: Final = "creating"
READY: Final = "ready"
DELETING: Final = "deleting"
"""States of a ranged prefix."""

HEALTHY: Final = "healthy"
NO_LEADER: Final = "no leader"
"""Two states of a range. The others name a server, as in `adding s6`."""


# --- Requests of operators ---


class CreateRequest(Request, frozen=True, kw_only=True):
    """Declaration of a ranged prefix. Sizes are bytes. 0 means no limit for `max_size`, and the default for `split_size`."""

    prefix: str = ""
    depth: int = 0
    replicas: int = DEFAULT_REPLICAS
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
    """Request that a range start at the key group `key`. `cancel` allows a merge there again."""

    key: str = ""
    cancel: bool = False


class DrainRequest(Request, frozen=True, kw_only=True):
    """Request to move all replicas away from a server, which is given by name or ID. It may be repeated."""

    server: str = ""
    cancel: bool = False


class DrainReply(Record, frozen=True, kw_only=True):
    """IDs of the ranges that still have a replica on the server. `obstacle` says why they cannot move now, if that is so."""

    server: str = always(str)
    remaining: list[int] = always(new_list)
    obstacle: str = always(str)


class RecoverRequest(Request, frozen=True, kw_only=True):
    """Request to recover all ranges with these IDs. If one of them must not be recovered, none is."""

    ids: tuple[int, ...] = ()


class RecoverReply(Record, frozen=True, kw_only=True):
    """Name of the server from whose replica the range continues. For several ranges, their servers, separated by commas."""

    server: str = always(str)


class PrefixStatus(Record, frozen=True, kw_only=True):
    """Ranged prefix. Its state is `creating`, `ready` or `deleting`. Sizes are bytes.

    `size` is null while that of one of its ranges is unknown.
    """

    prefix: str = always(str)
    depth: int = always(int)
    replicas: int = always(int)
    max_size: int = always(int)
    split_size: int = always(int)
    size: int | None = always(null)
    state: str = always(str)


class ReplicaStatus(Record, frozen=True, kw_only=True):
    """Replica of a range. `server` is a name, and `process` the number of the range process there.

    Only a replica whose state no longer follows its log has `problem`, which is the reason.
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
    """What a recovery would do with a range that has no quorum. All values are names of servers.

    `survivor` has the newest log that can be reached; it is empty if there is none. The replicas on `lost` would be given up.
    Those on `starting` are not open yet, and a recovery waits for them.
    """

    survivor: str = always(str)
    lost: list[str] = always(new_list)
    starting: list[str] = always(new_list)


class RangeStatus(Record, frozen=True, kw_only=True):
    """Range. An empty `end` is the end of the prefix. `size` is in bytes, and `write_rate` per second.

    These two and `keys` are null while no reachable replica has applied its log, which needs a leader after a restart.
    `leader` is the name of a server, or empty. `healthy`: the range has a leader, and all its voters follow it.
    Only a range without a quorum has `recovery`.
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
    """All ranged prefixes and ranges, in key order. `draining` has the names of servers.

    `prevents_rollback`: the cluster has or had a ranged prefix, so a release without ranges cannot read its data.
    """

    prefixes: list[PrefixStatus] = always(new_list)
    ranges: list[RangeStatus] = always(new_list)
    draining: list[str] = always(new_list)
    prevents_rollback: bool = always(bool)


# --- Reports ---


class MemberReport(Record, frozen=True, kw_only=True):
    """Replica in the Raft configuration of a range. `healthy`: it replies to the leader and has almost all entries."""

    id: int
    voter: bool = False
    healthy: bool = False


class ReplicaReport(Record, frozen=True, kw_only=True):
    """State of a replica whose directory exists. `lost`: it does not, although the replica was started once.

    `members` is the Raft configuration that the replica knows. Only a leader knows their health. `last_term` and `last_index`
    describe the last entry of the log. `size` is in bytes, and `write_rate` per second. `split_key` divides a range that is
    too large into halves. `is_outdated`: it serves no requests, because its server does not know the current tokens and sessions.
    `unfit_to_lead` has the followers of a leader that might not keep the leadership, for example because of their disks.
    `is_replaying`: its store is older than it once was, so `keys` and `size` say nothing about the range.
    `is_rebuilding`: it may have lost entries, and has no vote until a leader has rebuilt it.
    `problem` is the reason why its state is frozen, or empty.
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
    """State of a server. `processes` is the number of range processes that it may start. `is_leaving`: it leaves the cluster."""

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
