"""Row types of the history, and the RPC methods that a recorder uses to fetch rows from a server.

None of these methods exist in Consul.

Terms:

- A *recorder* is an agent that records a history.
- An *item* is one check, node, service instance, key or named object. Each row describes one change to one item.
- A *transition* is any catalog change, except one that only updates a check's output.
- A *loss* is a reply saying that the server no longer has the requested changes. The recorder then stores a `Gap`.
- A *part* is a key prefix that is served by ranges (additional Raft groups).
- A *move* transfers keys from one Raft group to another.

Times are Unix times in microseconds. A server rounds the time of a change down to the second, and sends 0 if the time is unknown.
"""

from enum import StrEnum
from heapq import merge
from typing import Final, Self

import msgspec
from msgspec.structs import replace

from discovery.base.identifiers import fold
from discovery.model.authors import Author
from discovery.model.rpc.methods import Method
from discovery.model.rpc.requests import QueryMeta, QueryOptions
from discovery.syntax.field_names import always, new_list

SECOND: Final = 1_000_000

CHECKS: Final = "checks"
CATALOG: Final = "catalog"
KV: Final = "kv"
OBJECTS: Final = "objects"
TABLES: Final = (CHECKS, CATALOG, KV, OBJECTS)

FOUND: Final = "found"
"""Action of a row that records an item's existing state, as seen when recording started or resumed after a gap.

The item entered this state at some unknown earlier time.
"""
CREATED: Final = "created"
MODIFIED: Final = "modified"
DELETED: Final = "deleted"
DEREGISTERED_OUTPUT: Final = "Deregistered during maintenance"
"""Output of a maintenance check that was deleted together with its node or instance, so that its maintenance may continue."""


class Reason(StrEnum):
    """Cause of a gap. `docs/guides/history.md` explains the common ones."""

    AGENT_DOWN = "agent_down"
    NO_SERVERS = "no_servers"
    SNAPSHOT = "snapshot"
    TOO_MANY_CHANGES = "too_many_changes"
    KEYS_MOVED = "keys_moved"
    OVERWRITTEN = "overwritten"
    DISK_FULL = "disk_full"
    FILE_ERROR = "file_error"
    PERMISSION_DENIED = "permission_denied"
    PREFIXES_CHANGED = "kv_prefixes_changed"
    SIZE_LIMIT = "size_limit"


class Gap(msgspec.Struct, frozen=True, kw_only=True):
    """Period for which rows may be missing from `tables`."""

    start_time: int
    end_time: int
    reason: Reason
    tables: tuple[str, ...]


