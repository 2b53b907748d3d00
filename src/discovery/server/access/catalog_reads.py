"""Filters for replies with nodes, services and checks.

An instance is visible to a token that may read its node and its service. Credentials in its checks need more
(`acl/check_secrets.py`). Masking them does not mark a reply as filtered, because no row is missing.
"""

from collections.abc import Callable
from typing import Final

from discovery.acl import instances
from discovery.acl.authorizer import Authorizer
from discovery.acl.check_secrets import list_secret_checks, protect_checks, protect_row
from discovery.acl.permissions import NODE, SERVICE
from discovery.base.structs import replace
from discovery.model.records import CheckServiceNode, HealthCheck, Node, NodeCoordinate, NodeService, ServiceNode, ServiceSummary
from discovery.model.rpc import requests as r
from discovery.model.service_summaries import SummaryBuilder
from discovery.state.catalog_state import CatalogState
from discovery.state.containers.chunks import Chunks
from discovery.state.containers.tables import Steps
from discovery.tasks import Pauses, in_batches

from .call import READ, Call, select
from .emptied_lookups import record_if_emptied

_ROWS_WITHOUT_PAUSE: Final = 1000


def sees_node(call: Call[object], row: Node | NodeCoordinate) -> bool:
    return call.allows(NODE, READ, row.node)


def sees_service(call: Call[object], name: str) -> bool:
    return call.allows(SERVICE, READ, name)


def sees_instance(call: Call[object], row: CheckServiceNode) -> bool:
    return call.allows(NODE, READ, row.node.node) and call.allows(SERVICE, READ, row.service.service)


def sees_service_node(call: Call[object], row: ServiceNode) -> bool:
    return call.allows(NODE, READ, row.node) and call.allows(SERVICE, READ, row.service_name)


def sees_check(call: Call[object], check: HealthCheck) -> bool:
    return call.allows(NODE, READ, check.node) and (not check.service_name or call.allows(SERVICE, READ, check.service_name))


async def protect_rows[Row: (CheckServiceNode, r.NodeInfo)](authorizer: Authorizer | None, rows: list[Row]) -> list[Row]:
    """Return the rows with the credentials that a token may see, or `rows` itself if it may see all of them."""
    if len(rows) <= _ROWS_WITHOUT_PAUSE:
        secret = list_secret_checks(rows)
    else:
        secret = [check async for batch in in_batches(rows) for check in list_secret_checks(batch)]
    if not secret or await _protect_checks(authorizer, secret) is secret:
        return rows
    return [protect_row(authorizer, row) async for batch in in_batches(rows) for row in batch]


async def _protect_checks(authorizer: Authorizer | None, checks: list[HealthCheck]) -> list[HealthCheck]:
    shown: list[HealthCheck] = []
    is_changed = False
    async for batch in in_batches(checks):
        given = list(batch)
        shown += (protected := protect_checks(authorizer, given))
        is_changed = is_changed or protected is not given
    return shown if is_changed else checks


async def filter_checks(call: Call[object], reply: r.IndexedHealthChecks) -> r.IndexedHealthChecks:
    if not call.sees_all((NODE, SERVICE)):
        visible = await select(call, reply.health_checks, sees_check)
        if len(visible) < len(reply.health_checks):
            reply = call.mark_filtered(replace(reply, health_checks=visible))
    shown = await _protect_checks(call.identity.authorizer, reply.health_checks)
    return reply if shown is reply.health_checks else replace(reply, health_checks=shown)


def check_instances(store: CatalogState, call: Call[r.ServiceSpecificRequest]) -> None:
    """Raise `PermissionDenied` for a health query for the proxies or gateways of a service that the token may not read.

    Returning an empty list instead would look like an outage.
    """
    if call.request.connect or call.request.ingress:
        call.require(SERVICE, READ, "" if call.request.peer_name else call.request.service_name)
    record_if_emptied(store, call)


async def filter_instances(call: Call[r.ServiceSpecificRequest], reply: r.IndexedCheckServiceNodes) -> r.IndexedCheckServiceNodes:
    visible = await _select_instances(call, reply.nodes, sees_instance)
    # Most lookups end here, with few calls.
    if len(visible) == len(reply.nodes) <= _ROWS_WITHOUT_PAUSE and not list_secret_checks(visible):
        return reply
    return await _show_instances(call, reply, visible)


async def filter_service_dump(call: Call[object], reply: r.IndexedCheckServiceNodes) -> r.IndexedCheckServiceNodes:
    visible = reply.nodes if call.sees_all((NODE, SERVICE)) else await select(call, reply.nodes, sees_instance)
    return await _show_instances(call, reply, visible)


async def _show_instances(
    call: Call[object], reply: r.IndexedCheckServiceNodes, visible: list[CheckServiceNode]
) -> r.IndexedCheckServiceNodes:
    shown = await protect_rows(call.identity.authorizer, visible)
    if len(visible) < len(reply.nodes):
        return call.mark_filtered(replace(reply, nodes=shown))
    return reply if shown is visible else replace(reply, nodes=shown)


async def filter_service_nodes(call: Call[r.ServiceSpecificRequest], reply: r.IndexedServiceNodes) -> r.IndexedServiceNodes:
    visible = await _select_instances(call, reply.service_nodes, sees_service_node)
    return reply if len(visible) == len(reply.service_nodes) else call.mark_filtered(replace(reply, service_nodes=visible))


async def _select_instances[T](
    call: Call[r.ServiceSpecificRequest], rows: list[T], is_visible: Callable[[Call[object], T], bool]
) -> list[T]:
    """Return the instances that the token may see in the reply to a query for one service.

    The service's proxies and gateways are visible only to tokens that may read the service itself too.
    """
    request = call.request
    if call.sees_all((NODE, SERVICE)):
        return rows
    through_proxy = request.connect or request.ingress
    return [] if through_proxy and not sees_service(call, request.service_name) else await select(call, rows, is_visible)


