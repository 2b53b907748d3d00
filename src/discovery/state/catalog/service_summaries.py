"""Summaries of the services for the UI: their nodes and tags, and the numbers of their instances and checks.

A summary is built again on the first read after its service has changed, so a read need not visit the whole catalog. A change
only marks what is outdated. It must not visit the checks of an instance or the instances of a node, because it cannot pause.
"""

from collections import Counter
from collections.abc import Iterable

from discovery.base.identifiers import fold
from discovery.model.records import (
    CRITICAL,
    EXTERNAL_SOURCE,
    NO_PROXY,
    PASSING,
    WARNING,
    HealthCheck,
    Node,
    NodeService,
    ServiceSummary,
)
from discovery.state.containers.tables import Steps, release_dict

from .tables import CheckTable, Key, NodeTable, ServiceTable


class ServiceSummaries:
    """Summaries by service name, which is case-sensitive here."""

    def __init__(self, nodes: NodeTable, services: ServiceTable, checks: CheckTable) -> None:
        self._nodes = nodes
        self._services = services
        self._checks = checks
        self._changed_nodes: dict[str, None] = {}
        """Nodes whose name or node checks have changed. The summaries of their services are outdated, even if they exist."""
        self._tags: dict[str, list[str]] = {}
        """Sorted tags of the services whose tags have not changed since they were read."""
        self._built: dict[str, ServiceSummary] = {}
        """Current summaries of the services that have not changed since they were read."""
        nodes.observers.append(self._on_node_change)
        services.observers.append(self._on_service_change)
        checks.observers.append(self._on_check_change)

    # --- Changes ------------------------------------------------------------------------------------------------------

    def _on_node_change(self, name: str, old: Node | None, new: Node | None) -> None:
        if new is None:
            self._changed_nodes.pop(name, None)
        elif old is not None and old.node != new.node:
            self._changed_nodes[name] = None

    def _on_service_change(self, key: Key, old: NodeService | None, new: NodeService | None) -> None:
        old_name = old.service if old is not None else ""
        new_name = new.service if new is not None else ""
        self._built.pop(old_name, None)
        self._built.pop(new_name, None)
        if old is None or new is None or old_name != new_name or old.tags != new.tags:
            self._tags.pop(old_name, None)
            self._tags.pop(new_name, None)

    def _on_check_change(self, key: Key, old: HealthCheck | None, new: HealthCheck | None) -> None:
        if old is not None and new is not None and old.status == new.status and old.service_id == new.service_id:
            return
        for check in (old, new):
            if check is not None and not check.service_id:
                self._changed_nodes[key[0]] = None
            elif check is not None and (service := self._services.rows.get((key[0], fold(check.service_id)))) is not None:
                self._built.pop(service.service, None)

    def _drop_changed_nodes(self) -> Steps[None]:
        """Remove the summaries of the services on the changed nodes."""
        while self._changed_nodes:
            node, _ = self._changed_nodes.popitem()
            for key in self._services.by_node[node]:
                # The rows of a replaced catalog are released before its indexes.
                if (service := self._services.rows.get(key)) is not None:
                    self._built.pop(service.service, None)
            yield

    def release(self) -> Steps[None]:
        """Remove the summaries of a catalog that was replaced."""
        for entries in (self._changed_nodes, self._tags, self._built):
            yield from release_dict(entries)

    # --- Reads --------------------------------------------------------------------------------------------------------

    def build_outdated(self) -> Steps[None]:
        """Build the missing summaries, and yield after each.

        Run this before `read_all`, which would otherwise build them all without a pause.
        """
        yield from self._drop_changed_nodes()
        for name in list(self._services.tag_counts.keys() - self._built.keys()):
            if name in self._services.tag_counts:
                self._build(name)
                yield

    def build_tags(self) -> Steps[None]:
        """Build the missing lists of tags, and yield after each.

        Run this before `read_tags`, which would otherwise build them all without a pause.
        """
        for name in list(self._services.tag_counts.keys() - self._tags.keys()):
            if name in self._services.tag_counts:
                self._sort_tags(name)
                yield

    def read_tags(self) -> dict[str, list[str]]:
        """Return the tags of all services, sorted by name."""
        tags = self._tags
        return {name: tags[name] if name in tags else self._sort_tags(name) for name in sorted(self._services.tag_counts)}

    def _sort_tags(self, name: str) -> list[str]:
        tags = self._tags[name] = sorted(tag for tag in self._services.tag_counts[name] if tag is not None)
        return tags

    def read_all(self) -> list[ServiceSummary]:
        """Return the summaries of all services, sorted by name."""
        for _ in self._drop_changed_nodes():
            pass
        built = self._built
        return [built.get(name) or self._build(name) for name in sorted(self._services.tag_counts)]

    def _build(self, name: str) -> ServiceSummary:
        services = self._services.rows
        nodes = self._nodes.rows
        keys = [key for key in self._services.by_name[fold(name)] if services[key].service == name]
        instances = [services[key] for key in keys]
        checks = self._count_checks(keys)
        summary = self._built[name] = ServiceSummary(
            kind=instances[-1].kind,
            name=name,
            tags=self._sort_tags(name) or None,
            nodes=[nodes[key[0]].node for key in keys],
            instance_count=len(keys),
            proxy_for=_sorted_names(row.proxy.destination_service_name for row in instances if row.proxy is not NO_PROXY),
            checks_passing=checks.get(PASSING, 0),
            checks_warning=checks.get(WARNING, 0),
            checks_critical=checks.get(CRITICAL, 0),
            external_sources=_sorted_names(row.meta.get(EXTERNAL_SOURCE, "") for row in instances if row.meta),
        )
        return summary

    def _count_checks(self, instances: list[Key]) -> Counter[str]:
        """Return the number of checks by status. The checks of a node count once for each of its instances."""
        by_instance = self._checks.by_instance
        rows = self._checks.rows
        counts = Counter([rows[check].status for key in instances for check in by_instance[key]])
        for node, count in Counter([key[0] for key in instances]).items():
            for check in by_instance[node, ""]:
                counts[rows[check].status] += count
        return counts


def _sorted_names(names: Iterable[str]) -> list[str] | None:
    """Return the names sorted, without duplicates and without the empty name. Return None if no name remains."""
    return sorted(set(names) - {""}) or None
