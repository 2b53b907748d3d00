"""Protobuf encoding of xDS messages and resources. No other module imports the packages of the extra `mesh`."""

import hashlib
import sys
from collections.abc import Collection, Iterable, Mapping
from contextlib import suppress
from itertools import islice
from typing import Final, NamedTuple

# The import of a message registers its type, which `ParseDict` then finds by the name in `@type`.
import envoy.config.endpoint.v3.endpoint_pb2
import envoy.config.listener.v3.listener_pb2
import envoy.config.route.v3.route_pb2
import envoy.extensions.access_loggers.file.v3.file_pb2
import envoy.extensions.access_loggers.stream.v3.stream_pb2
import envoy.extensions.clusters.aggregate.v3.cluster_pb2
import envoy.extensions.filters.http.grpc_stats.v3.config_pb2
import envoy.extensions.filters.http.rbac.v3.rbac_pb2
import envoy.extensions.filters.http.router.v3.router_pb2
import envoy.extensions.filters.listener.original_dst.v3.original_dst_pb2
import envoy.extensions.filters.listener.tls_inspector.v3.tls_inspector_pb2
import envoy.extensions.filters.network.connection_limit.v3.connection_limit_pb2
import envoy.extensions.filters.network.http_connection_manager.v3.http_connection_manager_pb2
import envoy.extensions.filters.network.rbac.v3.rbac_pb2
import envoy.extensions.filters.network.tcp_proxy.v3.tcp_proxy_pb2
import envoy.extensions.matching.common_inputs.network.v3.network_inputs_pb2
import envoy.extensions.transport_sockets.tls.v3.tls_pb2
import envoy.extensions.upstreams.http.v3.http_protocol_options_pb2  # noqa: F401
from envoy.config.cluster.v3.cluster_pb2 import Cluster
from envoy.service.discovery.v3.discovery_pb2 import DeltaDiscoveryResponse, DiscoveryResponse
from google.protobuf.any_pb2 import Any
from google.protobuf.json_format import ParseDict, ParseError
from google.protobuf.message import DecodeError
from google.protobuf.struct_pb2 import Struct
from msgspec import json

from discovery.features.mesh.envoy.inputs import Resources
from discovery.features.mesh.envoy.routes import build_closed_route_table
from discovery.features.mesh.envoy.values import Json
from discovery.wire.grpc import GrpcError, Status
from discovery.wire.protobuf import InvalidMessage, split_fields

from . import requests

CLUSTERS: Final = "type.googleapis.com/envoy.config.cluster.v3.Cluster"
ENDPOINTS: Final = "type.googleapis.com/envoy.config.endpoint.v3.ClusterLoadAssignment"
SECRETS: Final = "type.googleapis.com/envoy.extensions.transport_sockets.tls.v3.Secret"
LISTENERS: Final = "type.googleapis.com/envoy.config.listener.v3.Listener"
ROUTES: Final = "type.googleapis.com/envoy.config.route.v3.RouteConfiguration"
TYPES: Final = (CLUSTERS, ENDPOINTS, SECRETS, LISTENERS, ROUTES)
"""Types of resources, in the order in which a proxy needs them."""
MAX_NAMES: Final = 20_000
"""Maximum number of resources of one type that a proxy may name."""
_NAME_BYTES: Final = 150
_RESOURCE_BYTES: Final = 500
"""Estimated memory for the entries of a name, and of a resource, in the tables of a stream."""
_UNSCANNED_BYTES: Final = 256 << 10
_MAX_METADATA_BYTES: Final = 64 * 1024
_MAX_VERSION_LENGTH: Final = 64
"""Length to which a version from a proxy is cut. Our versions are shorter, so a cut version still differs from all of them."""


class Resource(NamedTuple):
    """Encoded resource. `needs` names the resources that it refers to: a cluster's endpoints, or a listener's route tables."""

    version: str
    data: bytes
    needs: tuple[str, ...] = ()
    fallback: Resource | None = None
    """Simpler version of the resource, which is sent if the proxy rejects this one."""


type Snapshot = Mapping[str, Mapping[str, Resource]]
"""All resources of a proxy, by type and name."""


class Request(NamedTuple):
    """`DeltaDiscoveryRequest` or `DiscoveryRequest`. `error` is None, unless the client rejects the response with `nonce`."""

    type: str
    proxy_id: str = ""
    subscribe: tuple[str, ...] = ()
    unsubscribe: tuple[str, ...] = ()
    initial_versions: Mapping[str, str] = {}
    nonce: str = ""
    error: str | None = None
    token: str = ""
    has_resources: bool = False
    user_agent: str = ""
    metadata: bytes = b""
    """Encoded `node.metadata` of a delta request, for `read_metadata`."""


class Response(NamedTuple):
    type: str
    nonce: str
    resources: Mapping[str, Resource]
    removed: Iterable[str]


