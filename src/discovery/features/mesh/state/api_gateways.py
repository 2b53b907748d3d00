"""Binding of routes to the listeners of API gateways, and the status that shows the result.

An `api-gateway` entry has listeners. An `http-route` or `tcp-route` entry names its *parents*, the gateways or listeners that
should serve it. A route is *bound* to each of these listeners that accepts it. The *status* of an entry lists conditions, which
tell the operator whether that has worked, and why not.

Consul's leader stores the status in the entries. Here it is computed for each read, by the function that also configures the
gateways, so the two cannot differ. Source: Consul's documentation of `api-gateway`, `http-route` and `tcp-route`.
"""

import weakref
from collections.abc import Iterator
from functools import cache, partial
from typing import Any, Final, NamedTuple

from discovery.base.errors import InvalidRequest
from discovery.base.identifiers import fold
from discovery.base.redaction import HIDDEN
from discovery.features.mesh.chains.checker import find_excess
from discovery.features.mesh.entry_sizes import GATEWAY, ROUTE_KINDS, measure_gateway
from discovery.features.mesh.gateway_rules import find_unsupported, get_host, has_valid_host, list_hosts
from discovery.model.mesh.config_entries import HTTP_PROTOCOLS, ConfigEntry, find_protocol
from discovery.model.query_results import QueryResult
from discovery.state.config_entries import ConfigEntries, EntryReader
from discovery.validation.unsupported_fields import find_gaps

BOUND_GATEWAY: Final = "bound-api-gateway"
_HTTP_ROUTE: Final = "http-route"
COMPUTED_KINDS: Final = (GATEWAY, BOUND_GATEWAY, *ROUTE_KINDS)


class _Binding(NamedTuple):
    """Listener with its bound routes and its certificates.

    `conflict`, `missing` and `unsupported` are each empty, or a reason why the listener passes no traffic.
    """

    listener: ConfigEntry
    routes: list[ConfigEntry]
    certificates: list[ConfigEntry]
    conflict: str
    missing: str
    unsupported: str


def list_route_services(route: ConfigEntry) -> list[ConfigEntry]:
    return [service for part in route.get("Rules") or [route] for service in part.get("Services") or ()]


class ApiGateways:
    """Reads of gateways and routes with their status."""

    def __init__(self, entries: ConfigEntries) -> None:
        self._entries = entries
        # A reference cycle would keep replaced tables in memory.
        entries.views |= {kind: partial(ApiGateways.get, weakref.proxy(self), kind) for kind in COMPUTED_KINDS}
        entries.references |= dict.fromkeys(ROUTE_KINDS, lambda route: [each["Name"] for each in route.get("Parents") or ()])

    def get(self, kind: str, name: str) -> QueryResult[ConfigEntry | None]:
        reader = self._entries.create_reader()
        entry = reader.find(GATEWAY if kind == BOUND_GATEWAY else kind, name)
        return reader.finish(entry and _Binder(reader).show(kind, [entry])[0])

    def list_kind(self, kind: str) -> QueryResult[list[ConfigEntry]]:
        reader = self._entries.create_reader()
        return reader.finish(_Binder(reader).show(kind, reader.list_kind(GATEWAY if kind == BOUND_GATEWAY else kind)))

    def read_for_proxy(self, name: str) -> QueryResult[list[ConfigEntry]]:
        """Return the entry of a gateway, if it exists. The result contains private keys.

        Each listener has further fields: `Routes` with the entries of its routes, whose `Hostnames` are those that it accepts,
        `Certificates` with their entries, and `Problem`, which is empty or says why the listener must pass no traffic.
        """
        reader = self._entries.create_reader()
        gateway = reader.find(GATEWAY, name)
        return reader.finish([] if gateway is None else [_Binder(reader).show_to_proxy(gateway)])


