"""Reads of the catalog and of health checks. Each result has its state index and the topics to watch.

Lists that grow with the whole catalog are returned in chunks (`state/containers/chunks.py`). Such a read is always correct, but
it is fast only if the caller has first run `Catalog.node_rows.build_outdated`, or `Catalog.summaries.build_outdated` for
summaries.

The health of each service is cached until the service changes, because DNS and load balancers read it all the time.
"""

import re
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from itertools import islice
from operator import itemgetter
from typing import Final

from discovery.base.errors import InvalidRequest
from discovery.base.identifiers import fold
from discovery.model.mesh.config_entries import SERVICE_DEFAULTS, WILDCARD, ConfigEntry
from discovery.model.mesh.gateway_services import DESTINATION_KIND, SERVICE_KIND, has_wildcard, index_sidecars, is_outside_mesh
from discovery.model.mesh.service_kinds import CONNECT_PROXY, GATEWAYS, INGRESS_GATEWAY, TERMINATING_GATEWAY
from discovery.model.query_results import QueryResult, Topic
from discovery.model.records import (
    ANY,
    CONSUL_SERVICE,
    PASSING,
    CheckServiceNode,
    HealthCheck,
    Node,
    NodeService,
    ServiceNode,
    ServiceSummary,
    build_service_node,
)
from discovery.model.rpc.requests import NodeInfo, NodeServiceList, NodeServices, ServiceUsage
from discovery.model.selection.instances import find_threshold, has_meta, has_tags
from discovery.model.selection.narrowing import narrow_instances
from discovery.state.config_entries import ConfigEntries, entry_topic, kind_topic
from discovery.state.containers.chunks import Chunks, select_in_chunks, sort_in_chunks
from discovery.state.containers.tables import Topics
from discovery.validation.sizes import FREE_COPIES, FREE_NODE_BYTES, MAX_COPIED_BYTES, measure_bytes

from .node_rows import NodeRows, list_instances
from .tables import Key, with_status_time
from .virtual_ips import may_have_virtual_ips
from .writes import (
    CHECKS,
    MIN_ID_PREFIX,
    NODES,
    SERVICES,
    Catalog,
    connect_topic,
    node_checks_topic,
    node_id_prefix_topic,
    node_topic,
    service_checks_topic,
    service_topic,
    state_topic,
)

MetaFilters = Mapping[str, str] | None

_ID_LENGTH: Final = 36
_ID_PREFIX: Final = re.compile(rf"[0-9a-f-]{{{MIN_ID_PREFIX},}}")


