"""Rows of the history, and the RPC methods by which a recorder gets them from a server. Consul has none of these methods.

Terms:

- A *recorder* is an agent that records a history.
- An *item* is one check, node, service instance, key or named object. Each row describes one change of one item.
- A *transition* is a change of the catalog other than a new output of a check.
- A *loss* is a reply that says that the server no longer has the requested changes. The recorder then stores a `Gap`.
- A *part* is a prefix of keys that ranges (additional Raft groups) serve. A *move* transfers keys between two Raft groups.

Times are Unix times in microseconds. A server rounds the time of a change down to the second, and sends 0 if it does not know the
time.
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
"""Action of a row that records the state in which an item was found, when the recording began or after a gap.

The item got this state at some earlier time, which is not known.
"""
CREATED: Final = "created"
MODIFIED: Final = "modified"
DELETED: Final = "deleted"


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
    """Period in which rows of `tables` may be missing."""

    start_time: int
    end_time: int
    reason: Reason
    tables: tuple[str, ...]


class AuthoredRow(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    """Base of all rows. The fields `author_*` name the token and the agent that made the change, and are empty if unknown."""

    time: int = 0
    clock_offset: int = 0
    """Total time by which the recorder's clock had been set back when it stored this row (`recording/clock.py`)."""
    state_index: int
    action: str
    author_accessor: str = ""
    author_description: str = ""
    author_agent: str = ""

    def with_author(self, author: Author | None) -> Self:
        author = author or Author()
        return replace(self, author_accessor=author.accessor, author_description=author.description, author_agent=author.agent)


class CheckRow(AuthoredRow, frozen=True, kw_only=True, gc=False):
    """Transition of a check. `old_status` is empty if the check is new, and `status` if it was deleted."""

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
    """Change of a registration. `kind` is `node` or `service`."""

    kind: str
    node: str
    service: str = ""
    service_id: str = ""

    @property
    def item(self) -> str:
        return _join_names(self.node, self.service_id)


class KeyRow(AuthoredRow, frozen=True, kw_only=True, gc=False):
    """Version of a key. `value` is None if the value is empty, or if the key was deleted.

    `previous_index` links the row to the version directly before it, so that readers can detect a missing version:

    - In the file, it is the state index of the row with that version. It is 0 if the key did not exist before, and None if the
      previous version is not known.
    - In a server's reply, it is set only if the server has dropped the previous version, and is then that version's index.
    """

    key: str
    value: bytes | None = None
    flags: int = 0
    previous_index: int | None = None

    @property
    def item(self) -> str:
        return self.key


class ObjectRow(AuthoredRow, frozen=True, kw_only=True, gc=False):
    """Change of a `NamedObject`, such as a token, or an intention from `source` to `name`. The content is not recorded."""

    kind: str
    name: str
    source: str = ""

    @property
    def item(self) -> str:
        return f"{self.kind} {self.name} {self.source}"


Row = CheckRow | CatalogRow | KeyRow | ObjectRow


def _join_names(node: str, name: str) -> str:
    """Return a text that identifies a check or an instance on a node.

    Names may contain any separator, so the text begins with the length of the node's name.
    """
    node = fold(node)
    return f"{len(node)}:{node}:{fold(name)}"


class CatalogRows(msgspec.Struct, frozen=True):
    checks: list[CheckRow] = always(new_list)
    catalog: list[CatalogRow] = always(new_list)

    def __len__(self) -> int:
        return len(self.checks) + len(self.catalog)


class CatalogChangesRequest(QueryOptions, frozen=True, kw_only=True):
    """Query that waits up to `max_query_time` for transitions after `min_query_index`, which may be 0."""

    wants_state: bool = False
    """Whether the reply with the latest changes should also contain the whole catalog."""


class ChangesReply(QueryMeta, frozen=True, kw_only=True):
    """Base of the replies that contain the changes up to the state index `index`.

    If the server no longer has the requested changes, `loss` has the `Reason`. `has_more` means that the reply is one page, and
    that further changes can be requested at once.
    """

    loss: str = ""
    has_more: bool = False


class CatalogChanges(ChangesReply, frozen=True, kw_only=True):
    """Transitions of the catalog, oldest first.

    `state` has all nodes, instances and checks as they were at `index`. It is set after a loss, and on the last page if the
    request has `wants_state`.
    """

    changes: CatalogRows = always(CatalogRows)
    state: CatalogRows | None = None


class ObjectChanges(ChangesReply, frozen=True, kw_only=True):
    """Changes of named objects after the request's `min_query_index`, oldest first."""

    rows: list[ObjectRow] = always(new_list)


