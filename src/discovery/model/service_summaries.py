"""Summary of a service from its instances, for the UI."""

from collections import Counter

from .records import CRITICAL, EXTERNAL_SOURCE, MAINTENANCE, PASSING, WARNING, CheckServiceNode, ServiceSummary


class SummaryBuilder:
    """Builder of the summary of the service `name`. Instances are added one by one, because there may be very many."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._kind = self._peer_name = ""
        self._tags: set[str] = set()
        self._statuses: Counter[str] = Counter()
        self._destinations: set[str] = set()
        self._sources: set[str] = set()
        self.nodes: list[str] = []
        """Node of each instance."""

    def add(self, instance: CheckServiceNode) -> None:
        service = instance.service
        self._kind = service.kind
        self._peer_name = service.peer_name
        self._tags.update(service.tags)
        self._destinations.add(service.proxy.destination_service_name)
        self._sources.add((service.meta or {}).get(EXTERNAL_SOURCE, ""))
        self.nodes.append(instance.node.node)
        for check in instance.checks:
            self._statuses[check.status] += 1

    def build(self) -> ServiceSummary:
        return ServiceSummary(
            kind=self._kind,
            name=self._name,
            tags=sorted(self._tags) or None,
            nodes=self.nodes,
            instance_count=len(self.nodes),
            proxy_for=sorted(self._destinations - {""}) or None,
            checks_passing=self._statuses[PASSING],
            checks_warning=self._statuses[WARNING],
            checks_critical=self._statuses[CRITICAL] + (self._statuses[MAINTENANCE] if self._peer_name else 0),
            external_sources=sorted(self._sources - {""}) or None,
            peer_name=self._peer_name,
        )
