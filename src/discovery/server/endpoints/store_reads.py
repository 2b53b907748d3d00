"""Read methods that need only the state store: for each one, the query and the type of the reply.

Methods that need more than the store have a module of their own in this package.
"""

from collections.abc import Callable
from typing import Any, Final

import msgspec

from discovery.features.mesh.ca.identity import trust_domain
from discovery.features.mesh.schema import (
    CONFIG_ENTRY_LIST,
    DISCOVERY_CHAIN_GET,
    INTENTION_LIST,
    DiscoveryChainRequest,
    DiscoveryChainResponse,
    IndexedIntentions,
)
from discovery.features.mesh.state import State as MeshState
from discovery.model import methods
from discovery.model import requests as r
from discovery.model.discovery_chain import Chain, ChainOverrides
from discovery.model.duration import Duration
from discovery.model.errors import InvalidRequest
from discovery.model.query import QueryResult
from discovery.model.records import CheckServiceNode
from discovery.model.usage import IndexedUsage
from discovery.state.catalog_reads import CatalogReads
from discovery.state.chunks import Chunks
from discovery.state.discovery_chain import NO_TRUST_DOMAIN, ChainFormat
from discovery.state.store import StateStore
from discovery.state.tables import Steps
from discovery.state.usage import read_usage


def _no_steps(_store: StateStore, _request: object) -> Steps[None]:
    """Return at once."""
    yield from ()


class LongRead(msgspec.Struct, frozen=True):
    """Read of a list that may be too long to be read at once.

    `prepare` does the work in steps that the store needs first. `query` then returns the list in chunks. `is_long`: whether this
    request needs it. `convert` returns the value of the reply for the complete list.
    """

    query: Callable[[StateStore, Any], QueryResult[Chunks[Any]]]
    prepare: Callable[[StateStore, Any], Steps[None]] = _no_steps
    is_long: Callable[[StateStore, Any], bool] = lambda store, request: True
    convert: Callable[[list[Any]], Any] = lambda items: items


def _no_short_read(_store: StateStore, _request: object) -> QueryResult[Any]:
    raise AssertionError("this method is always a long read")


class StoreRead(msgspec.Struct, frozen=True):
    """Read method. `query` runs on the store, and the reply is `reply_type(field=result, ...)` with metadata.

    `long` replaces `query` for long lists.
    """

    reply_type: type[r.QueryMeta]
    field: str
    query: Callable[[StateStore, Any], QueryResult[Any]] = _no_short_read
    long: LongRead | None = None


def _service_tags(request: r.ServiceSpecificRequest) -> list[str]:
    """Return the tags to filter by. Old agents send one tag, newer ones a list. Both apply only with `tag_filter`."""
    if not request.tag_filter:
        return []
    return list(request.service_tags) if request.service_tags else [request.service_tag]


def _service_nodes(store: StateStore, q: r.ServiceSpecificRequest) -> QueryResult[Any]:
    _require(q.service_name or q.service_address, "Must provide service name")
    return store.catalog_reads.service_nodes(
        q.service_name,
        tags=_service_tags(q),
        address=q.service_address,
        connect=q.connect,
        ingress=q.ingress,
        meta_filters=q.node_meta_filters,
    )


def _check_service_nodes(store: StateStore, q: r.ServiceSpecificRequest) -> QueryResult[Any]:
    _require(q.service_name, "Must provide service name")
    result = store.catalog_reads.check_service_nodes(
        q.service_name, tags=_service_tags(q), connect=q.connect, ingress=q.ingress, meta=q.node_meta_filters
    )
    if not q.with_times:
        return result
    add_times = store.catalog_reads.add_status_times
    instances = [CheckServiceNode(row.node, row.service, add_times(row.checks)) for row in result.value]
    return QueryResult(result.index, instances, result.topics)


def _node_checks(store: StateStore, q: r.NodeSpecificRequest) -> QueryResult[Any]:
    result = store.catalog_reads.node_checks(q.node)
    if not q.with_times:
        return result
    return QueryResult(result.index, store.catalog_reads.add_status_times(result.value), result.topics)


def _as_list_or_none(result: QueryResult[Any]) -> QueryResult[Any]:
    """Convert an optional object to a list with the object, or None."""
    return QueryResult(result.index, None if result.value is None else [result.value], result.topics)


