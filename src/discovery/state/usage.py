"""Count of the nodes, services and service instances in the catalog."""

from collections import Counter

from discovery.model.identifiers import fold
from discovery.model.query import QueryResult
from discovery.model.records import CONSUL_SERVICE, CheckServiceNode, Node
from discovery.model.service_rules import CONNECT_PROXY, GATEWAYS
from discovery.model.usage import ServiceUsage

from .catalog_reads import CatalogReads
from .chunks import Chunks


def read_usage(reads: CatalogReads) -> QueryResult[Chunks[ServiceUsage]]:
    """Count in steps. The result is the only item of the last chunk."""
    nodes, instances = reads.nodes(None), reads.service_dump(None, with_times=False)
    topics = tuple(dict.fromkeys((*nodes.topics, *instances.topics)))
    return QueryResult(max(nodes.index, instances.index), _count(nodes.value, instances.value), topics)


def _count(nodes: Chunks[Node], instances: Chunks[CheckServiceNode]) -> Chunks[ServiceUsage]:
    kinds: Counter[str] = Counter()
    names: set[str] = set()
    node_count = native = billable = 0
    for size in map(len, nodes):
        node_count += size
        yield []
    for chunk in instances:
        services = [instance.service for instance in chunk]
        kinds.update(service.kind for service in services)
        names.update(fold(service.service) for service in services)
        native += sum(service.connect.native for service in services)
        billable += sum(not service.kind and service.service != CONSUL_SERVICE for service in services)
        yield []
    usage = ServiceUsage(
        nodes=node_count,
        services=len(names),
        service_instances=kinds.total(),
        connect_service_instances={**{kind: kinds[kind] for kind in (CONNECT_PROXY, *GATEWAYS)}, "connect-native": native},
        billable_service_instances=billable,
    )
    yield [usage]
