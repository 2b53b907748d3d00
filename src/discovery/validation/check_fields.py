"""Warnings about checks that can never pass, and about fields without effect, which usually belong to another type of check.

A value that asks for the default behaviour causes no warning, because clients send such values with every check.
"""

from collections.abc import Iterator, Mapping
from typing import Final

from discovery.base.identifiers import fold
from discovery.model.definitions import MIN_DEREGISTER_SECONDS, MIN_INTERVAL_SECONDS, CheckSpec, ServiceSpec, get_check_type
from discovery.model.records import EXTERNAL_NODE_META, NO_DEFINITION, CheckDefinition, HealthCheck, NodeService, Weights
from discovery.model.rpc.requests import RegisterRequest
from discovery.syntax.field_names import go_name

from .check_targets import explain_address, explain_request
from .dns_names import find_address_warnings, find_name_warnings, find_service_dns_warnings
from .services import validate_weights

_NETWORK: Final = ("http", "tcp", "udp", "grpc", "h2ping")
"""Check types that agents also run for external nodes, in the order of their precedence.

A check definition has a field with the name of each type.
"""
_PERIODIC: Final = (*_NETWORK, "docker", "script", "os_service")
_THRESHOLDS: Final = ("success_before_passing", "failures_before_warning", "failures_before_critical")
_TYPES: Final[Mapping[str, tuple[str, ...]]] = {
    **{name: (name,) for name in (*_NETWORK, "os_service", "ttl")},
    **dict.fromkeys(("header", "method", "body", "disable_redirects"), ("http",)),
    **dict.fromkeys(("tls_server_name", "tls_skip_verify"), ("http", "tcp", "grpc", "h2ping")),
    "tcp_use_tls": ("tcp",),
    "grpc_use_tls": ("grpc",),
    "docker_container_id": ("docker",),
    **dict.fromkeys(("args", "script_args"), ("docker", "script")),
    **dict.fromkeys(("alias_node", "alias_service"), ("alias",)),
    **dict.fromkeys(("interval", "timeout", "initial_delay", "startup_grace", "hold_down", *_THRESHOLDS), _PERIODIC),
    "output_max_size": ("http", "docker", "script", "ttl", "alias"),
}
"""For each field of a check definition, the check types that use the field."""
_NEUTRAL: Final[Mapping[str, object]] = {"method": "GET", **dict.fromkeys(_THRESHOLDS, 1)}
_NOMAD_PREFIX: Final = "_nomad-check-"
"""Prefix of the IDs of Nomad's checks.

Nomad runs scripts itself, and registers them as TTL checks that still have a timeout. That timeout causes no warning.
"""
_MAX_ID_LENGTH: Final = 80

_Ignored = Iterator[tuple[str, str]]
"""Iterator over the fields that have no effect, as pairs of attribute name and reason."""


def find_check_warnings(check: CheckSpec, output_limit: int, owner: str = "") -> Iterator[str]:
    """Yield the warnings for a check that is registered with an agent.

    If the check is part of a service definition, `owner` is the ID of that service.
    """
    check_id = check.id or check.check_id or check.name
    yield from find_target_warnings(check, check_id)
    for name, reason in _find_in_agent_check(check, output_limit, owner):
        if not (name == "timeout" and check_id.startswith(_NOMAD_PREFIX)):
            yield _describe(_name_field(name), reason, check_id)


def find_target_warnings(check: CheckSpec | CheckDefinition, check_id: str) -> Iterator[str]:
    """Yield a warning if a check's URL or address is unusable. The warning omits the URL, because it may contain a password."""
    check_type = get_check_type(check) if isinstance(check, CheckSpec) else _get_network_type(check)
    if check_type == "http":
        reason = explain_request(check.http, check.method, check.header)
    elif check_type in _NETWORK:
        reason = explain_address(check.grpc.partition("/")[0] if check_type == "grpc" else getattr(check, check_type))
    else:
        return
    if reason:
        yield f"The {_name_field(check_type)} check can never pass: {reason}{_name_check(check_id)}"


def find_service_check_warnings(service: ServiceSpec, output_limit: int) -> Iterator[str]:
    """Yield the warnings for the checks in the definition of a service, without those of its sidecar."""
    for check in (service.check, *(service.checks or ())):
        if check is not None:
            yield from find_check_warnings(check, output_limit, service.id or service.name)


def find_catalog_warnings(request: RegisterRequest) -> Iterator[str]:
    """Yield the warnings for a registration in the catalog."""
    if not request.skip_node_update:
        yield from find_name_warnings("node", request.node)
        yield from find_address_warnings(request.address, (request.tagged_addresses or {}).values())
    yield from find_catalog_service_warnings(request.service)
    is_external = request.skip_node_update or EXTERNAL_NODE_META.items() <= (request.node_meta or {}).items()
    for check in (request.check, *(request.checks or ())):
        if check is not None:
            yield from find_catalog_check_warnings(check)
            if not is_external and (name := _get_network_type(check.definition)):
                reason = 'the check runs only if NodeMeta has "external-node": "true"'
                yield _describe(f"Definition.{_name_field(name)}", reason, check.check_id or check.name)


