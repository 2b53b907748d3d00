"""One immutable record for each node with all its instances and checks. Long catalog lists are read from these records.

A list of all instances has 100,000 rows or more, so the store reads it in chunks with pauses. That needs a copy of the catalog
that is taken at once, and that does not change during the pauses. To copy all rows would take too long. But 10,000 records, one
for each node, are copied quickly, and `OrderedMap` avoids even most of that work. A record is built when it is first needed, and
again after one of its rows has changed.
"""

from collections.abc import Iterable
from typing import Final

import msgspec

from discovery.base.identifiers import fold
from discovery.model.records import CheckServiceNode, HealthCheck, Node, NodeService
from discovery.state.containers.ordered_map import OrderedMap, View
from discovery.state.containers.tables import Steps, Table

from .claims import ClaimTable
from .tables import CheckTable, Key, NodeTable, ServiceTable, with_status_time


class NodeRows(msgspec.Struct, frozen=True, gc=False):
    """Node with its service instances, sorted by id, and its checks, sorted by check id.

    `status_times` has the time at which each check got its status, or an empty text.
    """

    node: Node
    services: tuple[NodeService, ...]
    checks: tuple[HealthCheck, ...]
    status_times: tuple[str, ...]
    """The three sequences are tuples, because the garbage collector would visit lists again and again."""
    marks: dict[str, str] | None = None
    """Value of `CheckServiceNode.exclusive` for the instances that have one, by their id in lower case."""


_OUTDATED: Final = NodeRows(Node(), (), (), ())
"""Placeholder for an outdated record, which would keep removed rows in memory until the next list is read."""


class NodeRowsCache:
    """Cache with one `NodeRows` for each node, by the node's name in lower case."""

    def __init__(
        self, nodes: NodeTable, services: ServiceTable, checks: CheckTable, status_times: Table[Key, str], claims: ClaimTable
    ) -> None:
        self._claims = claims
        self._nodes = nodes
        self._services = services
        self._checks = checks
        self._status_times = status_times.rows
        self._records: OrderedMap[NodeRows] = OrderedMap()
        self._outdated: dict[str, None] = {}
        """Nodes whose record is missing or has to be built again."""
        nodes.observers.append(self._on_node_change)
        services.observers.append(self._on_row_change)
        checks.observers.append(self._on_row_change)
        status_times.observers.append(self._on_row_change)
        claims.observers.append(self._on_row_change)

    def _on_node_change(self, name: str, _old: Node | None, new: Node | None) -> None:
        self._mark(name)
        if new is None:
            self._build(name)

    def _on_row_change(self, key: Key, _old: object, _new: object) -> None:
        self._mark(key[0])

    def _mark(self, name: str) -> None:
        if name not in self._outdated:
            self._outdated[name] = None
            if name in self._records.rows:
                self._records.put(name, _OUTDATED)

    def build_outdated(self) -> Steps[None]:
        """Rebuild the outdated records, and yield after each, so that the caller can pause.

        Run this before `view`, which would otherwise rebuild them all without a pause.
        """
        for name in list(self._outdated):
            if name in self._outdated:
                self._build(name)
                yield

    def release(self) -> Steps[None]:
        """Remove the records of a catalog that was replaced. Views that were taken before remain valid."""
        self._outdated.clear()
        while self._records.remove_some_under(""):
            yield

    def view(self) -> View[NodeRows]:
        """Return the current records of all nodes."""
        for name in list(self._outdated):
            self._build(name)
        return self._records.view()

    def _build(self, name: str) -> None:
        del self._outdated[name]
        node = self._nodes.rows.get(name)
        if node is not None:
            services = self._services.rows
            checks = self._checks.rows
            times = self._status_times
            check_keys = self._checks.by_node[name]
            claimed = [key for key in self._services.by_node[name] if key in self._claims.rows] if self._claims.rows else ()
            record = NodeRows(
                node,
                tuple([services[key] for key in self._services.by_node[name]]),
                tuple([checks[key] for key in check_keys]),
                tuple([times.get(key, "") for key in check_keys]),
                {key[1]: self._claims.get_mark(key) for key in claimed} or None,
            )
            self._records.put(name, record)
        elif name in self._records.rows:
            self._records.remove(name)


def list_instances(rows: NodeRows, *, with_times: bool = False) -> list[CheckServiceNode]:
    """Return the instances of a node, each with its checks. The node's checks come before the instance's own checks.

    `with_times` sets the field `status_changed_at` of the checks.
    """
    checks: Iterable[HealthCheck] = map(with_status_time, rows.checks, rows.status_times) if with_times else rows.checks
    node_checks: list[HealthCheck] = []
    by_service: dict[str, list[HealthCheck]] = {}
    for check in checks:
        if check.service_id:
            by_service.setdefault(fold(check.service_id), []).append(check)
        else:
            node_checks.append(check)
    marks = rows.marks or {}
    return [
        CheckServiceNode(rows.node, service, node_checks + by_service.get(key := fold(service.id), []), marks.get(key, ""))
        for service in rows.services
    ]