class KeyChangesRequest(QueryOptions, frozen=True, kw_only=True):
    """Query that waits up to `max_query_time` for changes of the keys under `prefixes` after `min_query_index`.

    - `is_part`: the request has one prefix, and is for the ranges that serve it. Otherwise it is for the main Raft group.
    - `max_index` is set when the request is divided among several Raft groups (`KeyRead`). Each group then replies even though it
      serves only some of the keys.
    - `start_time` is set if the recorder has no index from which it could continue. The reply is then a loss, and its index is
      the one from which to request the changes since that time.
    """

    prefixes: list[str] = always(new_list)
    is_part: bool = False
    max_index: int = 0
    start_time: int = 0


class KeyChanges(ChangesReply, frozen=True, kw_only=True):
    """Versions of keys up to `index`, oldest first.

    `excluded` has the prefixes whose keys are left out, because other Raft groups serve them. `last_move` is the index of the
    latest move of keys after the request's index, or 0 if there was none.

    A loss usually has no rows, but one with the reason `KEYS_MOVED` may have some. For each of their keys, they are the next
    versions after the request's index, so the recorder can store them. Later versions up to `index` may still be missing.
    """

    rows: list[KeyRow] = always(new_list)
    last_move: int = 0
    excluded: list[str] = always(new_list)


class KeyValuesRequest(QueryOptions, frozen=True, kw_only=True):
    """Query for the keys under `prefix` as they were at `state_index`, beginning with the key `start`.

    With `is_part`, the request is for the range that serves the first key, and otherwise for the main Raft group.
    """

    prefix: str = ""
    start: str = ""
    state_index: int = 0
    is_part: bool = False


class KeyValues(ChangesReply, frozen=True, kw_only=True):
    """Page of keys in sorted order. `next_key` is the start of the next page, or empty on the last page.

    If `loss` is set, the server could not reconstruct the requested state, and the page has the current values. `excluded` has
    the prefixes whose keys are left out, because other Raft groups serve them.
    """

    rows: list[KeyRow] = always(new_list)
    next_key: str = ""
    excluded: list[str] = always(new_list)


HISTORY_CATALOG_CHANGES: Final = Method("History.CatalogChanges", CatalogChangesRequest, CatalogChanges)
HISTORY_OBJECT_CHANGES: Final = Method("History.ObjectChanges", QueryOptions, ObjectChanges)
HISTORY_KEY_CHANGES: Final = Method("History.KeyChanges", KeyChangesRequest, KeyChanges)
HISTORY_KEY_VALUES: Final = Method("History.KeyValues", KeyValuesRequest, KeyValues)
SERVER_KEY_CHANGES: Final = Method("History.ServerKeyChanges", KeyChangesRequest, KeyChanges, servers_only=True)
SERVER_KEY_VALUES: Final = Method("History.ServerKeyValues", KeyValuesRequest, KeyValues, servers_only=True)
"""A recorder on a server has no token, so it reads the keys of other Raft groups with the two `SERVER_` methods."""


def get_part(request: KeyChangesRequest) -> str | None:
    """Return the prefix by which a request is routed to ranges, or None if it is for the main Raft group."""
    return request.prefixes[0] if request.is_part and request.prefixes else None


def get_page_start(request: KeyValuesRequest) -> str | None:
    """Return the first key of the requested page, by which it is routed to a range, or None if it is for the main Raft group."""
    return max(request.prefix, request.start) if request.is_part else None


def merge_key_changes(request: KeyChangesRequest, replies: list[KeyChanges]) -> KeyChanges:
    """Combine the replies of several Raft groups into one reply, which ends at the index that all of them have reached.

    If any reply is a loss, the result is a loss too.
    """
    rows = merge(*(reply.rows for reply in replies), key=lambda row: row.time)
    if losses := [reply.loss for reply in replies if reply.loss]:
        # The groups record one move at different indexes. Keys that have not moved may have versions at these indexes too.
        index = min(request.max_index, max(reply.index if reply.loss else reply.last_move for reply in replies))
        is_move = set(losses) == {Reason.KEYS_MOVED.value}
        return KeyChanges(index=index, loss=losses[0], rows=[row for row in rows if is_move and row.state_index <= index])
    index = min(request.max_index, *(reply.index for reply in replies))
    has_more = any(reply.has_more for reply in replies)
    return KeyChanges(index=index, has_more=has_more, rows=[row for row in rows if row.state_index <= index])
