"""`Catalog.*`, `Health.*` and the other reads of nodes, services and checks. The error texts are Consul's."""

from collections.abc import Callable, Iterable, Sequence
from functools import partial
from operator import attrgetter, itemgetter
from typing import Any, Final

import msgspec
from msgspec.structs import replace

from discovery.acl.permissions import NODE, SERVICE
from discovery.base.errors import InvalidRequest, RequestFailed
from discovery.base.identifiers import fold, normalize_host
from discovery.model import commands as c
from discovery.model.check_secrets import MASK, is_masked, remove_secrets_from_output
from discovery.model.commands import RegisterMany, encode_registration
from discovery.model.mesh.service_kinds import GATEWAYS
from discovery.model.mesh.virtual_ips import without_virtual_ips
from discovery.model.query_results import QueryResult
from discovery.model.records import (
    ANY,
    CRITICAL,
    NO_DEFINITION,
    SERF_CHECK_ID,
    CheckServiceNode,
    HealthCheck,
    Node,
    NodeService,
    ServiceNode,
    Session,
    is_empty,
    is_registered_by_agent,
    misuses_reserved_id,
    refuse_imported,
    without_peer_meta,
)
from discovery.model.retired_nodes import name_retirement_policy
from discovery.model.rpc import methods
from discovery.model.rpc import requests as r
from discovery.model.rpc.requests import RegisterManyRequest, RegisterManyResponse, RegisterRequest, TxnError
from discovery.replication.timestamps import current_time
from discovery.server.access import catalog_reads, catalog_writes, entries
from discovery.server.access.call import OPERATOR_READ, WRITE, CatalogRule, Rule, keep, when_selecting
from discovery.server.access.emptied_lookups import record_if_emptied
from discovery.server.access.single_rows import choose_after, read_all_unless_visible
from discovery.server.context import GroupContext, ServerContext
from discovery.server.endpoints.catalog_authors import correct_author, credit_sender
from discovery.server.execution.filter_and_sort import FilterAndSort, filter_instances, filter_rows
from discovery.server.execution.store_reads import LongCatalogRead, LongRead, as_list
from discovery.server.leader.admission import judge_registration
from discovery.server.leader.exclusive_names import enable_for
from discovery.state.catalog.central_settings import CentralSettings
from discovery.state.catalog.reads import CatalogReads, read_usage
from discovery.state.catalog.services import connect_name, with_defaults
from discovery.state.catalog.writes import CHECKS, NODES, SERVICES
from discovery.state.catalog_state import CatalogState
from discovery.state.containers.chunks import Chunks, join_result
from discovery.state.containers.tables import Steps
from discovery.state.growth import Watermark, find_registration_watermark
from discovery.state.lookup import validate_node_id
from discovery.state.store import StateStore
from discovery.tasks import Pauses
from discovery.tasks.filtering import filter_node_service_list, filter_node_services, filter_services, request_all_instances

CATALOG_TOPICS: Final = (NODES, SERVICES, CHECKS)
_MAX_COMPARISONS: Final = 3
_NODE_OF_ROW: Final = attrgetter("node")
_CHECK_FILTER: Final[FilterAndSort[r.QueryOptions, r.IndexedHealthChecks]] = FilterAndSort(
    filter_rows(lambda reply: reply.health_checks, HealthCheck), _NODE_OF_ROW
)


