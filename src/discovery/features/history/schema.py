"""Request and reply with which an agent reads the history of a server. Consul does not have them."""

from typing import Final

from discovery.model.methods import Method
from discovery.model.naming import always
from discovery.model.records import Record
from discovery.model.requests import Request

GAPS: Final = "gaps"
HEALTH: Final = "health"
"""Name of a table that is computed from checks and catalog, and has a single page."""
REGISTERED: Final = "registered"
MAX_ROWS: Final = 10_000
"""Highest `limit` of a request."""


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
    """Whether a server has sent the request, so that the receiver must not send it on."""

    @property
    def preferred_agent(self) -> str:
        """Name of the agent whose history the client has read so far. A cursor ends with it, after the first dot."""
        return self.agent or self.cursor.partition(".")[2]

    @property
    def required_agent(self) -> str:
        """Name of the agent that must reply. A client that reads oldest first can start again with another one."""
        return self.agent if self.is_ascending else self.preferred_agent


class HistoryReply(Record, frozen=True, kw_only=True):
    """Page of the history of the agent `node`. If that is empty, no history was found.

    `rows` is a list in JSON, so that servers and agents pass it on without decoding it. `unreachable` has the servers that
    may have a history, but did not reply.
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
    """Token of a change as it was then, and the agent that has received the request. What is not known is empty."""

    accessor_id: str
    description: str
    agent: str


class CheckTransition(Record, frozen=True):
    """Transition of a check. `old_status` is empty for a new check, and `status` for a removed one."""

    time: str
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
    index: int
    action: str
    kind: str
    node: str
    service_name: str
    service_id: str


class KeyVersion(Record, frozen=True):
    """Version of a key. `after_gap`: versions may be missing directly before it."""

    time: str
    index: int
    action: str
    key: str
    flags: int
    value: bytes | None
    after_gap: bool
    author: ChangeAuthor | None = None


class ObjectChange(Record, frozen=True):
    """Change of a configuration entry, of an intention from `source` to `name`, or of an object of ACLs."""

    time: str
    index: int
    action: str
    kind: str
    name: str
    source: str
    author: ChangeAuthor | None = None


class HealthPeriod(Record, frozen=True):
    """Period in which an instance, or a node if `service_id` is empty, had a state. `end_time` is empty while it lasts.

    `state` is `critical`, `warning`, `maintenance`, `deregistered`, or `registered` for the time from the first registration to
    the end of the last. If `count` is above 1, the period combines that many short ones, and the state did not last throughout.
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
