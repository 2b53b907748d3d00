"""Request and reply types for history queries, and the records, Raft command and RPC methods for erasures.

None of these exist in Consul. `erasures.py` explains erasures, and `records.py` defines the RPC methods used for recording.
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
"""Name of the virtual table that summarizes a service's health.

It is computed from `checks` and `catalog`, and is not paginated.
"""
REGISTERED: Final = "registered"
CHECK_STATE: Final = """CASE WHEN status != 'passing' AND action != 'deleted' THEN
    CASE WHEN check_id = '_node_maintenance' OR check_id GLOB '_service_maintenance:*' THEN 'maintenance'
    WHEN status = 'critical' THEN status ELSE 'warning' END
END"""
"""SQL expression for the problem that a check row indicates: `maintenance`, `critical`, `warning`, or NULL if there is none.

It must be valid both in SQLite and in the `sql` feature.
"""
MAX_START_SECONDS: Final = 60
"""Maximum time for which a new check without a result is considered to be starting.

After that, the check has probably run and failed. Its row comes late, because a new check is already critical, and agents
defer a change of only the output.
"""
AWAITS_RESULT: Final = f"action = 'created' AND coalesce(output, '') = '' AND {CHECK_STATE} = 'critical'"
"""SQL condition that matches the row of a new check that has no result yet.

Such a row counts as starting rather than failing if the check was created in the same change as its instance, and its next row
follows within `MAX_START_SECONDS`.
"""
MAX_ROWS: Final = 10_000
"""Maximum `limit` of a request."""


class HistoryRequest(Request, frozen=True, kw_only=True):
    """Query for one page of a table. Empty filters match all rows. `since` and `until` are Unix times in microseconds."""

    table: str = ""
    service: str = ""
    service_id: str = ""
    node: str = ""
    with_node_checks: bool = False
    """Whether to include the node checks of the nodes that run the selected instances."""
    only_maintenance: bool = False
    key: str = ""
    prefix: str = ""
    kind: str = ""
    name: str = ""
    omits_values: bool = False
    since: int | None = None
    until: int | None = None
    with_start: bool = False
    """Whether to include the older rows that were still current at the time `since`."""
    limit: int = MAX_ROWS
    is_ascending: bool = False
    cursor: str = ""
    agent: str = ""
    """Name of the agent whose history to read, or empty for any agent."""
    forwarded: bool = False
    """Whether another server forwarded this request. If so, the receiver must not forward it again."""

    @property
    def preferred_agent(self) -> str:
        """Name of the agent to try first: `agent`, or else the agent that issued the cursor (the part after its first dot)."""
        return self.agent or self.cursor.partition(".")[2]

    @property
    def required_agent(self) -> str:
        """Name of the only agent that may reply, or an empty string if any agent may.

        A cursor normally pins the request to the agent that issued it. The exception is a client that reads oldest first, because
        it can start over with another agent's history.
        """
        return self.agent if self.is_ascending else self.preferred_agent


class HistoryReply(Record, frozen=True, kw_only=True):
    """One page of the history recorded by the agent `node`. `node` is empty if no history was found.

    `rows` is a JSON-encoded list, so that servers and agents can forward it without decoding it. `unreachable` lists the servers
    that may have a history but did not reply. See `HistoryPage` in `http.py` for the other fields.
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
    """Author of a change: the token, its description at the time, and the agent that received the request.

    A field is empty if its value is unknown.
    """

    accessor_id: str
    description: str
    agent: str


class CheckTransition(Record, frozen=True):
    """Status change of a check, or new output of a failing one, whose `old_status` then equals `status`.

    `old_status` is empty for a new check, and `status` is empty for a deleted one.
    """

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
    """Change to a node or a service instance."""

    time: str
    sequence: int
    index: int
    action: str
    kind: str
    node: str
    service_name: str
    service_id: str
    override: str = ""
    author: ChangeAuthor | None = None


