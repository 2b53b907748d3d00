"""Messages with which the servers compare their states, and repair one that differs (`server/endpoints/state_comparison.py`)."""

from typing import Final

from discovery.model.records import Record
from discovery.syntax.field_names import always, new_dict, new_list

from .requests import Request

AGREES: Final = "agrees"
DIFFERS: Final = "differs"
UNKNOWN: Final = "unknown"


class ComparedServer(Record, frozen=True, kw_only=True):
    """Result of a state comparison for one server.

    `status` is `agrees`, `differs` or `unknown`. If the digests differ and no digest has a majority, every server with a digest
    has the status `differs`. `tables` names the tables that differ. `reason` says why a server was not compared.
    """

    id: str = always(str)
    node: str = always(str)
    voter: bool = always(bool)
    status: str = always(str)
    digest: str = always(str)
    tables: list[str] = always(new_list)
    reason: str = always(str)


class StateComparison(Record, frozen=True, kw_only=True):
    """Result of comparing the states that the servers had after applying the log entry `raft_index`.

    `servers` is empty until the leader has made a comparison. `time` is in RFC 3339. `has_majority` is true if more than half of
    the voters have the same state. Only then can a server that differs be repaired.
    """

    raft_index: int = always(int)
    time: str = always(str)
    has_majority: bool = always(bool)
    servers: list[ComparedServer] = always(new_list)


class RepairRequest(Request, frozen=True, kw_only=True):
    """Request to replace the state of the server with the name or ID `node`."""

    node: str = always(str)


class DigestRequest(Request, frozen=True, kw_only=True):
    """Request from the leader to another server, about that server's state after the log entry `raft_index`.

    Only servers know `cluster_id`, so it proves that the sender is a server.
    """

    raft_index: int = 0
    cluster_id: str = ""


class CaptureReply(Record, frozen=True, kw_only=True):
    """Reply that says whether a server has captured its state at the requested log entry.

    If it has not, `applied_index` shows whether the server is still behind that entry or already past it.
    """

    is_captured: bool = False
    applied_index: int = 0
    release: str = ""


class DigestReply(Record, frozen=True, kw_only=True):
    """Reply with a server's digest of each table, keyed by table name. It is empty while the server is computing them."""

    digests: dict[str, str] = always(new_dict)
