"""RPC methods for requests that span several groups, and for client agents to fetch the range table."""

from typing import Final

from discovery.model.rpc.methods import Method
from discovery.model.rpc.requests import Empty, IndexedDirEntries, IndexedKeyList, QueryMeta, QueryOptions, Request

from . import RangeTable
from .spans import Ownership

CLIENT_TAG: Final = "ranges"
"""Gossip tag of servers whose cluster has a ranged prefix."""


class PartRequest(QueryOptions, frozen=True, kw_only=True):
    """Query for a group's keys under `prefix`. It fails with `Moved` unless the group owns exactly `expected` there."""

    prefix: str = ""
    separator: str = ""
    expected: Ownership = Ownership()


class PartIndex(QueryMeta, frozen=True, kw_only=True):
    """`index` is the index of the last change under the prefix. `counter` is the group's state index, or a lower bound on it."""

    counter: int = 0


class RaiseRequest(Request, frozen=True, kw_only=True):
    """Request to raise a group's state index. With `is_optional`, the caller can do without it and waits only briefly."""

    index: int = 0
    is_optional: bool = False


class DeletePartRequest(Request, frozen=True, kw_only=True):
    prefix: str = ""
    expected: Ownership = Ownership()
    author: list[str] | None = None
    """Fields of the `Author`, set by the server that checked the token."""


class RoutesRequest(QueryOptions, frozen=True, kw_only=True):
    """Query for the range table from the client agent `node`."""

    node: str = ""


class RoutesReply(QueryMeta, frozen=True, kw_only=True):
    table: RangeTable = RangeTable()


PART_INDEX: Final = Method("Range.PartIndex", PartRequest, PartIndex, servers_only=True)
PART_ENTRIES: Final = Method("Range.PartEntries", PartRequest, IndexedDirEntries, servers_only=True)
PART_KEYS: Final = Method("Range.PartKeys", PartRequest, IndexedKeyList, servers_only=True)
"""In replies to `PART_ENTRIES` and `PART_KEYS`, `index` is the group's state index at the time of the read."""
RAISE_INDEX: Final = Method("Range.RaiseIndex", RaiseRequest, Empty, write=True, servers_only=True)
DELETE_PART: Final = Method("Range.DeletePart", DeletePartRequest, bool, write=True, servers_only=True)
ROUTES: Final = Method("Range.Routes", RoutesRequest, RoutesReply)

METHODS: Final = (PART_INDEX, PART_ENTRIES, PART_KEYS, RAISE_INDEX, DELETE_PART, ROUTES)
