"""Health of each service and each node in one row. A row is built when it is first read after a change.

A sidecar does not count as an instance. Its checks count for the instance that it serves. `static/core/instances.js` applies the
same rules to the pages that list instances.
"""

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Iterable
from typing import Any, Final, NamedTuple

from msgspec.structs import replace

from discovery.acl.authorizer import Authorizer
from discovery.acl.permissions import NODE, SERVICE, Access
from discovery.base.identifiers import fold
from discovery.features.status.schema import CLAIM_CHECK_ID, DEGRADED, DOWN, HealthRow, HealthRows, Problem
from discovery.model.mesh.service_kinds import CONNECT_PROXY
from discovery.model.overrides import get_override_text
from discovery.model.query_results import Topic
from discovery.model.records import CRITICAL, MAINTENANCE, PASSING, SERF_CHECK_ID, WARNING, NodeService
from discovery.model.selection.exclusive import STANDBY
from discovery.state import change_feed
from discovery.state.catalog.services import destination_id
from discovery.state.catalog.tables import Key
from discovery.state.catalog.writes import Catalog, connect_topic, node_checks_topic, node_topic, service_topic
from discovery.state.change_feed import ChangeRecord
from discovery.state.containers.tables import Steps
from discovery.state.store import StateStore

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
    (problem, changed_at) = health
    state = health.state
    for key in catalog.checks.by_instance[instance]:
        changed_at = max(changed_at, catalog.status_times.rows.get(key, ""))
        other = find_state(catalog.checks.rows[key])
        # The other checks of a failed node are out of date.
        if _PRECEDENCE[other] > _PRECEDENCE[state] or (other == state == CRITICAL and key[1] == _SERF_CHECK):
            problem = _build_problem(catalog, key)
            state = other
    return _Health(problem, changed_at)


def _add_sidecars(catalog: Catalog, sidecars: Iterable[Key], health: _Health) -> _Health:
    """Return `health` of an instance together with its sidecars. A sidecar decides only if it is in a worse state."""
    for key in sorted(sidecars):
        sidecar = _add_checks(catalog, key, _NO_CHECKS)
        problem = health.problem
        # The alias check of a sidecar is critical while its instance is in maintenance.
        if sidecar.problem and health.state != MAINTENANCE and _URGENCY[sidecar.state] > _URGENCY[health.state]:
            problem = replace(sidecar.problem, of_sidecar=True)
        health = _Health(problem, max(health.changed_at, sidecar.changed_at))
    return health


def _rank(problem: Problem) -> tuple[int, bool]:
    """Return the priority as the problem of a row. Failed nodes are listed separately, so they must not hide another cause."""
    return _URGENCY[CRITICAL if problem.check_id == CLAIM_CHECK_ID else problem.status], bool(problem.service_id)


class _Totals:
    """Sum of the instances of a row."""

    def __init__(self) -> None:
        self._counts: dict[str, Any] = {}
        self._problem: Problem | None = None
        self._changed_at = ""
        self._on_failed_nodes: dict[str, int] = {}
        self._first_critical = ""
        self._last_problem = ""
        self._maintenance_reasons: set[str] = set()

    def add_standby(self, catalog: Catalog, key: Key, health: _Health) -> None:
        """Add an instance whose exclusive name another one holds. It should be critical, and is a problem if it is healthy."""
        if catalog.claims.rows[key].rank:
            problem = Problem(
                node=catalog.nodes.rows[key[0]].node,
                service_id=catalog.services.rows[key].id,
                service_name=catalog.services.rows[key].service,
                check_id=CLAIM_CHECK_ID,
                status=WARNING,
                output="Second claimant: healthy, but another instance holds the exclusive name",
                since=health.changed_at,
            )
            self.add(health._replace(problem=problem))
        elif health.state == CRITICAL and health.problem is not None and health.problem.service_id:
            self.add(health._replace(problem=None), STANDBY)
        else:
            self.add(health)

    def add(self, health: _Health, state: str = "") -> None:
        state = state or health.state
        problem = health.problem
        self._counts[state] = self._counts.get(state, 0) + 1
        self._changed_at = max(self._changed_at, health.changed_at)
        if problem is None:
            return
        self._last_problem = max(self._last_problem, problem.since)
        if state == MAINTENANCE:
            self._maintenance_reasons.add(problem.output)
        if state == CRITICAL:
            self._first_critical = min(filter(None, (self._first_critical, problem.since)), default="")
            if not problem.service_id:
                self._on_failed_nodes[problem.node] = self._on_failed_nodes.get(problem.node, 0) + 1
        if self._problem is None or _rank(problem) > _rank(self._problem):
            self._problem = problem

    def rate_service(self) -> dict[str, Any]:
        """Return the fields for the impact on callers. The first page and `discovery status` both show these."""
        if PASSING not in self._counts and WARNING not in self._counts:
            impact = DOWN
            since = self._last_problem
        elif CRITICAL in self._counts:
            impact = DEGRADED
            since = self._first_critical
        elif self._problem is not None and self._problem.check_id == CLAIM_CHECK_ID:
            impact = DEGRADED
            since = self._problem.since
        else:
            return {}
        return {"impact": impact, "impact_since": since, "on_failed_nodes": self._on_failed_nodes or None}

    def build_row(self, **fields: Any) -> HealthRow:
        problem = self._problem
        if problem is not None and problem.status == MAINTENANCE and len(self._maintenance_reasons) > 1:
            problem = replace(problem, output=f"{len(self._maintenance_reasons)} different reasons")
        return HealthRow(problem=problem, changed_at=self._changed_at, **self._counts, **fields)


