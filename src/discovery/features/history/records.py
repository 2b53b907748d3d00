"""Rows of the history, and the RPC methods by which a recorder gets them from a server. Consul has none of them.

Times are Unix times in microseconds. A server sends only the second of a change, or 0 if it does not know it.
"""

from enum import StrEnum
from heapq import merge
from typing import Final, Self

import msgspec
from msgspec.structs import replace

from discovery.model.authors import Author
from discovery.model.identifiers import fold
from discovery.model.methods import Method
from discovery.model.naming import always, new_list
from discovery.model.requests import QueryMeta, QueryOptions

SECOND: Final = 1_000_000

CHECKS: Final = "checks"
CATALOG: Final = "catalog"
KV: Final = "kv"
OBJECTS: Final = "objects"
TABLES: Final = (CHECKS, CATALOG, KV, OBJECTS)

FOUND: Final = "found"
"""Action of a row with the state that an item had when the recording began, or after a gap. It changed at an earlier time."""
CREATED: Final = "created"
MODIFIED: Final = "modified"
DELETED: Final = "deleted"


class Reason(StrEnum):
    """Cause of a gap. `docs/history.md` explains each."""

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
    """Time in which rows of `tables` may be missing."""

    start_time: int
    end_time: int
    reason: Reason
    tables: tuple[str, ...]


class AuthoredRow(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    """Base of all rows. The fields of the `Author` are empty if it is not known."""

    time: int = 0
    clock_offset: int = 0
    """Sum of the steps by which the recorder's clock was set back before. The writer sets it."""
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
    """Value of a key. It is None if it is empty, or if the key was deleted.

    The writer sets `previous_index`: the index of the row with the content directly before, or 0 if the key did not exist.
    None: that content is not known. A server sets it only to name a previous version that it has dropped.
    """

    key: str
    value: bytes | None = None
    flags: int = 0
    previous_index: int | None = None

    @property
    def item(self) -> str:
        return self.key


class ObjectRow(AuthoredRow, frozen=True, kw_only=True, gc=False):
    """Change of a `NamedObject`, such as a token, or an intention from `source` to `name`. It has no content."""

    kind: str
    name: str
    source: str = ""

    @property
    def item(self) -> str:
        return f"{self.kind} {self.name} {self.source}"


Row = CheckRow | CatalogRow | KeyRow | ObjectRow


def _join_names(node: str, name: str) -> str:
    """Return a text that identifies a part of a node. Names may contain any separator, so it begins with a length."""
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


class ChangesReply(QueryMeta, frozen=True, kw_only=True):
    """Base of replies with changes up to `index`. `loss` is the `Reason` if the server no longer has them, and sends none."""

    loss: str = ""
    has_more: bool = False


class CatalogChanges(ChangesReply, frozen=True, kw_only=True):
    """Transitions in order. `state` has all items at `index`: after a loss, or with the last changes if the request wants it."""

    changes: CatalogRows = always(CatalogRows)
    state: CatalogRows | None = None


class ObjectChanges(ChangesReply, frozen=True, kw_only=True):
    """Changes in order, as the reply to a query that waits up to `max_query_time` for those after `min_query_index`."""

    rows: list[ObjectRow] = always(new_list)


class KeyChangesRequest(QueryOptions, frozen=True, kw_only=True):
    """Query that waits up to `max_query_time` for changes after `min_query_index` below `prefixes`.

    `is_part`: there is one prefix, and the Raft groups that serve it shall reply. Otherwise the main group does.
    With `max_index`, a group replies even if it serves only a part of the keys (`KeyRead`).
    With `start_time`, the recorder has no position. It gets a loss, and the index from which to record the changes since then.
    """

    prefixes: list[str] = always(new_list)
    is_part: bool = False
    max_index: int = 0
    start_time: int = 0


class KeyChanges(ChangesReply, frozen=True, kw_only=True):
    """Versions of keys up to `index`, oldest first.

    `excluded` has the prefixes whose keys are left out, because other Raft groups serve them.
    `last_move` is the index of the last move of keys after that of the request, or 0.
    A loss by a move may come with rows. They continue the versions of their keys, but may end before `index`.
    """

    rows: list[KeyRow] = always(new_list)
    last_move: int = 0
    excluded: list[str] = always(new_list)


class KeyValuesRequest(QueryOptions, frozen=True, kw_only=True):
    """Query for the keys below `prefix`, from the key `start` on, as they were at `state_index`.

    `is_part` is as in `KeyChangesRequest`.
    """

    prefix: str = ""
    start: str = ""
    state_index: int = 0
    is_part: bool = False


class KeyValues(ChangesReply, frozen=True, kw_only=True):
    """Page of keys in order. `next_key` is the start of the next page, or empty after the last.

    With `loss`, these are the current keys instead of the requested state. `excluded` is as in `KeyChanges`.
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
"""By these two, the recorder of a server, which needs no token, reads the keys of other Raft groups."""


def get_part(request: KeyChangesRequest) -> str | None:
    """Return the prefix of a request with `is_part`, else None."""
    return request.prefixes[0] if request.is_part and request.prefixes else None


def get_page_start(request: KeyValuesRequest) -> str | None:
    """Return the lowest key that a request with `is_part` asks for, else None."""
    return max(request.prefix, request.start) if request.is_part else None


def merge_key_changes(request: KeyChangesRequest, replies: list[KeyChanges]) -> KeyChanges:
    """Return the changes of several Raft groups, up to the index that all have reached."""
    rows = merge(*(reply.rows for reply in replies), key=lambda row: row.time)
    if losses := [reply.loss for reply in replies if reply.loss]:
        # The groups record one move at different indexes. Keys that have not moved may have versions at these indexes too.
        index = min(request.max_index, max(reply.index if reply.loss else reply.last_move for reply in replies))
        is_move = set(losses) == {Reason.KEYS_MOVED.value}
        return KeyChanges(index=index, loss=losses[0], rows=[row for row in rows if is_move and row.state_index <= index])
    index = min(request.max_index, *(reply.index for reply in replies))
    has_more = any(reply.has_more for reply in replies)
    return KeyChanges(index=index, has_more=has_more, rows=[row for row in rows if row.state_index <= index])
