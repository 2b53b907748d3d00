"""Gauges of the health of services, which the leader computes for each scrape and for the token of that scrape.

Nothing is stored between scrapes, so no other output of the metrics can contain these gauges. Their number is limited. Services
that are down go first, and then older ones, so that a flood of new registrations cannot hide an outage.
"""

import heapq
from collections import Counter
from collections.abc import Callable, Sequence
from typing import Final, NamedTuple

from discovery.http.endpoints.agent_health import find_status, find_worst_status
from discovery.model.records import CRITICAL, MAINTENANCE, PASSING, WARNING
from discovery.replication.store_reader import StoreReader
from discovery.state.catalog.tables import Key
from discovery.state.catalog.writes import Catalog
from discovery.state.containers.tables import Steps
from discovery.telemetry.instruments import MAX_LABEL_LENGTH
from discovery.telemetry.prometheus import Series

MAX_SERVICES: Final = 2000
_STATUSES: Final = (PASSING, WARNING, CRITICAL, MAINTENANCE)


class _Service(NamedTuple):
    """Health of a service. These tuples are ordered by priority: if there are too many services, the greatest are reported."""

    is_down: bool
    age: int
    """Raft index at which the service's oldest instance was registered, negated so that older services compare as greater."""
    name: str
    instances: Counter[str]
    """Number of instances by status."""
    is_exclusive: bool


async def list_health_series(reader: StoreReader, datacenter: str, sees_instance: Callable[[str, str], bool]) -> list[Series]:
    """Return the health gauges, counting only the instances that `sees_instance(node, service)` accepts.

    The names of the gauges omit the metrics prefix.
    """
    services, omitted = await reader.read_in_steps(lambda store: _select_services(store.catalog, sees_instance))
    labels = ("datacenter", "service")
    down = (((datacenter, each.name), float(each.is_down)) for each in services)
    instances = (((datacenter, each.name, status), each.instances[status]) for each in services for status in _STATUSES)
    claimants = (
        ((datacenter, each.name), each.instances[PASSING] + each.instances[WARNING]) for each in services if each.is_exclusive
    )
    return [
        Series("health.service.claimants", "gauge", "Healthy instances of a service with an exclusive name", labels, claimants),
        Series("health.service.down", "gauge", "1 if an instance is critical, and none is passing or warning", labels, down),
        Series("health.service.instances", "gauge", "Instances by their worst check", (*labels, "status"), instances),
        Series("health.services_omitted", "gauge", "Services without gauges", ("datacenter",), [((datacenter,), omitted)]),
    ]


def _select_services(catalog: Catalog, sees_instance: Callable[[str, str], bool]) -> Steps[tuple[Sequence[_Service], int]]:
    """Return the services to report, and the number of visible services that are left out.

    A service is left out if its name is longer than `MAX_LABEL_LENGTH`, or if `MAX_SERVICES` others have a higher priority.
    """
    selected: list[_Service] = []
    node_statuses: dict[str, str] = {}
    visible_count = 0
    for folded_name in list(catalog.services.by_name):
        service = yield from _count_instances(catalog, folded_name, sees_instance, node_statuses)
        if service is None:
            continue
        visible_count += 1
        if len(service.name) <= MAX_LABEL_LENGTH:
            heapq.heappush(selected, service)
        if len(selected) > MAX_SERVICES:
            heapq.heappop(selected)
    return selected, visible_count - len(selected)


def _count_instances(
    catalog: Catalog, folded_name: str, sees_instance: Callable[[str, str], bool], node_statuses: dict[str, str]
) -> Steps[_Service | None]:
    """Count the visible instances of a service by status, or return None if there are none.

    Like a lookup, this ignores the letter case of the service's name.
    """
    instances: Counter[str] = Counter()
    oldest: tuple[int, str] | None = None
    for key in tuple(catalog.services.by_name[folded_name]):
        yield
        node = catalog.nodes.rows.get(key[0])
        row = catalog.services.rows.get(key)
        if node is None or row is None or not sees_instance(node.node, row.service):
            continue
        if key[0] not in node_statuses:
            node_statuses[key[0]] = _find_status_of(catalog, (key[0], ""))
        instances[find_worst_status((node_statuses[key[0]], _find_status_of(catalog, key)))] += 1
        if oldest is None or row.create_index < oldest[0]:
            oldest = row.create_index, row.service
    if oldest is None:
        return None
    is_down = instances[CRITICAL] > 0 and instances[PASSING] + instances[WARNING] == 0
    return _Service(is_down, -oldest[0], oldest[1], instances, bool(catalog.services.by_exclusive_name[folded_name]))


def _find_status_of(catalog: Catalog, key: Key) -> str:
    """Return the worst status among the checks of the instance or node `key`. An instance's checks exclude those of its node."""
    checks = map(catalog.checks.rows.get, catalog.checks.by_instance[key])
    return find_worst_status(find_status(check) for check in checks if check is not None)
