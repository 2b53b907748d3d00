"""Health of each service and each node in one row. A row is built when it is first read after a change."""

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Iterable
from typing import Any, Final, NamedTuple

from msgspec.structs import replace

from discovery.acl.authorizer import Authorizer
from discovery.acl.permissions import NODE, SERVICE, Access
from discovery.features.ui.schema import HealthRow, HealthRows, Problem
from discovery.model.identifiers import fold
from discovery.model.query import Topic
from discovery.model.records import CRITICAL, MAINTENANCE, PASSING, SERF_CHECK_ID, WARNING
from discovery.state import change_feed
from discovery.state.catalog import Catalog, node_checks_topic, node_topic, service_topic
from discovery.state.catalog_tables import Key
from discovery.state.change_feed import ChangeRecord
from discovery.state.store import StateStore
from discovery.state.tables import Steps

from .checks import find_state, shorten_output

_PRECEDENCE: Final = {PASSING: 0, WARNING: 1, CRITICAL: 2, MAINTENANCE: 3}
"""The check with the highest number decides the state of its instance."""
_URGENCY: Final = {PASSING: 0, MAINTENANCE: 1, WARNING: 2, CRITICAL: 3}
"""The instance with the highest number is the problem of its row."""
_SERF_CHECK: Final = fold(SERF_CHECK_ID)
_CACHED_ROWS_PER_STEP: Final = 256
_MAX_LABELS: Final = 1000
"""Approximate limit for the tags and for the metadata of a row. Each instance may have different ones."""


class _Health(NamedTuple):
    """Result of some checks: the one that decides, and the time of the latest change of any of them."""

    problem: Problem | None = None
    changed_at: str = ""

    @property
    def state(self) -> str:
        return self.problem.status if self.problem is not None else PASSING


_NO_CHECKS: Final = _Health()


def _build_problem(catalog: Catalog, key: Key) -> Problem:
    check = catalog.checks.rows[key]
    return Problem(
        node=check.node,
        service_id=check.service_id,
        check_id=check.check_id,
        name=check.name,
        status=find_state(check),
        output=shorten_output(check),
        since=catalog.status_times.rows.get(key, ""),
    )


def _add_checks(catalog: Catalog, instance: Key, health: _Health) -> _Health:
    """Return `health` together with the checks of an instance. The key of the node itself has an empty ID."""
    (problem, changed_at), state = health, health.state
    for key in catalog.checks.by_instance[instance]:
        changed_at = max(changed_at, catalog.status_times.rows.get(key, ""))
        other = find_state(catalog.checks.rows[key])
        # The other checks of a failed node are out of date.
        if _PRECEDENCE[other] > _PRECEDENCE[state] or (other == state == CRITICAL and key[1] == _SERF_CHECK):
            problem, state = _build_problem(catalog, key), other
    return _Health(problem, changed_at)


class _Totals:
    """Sum of the instances of a row."""

    def __init__(self) -> None:
        self._counts: dict[str, Any] = {}
        self._problem: Problem | None = None
        self._changed_at = ""

    def add(self, health: _Health) -> None:
        state, problem = health.state, health.problem
        self._count(state)
        self._changed_at = max(self._changed_at, health.changed_at)
        if problem is None:
            return
        if state == CRITICAL and problem.check_id == SERF_CHECK_ID:
            self._count("on_failed_nodes")
        if self._problem is None or _URGENCY[state] > _URGENCY[self._problem.status]:
            self._problem = problem

    def _count(self, field: str) -> None:
        self._counts[field] = self._counts.get(field, 0) + 1

    def build_row(self, **fields: Any) -> HealthRow:
        return HealthRow(problem=self._problem, changed_at=self._changed_at, **self._counts, **fields)


def _format_meta(meta: dict[str, str] | None) -> list[str]:
    return [f"{key}={value}" for key, value in meta.items()] if meta else []


