"""Validation of services and metadata, shared by agents and servers.

Source: Consul's documentation of proxies and gateways. The error texts and their order are those of Consul 1.8.7.
"""

import re
from collections.abc import Iterator, Mapping, Sequence
from typing import Final

from msgspec.structs import replace

from discovery.base.errors import InvalidRequest
from discovery.base.identifiers import fold, join_host_port
from discovery.base.limits import MAX_PORT
from discovery.model.mesh.service_kinds import API_GATEWAY, CONNECT_PROXY, GATEWAYS, INGRESS_GATEWAY
from discovery.model.overrides import NO_OVERRIDE, OVERRIDE_KEY, ServiceOverride, format_override
from discovery.model.records import Connect, ExposePath, NodeService, Proxy, ServicePort, Upstream, Weights

from .envoy_access_logs import find_format_problems

WAN_FEDERATION_KEY: Final = "consul-wan-federation"
"""Key in the metadata of a mesh gateway through which Consul's servers reach those of other datacenters."""

_PROTOCOLS: Final = ("http", "http2")
_DESTINATION_TYPES: Final = ("", "service", "prepared_query")
_PROXY_MODES: Final = ("", "direct", "transparent")
_MAX_WEIGHT: Final = 65535
_META_KEY: Final = re.compile(r"[a-zA-Z0-9_-]+")
MAX_META_PAIRS: Final = 64
_MAX_KEY_LENGTH: Final = 128
_MAX_VALUE_LENGTH: Final = 512
_RESERVED_PREFIX: Final = "consul-"


def format_errors(errors: Sequence[str]) -> str:
    """Return a list of errors in Consul's text format."""
    count = "1 error" if len(errors) == 1 else f"{len(errors)} errors"
    return f"{count} occurred:\n" + "".join(f"\t* {error}\n" for error in errors) + "\n"


def validate_address(address: str) -> str:
    """Return the error in the address of a service, or an empty text."""
    # A service can listen on such an address, but clients cannot connect to it.
    return "Invalid service address" if address in ("0.0.0.0", "::", "[::]") else ""


def validate_weights(weights: Weights) -> str:
    """Return the error in weights for SRV records, or an empty string."""
    if weights.passing < 1:
        return "Passing must be greater than 0"
    if weights.warning < 0:
        return "Warning must be greater or equal than 0"
    if max(weights.passing, weights.warning) > _MAX_WEIGHT:
        return f"DNS Weight must be between 0 and {_MAX_WEIGHT}"
    return ""


def require_valid_override(override: ServiceOverride) -> None:
    """Raise `InvalidRequest` unless an override asks for something, and an instance can have it."""
    if override == NO_OVERRIDE:
        raise InvalidRequest("An override needs at least one of Weight, AddTags, RemoveTags and Reset")
    if override.weight is not None and not 1 <= override.weight <= _MAX_WEIGHT:
        advice = " To take an instance out of lookups, use maintenance mode." if override.weight == 0 else ""
        raise InvalidRequest(f"Weight is {override.weight}, expected 1 to {_MAX_WEIGHT}.{advice}")
    if not all(tag.strip() for tag in override.add_tags + override.remove_tags):
        raise InvalidRequest("A tag to add or remove is empty")
    if len(format_override(override).encode()) > _MAX_VALUE_LENGTH:
        raise InvalidRequest(
            f"The override would be longer than {_MAX_VALUE_LENGTH} bytes. Reset it, or put the tags into the definition."
        )
    if both := set(map(fold, override.add_tags)).intersection(map(fold, override.remove_tags)):
        raise InvalidRequest(f'Tag "{min(both)}" is both added and removed')


def validate_metadata(meta: Mapping[str, str] | None, kind: str = "") -> Iterator[str]:
    """Yield the errors in the metadata of a node, or of a service of this `kind`."""
    if not meta:
        return
    # The agent adds the override's key, which must not invalidate a definition.
    if len(meta) - (OVERRIDE_KEY in meta) > MAX_META_PAIRS:
        yield f"Node metadata cannot contain more than {MAX_META_PAIRS} key/value pairs"
    for key, value in sorted(meta.items()):
        if error := _validate_pair(key, value, kind):
            yield f"Couldn't load metadata pair ('{key}', '{value}'): {error}"


