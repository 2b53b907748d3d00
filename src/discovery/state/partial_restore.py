"""Restore of a partial snapshot, which has the last changes of a Consul cluster. Its rows keep their indexes."""

from typing import Any

from discovery.model.snapshot_rows import ScopeRow

from .catalog import Catalog
from .database import Database
from .tables import START, Steps, Table


def restore_scope(target: Database, source: Database, scope: ScopeRow, index: int) -> Steps[None]:
    """Replace the rows in `scope` by those of `source`. All reads of lists then have `index`, that of the current command.

    This cannot fail, so it uses `revert`, which sets a row without a journal.
    """
    for key in scope.keys:
        entry = source.kv.rows.get(key)
        if entry != target.kv.rows.get(key):
            target.kv.revert(key, entry)
        yield
    for node in scope.nodes:
        yield from _replace_node(target.catalog, source.catalog, node)
    yield from _replace_table(target.sessions.table, source.sessions.table)
    yield from _replace_table(target.queries.table, source.queries.table)
    yield from _replace_table(target.coordinates.table, source.coordinates.table)
    target.catalog.health_cache.clear()
    target.topics.touch(START)
    target.kv.graveyard.trees.put("")
    target.kv.revert(None, index)


def _replace_node(target: Catalog, source: Catalog, name: str) -> Steps[None]:
    for key in list(target.checks.by_node[name]):
        target.status_times.revert(key, None)
        target.checks.revert(key, None)
        yield
    for key in list(target.services.by_node[name]):
        target.services.revert(key, None)
        yield
    if target.nodes.rows.get(name) != source.nodes.rows.get(name):
        target.nodes.revert(name, source.nodes.rows.get(name))
    for key in source.services.by_node[name]:
        target.services.revert(key, source.services.rows[key])
        yield
    for key in source.checks.by_node[name]:
        target.checks.revert(key, source.checks.rows[key])
        yield


def _replace_table(target: Table[Any, Any], source: Table[Any, Any]) -> Steps[None]:
    for key in [*target.rows, *source.rows]:
        if target.rows.get(key) != source.rows.get(key):
            target.revert(key, source.rows.get(key))
        yield