def install(server: ServerContext) -> None:
    server.add_endpoint(
        methods.CATALOG_REGISTER,
        partial(_register, server),
        rule=Rule(find_refusals=catalog_writes.check_registration),
        is_write=True,
    )
    server.add_endpoint(
        methods.CATALOG_REGISTER_MANY,
        partial(_register_many, server),
        rule=Rule(find_refusals=catalog_writes.find_refused_registrations),
    )
    server.add_endpoint(
        methods.CATALOG_DEREGISTER,
        partial(_deregister, server),
        rule=Rule(check=catalog_writes.check_deregistration),
        is_write=True,
    )
    server.add_catalog_read(
        methods.CATALOG_LIST_NODES,
        lambda reply: reply.nodes,
        lambda s, q: join_result(_nodes(s, q)),
        long=LongCatalogRead(_nodes, is_long=lambda s, q: not (q.only_one and (q.node_suffix or q.node_address))),
        rule=CatalogRule(
            prepare=read_all_unless_visible(NODE),
            filter=choose_after(keep(lambda reply: reply.nodes, catalog_reads.sees_node, NODE), lambda reply: reply.nodes),
            may_hide=when_selecting(lambda q: q.node_meta_filters or q.node_suffix or q.node_address, NODE),
        ),
        filter_and_sort=FilterAndSort(filter_rows(lambda reply: reply.nodes, Node), _NODE_OF_ROW),
    )
    server.add_catalog_read(
        methods.CATALOG_LIST_SERVICES,
        lambda reply: reply.services,
        LongCatalogRead(_services, _prepare_services, convert=itemgetter(0)),
        rule=CatalogRule(
            filter=catalog_reads.filter_service_names, may_hide=when_selecting(lambda request: request.node_meta_filters, SERVICE)
        ),
        filter_and_sort=FilterAndSort(filter_services, find_source=request_all_instances),
    )
    server.add_catalog_read(
        methods.CATALOG_SERVICE_NODES,
        lambda reply: reply.service_nodes,
        _service_nodes,
        long=_catalog_read(lambda reads, q: reads.large_service_nodes(q.service_name), _is_large_service),
        rule=CatalogRule(
            check=record_if_emptied, filter=catalog_reads.filter_service_nodes, may_hide=catalog_reads.may_hide_instances
        ),
        filter_and_sort=FilterAndSort(filter_rows(lambda reply: reply.service_nodes, ServiceNode), _NODE_OF_ROW),
    )
    server.add_catalog_read(
        methods.CATALOG_NODE_SERVICES,
        lambda reply: reply.node_services,
        _node_services,
        rule=CatalogRule(filter=catalog_reads.filter_node_services, may_hide=catalog_reads.may_hide_on_node),
        filter_and_sort=FilterAndSort(lambda request, reply: filter_node_services(request.filter, reply)),
    )
    server.add_catalog_read(
        methods.CATALOG_NODE_SERVICE_LIST,
        lambda reply: reply.node_services,
        _node_service_list,
        rule=CatalogRule(filter=catalog_reads.filter_node_service_list, may_hide=catalog_reads.may_hide_on_node),
        filter_and_sort=FilterAndSort(lambda request, reply: filter_node_service_list(request.filter, reply)),
    )
    server.add_catalog_read(
        methods.HEALTH_CHECKS_IN_STATE,
        lambda reply: reply.health_checks,
        _catalog_read(lambda reads, q: reads.checks_in_state(q.state, q.node_meta_filters, with_times=q.with_times)),
        rule=CatalogRule(
            filter=catalog_reads.filter_checks,
            may_hide=when_selecting(lambda request: request.node_meta_filters or request.state != ANY, NODE, SERVICE),
        ),
        filter_and_sort=_CHECK_FILTER,
    )
    server.add_catalog_read(
        methods.HEALTH_NODE_CHECKS,
        lambda reply: reply.health_checks,
        _node_checks,
        rule=CatalogRule(
            filter=catalog_reads.filter_checks,
            may_hide=catalog_reads.may_hide_on_node,
        ),
        filter_and_sort=_CHECK_FILTER,
    )
    server.add_catalog_read(
        methods.HEALTH_SERVICE_CHECKS,
        lambda reply: reply.health_checks,
        lambda s, q: s.reads_of(q.peer_name).service_checks(q.service_name, q.node_meta_filters),
        rule=CatalogRule(
            check=record_if_emptied,
            filter=catalog_reads.filter_checks,
            may_hide=catalog_reads.may_hide_instances,
        ),
        filter_and_sort=_CHECK_FILTER,
    )
    server.add_catalog_read(
        methods.HEALTH_SERVICE_NODES,
        lambda reply: reply.nodes,
        _check_service_nodes,
        long=_catalog_read(lambda reads, q: reads.large_service(q.service_name, with_times=q.with_times), _is_large_service),
        rule=CatalogRule(
            check=catalog_reads.check_instances, filter=catalog_reads.filter_instances, may_hide=catalog_reads.may_hide_instances
        ),
        filter_and_sort=FilterAndSort(filter_instances, attrgetter("node.node")),
    )
    server.add_catalog_read(
        methods.INTERNAL_NODE_INFO,
        lambda reply: reply.dump,
        lambda s, q: s.reads_of(q.peer_name).node_info(q.node),
        rule=CatalogRule(filter=catalog_reads.filter_node_dump, may_hide=catalog_reads.may_hide_on_node),
    )
    server.add_catalog_read(
        methods.INTERNAL_NODE_DUMP,
        lambda reply: reply.dump,
        _catalog_read(lambda reads, q: reads.node_dump()),
        rule=CatalogRule(filter=catalog_reads.filter_node_dump),
        filter_and_sort=FilterAndSort(filter_rows(lambda reply: reply.dump, r.NodeInfo)),
    )
    server.add_catalog_read(
        methods.INTERNAL_SERVICE_DUMP,
        lambda reply: reply.nodes,
        lambda s, q: s.reads_of(q.peer_name).gateways(q.service_kind),
        long=_catalog_read(
            lambda reads, q: reads.service_dump(q.service_kind if q.use_service_kind else None, with_times=q.with_times),
            lambda s, q: q.with_times or not (q.use_service_kind and q.service_kind in GATEWAYS),
        ),
        rule=CatalogRule(
            filter=catalog_reads.filter_service_dump,
            may_hide=when_selecting(lambda request: request.use_service_kind, NODE, SERVICE),
        ),
        filter_and_sort=FilterAndSort(filter_rows(lambda reply: reply.nodes, CheckServiceNode)),
    )
    server.add_catalog_read(
        methods.INTERNAL_SERVICE_SUMMARIES,
        lambda reply: reply.services,
        LongCatalogRead(lambda s, q: s.catalog_reads.service_summaries(), lambda s, q: s.catalog.summaries.build_outdated()),
        rule=CatalogRule(filter=catalog_reads.filter_summaries),
    )
    server.add_read(
        methods.INTERNAL_USAGE,
        lambda reply: reply.usage,
        LongRead(
            lambda s, q: read_usage(s.catalog_reads), lambda s, q: s.catalog.node_rows.build_outdated(), convert=itemgetter(0)
        ),
        rule=OPERATOR_READ,
    )
    server.add_read(
        methods.CONFIG_ENTRY_GET,
        lambda reply: reply.entries,
        lambda s, q: as_list(s.config_entries.get(q.kind, q.name)),
        rule=Rule(check=entries.check_entry_read, filter=entries.filter_entry),
    )


