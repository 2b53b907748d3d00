"""Rules of Consul 1.16 for config entries, which `admission.py` applies.

Stored entries may break them, so they never stop the start of an agent.
"""

import re
from collections.abc import Callable, Iterator
from contextlib import suppress
from itertools import chain
from typing import Final

lazy from cryptography import exceptions, x509
lazy from cryptography.hazmat.primitives.asymmetric.rsa import RSAPublicKey

from discovery.base.identifiers import fold
from discovery.model.mesh.config_entries import (
    GLOBAL,
    MALFORMED_ERRORS,
    PROTOCOL_KINDS,
    SERVICE_DEFAULTS,
    WILDCARD,
    ConfigEntry,
    FindEntry,
    find_protocol,
)
from discovery.model.mesh.service_kinds import INGRESS_GATEWAY, TERMINATING_GATEWAY
from discovery.model.rpc.requests import ConfigEntryRequest
from discovery.state.config_entries import ConfigEntries
from discovery.syntax.filters.syntax import FilterError, parse_filter
from discovery.syntax.pem import load_certificate
from discovery.validation.envoy_access_logs import find_format_problems
from discovery.validation.problems import Problem, Problems

from .base import HTTP_METHODS, find_duplicate
from .intention_problems import validate_meta
from .rules import HOST, MAX_FILTER

_Problems = Iterator[str]
"""Descriptions of problems. An empty text stands for a slow step that has found none."""

_ROUTING_KINDS: Final = ("service-router", "service-splitter")
_OTHER_GATEWAY: Final = {INGRESS_GATEWAY: TERMINATING_GATEWAY, TERMINATING_GATEWAY: INGRESS_GATEWAY}
_LISTENER_LABEL: Final = re.compile(r"(?!-)[a-z0-9-]+(?<!-)")
_MIN_RSA_BITS: Final = 2048


def find_entry_problems(
    entries: ConfigEntries, request: ConfigEntryRequest, entry: ConfigEntry | None, find: FindEntry
) -> Problems:
    """Yield the problems of the entry that `request` changes. `entry` and `find` both show it before the change, or after it."""
    parts: list[_Problems] = []
    if entry is not None:
        own = _RULES[request.kind](entry) if request.kind in _RULES else iter(())
        parts += (validate_meta(entry.get("Meta") or {}), own, _check_other_entries(entry, find))
    if request.kind in (*PROTOCOL_KINDS, *_ROUTING_KINDS):
        gateways = [row for (kind, _), row in entries.table.rows.items() if kind == INGRESS_GATEWAY]
        parts.append(_check_listeners(gateways, find, None if request.kind == "proxy-defaults" else fold(request.name)))
    yield from (Problem(text) if text else None for text in chain(*parts))


def find_listener_mismatches(entry: ConfigEntry | None, find: FindEntry) -> Problems:
    """Yield the services whose protocol differs from that of their listener, if `entry` is an ingress gateway."""
    for listener in entry.get("Listeners") or () if entry and entry["Kind"] == INGRESS_GATEWAY else ():
        for service in (each["Name"] for each in listener.get("Services") or ()):
            if service != WILDCARD and (protocol := find_protocol(find, service)) != listener["Protocol"]:
                yield Problem(
                    f'service "{service}" has protocol "{protocol}", which does not match defined listener protocol '
                    f'"{listener["Protocol"]}"'
                )
        yield None


# --- Several entries ---


def _check_other_entries(entry: ConfigEntry, find: FindEntry) -> _Problems:
    other = _OTHER_GATEWAY.get(entry["Kind"])
    if other and find(other, entry["Name"]):
        yield f"an entry of the kind {other} has the same name; delete it, or choose another name for this gateway"
    if entry.get("MutualTLSMode") == "permissive" and not (find("mesh", "mesh") or {}).get("AllowEnablingPermissiveMutualTLS"):
        yield 'MutualTLSMode "permissive" admits callers without an intention; first set AllowEnablingPermissiveMutualTLS in mesh'


def _check_listeners(gateways: list[ConfigEntry], find: FindEntry, only_service: str | None) -> _Problems:
    """Yield the services that an ingress listener cannot serve. TCP fits any service that has no router or splitter."""
    for gateway in gateways:
        # A malformed gateway from a backup serves no traffic, and must not prevent the changes of all services.
        with suppress(*MALFORMED_ERRORS):
            yield from _check_gateway_listeners(gateway, find, only_service)


def _check_gateway_listeners(gateway: ConfigEntry, find: FindEntry, only_service: str | None) -> _Problems:
    for listener in gateway.get("Listeners") or ():
        expected = listener["Protocol"]
        for name in (service["Name"] for service in listener.get("Services") or ()):
            if name == WILDCARD or only_service not in (None, fold(name)) or find_protocol(find, name) == expected:
                continue
            if expected != "tcp" or any(find(kind, name) for kind in _ROUTING_KINDS):
                yield (
                    f'service "{name}" would no longer match the protocol "{expected}" of its ingress listener on port '
                    f"{listener.get('Port')}; first remove it from the ingress-gateway entry"
                )
        yield ""


# --- Single entries ---


