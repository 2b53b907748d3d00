"""Blocking queries that give way last when a server is short of memory for requests (`tasks/request_budget.py`)."""

from typing import Any, Final

from discovery.model.rpc import methods
from discovery.replication.store_reader import StoreReader
from discovery.state.store import StateStore

_OF_AGENTS: Final = frozenset({methods.ACL_PERMISSIONS, "ConnectCA.Roots"})
"""Methods with which an agent watches its tokens and certificates."""


def is_essential_watch(reader: StoreReader, method: str, request: Any) -> bool:
    """Return whether a blocking query is an agent's own, or watches a lock or semaphore.

    Consul's Go client gives up its lock if that watch fails.
    """
    if method not in (methods.KVS_GET, methods.KVS_LIST):
        return method in _OF_AGENTS
    # Only the holder watches in consistent mode. That has to suffice while the store cannot be read.
    is_lock = reader.try_read(_is_lock, request.key)
    return bool(request.require_consistent if is_lock is None else is_lock)


def _is_lock(store: StateStore, key: str) -> bool:
    entry = store.kv.rows.get(key)
    return bool(entry and entry.session) or f"{key.rstrip('/')}/.lock" in store.kv.rows