def may_hide_instances(_store: CatalogState, call: Call[r.ServiceSpecificRequest]) -> bool | None:
    """Return whether the token's rules could hide instances or checks of the requested service (see `Rule.may_hide`)."""
    return instances.may_hide_instances(call.identity.authorizer, call.request)


# --- Nodes with their services ----------------------------------------------------------------------------------------


def may_hide_on_node(store: CatalogState, call: Call[r.NodeSpecificRequest]) -> bool | None:
    """Return the value of `results_filtered_by_acls` for a query about one node, without revealing whether a hidden node exists.

    The request may name the node by a prefix of its ID. Return None if it is safe to report whether the filter has really removed
    something (see `Rule.may_hide`).
    """
    name = call.request.node
    if not call.allows(NODE, READ, name):
        return True
    return None if call.sees_all((NODE,)) or store.catalog.find_node(name) is not None else False


def _sees_service(call: Call[object], service: NodeService) -> bool:
    return sees_service(call, service.service)


async def filter_node_services(call: Call[object], reply: r.IndexedNodeServices) -> r.IndexedNodeServices:
    found = reply.node_services
    if found is None or found.node is None:
        return reply
    if not sees_node(call, found.node):
        return call.mark_filtered(replace(reply, node_services=None))
    services = list((found.services or {}).values())
    visible = await select(call, services, _sees_service)
    if len(visible) == len(services):
        return reply
    return call.mark_filtered(replace(reply, node_services=replace(found, services={service.id: service for service in visible})))


async def filter_node_service_list(call: Call[object], reply: r.IndexedNodeServiceList) -> r.IndexedNodeServiceList:
    found = reply.node_services
    if found.node is None:
        return reply
    if not sees_node(call, found.node):
        return call.mark_filtered(replace(reply, node_services=r.NodeServiceList()))
    services = found.services or []
    visible = await select(call, services, _sees_service)
    if len(visible) == len(services):
        return reply
    return call.mark_filtered(replace(reply, node_services=replace(found, services=visible)))


async def filter_node_dump(call: Call[object], reply: r.IndexedNodeDump) -> r.IndexedNodeDump:
    """Remove the nodes that the token may not see, and the hidden services and checks of the remaining nodes."""
    if (shown := await protect_rows(call.identity.authorizer, reply.dump)) is not reply.dump:
        reply = replace(reply, dump=shown)
    if call.sees_all((NODE, SERVICE)):
        return reply
    pauses = Pauses()
    dump = []
    is_complete = True
    for info in reply.dump:
        await pauses.pause_if_due()
        visible = _filter_node_info(call, info)
        is_complete = is_complete and visible is info
        if visible is not None:
            dump.append(visible)
    return reply if is_complete else call.mark_filtered(replace(reply, dump=dump))


def _filter_node_info(call: Call[object], info: r.NodeInfo) -> r.NodeInfo | None:
    """Return the visible part of a node, or None. If all of it is visible, return `info` itself."""
    if not call.allows(NODE, READ, info.node):
        return None
    all_services = info.services or []
    all_checks = info.checks or []
    services = [service for service in all_services if sees_service(call, service.service)]
    checks = [check for check in all_checks if sees_check(call, check)]
    if len(services) == len(all_services) and len(checks) == len(all_checks):
        return info
    return replace(info, services=services, checks=checks)


# --- Names and summaries of services ----------------------------------------------------------------------------------


async def filter_service_names(call: Call[object], reply: r.IndexedServices) -> r.IndexedServices:
    visible = await select(call, list(reply.services), sees_service)
    if len(visible) == len(reply.services):
        return reply
    return call.mark_filtered(replace(reply, services={name: reply.services[name] for name in visible}))


async def filter_summaries(call: Call[object], reply: r.IndexedServiceSummaries) -> r.IndexedServiceSummaries:
    """Remove the summaries of hidden services. Summaries that include hidden nodes are computed again without them."""
    if call.sees_all((NODE, SERVICE)):
        return reply
    pauses = Pauses()
    visible: dict[str, ServiceSummary] = {}
    outdated: dict[str, SummaryBuilder] = {}
    for summary in reply.services:
        if not sees_service(call, summary.name):
            continue
        visible[summary.name] = summary
        for number, node in enumerate(summary.nodes or ()):
            if number % 256 == 0:
                await pauses.pause_if_due()
            if not call.allows(NODE, READ, node):
                outdated[summary.name] = SummaryBuilder(summary.name)
                break
    if outdated:
        await _add_instances(call, outdated)
        for name, summary_builder in outdated.items():
            if summary_builder.nodes:
                visible[name] = summary_builder.build()
            else:
                del visible[name]
    if not outdated and len(visible) == len(reply.services):
        return reply
    return call.mark_filtered(replace(reply, services=list(visible.values())))


def _list_instances(store: CatalogState) -> Steps[Chunks[CheckServiceNode]]:
    yield from store.catalog.node_rows.build_outdated()
    return store.catalog_reads.service_dump(None).value


async def _add_instances(call: Call[object], summaries: dict[str, SummaryBuilder]) -> None:
    """Add the visible instances to the summaries of their services."""
    pauses = Pauses()
    for chunk in await call.reader.catalog.read_in_steps(_list_instances):
        await pauses.pause_if_due()
        for row in chunk:
            summary = summaries.get(row.service.service)
            if summary is not None and sees_instance(call, row):
                summary.add(row)