def _is_standby(catalog: Catalog, key: Key, holder: Key | None) -> bool:
    """Return whether another instance holds the name. Without a holder, the failed checks are the reason for an outage."""
    return catalog.claims.get_mark(key) == STANDBY and bool(holder or catalog.claims.rows[key].rank)


def _format_meta(meta: dict[str, str] | None) -> list[str]:
    return [f"{key}={value}" for key, value in meta.items()] if meta else []


class RowCache(ABC):
    """Rows as tokens with the permissions of `authorizer` see them. None: they see everything. Hold `lock` during a read."""

    _resource: str

    def __init__(self, authorizer: Authorizer | None) -> None:
        self.lock = asyncio.Lock()
        self._authorizer = authorizer
        self._rows: dict[str, HealthRow | None] = {}
        """None: the name has no row, for example because all its instances are sidecars."""
        self._index = 0
        """Index up to which changed rows have been dropped."""
        self._node_health: dict[str, _Health] = {}
        """Results of the nodes' own checks during the current read."""

    @abstractmethod
    def _list_names(self, store: StateStore) -> Iterable[str]:
        """Return the names of all rows."""

    @abstractmethod
    def _list_affected(self, store: StateStore, record: ChangeRecord) -> Iterable[str]:
        """Return the names of the rows that a change affects. The store may change during the iteration."""

    @abstractmethod
    def _list_topics(self, store: StateStore, name: str) -> tuple[Topic, ...]:
        """Return the topics of a row. They decide about it if the feed no longer has all changes."""

    def _list_dependents(self, store: StateStore, name: str) -> Iterable[str]:
        """Return the names of the rows that depend on which instances the service `name` has."""
        return ()

    def _drop(self, name: str) -> None:
        self._rows.pop(name, None)

    @abstractmethod
    def _build(self, store: StateStore, name: str) -> Steps[HealthRow | None]:
        """Return a row, or None if it does not exist."""

    def read(self, store: StateStore, since: int) -> Steps[HealthRows]:
        """Return the rows that have changed after the index `since`, or all rows if these changes are not known."""
        yield from self.drop_outdated(store)
        changed = yield from self._find_changed(store, since)
        rows = []
        removed = []
        names = sorted(self._list_names(store) if changed is None else changed)
        yield
        for position, name in enumerate(names):
            is_cached = name in self._rows
            if is_cached or self._may_read(self._resource, name):
                row = self._rows[name] if is_cached else (yield from self._build(store, name))
                # The names of removed rows must not fill the cache.
                if row or changed is None:
                    self._rows[name] = row
                if row:
                    rows.append(row)
                elif changed is not None:
                    removed.append(name)
            if not is_cached or not position % _CACHED_ROWS_PER_STEP:
                yield
        failed_nodes = yield from self._list_failed_nodes(store)
        reply = HealthRows(index=self._index, complete=changed is None, rows=rows, removed=removed, failed_nodes=failed_nodes)
        return replace(reply, is_partial=self._authorizer is not None)

    def drop_outdated(self, store: StateStore) -> Steps[None]:
        """Drop the rows that have changed since the last call."""
        index = store.index
        changed = yield from self._find_changed(store, self._index)
        for name in list(self._rows) if changed is None else changed:
            if changed is not None or not store.is_unchanged(self._list_topics(store, name), self._index):
                self._drop(name)
            yield
        self._node_health.clear()
        self._index = index

    def _find_changed(self, store: StateStore, since: int) -> Steps[set[str] | None]:
        feed = store.feed
        if not 0 < since <= store.index or not feed.is_complete_after(since):
            return None
        names: set[str] = set()
        registered: set[str] = set()
        for record in feed.iterate_after(since):
            yield
            if record.item[0] == change_feed.SERVICE:
                registered.update(record.services)
            for name in self._list_affected(store, record) if record.item[0] != change_feed.KEY else ():
                names.add(name)
                yield
        for name in registered:
            yield
            for dependent in self._list_dependents(store, name):
                names.add(dependent)
                yield
        return names

    def _list_failed_nodes(self, store: StateStore) -> Steps[list[Problem]]:
        catalog = store.catalog
        checks = store.catalog.checks
        problems: dict[str, Problem] = {}
        for key in sorted([key for key in checks.not_passing_by_status[CRITICAL] if not checks.rows[key].service_id]):
            yield
            check = checks.rows.get(key)
            if check is None or check.service_id or find_state(check) != CRITICAL or not self._may_read(NODE, check.node):
                continue
            if key[0] not in problems or key[1] == _SERF_CHECK:
                problems[key[0]] = _build_problem(catalog, key)
        return list(problems.values())

    def _find_node_health(self, store: StateStore, node: str) -> _Health:
        health = self._node_health.get(node)
        if health is None:
            health = self._node_health[node] = _add_checks(store.catalog, (node, ""), _NO_CHECKS)
        return health

    def _find_destination(self, store: StateStore, key: Key, proxy: NodeService) -> Key | None:
        """Return the instance whose sidecar `proxy` is. None: there is no such instance, or the token may not read both."""
        if (service_id := destination_id(proxy)) is None:
            return None
        service = store.catalog.services.rows.get((key[0], service_id))
        if service is None or service.kind or fold(service.service) != fold(proxy.proxy.destination_service_name):
            return None
        is_readable = self._may_read(SERVICE, service.service) and self._may_read(SERVICE, proxy.service)
        return (key[0], service_id) if is_readable else None

    def _find_sidecars(self, store: StateStore, candidates: Iterable[Key]) -> Steps[dict[Key, list[Key]]]:
        """Return the sidecars among `candidates`, by the instance that they serve."""
        sidecars: dict[Key, list[Key]] = {}
        for key in tuple(candidates):
            service = store.catalog.services.rows.get(key)
            if service is not None and (destination := self._find_destination(store, key, service)):
                sidecars.setdefault(destination, []).append(key)
            yield
        return sidecars

    def _find_holder(self, catalog: Catalog, name: str) -> Key | None:
        """Return the instance that holds an exclusive name, unless the token may not read it."""
        claims = catalog.claims.rows
        key = next((key for key in catalog.claims.by_service[fold(name)] if claims[key].is_holder and claims[key].rank), None)
        return key if key and self._may_read(NODE, catalog.nodes.rows[key[0]].node) else None

    def _may_read(self, resource: str, name: str) -> bool:
        return self._authorizer is None or self._authorizer.allows(resource, Access.READ, name)