def _check_defaults(entry: ConfigEntry) -> _Problems:
    if entry["Name"] in ("", WILDCARD):
        yield f'Name is "{entry["Name"]}", expected the name of one service. Use proxy-defaults "{GLOBAL}" for all services.'
    upstreams = entry.get("UpstreamConfig")
    destination = entry.get("Destination")
    if upstreams is not None and destination is not None:
        yield "UpstreamConfig and Destination cannot be set together"
    for address in (destination or {}).get("Addresses") or ():
        if not HOST.fullmatch(address):
            yield f'Destination: "{address}" is not an IP address or a host name'


def _check_proxy_defaults(entry: ConfigEntry) -> _Problems:
    if isinstance((entry.get("Config") or {}).get("protocol"), list | dict):
        yield 'Config.protocol is a list or an object, expected a text such as "http"'
    logs = entry.get("AccessLogs") or {}
    yield from find_format_problems(logs.get("JSONFormat", ""), logs.get("TextFormat", ""))


def _check_router(entry: ConfigEntry) -> _Problems:
    for route in entry.get("Routes") or ():
        for method in ((route.get("Match") or {}).get("HTTP") or {}).get("Methods") or ():
            if method not in HTTP_METHODS:
                yield f'Methods contains "{method}", expected one of: {", ".join(HTTP_METHODS)}'


def _check_resolver(entry: ConfigEntry) -> _Problems:
    for name, subset in (entry.get("Subsets") or {}).items():
        # Only a stored filter can be longer, and it would be slow to parse.
        if 0 < len(text := subset.get("Filter", "")) <= MAX_FILTER:
            try:
                parse_filter(text)
            except FilterError as error:
                yield f'the Filter of the subset "{name}" is not a valid expression: {error}'
            yield ""
    failovers = entry.get("Failover") or {}
    for subset, failover in failovers.items():
        if not any(value for field, value in failover.items() if field != "Policy"):
            yield f'Failover["{subset}"] has no target, expected Service, ServiceSubset, Datacenters or Targets'
    for target in (entry.get("Redirect") or {}, *failovers.values()):
        if (namespace := target.get("Namespace", "default")) != "default":
            yield f'Namespace "{namespace}" is not supported, expected default'


def _check_ingress(entry: ConfigEntry) -> _Problems:
    common = _get_secret_source(entry)
    for listener in entry.get("Listeners") or ():
        location = f"(listener on port {listener.get('Port')})"
        services = listener.get("Services") or ()
        if duplicate := find_duplicate(fold(service["Name"]) for service in services):
            yield f'Services contains "{duplicate}" more than once {location}. List all its Hosts in one item.'
        own = _get_secret_source(listener)
        inherited = common | own
        sources = [common] if "CertResource" in common else []
        sources += [inherited] if inherited else []
        sources += [inherited | each for each in map(_get_secret_source, services) if each]
        if any(len(source) < 2 for source in sources) or ("ClusterName" in own and "CertResource" not in own):
            yield f"TLS.SDS requires ClusterName and CertResource {location}"


def _get_secret_source(owner: ConfigEntry) -> dict[str, str]:
    return dict((owner.get("TLS") or {}).get("SDS") or {})


def _check_api_gateway(entry: ConfigEntry) -> _Problems:
    for listener in entry.get("Listeners") or ():
        if not all(map(_LISTENER_LABEL.fullmatch, listener["Name"].split("."))):
            yield f'a listener has the Name "{listener["Name"]}", expected a DNS name in lower case'
        yield from _check_hosts([listener.get("Hostname", "")])


def _check_route(entry: ConfigEntry) -> _Problems:
    if duplicate := find_duplicate((each["Name"], each.get("SectionName")) for each in entry.get("Parents") or ()):
        yield f'Parents contains "{duplicate[0]}" more than once with the same SectionName'
    yield from _check_hosts(entry.get("Hostnames") or [])


def _check_hosts(hosts: list[str]) -> _Problems:
    for host in filter(None, hosts):
        if host != WILDCARD and (not HOST.fullmatch(host) or WILDCARD in host.removeprefix("*.")):
            yield f'the host "{host}" is not valid, expected a DNS name in which only the first label may be "*"'


def _check_certificate(entry: ConfigEntry) -> _Problems:
    try:
        key = load_certificate(entry.get("Certificate", "")).public_key()
    except ValueError, x509.InvalidVersion, exceptions.UnsupportedAlgorithm:
        yield "Certificate is not a PEM certificate"
        return
    if isinstance(key, RSAPublicKey) and key.key_size < _MIN_RSA_BITS:
        yield f"the RSA key has {key.key_size} bits, but Envoy requires at least {_MIN_RSA_BITS}"


_RULES: Final[dict[str, Callable[[ConfigEntry], _Problems]]] = {
    SERVICE_DEFAULTS: _check_defaults,
    "proxy-defaults": _check_proxy_defaults,
    "service-router": _check_router,
    "service-resolver": _check_resolver,
    INGRESS_GATEWAY: _check_ingress,
    "api-gateway": _check_api_gateway,
    "http-route": _check_route,
    "tcp-route": _check_route,
    "inline-certificate": _check_certificate,
}
