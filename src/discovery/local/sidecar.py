"""Sidecar proxies: services that the shorthand `connect { sidecar_service {} }` creates next to their parent.

Source: Consul documentation, "sidecar service registration".
"""

from collections.abc import Collection, Mapping
from itertools import chain
from types import NoneType, UnionType
from typing import Any, Final, Union, get_args, get_origin, get_type_hints

import msgspec

from discovery.base.errors import InvalidRequest
from discovery.base.identifiers import join_host_port
from discovery.model.definitions import CheckSpec, ServiceSpec
from discovery.model.mesh.service_kinds import CONNECT_PROXY
from discovery.model.records import NodeService, Proxy, Weights, is_default_scope
from discovery.syntax.duration import Duration
from discovery.validation.services import format_errors

from .definitions import find_port, list_service_checks
from .settings import Settings

LISTENING_CHECK_NAME: Final = "Connect Sidecar Listening"


def sidecar_id(service_id: str) -> str:
    return f"{service_id}-sidecar-proxy"


def create_sidecar(
    parent: ServiceSpec, shorthand: Mapping[str, object], settings: Settings, used_ports: Collection[int], current_port: int
) -> ServiceSpec:
    """Return the sidecar of `parent` that `shorthand` describes.

    `used_ports` are the ports of the registered services. `current_port` is that of an earlier registration of this sidecar,
    or 0. Raises `InvalidRequest`, for example if no port is free.
    """
    spec = _convert(shorthand, ServiceSpec, "SidecarService")
    assert isinstance(spec, ServiceSpec)
    if spec.id:
        raise InvalidRequest(format_errors(["A SidecarService cannot specify an ID as this is managed by the agent"]))
    if spec.connect is not None and spec.connect.sidecar_service is not None:
        raise InvalidRequest(format_errors(["A SidecarService cannot have a nested SidecarService"]))
    service_id = parent.id or parent.name
    port = find_port(spec) or _find_free_port(settings, {*used_ports} - {current_port} | {find_port(parent)}, current_port)
    has_only_socket = bool(spec.socket_path) and not spec.port
    address = spec.address or ("" if has_only_socket else parent.address)
    proxy = _fill_proxy(parent, spec.proxy or Proxy())
    default_checks = _list_default_checks(service_id, address or proxy.local_service_address, 0 if has_only_socket else port)
    return msgspec.structs.replace(
        spec,
        id=sidecar_id(service_id),
        kind=spec.kind or CONNECT_PROXY,
        name=spec.name or f"{parent.name}-sidecar-proxy",
        address=address,
        port=spec.port if spec.ports or spec.socket_path else port,
        locality=spec.locality or parent.locality,
        weights=None if spec.weights == Weights() else spec.weights,
        tags=spec.tags or parent.tags,
        meta=spec.meta or parent.meta,
        panic_threshold=spec.panic_threshold or parent.panic_threshold,
        token=spec.token or parent.token,
        proxy=proxy,
        checks=spec.checks if list_service_checks(spec) else default_checks,
    )


def _fill_proxy(parent: ServiceSpec, proxy: Proxy) -> Proxy:
    proxy = msgspec.structs.replace(
        proxy,
        destination_service_name=proxy.destination_service_name or parent.name,
        destination_service_id=proxy.destination_service_id or parent.id or parent.name,
    )
    if socket_path := proxy.local_service_socket_path or ("" if proxy.local_service_port else parent.socket_path):
        return msgspec.structs.replace(proxy, local_service_socket_path=socket_path)
    return msgspec.structs.replace(
        proxy,
        local_service_address=proxy.local_service_address or "127.0.0.1",
        local_service_port=proxy.local_service_port or find_port(parent),
        local_service_ports=proxy.local_service_ports or parent.ports or None,
    )


def _list_default_checks(service_id: str, host: str, port: int) -> list[CheckSpec]:
    """Return the checks of a sidecar whose definition has none. `service_id` is that of its parent."""
    alias = CheckSpec(name=f"Connect Sidecar Aliasing {service_id}", alias_service=service_id)
    if not port:
        return [alias]
    address = join_host_port(host or "127.0.0.1", port)
    return [CheckSpec(name=LISTENING_CHECK_NAME, tcp=address, interval=Duration.from_seconds(10)), alias]


def list_omitted_checks(sidecar: NodeService, token: str) -> list[CheckSpec]:
    """Return the default checks that Consul gives to a stored sidecar, with their IDs."""
    host = sidecar.address or sidecar.proxy.local_service_address
    checks = _list_default_checks(sidecar.id.removesuffix(sidecar_id("")), host, sidecar.port)
    return list_service_checks(ServiceSpec(id=sidecar.id, name=sidecar.service, token=token, checks=checks))


def _find_free_port(settings: Settings, used_ports: Collection[int], preferred: int) -> int:
    first = settings.sidecar_min_port
    last = settings.sidecar_max_port
    for port in chain((preferred,), range(first, last + 1)):
        if first <= port <= last and port not in used_ports:
            return port
    raise InvalidRequest(f"no port provided for sidecar_service and none left in the configured range [{first}, {last}]")


# --- Decoding --------------------------------------------------------------------------------------------------------
# The shorthand has not been decoded yet: it has Go's field names in any case if it comes from the API, and names with underscores
# if it comes from a file.


def _convert(value: Any, kind: Any, name: str) -> Any:
    if get_origin(kind) in (UnionType, Union):
        if value is None:
            return None
        kind = next(part for part in get_args(kind) if part is not NoneType)
    if isinstance(kind, type) and issubclass(kind, msgspec.Struct):
        return _convert_struct(value, kind, name)
    if kind is Duration:
        return _convert_duration(value)
    origin = get_origin(kind)
    if origin is list and isinstance(value, list):
        return [_convert(item, get_args(kind)[0], name) for item in value]
    if origin is dict and isinstance(value, dict):
        return {key: _convert(item, get_args(kind)[1], name) for key, item in value.items()}
    try:
        return msgspec.convert(value, kind)
    except msgspec.ValidationError as error:
        raise InvalidRequest(f"Request decode failed: {name}: {error}") from None


def _convert_struct(value: Any, kind: type[msgspec.Struct], name: str) -> msgspec.Struct:
    if not isinstance(value, Mapping):
        raise InvalidRequest(f"Request decode failed: {name}: expected an object")
    hints = get_type_hints(kind)
    known = {field.encode_name.lower(): field.name for field in msgspec.structs.fields(kind)}
    found: dict[str, Any] = {}
    for key, item in value.items():
        field = known.get(key.lower().replace("_", ""))
        if is_default_scope(kind, key.lower(), item):
            continue
        if field is None:
            raise InvalidRequest(f'Request decode failed: json: unknown field "{key}"')
        if item is not None:
            found[field] = _convert(item, hints[field], key)
    return kind(**found)


def _convert_duration(value: Any) -> Duration:
    if isinstance(value, str):
        try:
            return Duration.parse(value)
        except ValueError as error:
            raise InvalidRequest(f"Request decode failed: {error}") from None
    if isinstance(value, int) and not isinstance(value, bool):
        return Duration(value)
    raise InvalidRequest(f"Request decode failed: {value!r} is not a duration")