class ServiceRowCache(RowCache):
    _resource = SERVICE

    def __init__(self, authorizer: Authorizer | None) -> None:
        super().__init__(authorizer)
        self._mesh_topics: dict[str, tuple[Topic, ...]] = {}
        """Topics of the proxies or of the destinations that a row had when it was built."""

    def _drop(self, name: str) -> None:
        super()._drop(name)
        self._mesh_topics.pop(name, None)

    def _list_names(self, store: StateStore) -> Iterable[str]:
        return store.catalog.services.tag_counts

    def _list_topics(self, store: StateStore, name: str) -> tuple[Topic, ...]:
        proxies = (connect_topic(fold(name)),) if store.catalog.services.by_connect_name[fold(name)] else ()
        return service_topic(fold(name)), *proxies, *self._mesh_topics.get(name, ())

    def _list_dependents(self, store: StateStore, name: str) -> Iterable[str]:
        services = store.catalog.services
        return (proxy.service for proxy in map(services.rows.get, tuple(services.by_connect_name[fold(name)])) if proxy)

    def _list_affected(self, store: StateStore, record: ChangeRecord) -> Iterable[str]:
        kind, node = record.item[:2]
        services = store.catalog.services
        if kind == change_feed.SERVICE:
            yield from record.services
            keys = [(node, each) for each in record.destination_ids]
        elif kind == change_feed.NODE or "" in record.service_ids:
            keys = list(services.by_node[node])
        else:
            keys = [(node, fold(each)) for each in record.service_ids]
        for service in filter(None, map(services.rows.get, keys)):
            yield service.service
            if service.kind and (destination := services.rows.get((node, destination_id(service) or ""))):
                yield destination.service

    def _build(self, store: StateStore, name: str) -> Steps[HealthRow | None]:
        catalog = store.catalog
        totals = _Totals()
        kind = None
        holder = self._find_holder(catalog, name)
        holder_name = ""
        overrides = 0
        tags: set[str] = set()
        meta: set[str] = set()
        proxies = catalog.services.by_connect_name[fold(name)]
        topics: set[Topic] = {connect_topic(fold(name))} if proxies else set()
        sidecars = (yield from self._find_sidecars(store, proxies)) if proxies else {}
        for key in tuple(catalog.services.by_name[fold(name)]):
            yield
            service = catalog.services.rows.get(key)
            if service is None or service.service != name or not self._may_read(NODE, catalog.nodes.rows[key[0]].node):
                continue
            if service.kind == CONNECT_PROXY:
                topics.add(service_topic(fold(service.proxy.destination_service_name)))
                if self._find_destination(store, key, service):
                    continue
            kind = service.kind
            health = _add_checks(catalog, key, self._find_node_health(store, key[0]))
            health = _add_sidecars(catalog, sidecars[key], health) if key in sidecars else health
            if _is_standby(catalog, key, holder):
                totals.add_standby(catalog, key, health)
            else:
                totals.add(health)
            if key == holder:
                holder_name = f"{service.id} on {catalog.nodes.rows[key[0]].node}"
            overrides += bool(get_override_text(service))
            if len(tags) < _MAX_LABELS:
                tags.update(service.tags)
            if len(meta) < _MAX_LABELS:
                meta.update(_format_meta(service.meta))
        if topics:
            self._mesh_topics[name] = tuple(topics)
        if kind is None:
            return None
        labels = {"tags": sorted(tags) or None, "meta": sorted(meta) or None}
        return totals.build_row(name=name, kind=kind, holder=holder_name, overrides=overrides, **labels, **totals.rate_service())