class _Binder:
    """Computation of one read."""

    def __init__(self, reader: EntryReader) -> None:
        self._reader = reader
        self._find = reader.find

    def show_to_proxy(self, gateway: ConfigEntry) -> ConfigEntry:
        if excess := self._find_excess(gateway):
            raise InvalidRequest(excess)
        # The owner of any service of a route can unbind it. The requests that it rejects must not reach another route then.
        refusing: list[ConfigEntry] = [
            {**route, "Rules": rules}
            for route in self._reader.list_referring(_HTTP_ROUTE, gateway["Name"])
            if (rules := list(filter(find_unsupported, route.get("Rules") or ()))) and self._find_refusal(route)[0]
        ]
        listeners = [
            {
                **each.listener,
                "Routes": [
                    {**route, "Hostnames": list_hosts(route, each.listener)}
                    for route in (*_select_fitting(refusing, gateway, each.listener), *each.routes)
                ],
                "Certificates": each.certificates,
                "Problem": each.conflict or each.missing or each.unsupported,
            }
            for each in self._bind(gateway)
        ]
        return {**gateway, "Listeners": listeners}

    def _list_routes(self, gateway: ConfigEntry) -> list[ConfigEntry]:
        return [route for kind in sorted(ROUTE_KINDS) for route in self._reader.list_referring(kind, gateway["Name"])]

    # --- Binding ------------------------------------------------------------------------------------------------------

    def _find_excess(self, gateway: ConfigEntry) -> str:
        excess = find_excess(measure_gateway(gateway, self._list_routes(gateway)))
        return excess and f'{GATEWAY} "{gateway["Name"]}" {excess}; delete or shrink it or its routes'

    def _bind(self, gateway: ConfigEntry) -> list[_Binding]:
        """Return the binding of each listener of a gateway, or none if the gateway exceeds a size limit."""
        if self._find_excess(gateway):
            return []
        routes = [route for route in self._list_routes(gateway) if not self._find_refusal(route)[0]]
        return [
            self._bind_listener(gateway, each, _select_fitting(routes, gateway, each)) for each in gateway.get("Listeners") or ()
        ]

    def _bind_listener(self, gateway: ConfigEntry, listener: ConfigEntry, routes: list[ConfigEntry]) -> _Binding:
        conflict = _find_port_conflict(gateway, listener)
        if not conflict and listener["Protocol"] not in HTTP_PROTOCOLS and len(routes) > 1:
            names = ", ".join(route["Name"] for route in routes)
            conflict = f"the listener has the routes {names}, but a TCP listener can have only one"
        certificates = []
        missing = ""
        for reference in (listener.get("TLS") or {}).get("Certificates") or ():
            kind = reference.get("Kind") or "inline-certificate"
            entry = self._find(kind, reference["Name"])
            # Earlier releases have copied certificates to other datacenters without their keys.
            if entry is None or not entry.get("Certificate") or entry.get("PrivateKey", "") in ("", HIDDEN):
                missing = f'the {kind} "{reference["Name"]}" does not exist, or does not have its certificate or key'
            else:
                certificates.append(entry)
        if not certificates and not missing and _wants_tls(gateway, listener):
            missing = "the listener has TLS settings, but no Certificates"
        return _Binding(listener, routes, certificates, conflict, missing, _find_protection(gateway, listener))

    def _find_refusal(self, route: ConfigEntry) -> tuple[str, str]:
        """Return reason and message if a route is not accepted, or else empty texts."""
        services = list_route_services(route)
        if not services:
            return "NoUpstreamServicesTargeted", "the route must have at least one service"
        for service in services:
            protocol = find_protocol(self._find, service["Name"])
            if (protocol in HTTP_PROTOCOLS) != (route["Kind"] == _HTTP_ROUTE):
                return "InvalidDiscoveryChain", (
                    f'the service "{service["Name"]}" has the protocol "{protocol}", which does not fit the kind {route["Kind"]}.'
                    " Set Protocol in its service-defaults"
                )
        return "", ""

    # --- Status -------------------------------------------------------------------------------------------------------

    def _describe(self, gateway: ConfigEntry) -> list[dict[str, Any]]:
        if excess := self._find_excess(gateway):
            return [_build_condition("Accepted", "LimitExceeded", excess, "")]
        return list(_describe_gateway(gateway, self._bind(gateway)))

    def show(self, kind: str, entries: list[ConfigEntry]) -> list[ConfigEntry]:
        if kind == BOUND_GATEWAY:
            return [_to_bound_gateway(entry, self._bind(entry)) for entry in entries]
        if kind == GATEWAY:
            return [{**entry, "Status": {"Conditions": self._describe(entry)}} for entry in entries]
        bind = cache(lambda name: self._bind(gateway) if (gateway := self._find(GATEWAY, name)) else None)
        shown: list[ConfigEntry] = []
        for route in entries:
            reason, message = self._find_refusal(route)
            conditions = [_build_condition("Accepted", reason, message, "route is valid")]
            for parent in route.get("Parents") or ():
                failure = _explain_binding(route, parent, bind(fold(parent["Name"])), is_accepted=not reason)
                conditions.append(_build_condition("Bound", *failure, "successfully bound route", parent))
            if name := next(filter(None, map(find_unsupported, route.get("Rules") or [route])), ""):
                conditions.append(_build_unsupported(f"{name} is not supported, so the traffic that it applies to is rejected"))
            for name in dict.fromkeys(service["Name"] for service in list_route_services(route)):
                if (self._find("service-router", name) or {}).get("Routes"):
                    message = (
                        f'the gateway ignores the service-router of "{name}", so the requests get 503 if that service has no'
                        " instances of its own. Add the routes of the router to this entry"
                    )
                    conditions.append(_build_condition("ResolvedRefs", "RouterIgnored", message, ""))
            shown.append({**route, "Status": {"Conditions": conditions}})
        return shown


def _list_parents(route: ConfigEntry, gateway: ConfigEntry) -> list[ConfigEntry]:
    return [parent for parent in route.get("Parents") or () if fold(parent["Name"]) == fold(gateway["Name"])]


def _select_fitting(routes: list[ConfigEntry], gateway: ConfigEntry, listener: ConfigEntry) -> list[ConfigEntry]:
    return [route for route in routes if any(_fits(route, parent, listener) for parent in _list_parents(route, gateway))]


