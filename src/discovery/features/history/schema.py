"""Requests and replies for reading a history, and the records, command and RPC methods for erasures.

Consul has none of them. `erasures.py` explains erasures, and `records.py` has the methods by which a history is recorded.
"""

from typing import Final

import msgspec

from discovery.model.commands import Command
from discovery.model.records import Record
from discovery.model.rpc.methods import Method
from discovery.model.rpc.requests import QueryMeta, QueryOptions, Request
from discovery.syntax.field_names import always, new_list

GAPS: Final = "gaps"
HEALTH: Final = "health"
"""Name of the table that summarizes a service's health. It is computed from `checks` and `catalog`, and has a single page."""
REGISTERED: Final = "registered"
CHECK_STATE: Final = """CASE WHEN status != 'passing' AND action != 'deleted' THEN
    CASE WHEN check_id = '_node_maintenance' OR check_id GLOB '_service_maintenance:*' THEN 'maintenance'
    WHEN status = 'critical' THEN status ELSE 'warning' END
END"""
"""SQL for the problem that a check's row means for its instance or node: `maintenance`, `critical`, `warning`, or NULL for none.

Both SQLite and the feature `sql` evaluate it.
"""
MAX_START_SECONDS: Final = 60
"""Maximum time for which a new check without a result counts as starting.

After a longer time, the check has probably had a critical result. That adds no row, because a new check is already critical.
"""
AWAITS_RESULT: Final = f"action = 'created' AND coalesce(output, '') = '' AND {CHECK_STATE} = 'critical'"
"""SQL that is true for the row of a new check without a result.

Such a row counts as a start, not as a failure, if the same change has created the check's instance, and the check's next row
follows within `MAX_START_SECONDS`.
"""
MAX_ROWS: Final = 10_000
"""Maximum `limit` of a request."""


class HistoryRequest(Request, frozen=True, kw_only=True):
    """Query for one page of a table. Empty filters select all rows. `since` and `until` are microseconds since 1970."""

    table: str = ""
    service: str = ""
    service_id: str = ""
    node: str = ""
    with_node_checks: bool = False
    """Whether to add the checks of the nodes on which the selected instances run."""
    only_maintenance: bool = False
    key: str = ""
    prefix: str = ""
    kind: str = ""
    name: str = ""
    omits_values: bool = False
    since: int | None = None
    until: int | None = None
    with_start: bool = False
    """Whether to add the rows with the state at the time `since`."""
    limit: int = MAX_ROWS
    is_ascending: bool = False
    cursor: str = ""
    agent: str = ""
    """Name of the only agent that may reply."""
    forwarded: bool = False
    """Whether another server has forwarded the request, so that the receiver must not forward it again."""

    @property
    def preferred_agent(self) -> str:
        """Name of the agent whose history the client has read so far. A cursor ends with it, after the first dot."""
        return self.agent or self.cursor.partition(".")[2]

    @property
    def required_agent(self) -> str:
        """Name of the only agent that may reply, or an empty text if any agent may.

        A cursor requires its own agent, unless the client reads oldest first. Such a client can start again with another agent's
        history.
        """
        return self.agent if self.is_ascending else self.preferred_agent


class HistoryReply(Record, frozen=True, kw_only=True):
    """Page of the history of the agent `node`. `node` is empty if no history was found.

    `rows` is a list in JSON, so that servers and agents pass it on without decoding it. `unreachable` has the servers that may
    have a history, but did not reply. `HistoryPage` in `http.py` explains the other fields.
    """

    node: str = ""
    rows: bytes = always(bytes)
    cursor: str = ""
    more: bool = False
    reset: bool = False
    start: str = ""
    recorded: bool | None = None
    unreachable: list[str] | None = None
    stopped_seconds: int | None = None
    recorded_index: int | None = None


class ChangeAuthor(Record, frozen=True):
    """Token that made a change, with its description at that time, and the agent that received the request.

    Unknown fields are empty.
    """

    accessor_id: str
    description: str
    agent: str


class CheckTransition(Record, frozen=True):
    """Transition of a check. `old_status` is empty for a new check, and `status` for a removed one."""

    time: str
    sequence: int
    index: int
    action: str
    node: str
    service_name: str
    service_id: str
    check_id: str
    old_status: str
    status: str
    output: str
    author: ChangeAuthor | None = None


class CatalogChange(Record, frozen=True):
    """Change of a node or of an instance of a service."""

    time: str
    sequence: int
    index: int
    action: str
    kind: str
    node: str
    service_name: str
    service_id: str
    author: ChangeAuthor | None = None