class NodeRowCache(RowCache):
    _resource = NODE

    def _list_names(self, store: StateStore) -> Iterable[str]:
        return [node.node for node in store.catalog.nodes.rows.values()]

    def _list_topics(self, store: StateStore, name: str) -> tuple[Topic, ...]:
        claims = filter(None, map(store.catalog.claims.rows.get, store.catalog.services.by_node[fold(name)]))
        return node_topic(fold(name)), node_checks_topic(fold(name)), *(service_topic(claim.service) for claim in claims)

    def _list_dependents(self, store: StateStore, name: str) -> Iterable[str]:
        catalog = store.catalog
        return [catalog.nodes.rows[node].node for node, _ in catalog.claims.by_service[fold(name)]]

    def _list_affected(self, store: StateStore, record: ChangeRecord) -> Iterable[str]:
        node = store.catalog.nodes.rows.get(record.item[1])
        return filter(None, (record.former_node, node.node if node is not None else ""))

    def _build(self, store: StateStore, name: str) -> Steps[HealthRow | None]:
        catalog = store.catalog
        totals = _Totals()
        node = catalog.find_node(name)
        if node is None or node.node != name:
            return None
        own = self._find_node_health(store, fold(name))
        keys = tuple(catalog.services.by_node[fold(name)])
        sidecars = yield from self._find_sidecars(store, keys)
        for key in keys:
            yield
            service = catalog.services.rows.get(key)
            if service and self._may_read(SERVICE, service.service) and not self._find_destination(store, key, service):
                health = _add_sidecars(catalog, sidecars.get(key, ()), _add_checks(catalog, key, own))
                if health.problem is not None and health.problem.service_id:
                    health = health._replace(problem=replace(health.problem, service_name=service.service))
                if key in catalog.claims.rows and _is_standby(catalog, key, self._find_holder(catalog, service.service)):
                    totals.add_standby(catalog, key, health)
                else:
                    totals.add(health)
        row = totals.build_row(name=name, address=node.address, status=own.state, meta=sorted(_format_meta(node.meta)) or None)
        # A warning of the node must not hide a critical instance.
        is_worse = row.problem is not None and row.problem.service_id and _URGENCY[row.problem.status] > _URGENCY[own.state]
        return replace(row, problem=row.problem if is_worse else own.problem, changed_at=row.changed_at or own.changed_at)