def _fits(route: ConfigEntry, parent: ConfigEntry, listener: ConfigEntry) -> bool:
    if parent.get("SectionName") not in (None, "", listener["Name"]):
        return False
    if route["Kind"] == _HTTP_ROUTE:
        return listener["Protocol"] in HTTP_PROTOCOLS and bool(list_hosts(route, listener))
    return listener["Protocol"] not in HTTP_PROTOCOLS


def _wants_tls(gateway: ConfigEntry, listener: ConfigEntry) -> bool:
    own = listener.get("TLS") or {}
    common = gateway.get("TLS") or {}
    return any(own.values()) or bool(common.get("Enabled") or common.get("SDS"))


def _find_port_conflict(gateway: ConfigEntry, listener: ConfigEntry) -> str:
    """Return why a listener cannot have its port. HTTP listeners with different host names can share one."""
    if not has_valid_host(listener):
        return f"the Hostname {listener['Hostname']!r:.100} is not valid"
    for other in gateway["Listeners"]:
        if other is not listener and other["Port"] == listener["Port"]:
            is_http = {listener["Protocol"], other["Protocol"]} <= HTTP_PROTOCOLS
            if (
                not is_http
                or get_host(other) == get_host(listener)
                or _wants_tls(gateway, other) != _wants_tls(gateway, listener)
            ):
                return f'the listener "{other["Name"]}" has the same port, but another protocol or use of TLS, or the same host'
    return ""


def _find_protection(gateway: ConfigEntry, listener: ConfigEntry) -> str:
    findings = find_gaps("api-gateway", {**gateway, "Listeners": [listener]})
    return next(
        (f"{each.field} is not supported, so the listener rejects all traffic" for each in findings if each.is_protection), ""
    )


def _explain_binding(
    route: ConfigEntry, parent: ConfigEntry, bindings: list[_Binding] | None, *, is_accepted: bool
) -> tuple[str, str]:
    """Return reason and message if a route is not bound to a parent, or else empty texts."""
    if bindings is None:
        return "GatewayNotFound", "gateway was not found"
    if not bindings:
        return "FailedToBind", "the gateway is not accepted"
    if not is_accepted:
        return "FailedToBind", "the route is not accepted"
    named = [each for each in bindings if parent.get("SectionName") in (None, "", each.listener["Name"])]
    if not named:
        return "FailedToBind", f'the gateway has no listener "{parent.get("SectionName", "")}"'
    fitting = [each for each in named if _fits(route, parent, each.listener)]
    if not fitting:
        return "FailedToBind", "no listener has the protocol of the route and accepts one of its Hostnames"
    return ("FailedToBind", fitting[0].conflict) if all(each.conflict for each in fitting) else ("", "")


def _describe_gateway(gateway: ConfigEntry, bindings: list[_Binding]) -> Iterator[dict[str, Any]]:
    missing = next((each.missing for each in bindings if each.missing), "")
    yield _build_condition("Accepted", missing and "InvalidCertificates", missing, "gateway is valid")
    for each in bindings:
        resource = _refer_to(gateway, each.listener["Name"])
        yield {
            "Type": "Conflicted",
            "Status": str(bool(each.conflict)),
            "Reason": "RouteConflict" if each.conflict else "NoConflict",
            "Message": each.conflict or "listener has no route conflicts",
            "Resource": resource,
        }
        yield _build_condition("ResolvedRefs", each.missing and "InvalidCertificateRef", each.missing, "resolved refs", resource)
        if each.unsupported:
            yield _build_unsupported(each.unsupported, resource)


def _build_condition(kind: str, reason: str, message: str, success: str, resource: ConfigEntry | None = None) -> dict[str, Any]:
    """Return a condition, which holds if `reason` is empty. `success` is its message then."""
    return {
        "Type": kind,
        "Status": str(not reason),
        "Reason": reason or kind,
        "Message": message or success,
        "Resource": resource,
    }


def _build_unsupported(message: str, resource: ConfigEntry | None = None) -> dict[str, Any]:
    return _build_condition("Supported", "UnsupportedProtection", message, "", resource)


def _refer_to(entry: ConfigEntry, section: str = "") -> dict[str, str]:
    return {"Kind": entry["Kind"], "Name": entry["Name"], "SectionName": section}


def _to_bound_gateway(gateway: ConfigEntry, bindings: list[_Binding]) -> ConfigEntry:
    listeners = []
    services: dict[str, dict[tuple[str, str], dict[str, str]]] = {}
    for each in bindings:
        routes = [] if each.conflict else each.routes
        certificates = list(map(_refer_to, each.certificates))
        listeners.append({"Name": each.listener["Name"], "Routes": list(map(_refer_to, routes)), "Certificates": certificates})
        for route in routes:
            for service in list_route_services(route):
                services.setdefault(service["Name"], {})[route["Kind"], route["Name"]] = _refer_to(route)
    references = {name: list(routes.values()) for name, routes in services.items()}
    common = {field: gateway[field] for field in ("Name", "Meta", "CreateIndex", "ModifyIndex") if field in gateway}
    return {"Kind": BOUND_GATEWAY, **common, "Listeners": listeners, "Services": references}