# --- Writes ---


async def _register(server: ServerContext, request: r.RegisterRequest) -> r.Empty:
    """Write a registration, unless it would change nothing: agents repeat theirs regularly."""
    command = await server.reader.read(_admit_registration, request)
    sender = await correct_author(server, request)
    # The comparison is a read.
    await server.dispatcher.wait_until_readable()
    removals = await _list_removals(server, request)
    if removals or not await server.reader.read(StateStore.is_registered, command.request):
        if sender:
            await credit_sender(server, sender, command.request)
        async with server.repeated_data.admit(server.reader, command.request):
            watermark = await server.reader.read(_find_returning_watermark, command.request) if request.is_returning else None
            if removals:
                server.replica.check_proposal(command, watermark)
                await server.reader.read_in_steps(_try_registration, command.request, not isinstance(removals[0], c.Deregister))
            for removal in removals:
                await server.propose(removal)
            await server.propose(command, server.metrics.catalog_register, watermark=watermark)
        await enable_for(server.replica, (request.service,))
        await wait_for_virtual_ips(server, (request.service,))
    return r.Empty()


def _find_returning_watermark(store: StateStore, request: r.RegisterRequest) -> Watermark:
    return max(Watermark.LAST, find_registration_watermark(store, request))


def _admit_registration(store: StateStore, request: r.RegisterRequest) -> c.Register:
    # A client of the HTTP API may have copied the metadata of an agent's node.
    is_synced = is_registered_by_agent(request.node_meta) and bool(request.switched_by or not request.received_by)
    command = _validate_register(store, request)
    if refusal := judge_registration(store, request.node, command.request.service, is_synced=is_synced):
        raise InvalidRequest(refusal)
    return command


def _find_own_node(store: StateStore, request: r.RegisterRequest) -> Node | None:
    """Return the stored node. Raises `InvalidRequest` if an agent adds services to a node with its name but another address.

    Someone else may have taken the node: any gossip member after a false report that the agent has left, or a token for the same
    name in another letter case. The services would then be listed at the wrong address. The error makes the agent register its
    node again.
    """
    node = store.catalog.find_node(request.node)
    if node is None or not request.skip_node_update or request.address in ("", node.address):
        return node
    is_from_gossip = not is_registered_by_agent(node.meta) and store.catalog.find_check(node.node, SERF_CHECK_ID) is not None
    is_foreign = is_from_gossip or node.node != request.node
    if is_foreign and is_registered_by_agent(request.node_meta) and normalize_host(request.address) != node.address:
        raise InvalidRequest(f'Node "{request.node}" has another address than its agent. Register the node first.')
    return node


