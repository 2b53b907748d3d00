"""One group's share of a list that spans several groups.

Each function raises `Moved` unless the group owns exactly the keys that the router expects.
"""

from discovery.features.ranges.schema.routing import PartRequest
from discovery.features.ranges.state import State
from discovery.model.query_results import QueryResult
from discovery.model.records import DirEntry
from discovery.state.containers.chunks import Chunks
from discovery.state.store import StateStore


def read_index(store: StateStore, request: PartRequest) -> QueryResult[int]:
    """Return the group's counter, with the index of the last change under the prefix."""
    store.feature(State).require_ownership(request.prefix, request.expected)
    latest = store.kv.read_index(request.prefix)
    return QueryResult(latest.index, store.index, latest.topics)


def list_entries(store: StateStore, request: PartRequest) -> QueryResult[Chunks[DirEntry]]:
    """Return the entries, with the group's counter as the index."""
    store.feature(State).require_ownership(request.prefix, request.expected)
    return QueryResult(store.index, store.kv.list_in_chunks(request.prefix, is_part=True).value, ())


def list_keys(store: StateStore, request: PartRequest) -> QueryResult[Chunks[str]]:
    """Return the keys, each truncated after the separator, with the group's counter as the index."""
    store.feature(State).require_ownership(request.prefix, request.expected)
    return QueryResult(store.index, store.kv.keys_in_chunks(request.prefix, request.separator, is_part=True).value, ())