def _as_list(result: QueryResult[Any]) -> QueryResult[Any]:
    """Convert an optional object to a list with the object, or an empty list."""
    return QueryResult(result.index, [] if result.value is None else [result.value], result.topics)


def _empty_as_none(result: QueryResult[Any]) -> QueryResult[Any]:
    """Replace an empty list by None."""
    return QueryResult(result.index, result.value or None, result.topics)


def _require(value: object, text: str) -> None:
    if not value:
        raise InvalidRequest(text)


def _node_services(store: StateStore, q: r.NodeSpecificRequest) -> QueryResult[Any]:
    _require(q.node, "Must provide node")
    return store.catalog_reads.node_services(q.node)


def _node_service_list(store: StateStore, q: r.NodeSpecificRequest) -> QueryResult[Any]:
    _require(q.node, "Must provide node")
    return store.catalog_reads.node_service_list(q.node)


def _read_chain(store: StateStore, q: DiscoveryChainRequest) -> QueryResult[Chain]:
    authority = store.feature(MeshState).connect_ca.authority()
    domain = NO_TRUST_DOMAIN if authority.value is None else trust_domain(authority.value.cluster_id)
    chain_format = ChainFormat(domain, q.has_newer_format)
    chain = store.config_entries.chain(q.name, q.evaluate_in_datacenter or q.datacenter, _overrides(q), chain_format)
    return QueryResult(max(chain.index, authority.index), chain.value, (*chain.topics, *authority.topics))


def _overrides(q: DiscoveryChainRequest) -> ChainOverrides:
    return ChainOverrides(
        override_mesh_gateway=q.override_mesh_gateway,
        override_protocol=q.override_protocol,
        override_connect_timeout=Duration(q.override_connect_timeout),
    )


def _catalog_read(
    query: Callable[[CatalogReads, Any], QueryResult[Chunks[Any]]],
    is_long: Callable[[StateStore, Any], bool] = lambda store, request: True,
    convert: Callable[[list[Any]], Any] = lambda items: items,
) -> LongRead:
    """Return a read of the rows of all nodes."""
    return LongRead(lambda s, q: query(s.catalog_reads, q), lambda s, q: s.catalog.node_rows.build_outdated(), is_long, convert)


def _services(store: StateStore, q: r.DCSpecificRequest) -> QueryResult[Chunks[dict[str, list[str]]]]:
    """Return the names of the services with their tags. The result is the only item of the list."""
    if q.node_meta_filters:
        return store.catalog_reads.services_on_nodes(q.node_meta_filters)
    result = store.catalog_reads.services()
    return QueryResult(result.index, iter(([result.value],)), result.topics)


def _prepare_services(store: StateStore, q: r.DCSpecificRequest) -> Steps[None]:
    return store.catalog.node_rows.build_outdated() if q.node_meta_filters else store.catalog.summaries.build_tags()


def _is_large_service(store: StateStore, q: r.ServiceSpecificRequest) -> bool:
    is_plain = not (q.connect or q.ingress or q.tag_filter or q.node_meta_filters or q.service_address)
    return is_plain and store.service_is_large(q.service_name, with_times=q.with_times)