async def _list_removals(server: ServerContext, request: r.RegisterRequest) -> list[c.Deregister | c.SessionChange]:
    """Return the commands that must precede a registration, because it takes over the name of another node.

    The stored node is deregistered if the request changes the letter case of its name, and the token may not write the old name.
    Otherwise a token for `WEB1` could take over the services of the node `web1`.
    """
    node = await server.reader.read(_find_own_node, request)
    if node is not None and node.node != request.node and not request.skip_node_update:
        identity = await server.identities.resolve(request.token)
        if not identity.authorizer.allows(NODE, WRITE, node.node):
            return [c.Deregister(r.DeregisterRequest(datacenter=request.datacenter, node=node.node))]
    sessions = await server.reader.read(_list_replaced_sessions, request)
    return [c.SessionChange(r.SessionRequest(op="destroy", session=Session(id=session.id))) for session in sessions]


def _try_registration(store: StateStore, request: r.RegisterRequest, keeps_services: bool) -> Steps[None]:
    """Raise the error that the store would have for a registration, before its removals, which cannot be undone.

    The trial runs in an empty store, so that it can pause. With `keeps_services`, checks may refer to the node's stored services.
    """
    trial = StateStore(store.schema).catalog
    for service_id in {check.service_id for check in request.checks or () if keeps_services}:
        yield
        stored = store.catalog.find_service(request.node, service_id)
        yield from trial.register(replace(request, service=stored, checks=None))
    yield from trial.register(request)


def _list_replaced_sessions(store: StateStore, request: r.RegisterRequest) -> list[Session]:
    """Return the sessions of a failed node if an agent with a different node ID is registering under its name.

    The caller destroys these sessions. The new agent removes the old services itself.
    """
    node = store.catalog.find_node(request.node)
    health = store.catalog.find_check(request.node, SERF_CHECK_ID)
    if node is None or health is None or request.skip_node_update or not is_registered_by_agent(request.node_meta):
        return []
    is_replaced = health.status == CRITICAL and node.id and request.id and fold(node.id) != fold(request.id)
    return store.sessions.list_for_node(node.node).value if is_replaced else []


async def wait_for_virtual_ips(server: GroupContext, services: Iterable[NodeService | None]) -> None:
    """Wait until newly registered instances have their virtual IPs, so that a read right after the registration shows them."""
    if any(service is not None and connect_name(service) for service in services):
        for hook in server.hooks.after_mesh_write:
            await hook()


async def _deregister(server: ServerContext, request: r.DeregisterRequest) -> r.Empty:
    if not request.node:
        raise InvalidRequest("Must provide node")
    command = c.Deregister(replace(request, token="", switched_by="", received_by=""))
    await correct_author(server, request)
    await server.propose(command, server.metrics.catalog_deregister)
    return r.Empty()


def _validate_register(store: StateStore, request: r.RegisterRequest) -> c.Register:
    """Return the command for a registration, with the defaults of its service and checks. Raises `InvalidRequest`."""
    if request.id and (policy := store.acl.find_policy(name_retirement_policy(request.id))) is not None:
        raise InvalidRequest(f"This node was retired. Stop its agent, or delete the ACL policy {policy.name} to admit it again.")
    if not request.node:
        raise InvalidRequest("Must provide node")
    if not request.address and not request.skip_node_update:
        raise InvalidRequest("Must provide address if SkipNodeUpdate is not set")
    validate_node_id(request.id)
    refuse_imported(request.service, request.check, *request.checks or ())
    service = None
    # The test of the name only saves time.
    if (given := request.service) and (given.service or not is_empty(given)):
        service = without_peer_meta(without_virtual_ips(with_defaults(given)))
    all_checks = [*(request.checks or ()), *([request.check] if request.check is not None else ())]
    checks = [_normalize_check(check, request.node) for check in all_checks]
    stored = replace(request, token="", switched_by="", received_by="", service=service, check=None, checks=checks or None)
    stored = replace(stored, is_returning=False)
    return c.Register(stored, current_time(), is_admitted=True)


