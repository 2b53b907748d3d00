"""Validation of service and check definitions with Consul's error texts, and their defaults, IDs and names.

Source: Consul HTTP API documentation (`agent/service/register`, `agent/check/register`).
"""

from collections.abc import Iterator
from typing import Final

import msgspec

from discovery.base.errors import InvalidRequest
from discovery.base.identifiers import fold, parse_ip
from discovery.model.definitions import CheckSpec, ServiceSpec
from discovery.model.mesh.virtual_ips import without_virtual_ips
from discovery.model.overrides import OVERRIDE_KEY
from discovery.model.records import (
    CONSUL_SERVICE,
    CRITICAL,
    DEFAULT_WEIGHTS,
    PASSING,
    WARNING,
    Connect,
    NodeService,
    Proxy,
    ServiceAddress,
    is_empty,
)
from discovery.model.selection.instances import PANIC_KEY, is_valid_threshold
from discovery.validation.services import (
    find_default_port,
    find_service_problems,
    format_errors,
    validate_address,
    validate_mesh_service,
    validate_metadata,
    validate_ports,
    validate_weights,
)

from .entries import FILE, REMOTE
from .settings import Settings

_INVALID_CHECK: Final = {FILE: "Check is not valid: ", REMOTE: "Invalid check: "}

STATUSES: Final = (PASSING, WARNING, CRITICAL)
_IP_VERSIONS: Final = {"lan_ipv4": 4, "wan_ipv4": 4, "lan_ipv6": 6, "wan_ipv6": 6}


# --- Services --------------------------------------------------------------------------------------------------------


def validate_service(spec: ServiceSpec, source: str) -> None:
    """Validate a service without its checks. Raises `InvalidRequest`."""
    if not spec.name:
        raise InvalidRequest("Service name missing" if source == FILE else "Missing service name")
    if fold(spec.id) == CONSUL_SERVICE and fold(spec.name) != CONSUL_SERVICE:
        raise InvalidRequest(f'Service ID "{spec.id}" is reserved for the servers. Choose another ID.')
    if problem := validate_address(spec.address):
        raise InvalidRequest(problem)
    if spec.weights is not None and (problem := validate_weights(spec.weights)):
        raise InvalidRequest(f"Invalid Weights: {problem}")
    if not is_valid_threshold(spec.panic_threshold):
        raise InvalidRequest(f"Invalid panic_threshold {spec.panic_threshold:g}: expected a share from 0 to 1, such as 0.3")
    for problem in validate_metadata(_build_meta(spec), spec.kind):
        raise InvalidRequest(f"Invalid Service Meta: {problem}")
    if spec.ports and (spec.port or spec.socket_path):
        raise InvalidRequest("A service with Ports cannot have a Port or a SocketPath. Remove one of them.")
    if source == FILE and spec.socket_path and (spec.address or spec.port):
        raise InvalidRequest("A service cannot have both socket_path and address or port. Remove one of them.")
    problems = [
        *validate_ports(spec.ports),
        *validate_mesh_service(spec.kind, find_port(spec), spec.proxy or Proxy(), spec.connect or Connect(), spec.socket_path),
    ]
    if problems:
        raise InvalidRequest(format_errors(problems))


def find_port(spec: ServiceSpec) -> int:
    """Return the service's port, or its default port if it has several. Return 0 if it has no port."""
    return spec.port or find_default_port(spec.ports)


def create_node_service(spec: ServiceSpec) -> NodeService:
    """Return the service in the form in which the agent stores it and the catalog receives it (see `normalize_service`)."""
    service = NodeService(
        kind=spec.kind,
        id=spec.id or spec.name,
        service=spec.name,
        tags=list(spec.tags or ()),
        address=spec.address,
        tagged_addresses=_tagged_addresses(spec),
        meta=_build_meta(spec),
        port=find_port(spec),
        ports=spec.ports or None,
        socket_path=spec.socket_path,
        locality=spec.locality,
        ai=spec.ai,
        weights=spec.weights or DEFAULT_WEIGHTS,
        enable_tag_override=spec.enable_tag_override,
        proxy=_fill_upstream_types(spec.proxy or Proxy()),
        connect=Connect(native=spec.connect is not None and spec.connect.native),
    )
    return without_virtual_ips(service)


def _build_meta(spec: ServiceSpec) -> dict[str, str] | None:
    """Return the `meta` of a service definition. If `panic_threshold` is set, add it as a further entry."""
    # A tool may register what it has read from the agent. The key must then not outlast the override.
    meta = {key: value for key, value in (spec.meta or {}).items() if key != OVERRIDE_KEY}
    return meta | {PANIC_KEY: str(spec.panic_threshold)} if spec.panic_threshold else meta or None


def _fill_upstream_types(proxy: Proxy) -> Proxy:
    """Fill in the default type of the upstreams: a service."""
    upstreams = [
        msgspec.structs.replace(upstream, destination_type=upstream.destination_type or "service")
        for upstream in proxy.upstreams or ()
    ]
    return msgspec.structs.replace(proxy, upstreams=upstreams or None)