class CatalogReads:
    """Reads for the catalog, health and internal UI endpoints."""

    def __init__(self, catalog: Catalog, topics: Topics, config_entries: ConfigEntries) -> None:
        self.catalog = catalog
        self._nodes = catalog.nodes
        self._services = catalog.services
        self._checks = catalog.checks
        self._show = catalog.virtual_ips.show
        self._topics = topics
        self._config_entries = config_entries

    # --- Nodes --------------------------------------------------------------------------------------------------------

    def nodes(
        self, meta_filters: MetaFilters = None, suffix: str = "", address: str = "", *, only_one: bool = False
    ) -> QueryResult[Chunks[Node]]:
        """Return the nodes whose metadata contains `meta_filters`. `DCSpecificRequest` describes the other arguments."""
        rows = self._nodes.rows
        if not (suffix or address):
            return self._topics.read(sort_in_chunks(rows, lambda node: has_meta(node.meta, meta_filters)), NODES)
        candidates = self._nodes.list_at(address) if address else self._nodes.by_suffix.find(suffix)
        keys = (key for key in candidates if key.endswith(suffix) and has_meta(rows[key].meta, meta_filters))
        return self._topics.read(select_in_chunks(rows, islice(keys, 1 if only_one else None)), NODES)

    def _scan[T](self, list_items: Callable[[NodeRows], list[T]], *topics: Topic) -> QueryResult[Chunks[T]]:
        """Call `list_items` for each node in the catalog, and return each node's items as one chunk of a long list."""
        return self._topics.read(map(list_items, self.catalog.node_rows.view().rows()), *topics)

    def _show_rows(self, rows: NodeRows) -> NodeRows:
        if not any(map(may_have_virtual_ips, rows.services)):
            return rows
        return NodeRows(rows.node, tuple(map(self._show, rows.services)), rows.checks, rows.status_times, rows.marks)

    def node_services(self, name_or_id: str) -> QueryResult[NodeServices | None]:
        node, topics = self._find_node(name_or_id)
        if node is None:
            return self._topics.read(None, *topics)
        services = {service.id: service for service in self._list_node_services(node)}
        return self._topics.read(NodeServices(node=node, services=services), *topics)

    def node_service_list(self, name_or_id: str) -> QueryResult[NodeServiceList]:
        node, topics = self._find_node(name_or_id)
        if node is None:
            return self._topics.read(NodeServiceList(), *topics)
        return self._topics.read(NodeServiceList(node=node, services=self._list_node_services(node) or None), *topics)

    def _find_node(self, name_or_id: str) -> tuple[Node | None, tuple[Topic, ...]]:
        """Find a node by name, by id, or by an unambiguous prefix of its id. Return it with the topics to watch."""
        name = fold(name_or_id)
        node = self._nodes.rows.get(name)
        if node is not None or not _ID_PREFIX.fullmatch(name):
            return node, (node_topic(name),)
        topics = (
            (node_topic(name),) if len(name) == _ID_LENGTH else (node_topic(name), node_id_prefix_topic(name[:MIN_ID_PREFIX]))
        )
        node = self._nodes.find_by_id_prefix(name)
        return node, topics if node is None else (*topics, node_topic(fold(node.node)))

    def _list_node_services(self, node: Node) -> list[NodeService]:
        return [self._show(self._services.rows[key]) for key in self._services.by_node[fold(node.node)]]

    def node_info(self, name: str) -> QueryResult[list[NodeInfo]]:
        node = self._nodes.rows.get(fold(name))
        found = []
        if node is not None:
            checks = tuple(self._list_checks(self._checks.by_node[fold(node.node)]))
            found.append(_build_node_info(NodeRows(node, tuple(self._list_node_services(node)), checks, ())))
        return self._topics.read(found, node_topic(fold(name)), node_checks_topic(fold(name)))

    def node_dump(self) -> QueryResult[Chunks[NodeInfo]]:
        return self._scan(lambda rows: [_build_node_info(self._show_rows(rows))], NODES, SERVICES, CHECKS)

    # --- Services -----------------------------------------------------------------------------------------------------

    def services(self) -> QueryResult[dict[str, list[str]]]:
        """Return all service names with their tags.

        The result's index rises whenever any instance changes, even if the names and tags stay the same. Some clients depend on
        this: they watch only this list, and read the instances again when its index rises.
        """
        return self._topics.read(self.catalog.summaries.read_tags(), SERVICES)

    def services_on_nodes(self, meta_filters: MetaFilters) -> QueryResult[Chunks[dict[str, list[str]]]]:
        """Return the names and tags of the services on nodes whose metadata contains `meta_filters`.

        The work is done in chunks. All chunks are empty except the last, whose only item is the result.
        """

        def list_items(rows: NodeRows) -> list[NodeService]:
            return list(rows.services) if has_meta(rows.node.meta, meta_filters) else []

        result = self._scan(list_items, SERVICES, NODES)
        return QueryResult(result.index, _collect_tags(result.value), result.topics)

    def service_summaries(self) -> QueryResult[Chunks[ServiceSummary]]:
        return self._topics.read(iter((self.catalog.summaries.read_all(),)), NODES, SERVICES, CHECKS)

    def _filter_by_node_meta(self, keys: Iterable[Key], meta_filters: MetaFilters) -> list[Key]:
        return [key for key in sorted(keys) if has_meta(self._nodes.rows[key[0]].meta, meta_filters)]

    def service_nodes(
        self,
        name: str,
        *,
        tags: Sequence[str] = (),
        address: str = "",
        connect: bool = False,
        ingress: bool = False,
        meta_filters: MetaFilters = None,
    ) -> QueryResult[list[ServiceNode]]:
        """Return the instances of a service.

        If `connect` is true, return the instances that accept mesh connections for the service, such as its proxies. `tags` is
        then ignored, because a proxy need not have the tags of its service.
        """
        keys, topics = self._select_instances(name, connect=connect, ingress=ingress)
        if address and not (name or connect or ingress):
            on_nodes = (key for node in self._nodes.list_at(address) for key in self._services.by_node[node])
            keys = {*self._services.by_address[address], *on_nodes}
        wanted = set(map(fold, () if connect else tags))
        rows = (
            build_service_node(self._nodes.rows[key[0]], self._show(service))
            for key in self._filter_by_node_meta(keys, meta_filters)
            if has_tags((service := self._services.rows[key]).tags, wanted)
        )
        found = [row for row in rows if not address or address == (row.service_address or row.address)]
        return self._topics.read(found, *topics)

    def check_service_nodes(
        self, name: str, *, tags: Sequence[str] = (), connect: bool = False, ingress: bool = False, meta: MetaFilters = None
    ) -> QueryResult[list[CheckServiceNode]]:
        """Return the instances that a lookup needs: those with `tags` and `meta`, or all if the service has a panic threshold.

        The caller removes those that its token may not read, decides on panic, and narrows the rest.
        """
        keys, topics = self._select_instances(name, connect=connect, ingress=ingress)
        found = self._build_health(self._limit_copies(keys)) if connect or ingress else self._cached_health(fold(name), keys)
        if (tags or meta) and not find_threshold(found):
            found = narrow_instances(found, tags, meta, connect=connect)
        return self._topics.read(found, *topics)

    def _cached_health(self, name: str, keys: Iterable[Key]) -> list[CheckServiceNode]:
        health = self.catalog.health_cache.get(name)
        if health is None:
            health = self._build_health(self._limit_copies(keys))
            # Empty results are not cached, or queries for unknown names would fill the cache.
            if health:
                self.catalog.health_cache[name] = health
        return health.copy()

    def _limit_copies(self, keys: Iterable[Key]) -> Iterable[Key]:
        """Return `keys`, or raise `InvalidRequest` if these instances of a service repeat too much data of their nodes."""
        copied = 0
        for node, count in Counter(map(itemgetter(0), keys)).items():
            if count > FREE_COPIES:
                size = measure_bytes((self._nodes.rows[node], self._list_checks(self._checks.by_instance[node, ""])))
                copied += (count - FREE_COPIES) * max(0, size - FREE_NODE_BYTES)
                if copied > MAX_COPIED_BYTES:
                    raise InvalidRequest(
                        f"the instances of this service repeat more than {MAX_COPIED_BYTES} bytes of their nodes and node checks;"
                        f' node "{node}" has {size} bytes and {count} instances. Remove instances or checks of that node.'
                    )
        return keys

    def _select_instances(self, name: str, *, connect: bool, ingress: bool) -> tuple[Iterable[Key], tuple[Topic, ...]]:
        """Return the keys of the instances that a service query selects, and the topics to watch."""
        folded = fold(name)
        if connect:
            gateways, topics = self._find_gateways(TERMINATING_GATEWAY, folded)
            return [*self._services.by_connect_name[folded], *gateways], (connect_topic(folded), *topics)
        if ingress:
            return self._find_gateways(INGRESS_GATEWAY, folded)
        if not name:
            return self._services.rows, (NODES, SERVICES)
        return self._services.by_name[folded], (service_topic(folded),)

    def _find_gateways(self, kind: str, name: str) -> tuple[list[Key], tuple[Topic, ...]]:
        """Return the instances of all gateways of `kind` that are linked to a service, and the topics to watch."""
        rows = self._services.rows
        by_name = self._services.by_name
        entries = self._config_entries.create_reader()
        gateways = {fold(each["Name"]) for each in entries.list_referring(kind, name)}
        wildcard_gateways = [fold(each["Name"]) for each in entries.list_referring(kind, WILDCARD)]
        topics: list[Topic] = []
        if wildcard_gateways:
            # `matches_wildcard` depends on this entry.
            entries.find(SERVICE_DEFAULTS, name)
            topics += (service_topic(name), connect_topic(name))
            gateways.update(wildcard_gateways if self.matches_wildcard(kind, name) else ())
        keys = [key for gateway in sorted(gateways) for key in by_name[gateway] if rows[key].kind == kind]
        return keys, (*entries.topics, *topics, *map(service_topic, sorted(gateways)))

    def gateway_entry(self, name: str) -> QueryResult[ConfigEntry | None]:
        """Return the config entry of an ingress or terminating gateway, with the topics to watch for changes to its services."""
        keys = [(kind, fold(name)) for kind in (INGRESS_GATEWAY, TERMINATING_GATEWAY)]
        entry = next(filter(None, map(self._config_entries.table.rows.get, keys)), None)
        topics = [entry_topic(*key) for key in keys]
        if entry and (entry["Kind"] == TERMINATING_GATEWAY or has_wildcard(dict(entry))):
            topics += (SERVICES, kind_topic(SERVICE_DEFAULTS), kind_topic("proxy-defaults"))
        return self._topics.read(entry, *topics)

    def matches_wildcard(self, gateway_kind: str, name: str) -> bool:
        """Return whether the wildcard `*` in an ingress or terminating gateway includes the service `name` (in lower case).

        For an ingress gateway, the service must be in the mesh. For a terminating gateway, the service must have an instance
        outside the mesh or a `Destination`, because the gateway could otherwise not forward its connections.
        """
        rows = self._services.rows
        keys = self._services.by_name[name]
        if name == CONSUL_SERVICE:
            return False
        if gateway_kind == INGRESS_GATEWAY:
            return bool(self._services.by_connect_name[name]) and any(not rows[key].kind for key in keys)
        sidecars = index_sidecars((key[0], rows[key]) for key in self._services.by_connect_name[name])
        return self.find_linked_kind(name) == DESTINATION_KIND or any(
            is_outside_mesh(key[0], rows[key], sidecars) for key in keys
        )

    def find_linked_kind(self, name: str) -> str:
        """Return the `ServiceKind` that a terminating gateway reports for the service `name` (in lower case).

        It is `service` if the catalog has instances, else `destination` if service-defaults has a `Destination`, else empty.
        """
        if self._services.by_name[name]:
            return SERVICE_KIND
        defaults = self._config_entries.table.rows.get((SERVICE_DEFAULTS, name))
        return DESTINATION_KIND if defaults and defaults.get("Destination") else ""

    def _build_health(self, keys: Iterable[Key]) -> list[CheckServiceNode]:
        """Return the instances with these keys, each with its checks. The node's checks come before the instance's own checks."""
        nodes = self._nodes.rows
        services = self._services.rows
        checks = self._checks.rows
        by_instance = self._checks.by_instance
        claims = self.catalog.claims
        return [
            CheckServiceNode(
                nodes[key[0]],
                self._show(services[key]),
                [checks[check] for check in (*by_instance[(key[0], "")], *by_instance[key])],
                claims.get_mark(key) if key in claims.rows else "",
            )
            for key in sorted(keys)
        ]

    def instance_keys(self, name: str, *, connect: bool) -> QueryResult[set[Key]]:
        """Return the keys of the instances that `check_service_nodes` returns, with the same index and topics."""
        keys, topics = self._select_instances(name, connect=connect, ingress=False)
        return self._topics.read(set(self._limit_copies(keys)), *topics)

    def instance_index(self, name: str) -> QueryResult[None]:
        """Return the index and topics of `instance_keys` without `connect`, in a time that does not depend on their number."""
        return self._topics.read(None, *self._select_instances(name, connect=False, ingress=False)[1])

    def build_instance(self, key: Key) -> CheckServiceNode:
        """Return an existing instance with its node and checks."""
        return self._build_health((key,))[0]

    def large_service(self, name: str, *, with_times: bool = False) -> QueryResult[Chunks[CheckServiceNode]]:
        """Return the instances of a service with their nodes and checks, in chunks.

        This is for services with thousands of instances.
        """
        folded = fold(name)
        self._limit_copies(self._services.by_name[folded])
        return self._scan(
            lambda rows: [
                row for row in list_instances(self._show_rows(rows), with_times=with_times) if fold(row.service.service) == folded
            ],
            service_topic(folded),
        )

    def large_service_nodes(self, name: str) -> QueryResult[Chunks[ServiceNode]]:
        """Return the instances of a service without their checks, in chunks. This is for services with thousands of instances."""
        folded = fold(name)
        view = self.catalog.node_rows.view()
        chunks = (
            [build_service_node(rows.node, self._show(service))] if fold(service.service) == folded else []
            for rows in view.rows()
            for service in rows.services
        )
        return self._topics.read(chunks, service_topic(folded))

    def service_dump(self, kind: str | None = None, *, with_times: bool = False) -> QueryResult[Chunks[CheckServiceNode]]:
        """Return all instances with their health. `kind` selects one kind of service; None selects all.

        `with_times` sets the field `status_changed_at` of the checks.
        """

        def list_items(rows: NodeRows) -> list[CheckServiceNode]:
            instances = list_instances(self._show_rows(rows), with_times=with_times)
            return instances if kind is None else [row for row in instances if row.service.kind == kind]

        return self._scan(list_items, NODES, SERVICES, CHECKS)

    def gateways(self, kind: str) -> QueryResult[list[CheckServiceNode]]:
        """Return all gateway instances of one kind with their health.

        The result's index does not rise when a check of another service changes. The index of `service_dump` does.
        """
        found = self._build_health(self._services.by_gateway_kind[kind])
        return self._topics.read(found, SERVICES, *map(service_topic, sorted({fold(row.service.service) for row in found})))

    # --- Checks -------------------------------------------------------------------------------------------------------

    def _list_checks(self, keys: Iterable[Key]) -> list[HealthCheck]:
        return [self._checks.rows[key] for key in keys]

    def add_status_times(self, checks: Iterable[HealthCheck]) -> list[HealthCheck]:
        """Return copies of the checks in which `status_changed_at` has the time of their last status change."""
        times = self.catalog.status_times.rows
        return [with_status_time(check, times.get((fold(check.node), fold(check.check_id)))) for check in checks]

    def node_checks(self, node: str) -> QueryResult[list[HealthCheck]]:
        return self._topics.read(self._list_checks(self._checks.by_node[fold(node)]), node_checks_topic(fold(node)))

    def service_checks(self, name: str, meta: MetaFilters = None) -> QueryResult[list[HealthCheck]]:
        """Return the checks whose `ServiceName` is `name`. Node checks usually have no service name."""
        keys = self._checks.by_service[fold(name)]
        found = self._list_checks(self._filter_by_node_meta(keys, meta) if meta else keys)
        return self._topics.read(found, service_checks_topic(fold(name)), *((NODES,) if meta else ()))

    def checks_in_state(
        self, state: str, meta: MetaFilters = None, *, with_times: bool = False
    ) -> QueryResult[Chunks[HealthCheck]]:
        state = fold(state)
        topics = (CHECKS if state == ANY else state_topic(state), *((NODES,) if meta else ()))
        if state not in (ANY, PASSING) and not with_times:
            keys = self._checks.not_passing_by_status[state]
            found = [key for key in keys if has_meta(self._nodes.rows[key[0]].meta, meta)] if meta else keys
            return self._topics.read(select_in_chunks(self._checks.rows, found), *topics)

        def list_items(rows: NodeRows) -> list[HealthCheck]:
            if not has_meta(rows.node.meta, meta):
                return []
            checks = map(with_status_time, rows.checks, rows.status_times) if with_times else rows.checks
            return [check for check in checks if state in (ANY, check.status) or state == fold(check.status)]

        return self._scan(list_items, *topics)


def _collect_tags(services: Chunks[NodeService]) -> Chunks[dict[str, list[str]]]:
    tags_by_name: dict[str, set[str]] = {}
    for chunk in services:
        for service in chunk:
            tags_by_name.setdefault(service.service, set()).update(service.tags)
        yield []
    yield [{name: sorted(tags_by_name[name]) for name in sorted(tags_by_name)}]


def _build_node_info(rows: NodeRows) -> NodeInfo:
    node = rows.node
    return NodeInfo(
        id=node.id,
        node=node.node,
        address=node.address,
        tagged_addresses=node.tagged_addresses,
        meta=node.meta,
        services=list(rows.services),
        checks=list(rows.checks),
        peer_name=node.peer_name,
    )


def read_usage(reads: CatalogReads) -> QueryResult[Chunks[ServiceUsage]]:
    """Count the nodes, services and instances of the catalog.

    All chunks are empty except the last, whose only item is the result.
    """
    nodes = reads.nodes(None)
    instances = reads.service_dump(None, with_times=False)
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