def _normalize_check(check: HealthCheck, node: str) -> HealthCheck:
    """Fill in the defaults of a health check."""
    if check.node and check.node != node:
        raise InvalidRequest(f'check node "{check.node}" does not match node "{node}"')
    validate_check(check)
    if check.definition.http:
        check = remove_secrets_from_output(check)
    return replace(check, node=node, check_id=check.check_id or check.name, status=check.status or "critical")


def validate_check(check: HealthCheck) -> None:
    """Raise `InvalidRequest` if a check has masks instead of its credentials, or misuses an ID that is reserved for the agent.

    For example, the leader removes a node that has the check `serfHealth` but no agent.
    """
    check_id = check.check_id or check.name
    if misuses_reserved_id(check_id, check.service_id):
        raise InvalidRequest(f'Check ID "{check_id}" is reserved for the agent. Choose another ID.')
    if check.definition != NO_DEFINITION and is_masked(check.definition):
        raise InvalidRequest(
            f'The definition of the check "{check_id}" has {MASK} instead of a credential. '
            "Read it with a token that may write the check, or set the real value."
        )


# --- Many registrations in one command: all of them are applied, or none ---


async def _register_many(server: ServerContext, request: RegisterManyRequest) -> RegisterManyResponse:
    """Validate all registrations, then write those that change the catalog in one command."""
    registrations, errors = await server.reader.read_in_steps(_validate_many, request)
    if errors:
        return RegisterManyResponse(errors=errors)
    await server.dispatcher.wait_until_readable()
    positions = await server.reader.read_in_steps(_find_changes, registrations)
    if not positions:
        return RegisterManyResponse()
    changes = [registrations[each] for each in positions]
    async with server.repeated_data.admit(server.reader, RegisterManyRequest(registrations=changes)):
        encoded = []
        pauses = Pauses()
        for each in changes:
            await pauses.pause_if_due()
            encoded.append(encode_registration(each))
        watermark = (
            None
            if server.replica.admission.allows(Watermark.DATA)
            else await server.reader.read_in_steps(_find_bulk_watermark, changes)
        )
        result = await server.propose(RegisterMany(encoded, current_time(), is_admitted=True), watermark=watermark)
    await enable_for(server.replica, (each.service for each in changes))
    await wait_for_virtual_ips(server, (each.service for each in registrations))
    # The command contains only some of the registrations. Errors must refer to the positions in the request.
    errors = [msgspec.structs.replace(error, op_index=positions[error.op_index]) for error in result.errors or ()]
    return RegisterManyResponse(changed=result.changed, errors=errors or None)


def _find_bulk_watermark(store: StateStore, registrations: Sequence[RegisterRequest]) -> Steps[Watermark]:
    """Return the lowest watermark of the registrations, but at most the last one, because their outputs are not shortened."""
    watermark = Watermark.LAST
    for registration in registrations:
        watermark = min(watermark, find_registration_watermark(store, registration))
        yield
    return watermark


def _validate_many(store: StateStore, request: RegisterManyRequest) -> Steps[tuple[list[RegisterRequest], list[TxnError]]]:
    registrations: list[RegisterRequest] = []
    errors: list[TxnError] = []
    for number, registration in enumerate(request.registrations):
        yield
        try:
            validated = _validate_register(store, registration).request
        except RequestFailed as error:
            errors.append(TxnError(op_index=number, what=error.text))
            continue
        if refusal := judge_registration(store, validated.node, validated.service):
            errors.append(TxnError(op_index=number, what=refusal))
        registrations.append(validated)
    return registrations, errors


def _find_changes(store: StateStore, registrations: Sequence[RegisterRequest]) -> Steps[Sequence[int]]:
    """Return the positions of the registrations that must be written.

    If the catalog changes during the comparison, repeat it. If it changes again and again, write all registrations.
    """
    for _ in range(_MAX_COMPARISONS):
        watch = store.watches.watch(CATALOG_TOPICS)
        positions = yield from _compare(store, registrations)
        if not watch.fired:
            return positions
    return range(len(registrations))


def _compare(store: StateStore, registrations: Sequence[RegisterRequest]) -> Steps[list[int]]:
    """Return the positions of the registrations that must be written if the catalog does not change.

    These are the registrations that differ from the catalog, and those that follow a written registration of the same node. A
    registration with a node id may rename a node and thus affect any other node. Everything after it must be written.
    """
    positions: list[int] = []
    changed_nodes: set[str] = set()
    write_all = False
    for position, registration in enumerate(registrations):
        yield
        node = fold(registration.node)
        if write_all or node in changed_nodes or not store.is_registered(registration):
            positions.append(position)
            changed_nodes.add(node)
            write_all = write_all or bool(registration.id)
    return positions


