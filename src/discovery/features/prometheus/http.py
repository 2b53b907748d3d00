"""`/v1/discovery/prometheus`: the instances of `/v1/health/services` as targets, with the labels of `consul_sd_configs`.

Prometheus replaces its targets after each status 200, and keeps them after any other one.
Source: Prometheus's documentation of `http_sd_config` and `consul_sd_config`.
"""

import re
from collections.abc import Mapping
from typing import Final

import msgspec

from discovery.acl.identity import PermissionDenied
from discovery.acl.instances import authorize_imports
from discovery.acl.permissions import NODE, SERVICE, Access, Permission
from discovery.base.errors import InvalidRequest
from discovery.base.identifiers import join_host_port
from discovery.http.endpoints.access import server_decides
from discovery.http.endpoints.agent_health import find_status, find_worst_status
from discovery.http.endpoints.health import read_services
from discovery.http.lookups import services_in_parameters
from discovery.http.openapi.operation import CATALOG, documented
from discovery.http.request.context import RequestContext
from discovery.http.response.reply import Reply
from discovery.http.routes import Route
from discovery.model.records import CheckServiceNode
from discovery.tasks import Pauses

_INVALID_IN_LABEL: Final = re.compile(r"[^a-zA-Z0-9_]")


class TargetGroup(msgspec.Struct, frozen=True, gc=False):
    """Address of one instance as `host:port`, and its labels."""

    targets: list[str]
    labels: dict[str, str]


@documented(
    "Lists all service instances as Prometheus scrape targets.",
    params=(*CATALOG, "services", "tag", "passing", "filter", "node-meta"),
    reply=list[TargetGroup],
)
async def list_targets(context: RequestContext) -> Reply:
    for name in ("service", "tag"):
        if "" in context.params.get_all(name):
            raise InvalidRequest(f"The parameter {name} is empty. Give it a value, or leave it out.")
    result, by_name, services_in_panic = await read_services(context, names=context.params.get_all("service"))
    if not result.reply.nodes and context.api.identities.enabled:
        await _refuse_hidden_catalog(context)
    groups = []
    datacenter = context.datacenter
    pauses = Pauses()
    for instances in (await context.translate(by_name)).values():
        for instance in instances:
            groups.append(_build_group(instance, datacenter))
            await pauses.pause_if_due()
    return await result.to_reply(groups, services_in_panic=services_in_panic)


async def _refuse_hidden_catalog(context: RequestContext) -> None:
    """Raise `PermissionDenied` for a token that sees no instance, unless it is known to be for a part of the catalog.

    Every catalog contains its servers, so only that part, or the catalog of a cluster peer, can be empty.
    """
    identity = await context.identify()
    peer = context.params.get("peer")
    authorizer = authorize_imports(identity.authorizer) if peer else identity.authorizer
    if context.datacenter == context.api.agent.datacenter:
        for resource in (SERVICE, NODE):
            if not authorizer.allows_any(Access.READ, (resource,)):
                raise identity.denial(Permission(resource, Access.READ, ""))
        if peer or not all(authorizer.allows_all(resource, Access.READ) for resource in (SERVICE, NODE)):
            return
    # The servers have applied other permissions than this agent knows: those of another datacenter, or newer ones.
    raise PermissionDenied(
        f"Permission denied: the token can read no instance in {context.datacenter}. It needs service:read and node:read there."
    )


def _build_group(instance: CheckServiceNode, datacenter: str) -> TargetGroup:
    node = instance.node
    service = instance.service
    labels = {
        "__meta_consul_address": node.address,
        "__meta_consul_dc": node.datacenter if node.peer_name else datacenter,
        "__meta_consul_health": find_worst_status(map(find_status, instance.checks)),
        "__meta_consul_node": node.node,
        "__meta_consul_service": service.service,
        "__meta_consul_service_address": service.address,
        "__meta_consul_service_id": service.id,
        "__meta_consul_service_port": str(service.port),
        "__meta_consul_tags": f",{','.join(service.tags or ())},",
    }
    _add_labels(labels, "__meta_consul_metadata_", node.meta)
    _add_labels(labels, "__meta_consul_service_metadata_", service.meta)
    _add_labels(labels, "__meta_consul_tagged_address_", node.tagged_addresses)
    return TargetGroup([join_host_port(service.address or node.address, service.port)], labels)


def _add_labels(labels: dict[str, str], prefix: str, values: Mapping[str, str] | None) -> None:
    """Add a label for each key. If keys result in the same name, the unchanged one wins, or else the first in sorted order."""
    for key, value in sorted(values.items()) if values else ():
        name = _INVALID_IN_LABEL.sub("_", key)
        if name == key or prefix + name not in labels:
            labels[prefix + name] = value


ROUTES: Final = (
    Route(
        "/v1/discovery/prometheus",
        {"GET": list_targets},
        server_decides,
        refuses_namespace=True,
        lists=("service",),
        originals=("/v1/catalog/services", "/v1/health/service/"),
        uses=services_in_parameters,
    ),
)