def find_catalog_service_warnings(service: NodeService | None) -> Iterator[str]:
    """Yield the warnings for a service in a catalog registration: names that DNS cannot look up, and invalid weights."""
    if service is None:
        return
    yield from find_service_dns_warnings(service)
    if service.weights and service.weights != Weights() and (problem := validate_weights(service.weights)):
        yield f"Weights has no effect: {problem}"


def find_catalog_check_warnings(check: HealthCheck) -> Iterator[str]:
    """Yield the warnings for a check in the catalog."""
    check_id = check.check_id or check.name
    if check.service_name and not check.service_id:
        yield _describe("ServiceName", "without ServiceID, the check belongs to the whole node", check_id)
    if check.definition != NO_DEFINITION:
        yield from find_target_warnings(check.definition, check_id)
        yield from (_describe(f"Definition.{_name_field(name)}", reason, check_id) for name, reason in _find_in_definition(check))


def _name_field(attribute: str) -> str:
    return go_name(attribute).replace("H2PINGUse", "H2PingUse")


def _describe(field: str, reason: str, check_id: str) -> str:
    return f"{field} has no effect: {reason}{_name_check(check_id)}"


def _name_check(check_id: str) -> str:
    return f" (check {check_id[:_MAX_ID_LENGTH]})" if check_id else ""


def _find_in_agent_check(check: CheckSpec, output_limit: int, owner: str) -> _Ignored:
    check_type = get_check_type(check)
    yield from _find_in_any_check(check, check_type, has_service=bool(owner or check.service_id))
    if owner and fold(check.service_id) not in ("", fold(owner)):
        yield "service_id", "the check belongs to the service in whose definition it is"
    if check.args and check.script_args and check.args != check.script_args:
        yield "script_args", "Args is used instead"
    if (owner or check.service_id) and 0 < check.deregister_critical_service_after.seconds < MIN_DEREGISTER_SECONDS:
        yield "deregister_critical_service_after", f"the minimum of {MIN_DEREGISTER_SECONDS:g}s is used instead"
    if check.output_max_size > output_limit:
        yield "output_max_size", f"the agent's check_output_max_size of {output_limit} is used instead"


def _find_in_definition(check: HealthCheck) -> _Ignored:
    definition = check.definition
    check_type = _get_network_type(definition)
    yield from _find_in_any_check(definition, check_type, has_service=bool(check.service_id))
    if definition.h2ping_use_tls and check_type != "h2ping":
        yield "h2ping_use_tls", _explain_type(check_type)
    if definition.session_name and check.type != "session":
        yield "session_name", 'it needs the Type "session"'


def _get_network_type(definition: CheckDefinition) -> str:
    return next((name for name in _NETWORK if getattr(definition, name)), "")


def _find_in_any_check(check: CheckSpec | CheckDefinition, check_type: str, *, has_service: bool) -> _Ignored:
    for name, types in _TYPES.items():
        value = getattr(check, name, None)
        if value and value != _NEUTRAL.get(name):
            if check_type not in types:
                yield name, _explain_type(check_type)
            elif name.startswith("tls_") and (reason := _explain_missing_tls(check, check_type)):
                yield name, reason
    if check.shell:
        yield "shell", "no shell is started, so name one as the first of the arguments"
    if check.deregister_critical_service_after and not has_service:
        yield "deregister_critical_service_after", "the check has no ServiceID"
    elif check.deregister_critical_service_after and not check_type:
        yield "deregister_critical_service_after", _explain_type(check_type)
    if check_type in _PERIODIC and check.interval and check.interval.seconds < MIN_INTERVAL_SECONDS:
        yield "interval", f"the minimum of {MIN_INTERVAL_SECONDS:g}s is used instead"


def _explain_type(check_type: str) -> str:
    if check_type:
        return f"a check of the type {check_type} does not use it"
    return "of the checks in the catalog, agents run only those with HTTP, TCP, UDP, GRPC or H2PING"


def _explain_missing_tls(check: CheckSpec | CheckDefinition, check_type: str) -> str:
    """Return why a check does not use TLS, or an empty text if it does."""
    if check_type == "http":
        return "" if check.http.lower().startswith("https:") else "the check uses no TLS, unless it is redirected to https"
    switch = f"{check_type}_use_tls"
    return "" if getattr(check, switch) else f"the check uses no TLS without {_name_field(switch)}"