def _validate_pair(key: str, value: str, kind: str) -> str:
    if not key:
        return "Key cannot be blank"
    if not _META_KEY.fullmatch(key):
        return "Key contains invalid characters"
    if len(key) > _MAX_KEY_LENGTH:
        return f"Key is too long (limit: {_MAX_KEY_LENGTH} characters)"
    if key.startswith(_RESERVED_PREFIX) and (kind, key) != ("mesh-gateway", WAN_FEDERATION_KEY):
        return f"Key prefix '{_RESERVED_PREFIX}' is reserved for internal use"
    return f"Value is too long (limit: {_MAX_VALUE_LENGTH} characters)" if len(value) > _MAX_VALUE_LENGTH else ""


def validate_ports(ports: Sequence[ServicePort] | None) -> Iterator[str]:
    """Yield the errors in the named ports of a service. Port names are case-insensitive, because they are DNS labels."""
    if not ports:
        return
    names = set()
    for port in ports:
        if not port.name.strip():
            yield "Ports.Name cannot be empty"
        elif port.name.lower() in names:
            yield f'Ports.Name "{port.name}" has to be unique'
        if not 0 < port.port <= MAX_PORT:
            yield f"Ports.Port must be non-zero, from 1 to {MAX_PORT}, but is {port.port}"
        names.add(port.name.lower())
    defaults = sum(port.default for port in ports)
    if defaults != 1:
        yield "only one port can be marked as default" if defaults else "one of the Ports must be marked as Default"


def find_default_port(ports: Sequence[ServicePort] | None) -> int:
    """Return the number of the default port, or 0."""
    return next((port.port for port in ports or () if port.default), 0)


def validate_mesh_service(kind: str, port: int, proxy: Proxy, connect: Connect, socket_path: str = "") -> Iterator[str]:
    """Yield the errors in the settings of a proxy or gateway. Yield nothing for other kinds of services."""
    if kind == CONNECT_PROXY:
        yield from _validate_proxy(proxy, connect, has_listener=bool(port or socket_path))
    elif kind in GATEWAYS:
        yield from _validate_gateway(kind, port, proxy, connect)


def find_service_problems(service: NodeService) -> Iterator[str]:
    """Yield an error for each setting that would make connections fail, reach the wrong service, or go unlogged.

    Agents and the leader both call this function, so it is the place for a new rule (docs/contributing/formats.md).
    Call it only for new registrations. Earlier releases accepted such settings, so stored services may have them.
    """
    if service.connect.native and not (service.port or service.ports or service.socket_path):
        yield "A service with Connect.Native needs a Port or a SocketPath"
    if logs := service.proxy.access_logs:
        yield from find_format_problems(logs.json_format, logs.text_format)
        if logs.type not in ("", "stdout", "stderr", "file"):
            yield f'AccessLogs.Type is {logs.type!r:.100}, expected "stdout", "stderr" or "file"'
        if bool(logs.path) != (logs.type == "file"):
            yield 'AccessLogs.Path and the Type "file" must be set together'
        if logs.json_format and logs.text_format:
            yield "AccessLogs has both JSONFormat and TextFormat, expected at most one"
    if service.kind != CONNECT_PROXY:
        return
    if service.proxy.destination_service_name == "*":
        yield 'Proxy.DestinationServiceName is "*", expected the name of one service'
    # `validate_mesh_service` compares the types as they are written.
    typed = [replace(each, destination_type=each.destination_type or "service") for each in service.proxy.upstreams or ()]
    yield from (error for error in _validate_upstreams(typed) if "duplicates of" in error)
    for upstream in service.proxy.upstreams or ():
        if upstream.destination_name == "*" and not upstream.centrally_configured:
            yield 'The DestinationName of an upstream is "*", expected the name of one service'
        places = (upstream.datacenter, upstream.destination_peer, upstream.destination_partition not in ("", "default"))
        if sum(map(bool, places)) > 1:
            yield f'Upstream "{upstream.destination_name}" has more than one of Datacenter, DestinationPeer, DestinationPartition'