class AuthoredRow(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    """Base class of all rows.

    The `author_*` fields identify the token and agent that made the change, and are empty if unknown.
    """

    time: int = 0
    clock_offset: int = 0
    """Total microseconds by which the recorder's clock had been set back when it stored this row. See `recording/clock.py`."""
    state_index: int
    action: str
    author_accessor: str = ""
    author_description: str = ""
    author_agent: str = ""

    def with_author(self, author: Author | None) -> Self:
        author = author or Author()
        return replace(self, author_accessor=author.accessor, author_description=author.description, author_agent=author.agent)


class CheckRow(AuthoredRow, frozen=True, kw_only=True, gc=False):
    """Status change of a check, or new output of a failing one, whose `old_status` then equals `status`.

    `old_status` is empty for a new check, and `status` is empty for a deleted one.
    """

    node: str
    service: str
    service_id: str
    check_id: str
    old_status: str = ""
    status: str = ""
    output: str = ""

    @property
    def item(self) -> str:
        return _join_names(self.node, self.check_id)


class CatalogRow(AuthoredRow, frozen=True, kw_only=True, gc=False):
    """Change to a node or service registration. `kind` is `node` or `service`."""

    kind: str
    node: str
    service: str = ""
    service_id: str = ""
    override: str = ""

    @property
    def item(self) -> str:
        return _join_names(self.node, self.service_id)


class KeyRow(AuthoredRow, frozen=True, kw_only=True, gc=False):
    """Version of a key. `value` is None if the value is empty or the key was deleted.

    `previous_index` links the row to the version immediately before it, so that readers can detect a missing version:

    - In the file, it is the state index of the previous version's row. It is 0 if the key did not exist before, and None if the
      previous version is unknown.
    - In a server's reply, it is set only if the server has dropped the previous version. It is then the index of the dropped
      version.
    """

    key: str
    value: bytes | None = None
    flags: int = 0
    previous_index: int | None = None

    @property
    def item(self) -> str:
        return self.key


class ObjectRow(AuthoredRow, frozen=True, kw_only=True, gc=False):
    """Change to a `NamedObject`, such as a token or an intention from `source` to `name`, without its content.

    The `source` of a prepared query is its split, and that of a holder or claimant is the instance.
    """

    kind: str
    name: str
    source: str = ""

    @property
    def item(self) -> str:
        return f"{self.kind} {self.name} {self.source}"


Row = CheckRow | CatalogRow | KeyRow | ObjectRow


def _join_names(node: str, name: str) -> str:
    """Return a string that uniquely identifies a check or an instance on a node.

    Names can contain any separator character, so the string starts with the length of the node name.
    """
    node = fold(node)
    return f"{len(node)}:{node}:{fold(name)}"


class CatalogRows(msgspec.Struct, frozen=True):
    checks: list[CheckRow] = always(new_list)
    catalog: list[CatalogRow] = always(new_list)

    def __len__(self) -> int:
        return len(self.checks) + len(self.catalog)


class CatalogChangesRequest(QueryOptions, frozen=True, kw_only=True):
    """Blocking query for the transitions after `min_query_index`, which may be 0. It waits for up to `max_query_time`."""

    wants_state: bool = False
    """Whether the last page of changes should also include the full catalog."""
    unconfirmed_seconds: float = 0.0
    """Length of the recent period for which the recorder must know whether the cluster had a leader."""


class ChangesReply(QueryMeta, frozen=True, kw_only=True):
    """Base class of replies that contain the changes up to the state index `index`.

    If the server no longer has the requested changes, `loss` is set to a `Reason`. If `has_more` is true, the reply is one of
    several pages, and the next one can be requested immediately.
    """

    loss: str = ""
    has_more: bool = False


class CatalogChanges(ChangesReply, frozen=True, kw_only=True):
    """Catalog transitions, oldest first.

    `state` contains all nodes, instances and checks as of `index`. It is set if the reply is a loss, and on the last page if the
    request set `wants_state`.

    `outputs` has the failing checks that have changed without a transition, as of `index`. `led_seconds` is the time since the
    latest outage (`recording/outages.py`), or None if the server does not report it.
    """

    changes: CatalogRows = always(CatalogRows)
    state: CatalogRows | None = None
    outputs: list[CheckRow] = always(new_list)
    led_seconds: float | None = None


class ObjectChanges(ChangesReply, frozen=True, kw_only=True):
    """Changes to named objects after the request's `min_query_index`, oldest first."""

    rows: list[ObjectRow] = always(new_list)


class KeyChangesRequest(QueryOptions, frozen=True, kw_only=True):
    """Blocking query for changes to keys under `prefixes` after `min_query_index`. It waits for up to `max_query_time`.

    - If `is_part` is set, the request has a single prefix and goes to the ranges that serve it. Otherwise it goes to the main
      Raft group.
    - `max_index` is set when the request is fanned out to several Raft groups (see `KeyRead`). Each group then replies even
      though it serves only some of the keys.
    - `start_time` is set if the recorder has no index to resume from. The reply is then a loss, and its index tells the recorder
      where to resume in order to get the changes since that time.
    """

    prefixes: list[str] = always(new_list)
    is_part: bool = False
    max_index: int = 0
    start_time: int = 0


class KeyChanges(ChangesReply, frozen=True, kw_only=True):
    """Key versions up to `index`, oldest first.

    `excluded` lists the prefixes that were omitted because other Raft groups serve them. `last_move` is the index of the latest
    move after the requested index, or 0 if there was none.

    A loss normally has no rows, but a `KEYS_MOVED` loss may have some. The recorder can store them, because they directly follow
    each key's state at the requested index. Later versions up to `index` may still be missing.
    """

    rows: list[KeyRow] = always(new_list)
    last_move: int = 0
    excluded: list[str] = always(new_list)


class KeyValuesRequest(QueryOptions, frozen=True, kw_only=True):
    """Query for the keys under `prefix` as of `state_index`, starting at the key `start`.

    If `is_part` is set, the request goes to the range that serves the first key. Otherwise it goes to the main Raft group.
    """

    prefix: str = ""
    start: str = ""
    state_index: int = 0
    is_part: bool = False


class KeyValues(ChangesReply, frozen=True, kw_only=True):
    """Page of keys in sorted order. `next_key` is where the next page starts, and is empty on the last page.

    If `loss` is set, the server could not reconstruct the requested state and returned the current values instead. `excluded`
    lists the prefixes that were omitted because other Raft groups serve them.
    """

    rows: list[KeyRow] = always(new_list)
    next_key: str = ""
    excluded: list[str] = always(new_list)


class CopyRequest(msgspec.Struct, frozen=True, kw_only=True):
    """Request for a page of a server's file. `after` has the id of each table's last copied row, or is empty for an offer.

    With `is_witness_call`, the server does not read its file, and returns only `led_seconds` (`recording/outages.py`).
    """

    is_witness_call: bool = False
    prefixes: tuple[str, ...] = ()
    after: dict[str, int] = msgspec.field(default_factory=dict)


class CopyEnd(msgspec.Struct, frozen=True, kw_only=True):
    """Everything besides the rows that a recorder needs to resume from a copy. `index` is the lowest position in `meta`."""

    index: int
    meta: dict[str, str]
    gaps: list[Gap]
    complete_since: dict[str, int]


class CopyPage(msgspec.Struct, frozen=True, kw_only=True):
    """Rows of a server's file, oldest first, and `after` for the next request. `end` is set if there are no further rows.

    `start` is the time of the oldest registration, or 0 without a history. `prefix_count` is the number of requested prefixes
    that the server records. `file_id` changes with each erasure.
    """

    file_id: str = ""
    start: int = 0
    prefix_count: int = 0
    is_stopped: bool = False
    led_seconds: float = 0.0
    checks: list[CheckRow] = always(new_list)
    catalog: list[CatalogRow] = always(new_list)
    kv: list[KeyRow] = always(new_list)
    objects: list[ObjectRow] = always(new_list)
    after: dict[str, int] = msgspec.field(default_factory=dict)
    end: CopyEnd | None = None


HISTORY_COPY: Final = Method("History.Copy", CopyRequest, CopyPage, servers_only=True)
HISTORY_CATALOG_CHANGES: Final = Method("History.CatalogChanges", CatalogChangesRequest, CatalogChanges)
HISTORY_OBJECT_CHANGES: Final = Method("History.ObjectChanges", QueryOptions, ObjectChanges)
HISTORY_KEY_CHANGES: Final = Method("History.KeyChanges", KeyChangesRequest, KeyChanges)
HISTORY_KEY_VALUES: Final = Method("History.KeyValues", KeyValuesRequest, KeyValues)
SERVER_KEY_CHANGES: Final = Method("History.ServerKeyChanges", KeyChangesRequest, KeyChanges, servers_only=True)
SERVER_KEY_VALUES: Final = Method("History.ServerKeyValues", KeyValuesRequest, KeyValues, servers_only=True)
"""A recorder on a server has no token, so it uses the two `SERVER_` methods to read keys from other Raft groups."""


def get_part(request: KeyChangesRequest) -> str | None:
    """Return the prefix used to route a request to ranges, or None if the request is for the main Raft group."""
    return request.prefixes[0] if request.is_part and request.prefixes else None


def get_page_start(request: KeyValuesRequest) -> str | None:
    """Return the key used to route a request to a range (the start of the page), or None if it is for the main Raft group."""
    return max(request.prefix, request.start) if request.is_part else None


def merge_key_changes(request: KeyChangesRequest, replies: list[KeyChanges]) -> KeyChanges:
    """Merge the replies from several Raft groups into one that ends at the highest index that all of them have reached.

    If any reply is a loss, so is the result.
    """
    rows = merge(*(reply.rows for reply in replies), key=lambda row: row.time)
    if losses := [reply.loss for reply in replies if reply.loss]:
        # Each group records the same move at a different index. Keys that did not move may also have versions at those indexes.
        index = min(request.max_index, max(reply.index if reply.loss else reply.last_move for reply in replies))
        is_move = set(losses) == {Reason.KEYS_MOVED.value}
        return KeyChanges(index=index, loss=losses[0], rows=[row for row in rows if is_move and row.state_index <= index])
    index = min(request.max_index, *(reply.index for reply in replies))
    has_more = any(reply.has_more for reply in replies)
    return KeyChanges(index=index, has_more=has_more, rows=[row for row in rows if row.state_index <= index])