def _tagged_addresses(spec: ServiceSpec) -> dict[str, ServiceAddress] | None:
    """Return the given tagged addresses. If the service address is an IP address, add it as LAN and WAN address."""
    tagged = dict(spec.tagged_addresses or {})
    version = _find_ip_version(spec.address)
    if not version:
        return tagged or None
    own = ServiceAddress(spec.address, find_port(spec))
    return {f"lan_ipv{version}": own, f"wan_ipv{version}": own} | tagged


def _find_ip_version(text: str) -> int:
    """Return 4, 6, or 0 if `text` is not an IP address. An IPv4 address in the notation of IPv6 counts as IPv4, as in DNS."""
    try:
        return parse_ip(text).version
    except ValueError:
        return 0


def find_problems(definition: NodeService | CheckSpec) -> Iterator[str]:
    """Yield a message for each mistake in a definition that existing files and data directories may contain.

    The API rejects such a definition. In a configuration file it only causes a warning, so that the agent starts after an
    upgrade.
    """
    if isinstance(definition, CheckSpec):
        if definition.failures_before_warning > definition.failures_before_critical:
            yield "FailuresBeforeWarning is above FailuresBeforeCritical, so the check would become critical without a warning"
        return
    for tag, tagged in (definition.tagged_addresses or {}).items():
        if tag in _IP_VERSIONS and _find_ip_version(tagged.address) != _IP_VERSIONS[tag]:
            yield f'Tagged address {tag} is "{tagged.address}", expected an IPv{_IP_VERSIONS[tag]} address'
    yield from find_service_problems(definition)


# --- Checks ----------------------------------------------------------------------------------------------------------


def list_service_checks(spec: ServiceSpec) -> list[CheckSpec]:
    """Return the checks of a service with their IDs and names, `check` first. An empty `check` is ignored."""
    given = [spec.check] if spec.check is not None and not is_empty(spec.check) else []
    given += spec.checks or []
    service_id = spec.id or spec.name
    return [
        msgspec.structs.replace(
            check,
            id="",
            check_id=check.check_id or (f"service:{service_id}:{number}" if len(given) > 1 else f"service:{service_id}"),
            name=check.name or f"Service '{spec.name}' check",
            service_id=service_id,
            token=check.token or spec.token,
        )
        for number, check in enumerate(given, start=1)
    ]


def assign_check_id(spec: CheckSpec) -> CheckSpec:
    """Return the definition of a standalone check with `check_id` filled in, from `id`, `check_id` or else the check's name."""
    return msgspec.structs.replace(spec, id="", check_id=spec.id or spec.check_id or spec.name)


def validate_checks(checks: list[CheckSpec], source: str) -> None:
    """Validate the checks of a service. Raises `InvalidRequest`.

    An unknown `status` is an error in a request to the API, but is accepted in a configuration file.
    """
    for check in checks:
        if problem := find_check_error(check):
            raise InvalidRequest(_INVALID_CHECK[source] + problem)
        if source == REMOTE and check.status and check.status not in STATUSES:
            raise InvalidRequest("Status for checks must 'passing', 'warning', 'critical'")


def validate_standalone_check(spec: CheckSpec, source: str) -> None:
    """Validate a check that is registered without its service. Raises `InvalidRequest`."""
    if not spec.name:
        raise InvalidRequest("Missing check name")
    if source == REMOTE and spec.status and spec.status not in STATUSES:
        raise InvalidRequest("Bad check status")
    if problem := find_check_error(spec):
        raise InvalidRequest(_INVALID_CHECK[source] + problem)


def find_check_error(spec: CheckSpec) -> str:
    """Return Consul's error text for an invalid check, or an empty string."""
    periodic = is_periodic(spec)
    alias = bool(spec.alias_service or spec.alias_node)
    if spec.interval > 0 and spec.ttl > 0:
        return "Interval and TTL cannot both be specified"
    if periodic and spec.interval <= 0:
        return "Interval must be > 0 for Script, HTTP, H2PING, TCP, UDP or OSService checks"
    if alias and periodic:
        return "Interval cannot be set for Alias checks"
    if alias and spec.ttl > 0:
        return "TTL must be not be set for Alias checks"
    if not periodic and not alias and spec.ttl <= 0:
        return "TTL must be > 0 for TTL checks"
    return "MaxOutputMaxSize must be positive" if spec.output_max_size < 0 else ""


def is_script(spec: CheckSpec) -> bool:
    return bool(spec.args or spec.script_args or spec.docker_container_id)


def is_periodic(spec: CheckSpec) -> bool:
    return is_script(spec) or bool(spec.http or spec.tcp or spec.udp or spec.grpc or spec.h2ping or spec.os_service)


def require_scripts_allowed(spec: CheckSpec, source: str, settings: Settings) -> None:
    """Reject a script check that the configuration does not allow. Raises `InvalidRequest`."""
    if not is_script(spec) or settings.enable_script_checks:
        return
    if source != FILE:
        raise InvalidRequest(
            "Scripts are disabled on this agent from remote calls; to enable, configure 'enable_script_checks' to true"
        )
    if not settings.enable_local_script_checks:
        raise InvalidRequest(
            "Scripts are disabled on this agent; to enable, configure 'enable_script_checks' or "
            "'enable_local_script_checks' to true"
        )