def _check_field_count(data: bytes) -> None:
    """Reject a long request with far too many names before it is decoded. A short name grows to sixteen times its size."""
    if len(data) > _UNSCANNED_BYTES:
        # The decoder reports an invalid message.
        with suppress(InvalidMessage):
            check_name_count(sum(1 for _ in islice(split_fields(data), 3 * MAX_NAMES + 3)) // 3)


def decode_request(data: bytes) -> Request:
    """Decode a request. Raises `GrpcError`."""
    _check_field_count(data)
    try:
        request = requests.DeltaDiscoveryRequest.FromString(data)
        check_name_count(max(len(request.subscribe), len(request.unsubscribe), len(request.initial_versions)))
        entries = map(requests.Version.FromString, request.initial_versions)
        versions = {entry.name: entry.version[:_MAX_VERSION_LENGTH] for entry in entries}
    except DecodeError:
        raise GrpcError(Status.INVALID_ARGUMENT, "the message is not a DeltaDiscoveryRequest") from None
    error = request.error.message if request.HasField("error") else None
    added = tuple(request.subscribe)
    removed = tuple(request.unsubscribe)
    return Request(
        request.type_url, request.node.id, added, removed, versions, request.nonce, error, metadata=request.node.metadata
    )


def decode_full_request(data: bytes) -> Request:
    """Decode a request of the variant "state of the world". `subscribe` has all wanted names. Raises `GrpcError`."""
    _check_field_count(data)
    try:
        request = requests.DiscoveryRequest.FromString(data)
    except DecodeError:
        raise GrpcError(Status.INVALID_ARGUMENT, "the message is not a DiscoveryRequest") from None
    check_name_count(len(request.names))
    return Request(
        request.type_url,
        subscribe=tuple(request.names),
        nonce=request.nonce,
        error=request.error.message if request.HasField("error") else None,
        token=read_metadata(request.node.metadata, "token"),
        has_resources=bool(request.version_info),
        user_agent=request.node.user_agent_name,
    )


def read_metadata(data: bytes, key: str) -> str:
    """Return a text from an encoded `node.metadata`, or an empty one if it is missing. Raises `GrpcError`."""
    if len(data) > _MAX_METADATA_BYTES:
        raise GrpcError(Status.INVALID_ARGUMENT, f"node.metadata has {len(data)} bytes, expected at most {_MAX_METADATA_BYTES}")
    try:
        fields = Struct.FromString(data).fields
    except DecodeError:
        raise GrpcError(Status.INVALID_ARGUMENT, "node.metadata is not a Struct") from None
    return str(fields[key].string_value) if key in fields else ""


def encode_full_response(kind: str, nonce: str, resources: Iterable[Resource]) -> bytes:
    packed = [Any(type_url=kind, value=resource.data) for resource in resources]
    return bytes(DiscoveryResponse(type_url=kind, version_info=nonce, nonce=nonce, resources=packed).SerializeToString())


def check_name_count(count: int) -> None:
    if count > MAX_NAMES:
        raise GrpcError(Status.RESOURCE_EXHAUSTED, f"the proxy names {count} resources, expected at most {MAX_NAMES}")


def measure_names(names: Collection[str]) -> int:
    """Return the estimated bytes that a stream needs to keep these names."""
    return sum(map(sys.getsizeof, names)) + len(names) * _NAME_BYTES


def measure_snapshot(snapshot: Snapshot) -> int:
    """Return the estimated bytes of encoded resources."""
    versions = (each for group in snapshot.values() for resource in group.values() for each in (resource, resource.fallback))
    return sum(2 * len(each.data) + _RESOURCE_BYTES for each in versions if each)


def encode_response(response: Response) -> bytes:
    message = DeltaDiscoveryResponse(type_url=response.type, nonce=response.nonce, removed_resources=response.removed)
    for name, resource in response.resources.items():
        message.resources.add(name=name, version=resource.version, resource=Any(type_url=response.type, value=resource.data))
    return bytes(message.SerializeToString())


def encode_resources(resources: Resources, previous: Snapshot) -> Snapshot:
    """Encode the resources that differ from those in `previous`. Omit or close invalid ones, and add them to the problems."""
    groups = (resources.clusters, resources.endpoints, resources.secrets, resources.listeners, resources.routes)
    snapshot: dict[str, dict[str, Resource]] = {kind: {} for kind in TYPES}
    for kind, group in zip(TYPES, groups, strict=True):
        for name, content in group.items():
            try:
                old = previous.get(kind, {}).get(name)
                resource = encode_resource(kind, content, old)
                if kind == LISTENERS and resource is not old and name in resources.fallback_listeners:
                    resource = resource._replace(fallback=encode_resource(kind, resources.fallback_listeners[name]))
                snapshot[kind][name] = resource
            except ParseError as error:
                resources.problems.append(f"{name} is not sent, correct its settings: {error}")
                if kind == ROUTES:
                    snapshot[kind][name] = encode_closed_routes(name)
    return snapshot


def encode_closed_routes(name: str) -> Resource:
    """Return a route table that rejects all requests. Unlike other resources, a route table cannot be removed."""
    return add_name(CLOSED_ROUTES, name)


def add_name(template: Resource, name: str) -> Resource:
    """Return a cluster or route table with `name`, from a template without one.

    It must be cheap: a client can request thousands.
    """
    # The name has the same field number in both types.
    return Resource(template.version, Cluster(name=name).SerializeToString() + template.data)


def encode_resource(kind: str, content: Json, previous: Resource | None = None) -> Resource:
    """Encode a resource, unless `previous` has the same content. Raises `ParseError`."""
    # Protobuf does not guarantee the same bytes after a restart of the agent, but the version must be the same.
    version = hashlib.sha256(json.encode(content, order="deterministic")).hexdigest()[:32]
    if previous is not None and previous.version == version:
        return previous
    return Resource(version, ParseDict({"@type": kind, **content}, Any()).value, _list_needs(content))


def _list_needs(content: Json) -> tuple[str, ...]:
    if "eds_cluster_config" in content:
        return (content["name"],)
    filters = [item["typed_config"] for chain in content.get("filter_chains", ()) for item in chain["filters"]]
    return tuple(item["rds"]["route_config_name"] for item in filters if "rds" in item)


CLOSED_ROUTES: Final = encode_resource(ROUTES, {**build_closed_route_table("closed"), "name": ""})