class KeyVersion(Record, frozen=True):
    """Version of a key. If `after_gap` is true, versions directly before it may be missing."""

    time: str
    sequence: int
    index: int
    action: str
    key: str
    flags: int
    value: bytes | None
    after_gap: bool
    author: ChangeAuthor | None = None


class ObjectChange(Record, frozen=True):
    """Change of a config entry, an intention from `source` to `name`, an ACL object, a prepared query or a session."""

    time: str
    sequence: int
    index: int
    action: str
    kind: str
    name: str
    source: str
    author: ChangeAuthor | None = None


class HealthPeriod(Record, frozen=True):
    """Period in which an instance, or a node if `service_id` is empty, had a state. `end_time` is empty while it lasts.

    `state` is `critical`, `warning`, `maintenance`, `deregistered`, `starting` for the wait of a new instance for its first
    check, or `registered` for the time from the first registration to the end of the last. If `count` is above 1, the period
    combines that many short ones, and the state did not last throughout.
    """

    node: str
    service_name: str
    service_id: str
    state: str
    start_time: str
    end_time: str
    count: int


class HistoryGap(Record, frozen=True):
    """Period in which changes may be missing."""

    start_time: str
    end_time: str
    reason: str
    tables: list[str]


HISTORY_READ: Final = Method("History.Read", HistoryRequest, HistoryReply)


# --- Erasure --------------------------------------------------------------------------------------------------------


class Erasure(msgspec.Struct, frozen=True):
    """Order to remove the recorded values of a key, or of all keys under a prefix. Each recorder executes each `id` once."""

    id: str
    key: str
    is_prefix: bool

    def covers(self, key: str) -> bool:
        return key.startswith(self.key) if self.is_prefix else key == self.key

    def overlaps(self, prefixes: tuple[str, ...]) -> bool:
        return self.key.startswith(prefixes) or any(map(self.covers, prefixes))


class KeyRecorder(msgspec.Struct, frozen=True):
    """Agent whose history may have values of keys under `prefixes`. `digest` identifies the erasures that it has executed."""

    node: str
    prefixes: tuple[str, ...]
    digest: str


class ErasureChange(Command[None], tag=140, frozen=True):
    """Log command that removes and adds reports of recorders, or stores an erasure.

    `erasure` replaces an earlier erasure of the same key or prefix.
    """

    removed: list[KeyRecorder]
    added: KeyRecorder | None = None
    erasure: Erasure | None = None


class EraseRequest(Request, frozen=True, kw_only=True):
    """Request to erase the recorded values of a key or a prefix.

    `forgotten` names agents whose history no longer exists, so that they do not stay pending. With `is_check`, the request only
    returns the status of an earlier erasure.
    """

    key: str = ""
    is_prefix: bool = False
    forgotten: list[str] = always(new_list)
    is_check: bool = False


class ErasureStatus(Record, frozen=True):
    """Agents that record the keys of an erasure. Those in `pending` may still have the values, and show them."""

    erased: list[str] = always(new_list)
    pending: list[str] = always(new_list)


class ErasuresRequest(QueryOptions, frozen=True, kw_only=True):
    """Report of a recorder to the leader, and query for the erasures that concern its `prefixes`.

    `digest` identifies the erasures that the recorder has executed. The query waits up to `max_query_time` until there are
    others.

    The report replaces the earlier reports of `node`, except those whose prefixes are in `kept`. The server sets that field.

    A report that changes the state needs `node:write`. The history's token usually only reads, so the agent also sends its own
    token as `node_token`.
    """

    node: str = ""
    prefixes: tuple[str, ...] = ()
    digest: str = ""
    kept: list[tuple[str, ...]] = always(new_list)
    node_token: str = ""


class Erasures(QueryMeta, frozen=True, kw_only=True):
    """All erasures that concern a recorder, and their digest. The list is left empty if the request had the same digest."""

    digest: str = ""
    erasures: list[Erasure] = always(new_list)


HISTORY_ERASE: Final = Method("History.Erase", EraseRequest, ErasureStatus, write=True)
HISTORY_ERASURES: Final = Method("History.Erasures", ErasuresRequest, Erasures)
SERVER_ERASURES: Final = Method("History.ServerErasures", ErasuresRequest, Erasures, servers_only=True)
ERASURE_METHODS: Final = (HISTORY_ERASE, HISTORY_ERASURES, SERVER_ERASURES)