class KeyVersion(Record, frozen=True):
    """Version of a key. If `after_gap` is true, the versions immediately before this one may be missing."""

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
    """Change to a config entry, an ACL object, a prepared query, a session, or an intention from `source` to `name`."""

    time: str
    sequence: int
    index: int
    action: str
    kind: str
    name: str
    source: str
    author: ChangeAuthor | None = None


class HealthPeriod(Record, frozen=True):
    """Period during which an instance was in one state. If `service_id` is empty, the period describes a node.

    `end_time` is empty if the period is ongoing. `state` is one of:

    - `critical`, `warning`, `maintenance` or `deregistered`.
    - `starting`: a new instance is waiting for its first check result.
    - `registered`: the whole time from the first registration to the end of the last one.

    A `count` above 1 means that this many short periods were merged, so the state was intermittent.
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
    """Instruction to erase the recorded values of a key, or of all keys under a prefix. A recorder executes each `id` once."""

    id: str
    key: str
    is_prefix: bool

    def covers(self, key: str) -> bool:
        return key.startswith(self.key) if self.is_prefix else key == self.key

    def overlaps(self, prefixes: tuple[str, ...]) -> bool:
        return self.key.startswith(prefixes) or any(map(self.covers, prefixes))


class KeyRecorder(msgspec.Struct, frozen=True):
    """Report from an agent whose history may contain values of keys under `prefixes`.

    `digest` identifies the set of erasures that the agent has executed.
    """

    node: str
    prefixes: tuple[str, ...]
    digest: str


class ErasureChange(Command[None], tag=140, frozen=True):
    """Raft command that removes and adds recorder reports, and optionally stores an erasure.

    `erasure` replaces any earlier erasure of the same key or prefix.
    """

    removed: list[KeyRecorder]
    added: KeyRecorder | None = None
    erasure: Erasure | None = None


class EraseRequest(Request, frozen=True, kw_only=True):
    """Request to erase the recorded values of a key or a prefix.

    `forgotten` lists agents whose history no longer exists, so that the erasure stops waiting for them. If `is_check` is set, the
    request changes nothing and returns the status of an earlier erasure.
    """

    key: str = ""
    is_prefix: bool = False
    forgotten: list[str] = always(new_list)
    is_check: bool = False


class ErasureStatus(Record, frozen=True):
    """Progress of an erasure on the agents that record its keys. Agents in `pending` may still store and serve the values."""

    erased: list[str] = always(new_list)
    pending: list[str] = always(new_list)


class ErasuresRequest(QueryOptions, frozen=True, kw_only=True):
    """A recorder's report to the leader, combined with a blocking query for the erasures that affect its `prefixes`.

    `digest` identifies the erasures that the recorder has executed. If there are no new ones, the query blocks for up to
    `max_query_time`.

    The report replaces the earlier reports from `node`, except those whose prefixes are listed in `kept`. The server fills in
    `kept`.

    A report that changes the replicated state requires `node:write`. The history token is usually read-only, so the agent also
    sends its own token as `node_token`.
    """

    node: str = ""
    prefixes: tuple[str, ...] = ()
    digest: str = ""
    kept: list[tuple[str, ...]] = always(new_list)
    node_token: str = ""


class Erasures(QueryMeta, frozen=True, kw_only=True):
    """All erasures that affect a recorder, and their digest. The list is empty if the digest matches the one in the request."""

    digest: str = ""
    erasures: list[Erasure] = always(new_list)


HISTORY_ERASE: Final = Method("History.Erase", EraseRequest, ErasureStatus, write=True)
HISTORY_ERASURES: Final = Method("History.Erasures", ErasuresRequest, Erasures)
SERVER_ERASURES: Final = Method("History.ServerErasures", ErasuresRequest, Erasures, servers_only=True)
ERASURE_METHODS: Final = (HISTORY_ERASE, HISTORY_ERASURES, SERVER_ERASURES)
