"""`GetEnvoyBootstrapParams`: what `consul-dataplane` needs to write the bootstrap file of its Envoy."""

from contextlib import suppress
from typing import Final

import msgspec

from discovery.acl.identity import Identity, PermissionDenied
from discovery.acl.permissions import SERVICE, Access
from discovery.base.errors import NoLeader
from discovery.base.identifiers import fold
from discovery.model.mesh.service_kinds import API_GATEWAY, CONNECT_PROXY, INGRESS_GATEWAY, TERMINATING_GATEWAY
from discovery.model.records import AccessLogs, Node, NodeService
from discovery.server.context import ServerContext
from discovery.state.catalog.central_settings import CentralSettings
from discovery.state.store import StateStore
from discovery.tasks import load_module
from discovery.transport.grpc.calls import Call
from discovery.wire.grpc import GrpcError, Status
from discovery.wire.health_events import encode_struct
from discovery.wire.protobuf import decode

from . import messages as m
from .calls import MAX_FIELDS, identify, require_default_tenancy

_KINDS: Final = {"": 1, CONNECT_PROXY: 2, "mesh-gateway": 3, TERMINATING_GATEWAY: 4, INGRESS_GATEWAY: 5, API_GATEWAY: 6}


async def get_bootstrap_params(server: ServerContext, data: bytes, call: Call) -> bytes:
    request = decode(m.BootstrapRequest, data, max_fields=MAX_FIELDS)
    require_default_tenancy(partition=request.partition, namespace=request.namespace)
    node_id = request.node_id
    node_name = request.node_name
    proxy_id = request.proxy_id or request.service_id
    if not (node_id or node_name):
        raise GrpcError(Status.INVALID_ARGUMENT, "the request names no node, expected its ID or its name")
    # The proxy may have been registered a moment ago, and `consul-dataplane` exits if it is not found.
    is_current = await server.dispatcher.confirm_consistency()
    identity = await identify(server, call.metadata.token)
    node, service = await server.reader.read(_find_proxy, node_id, node_name, proxy_id)
    if node and service and _may_read(identity, service) and (is_current or server.dispatcher.may_read("stale")):
        merged = await server.reader.read(lambda store: CentralSettings(store.config_entries).merge(service))
        return await _encode_params(node, merged, server.dispatcher.datacenter)
    if not is_current:
        raise NoLeader("this server may be missing recent registrations")
    # One answer for both causes, so that a token cannot find out which IDs exist.
    raise GrpcError(
        Status.NOT_FOUND,
        f"the node {node_id or node_name!r:.200} has no service with the ID {proxy_id!r:.200} that this token may read."
        " Register it, or grant 'service:read' on its name",
    )


def _find_proxy(store: StateStore, node_id: str, node_name: str, proxy_id: str) -> tuple[Node | None, NodeService | None]:
    node = store.catalog.nodes.find_by_id(node_id) if node_id else store.catalog.nodes.rows.get(fold(node_name))
    return node, store.catalog.find_service(node.node, proxy_id) if node else None


def _may_read(identity: Identity, service: NodeService) -> bool:
    """Return whether the token may read the service. Unlike the authorizer, record a denial for `acl denials`."""
    try:
        identity.require_stored(SERVICE, Access.READ, service.service)
    except PermissionDenied:
        return False
    return True


async def _encode_params(node: Node, service: NodeService, datacenter: str) -> bytes:
    name = service.proxy.destination_service_name if service.kind == CONNECT_PROXY else service.service
    return m.BootstrapResponse(
        service_kind=_KINDS.get(service.kind, 0),
        service=name,
        identity=name,
        namespace="default",
        partition="default",
        datacenter=datacenter,
        config=encode_struct(service.proxy.config or {}),
        node_id=node.id,
        node_name=node.node,
        access_logs=await _encode_access_logs(service.proxy.access_logs),
    ).SerializeToString()


async def _encode_access_logs(settings: AccessLogs | None) -> list[bytes]:
    """Return the logs of Envoy's admin interface as JSON. The proxy's xDS stream warns of invalid settings."""
    if settings is not None and settings.enabled:
        # This module imports most of the mesh, which would delay the start of the server.
        await load_module("discovery.features.mesh.envoy.access_logs")
        from discovery.features.mesh.envoy.access_logs import build_access_log

        with suppress(ValueError):
            return [msgspec.json.encode(build_access_log(settings))]
    return []