STORE_READS: Final[dict[str, StoreRead]] = {
    methods.CATALOG_LIST_NODES: StoreRead(
        r.IndexedNodes, "nodes", long=LongRead(lambda s, q: s.catalog_reads.nodes(q.node_meta_filters, q.node_suffix))
    ),
    methods.CATALOG_LIST_SERVICES: StoreRead(
        r.IndexedServices, "services", long=LongRead(_services, _prepare_services, convert=lambda items: items[0])
    ),
    methods.CATALOG_SERVICE_NODES: StoreRead(
        r.IndexedServiceNodes,
        "service_nodes",
        _service_nodes,
        _catalog_read(lambda reads, q: reads.large_service_nodes(q.service_name), _is_large_service),
    ),
    methods.CATALOG_NODE_SERVICES: StoreRead(r.IndexedNodeServices, "node_services", _node_services),
    methods.CATALOG_NODE_SERVICE_LIST: StoreRead(r.IndexedNodeServiceList, "node_services", _node_service_list),
    methods.HEALTH_CHECKS_IN_STATE: StoreRead(
        r.IndexedHealthChecks,
        "health_checks",
        long=_catalog_read(lambda reads, q: reads.checks_in_state(q.state, q.node_meta_filters, with_times=q.with_times)),
    ),
    methods.HEALTH_NODE_CHECKS: StoreRead(r.IndexedHealthChecks, "health_checks", _node_checks),
    methods.HEALTH_SERVICE_CHECKS: StoreRead(
        r.IndexedHealthChecks, "health_checks", lambda s, q: s.catalog_reads.service_checks(q.service_name, q.node_meta_filters)
    ),
    methods.HEALTH_SERVICE_NODES: StoreRead(
        r.IndexedCheckServiceNodes,
        "nodes",
        _check_service_nodes,
        _catalog_read(lambda reads, q: reads.large_service(q.service_name, with_times=q.with_times), _is_large_service),
    ),
    methods.INTERNAL_NODE_INFO: StoreRead(r.IndexedNodeDump, "dump", lambda s, q: s.catalog_reads.node_info(q.node)),
    methods.INTERNAL_NODE_DUMP: StoreRead(r.IndexedNodeDump, "dump", long=_catalog_read(lambda reads, q: reads.node_dump())),
    methods.INTERNAL_SERVICE_DUMP: StoreRead(
        r.IndexedCheckServiceNodes,
        "nodes",
        long=_catalog_read(
            lambda reads, q: reads.service_dump(q.service_kind if q.use_service_kind else None, with_times=q.with_times)
        ),
    ),
    methods.INTERNAL_SERVICE_SUMMARIES: StoreRead(
        r.IndexedServiceSummaries,
        "services",
        long=LongRead(lambda s, q: s.catalog_reads.service_summaries(), lambda s, q: s.catalog.summaries.build_outdated()),
    ),
    methods.INTERNAL_USAGE: StoreRead(
        IndexedUsage, "usage", long=_catalog_read(lambda reads, q: read_usage(reads), convert=lambda items: items[0])
    ),
    methods.KVS_GET: StoreRead(r.IndexedDirEntries, "entries", lambda s, q: _as_list_or_none(s.kv.get(q.key))),
    methods.KVS_LIST: StoreRead(
        r.IndexedDirEntries,
        "entries",
        lambda s, q: _empty_as_none(s.kv.list_under(q.key)),
        LongRead(
            lambda s, q: s.kv.list_in_chunks(q.key),
            lambda s, q: s.kv.compute_index(q.key),
            lambda s, q: s.kv_is_large(q.key),
            lambda items: items or None,
        ),
    ),
    methods.KVS_LIST_KEYS: StoreRead(
        r.IndexedKeyList,
        "keys",
        lambda s, q: _empty_as_none(s.kv.keys(q.prefix, q.seperator)),
        LongRead(
            lambda s, q: s.kv.keys_in_chunks(q.prefix, q.seperator),
            lambda s, q: s.kv.compute_index(q.prefix),
            lambda s, q: s.kv_is_large(q.prefix),
            lambda items: items or None,
        ),
    ),
    methods.SESSION_GET: StoreRead(
        r.IndexedSessions, "sessions", lambda s, q: _as_list(s.sessions.get(q.session_id or q.session))
    ),
    methods.SESSION_LIST: StoreRead(r.IndexedSessions, "sessions", long=LongRead(lambda s, q: s.sessions.list_all())),
    methods.SESSION_NODE_SESSIONS: StoreRead(r.IndexedSessions, "sessions", lambda s, q: s.sessions.list_for_node(q.node)),
    methods.COORDINATE_LIST_NODES: StoreRead(
        r.IndexedCoordinates, "coordinates", long=LongRead(lambda s, q: s.coordinates.list_all())
    ),
    methods.COORDINATE_NODE: StoreRead(r.IndexedCoordinates, "coordinates", lambda s, q: s.coordinates.list_for_node(q.node)),
    methods.PREPARED_QUERY_LIST: StoreRead(r.IndexedPreparedQueries, "queries", lambda s, q: s.queries.list_all()),
    methods.CONFIG_ENTRY_GET: StoreRead(
        r.IndexedConfigEntries, "entries", lambda s, q: _as_list(s.config_entries.get(q.kind, q.name))
    ),
    CONFIG_ENTRY_LIST: StoreRead(r.IndexedConfigEntries, "entries", lambda s, q: s.feature(MeshState).list_entries(q.kind)),
    DISCOVERY_CHAIN_GET: StoreRead(DiscoveryChainResponse, "chain", _read_chain),
    INTENTION_LIST: StoreRead(IndexedIntentions, "intentions", lambda s, q: s.feature(MeshState).intentions.list_all()),
}