# --- Reads ---


def _nodes(store: CatalogState, q: r.DCSpecificRequest) -> QueryResult[Chunks[Node]]:
    return store.reads_of(q.peer_name).nodes(q.node_meta_filters, q.node_suffix, q.node_address, only_one=q.only_one)


def _service_nodes(store: CatalogState, q: r.ServiceSpecificRequest) -> QueryResult[list[ServiceNode]]:
    _require(q.service_name or q.service_address, "Must provide service name")
    result = store.reads_of(q.peer_name).service_nodes(
        q.service_name,
        tags=q.list_required_tags(),
        address=q.service_address,
        connect=q.connect,
        ingress=q.ingress,
        meta_filters=q.node_meta_filters,
    )
    return CentralSettings(store.config_entries).merge_instances(result) if q.merge_central_config and not q.peer_name else result


def _check_service_nodes(store: CatalogState, q: r.ServiceSpecificRequest) -> QueryResult[list[CheckServiceNode]]:
    _require(q.service_name, "Must provide service name")
    result = store.reads_of(q.peer_name).check_service_nodes(
        q.service_name, tags=q.list_required_tags(), connect=q.connect, ingress=q.ingress, meta=q.node_meta_filters
    )
    if q.merge_central_config and not q.peer_name:
        result = CentralSettings(store.config_entries).merge_health(result)
    if not q.with_times:
        return result
    add_times = store.reads_of(q.peer_name).add_status_times
    instances = [CheckServiceNode(row.node, row.service, add_times(row.checks), row.exclusive) for row in result.value]
    return QueryResult(result.index, instances, result.topics)


def _node_checks(store: CatalogState, q: r.NodeSpecificRequest) -> QueryResult[list[HealthCheck]]:
    result = store.reads_of(q.peer_name).node_checks(q.node)
    if not q.with_times:
        return result
    return QueryResult(result.index, store.reads_of(q.peer_name).add_status_times(result.value), result.topics)


def _require(value: object, text: str) -> None:
    if not value:
        raise InvalidRequest(text)


def _node_services(store: CatalogState, q: r.NodeSpecificRequest) -> QueryResult[r.NodeServices | None]:
    _require(q.node, "Must provide node")
    return store.reads_of(q.peer_name).node_services(q.node)


def _node_service_list(store: CatalogState, q: r.NodeSpecificRequest) -> QueryResult[r.NodeServiceList]:
    _require(q.node, "Must provide node")
    result = store.reads_of(q.peer_name).node_service_list(q.node)
    return CentralSettings(store.config_entries).merge_node(result) if q.merge_central_config and not q.peer_name else result


def _catalog_read[PeerQuery: r.SourcedQuery | r.ServiceDumpRequest](
    query: Callable[[CatalogReads, PeerQuery], QueryResult[Chunks[Any]]],
    is_long: Callable[[CatalogState, PeerQuery], bool] = lambda store, request: True,
) -> LongCatalogRead[PeerQuery]:
    """Return the definition of a read that covers all nodes, and whose result may be too long to build in one step."""
    return LongCatalogRead(
        lambda s, q: query(s.reads_of(q.peer_name), q),
        lambda s, q: s.reads_of(q.peer_name).catalog.node_rows.build_outdated(),
        is_long,
    )


def _services(store: CatalogState, q: r.DCSpecificRequest) -> QueryResult[Chunks[dict[str, list[str]]]]:
    """Return the names of the services with their tags, as one dictionary that is the only item of the result's chunks."""
    if q.node_meta_filters:
        return store.reads_of(q.peer_name).services_on_nodes(q.node_meta_filters)
    result = store.reads_of(q.peer_name).services()
    return QueryResult(result.index, iter(([result.value],)), result.topics)


def _prepare_services(store: CatalogState, q: r.DCSpecificRequest) -> Steps[None]:
    catalog = store.reads_of(q.peer_name).catalog
    return catalog.node_rows.build_outdated() if q.node_meta_filters else catalog.summaries.build_tags()


def _is_large_service(store: CatalogState, q: r.ServiceSpecificRequest) -> bool:
    is_plain = not (q.connect or q.ingress or q.tag_filter or q.node_meta_filters or q.service_address or q.merge_central_config)
    return is_plain and store.service_is_large(q.service_name, with_times=q.with_times, peer_name=q.peer_name)