class RowCache(ABC):
    """Rows as tokens with the permissions of `authorizer` see them. None: they see everything. Hold `lock` during a read."""

    _resource: str

    def __init__(self, store: StateStore, authorizer: Authorizer | None) -> None:
        self.lock = asyncio.Lock()
        self._store = store
        self._authorizer = authorizer
        self._rows: dict[str, HealthRow] = {}
        self._index = 0
        """Index up to which changed rows have been dropped."""
        self._node_health: dict[str, _Health] = {}
        """Results of the nodes' own checks during the current read."""

    @abstractmethod
    def _list_names(self) -> Iterable[str]:
        """Return the names of all rows."""

    @abstractmethod
    def _list_affected(self, record: ChangeRecord) -> Iterable[str]:
        """Return the names of the rows that a change affects. The store may change during the iteration."""

    @abstractmethod
    def _list_topics(self, name: str) -> tuple[Topic, ...]:
        """Return the topics of a row. They decide about it if the feed no longer has all changes."""

    @abstractmethod
    def _build(self, name: str) -> Steps[HealthRow | None]:
        """Return a row, or None if it does not exist."""

    def read(self, since: int) -> Steps[HealthRows]:
        """Return the rows that have changed after the index `since`, or all rows if these changes are not known."""
        yield from self._drop_outdated()
        changed = yield from self._find_changed(since)
        rows, removed = [], []
        names = sorted(self._list_names() if changed is None else changed)
        yield
        for name in names:
            if row := self._rows.get(name):
                rows.append(row)
                if len(rows) % _CACHED_ROWS_PER_STEP:
                    continue
            elif self._may_read(self._resource, name):
                if row := (yield from self._build(name)):
                    self._rows[name] = row
                    rows.append(row)
                elif changed is not None:
                    removed.append(name)
            yield
        failed_nodes = yield from self._list_failed_nodes()
        return HealthRows(index=self._index, complete=changed is None, rows=rows, removed=removed, failed_nodes=failed_nodes)

    def _drop_outdated(self) -> Steps[None]:
        index = self._store.index
        changed = yield from self._find_changed(self._index)
        for name in list(self._rows) if changed is None else changed:
            if changed is not None or not self._store.is_unchanged(self._list_topics(name), self._index):
                self._rows.pop(name, None)
            yield
        self._node_health.clear()
        self._index = index

    def _find_changed(self, since: int) -> Steps[set[str] | None]:
        feed = self._store.feed
        if not 0 < since <= self._store.index or not feed.is_complete_after(since):
            return None
        names: set[str] = set()
        for record in feed.iterate_after(since):
            yield
            for name in self._list_affected(record) if record.item[0] != change_feed.KEY else ():
                names.add(name)
                yield
        return names

    def _list_failed_nodes(self) -> Steps[list[Problem]]:
        catalog, problems = self._store.catalog, []
        for key in sorted([key for key in catalog.checks.not_passing_by_status[CRITICAL] if key[1] == _SERF_CHECK]):
            yield
            check = catalog.checks.rows.get(key)
            if check is not None and check.status == CRITICAL and not check.service_id and self._may_read(NODE, check.node):
                problems.append(_build_problem(catalog, key))
        return problems

    def _find_node_health(self, node: str) -> _Health:
        health = self._node_health.get(node)
        if health is None:
            health = self._node_health[node] = _add_checks(self._store.catalog, (node, ""), _NO_CHECKS)
        return health

    def _may_read(self, resource: str, name: str) -> bool:
        return self._authorizer is None or self._authorizer.allows(resource, Access.READ, name)


class ServiceRowCache(RowCache):
    _resource = SERVICE

    def _list_names(self) -> Iterable[str]:
        return self._store.catalog.services.tag_counts

    def _list_topics(self, name: str) -> tuple[Topic, ...]:
        return (service_topic(fold(name)),)

    def _list_affected(self, record: ChangeRecord) -> Iterable[str]:
        kind, node = record.item[:2]
        if kind == change_feed.SERVICE:
            return record.services
        services = self._store.catalog.services
        affects_all = kind == change_feed.NODE or "" in record.service_ids
        keys = list(services.by_node[node]) if affects_all else [(node, fold(each)) for each in record.service_ids]
        return (service.service for service in map(services.rows.get, keys) if service is not None)

    def _build(self, name: str) -> Steps[HealthRow | None]:
        catalog, totals, kind = self._store.catalog, _Totals(), None
        tags: set[str] = set()
        meta: set[str] = set()
        for key in tuple(catalog.services.by_name[fold(name)]):
            yield
            service = catalog.services.rows.get(key)
            if service is None or service.service != name or not self._may_read(NODE, catalog.nodes.rows[key[0]].node):
                continue
            kind = service.kind
            totals.add(_add_checks(catalog, key, self._find_node_health(key[0])))
            if len(tags) < _MAX_LABELS:
                tags.update(service.tags)
            if len(meta) < _MAX_LABELS:
                meta.update(_format_meta(service.meta))
        if kind is None:
            return None
        return totals.build_row(name=name, kind=kind, tags=sorted(tags) or None, meta=sorted(meta) or None)


class NodeRowCache(RowCache):
    _resource = NODE

    def _list_names(self) -> Iterable[str]:
        return [node.node for node in self._store.catalog.nodes.rows.values()]

    def _list_topics(self, name: str) -> tuple[Topic, ...]:
        return node_topic(fold(name)), node_checks_topic(fold(name))

    def _list_affected(self, record: ChangeRecord) -> Iterable[str]:
        node = self._store.catalog.nodes.rows.get(record.item[1])
        return filter(None, (record.former_node, node.node if node is not None else ""))

    def _build(self, name: str) -> Steps[HealthRow | None]:
        catalog, totals = self._store.catalog, _Totals()
        node = catalog.find_node(name)
        if node is None or node.node != name:
            return None
        own = self._find_node_health(fold(name))
        for key in tuple(catalog.services.by_node[fold(name)]):
            yield
            service = catalog.services.rows.get(key)
            if service is not None and self._may_read(SERVICE, service.service):
                totals.add(_add_checks(catalog, key, own))
        row = totals.build_row(name=name, address=node.address, status=own.state, meta=sorted(_format_meta(node.meta)) or None)
        return replace(row, problem=own.problem or row.problem, changed_at=row.changed_at or own.changed_at)