def _validate_proxy(proxy: Proxy, connect: Connect, *, has_listener: bool) -> Iterator[str]:
    if not proxy.destination_service_name.strip():
        yield "Proxy.DestinationServiceName must be non-empty for Connect proxy services"
    if not has_listener:
        yield "Port must be set for a Connect proxy"
    if connect.native:
        yield "A Proxy cannot also be Connect Native, only typical services"
    if proxy.mode not in _PROXY_MODES:
        yield f'Invalid Proxy Mode: "{proxy.mode}", expected "direct" or "transparent"'
    yield from validate_ports(proxy.local_service_ports)
    yield from _validate_upstreams(proxy.upstreams or ())
    yield from _validate_exposed_paths(proxy.expose.paths or ())


def _validate_upstreams(upstreams: Sequence[Upstream]) -> Iterator[str]:
    destinations = set()
    listeners = set()
    for upstream in upstreams:
        if error := _validate_upstream(upstream):
            yield error
            continue
        key = (
            f'[type="{upstream.destination_type}", name="{upstream.destination_name}", '
            f'namespace="{upstream.destination_namespace}", datacenter="{upstream.datacenter}"]'
        )
        destination = (key, upstream.destination_partition, upstream.destination_peer, upstream.destination_port)
        address = join_host_port(upstream.local_bind_address or "127.0.0.1", upstream.local_bind_port)
        listener = upstream.local_bind_socket_path or address
        if destination in destinations:
            yield f"upstreams cannot contain duplicates of {key}"
        elif listener in listeners and not upstream.centrally_configured:
            yield f'upstreams cannot contain duplicates by local bind address and port; "{listener}" is specified twice'
        destinations.add(destination)
        listeners.add(listener)


def _validate_upstream(upstream: Upstream) -> str:
    if upstream.destination_type not in _DESTINATION_TYPES:
        return f'unknown upstream destination type: "{upstream.destination_type}"'
    if not upstream.destination_name:
        return "upstream destination name cannot be empty"
    if upstream.local_bind_port and upstream.local_bind_socket_path:
        return "only one of upstream local bind port or local socket path can be defined and nonzero"
    is_bound = upstream.local_bind_port or upstream.local_bind_socket_path
    return "" if is_bound or upstream.centrally_configured else "upstream local bind port cannot be zero"


def _validate_exposed_paths(paths: Sequence[ExposePath]) -> Iterator[str]:
    ports = set()
    for path in paths:
        if not path.path:
            yield "expose.paths: empty path exposed"
        if path.listener_port in ports:
            yield "expose.paths: duplicate listener ports exposed"
        ports.add(path.listener_port)
        if not 0 < path.listener_port <= MAX_PORT:
            yield f"expose.paths: invalid listener port: {path.listener_port}"
        protocol = path.protocol.lower()
        if protocol and protocol not in _PROTOCOLS:
            yield f"protocol '{protocol}' not supported for path: {path.path}, must be in: [{' '.join(_PROTOCOLS)}]"


def _validate_gateway(kind: str, port: int, proxy: Proxy, connect: Connect) -> Iterator[str]:
    if port == 0 and kind not in (INGRESS_GATEWAY, API_GATEWAY):
        yield f"Port must be non-zero for a {kind}"
    if connect.sidecar_service is not None:
        yield f"A {kind} cannot have a sidecar service defined"
    settings = {
        "DestinationServiceName": proxy.destination_service_name,
        "DestinationServiceID": proxy.destination_service_id,
        "LocalServiceAddress": proxy.local_service_address,
        "LocalServicePort": proxy.local_service_port,
        "LocalServiceSocketPath": proxy.local_service_socket_path,
        "Upstreams": proxy.upstreams,
    }
    for name, value in settings.items():
        if value:
            yield f"The Proxy.{name} configuration is invalid for a {kind}"
