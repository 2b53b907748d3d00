"""Conversion of intentions to the rules of Envoy's filters for role-based access control (RBAC).

The first matching intention or permission decides, but Envoy's rules have no order. So the rules list what is allowed, and each
one excludes the cases that an earlier intention or permission decides. For example:

1. An intention for `web` first denies the path `/admin`, and then allows the method GET. A second intention allows `*`.
2. The first rule allows `web` the requests that use GET and are not for `/admin`.
3. The second rule allows all requests of every service other than `web`.

For TCP, the filter is not enough. It decides at the client's first byte, so a silent client would receive everything that the
service sends first. The TLS handshake therefore accepts only the allowed services, by a regular expression for their URIs.

The services of each cluster peer have rules of their own. Their TCP connections have a filter chain for each peer (`tls.py`).
Their HTTP requests come from a mesh gateway of this cluster, which names the caller in the first element of the header
`x-forwarded-client-cert`.

The local `*` grants a peer nothing. But it restricts a default that allows, so that `* => deny` leaves no caller out.
"""

import re
from collections.abc import Callable, Iterable, Sequence
from typing import Final, NamedTuple

from msgspec.structs import replace

from discovery.features.mesh.ca.identity import GATEWAY_PATH, service_uri_prefix, service_uri_suffix
from discovery.features.mesh.entries.intentions import PermissionHTTP
from discovery.features.mesh.entries.replies import ProxyIntention
from discovery.model.mesh.config_entries import WILDCARD
from discovery.model.mesh.peers import MeshPeer

from .matchers import match_header, match_methods, match_text
from .values import Json

DENY_ALL: Final[Json] = {"action": "ALLOW", "policies": {}}
CALLER_HEADER: Final = "x-forwarded-client-cert"
_ANY: Final[Json] = {"any": True}
_GATEWAY: Final[Json] = {"authenticated": {"principal_name": {"contains": GATEWAY_PATH}}}
_BEFORE_URI: Final = r"""(?:(?:By|Hash)=[^;,"]*;|(?:Cert|Chain|Subject)="(?:[^"\\]|\\.)*";)*URI="""
"""Beginning of `CALLER_HEADER` up to its first URI. The caller chooses its subject, which may look like further fields."""
_SEGMENT: Final = '[^/;,"]+'
_MAX_ALLOWED_CHARACTERS: Final = 400_000
_MAX_DENIED_CHARACTERS: Final = 40_000
"""Maximum total length of the names. Envoy rejects a listener with a much larger expression, and gateways share listeners."""

_MAX_COVERED_PATH: Final = 1024
"""Length above which a denied path is only matched literally, for the same reason."""


class Callers(NamedTuple):
    """Principals for the services of the cluster peer `peer`, or for an empty name those of this cluster."""

    peer: str
    match_one: Callable[[str], Json]
    all: Json = _ANY


def identify_by_handshake(peer: str = "") -> Callers:
    """Return the callers of a filter chain whose TLS handshake accepts only the services of one cluster."""
    return Callers(peer, _match_source)


def identify_requests(peers: Iterable[MeshPeer]) -> list[Callers]:
    """Return the callers of a filter chain for the local roots: local services, and those of peers behind a mesh gateway.

    A gateway never counts as a local service, because its connections may outlive a peering.
    """
    return [Callers("", _match_source, {"not_id": _GATEWAY}), *(identify_by_header(peer, via_gateway=True) for peer in peers)]


def identify_by_header(peer: MeshPeer, *, via_gateway: bool) -> Callers:
    """Return the services of a peer as `CALLER_HEADER` names them. Without `via_gateway`, this proxy must have replaced it.

    A certificate with several URIs matches nothing, so that no application behind the proxy can mistake it for another caller.
    """

    def match(ending: str) -> Json:
        uri = f"{re.escape(service_uri_prefix(peer.trust_domain))}{_SEGMENT}{ending}"
        pattern = f"{_BEFORE_URI}{uri}(?:;DNS={_SEGMENT})*{'(?:,.*)?' if via_gateway else ''}"
        header = {"header": {"name": CALLER_HEADER, "string_match": {"safe_regex": {"regex": pattern}}}}
        return {"and_ids": {"ids": [_GATEWAY, header]}} if via_gateway else header

    return Callers(peer.name, lambda service: match(re.escape(service_uri_suffix(service))), match(f"/svc/{_SEGMENT}"))


def build_rules(
    intentions: Sequence[ProxyIntention], groups: Iterable[Callers], *, allows_by_default: bool, is_http: bool
) -> Json:
    """Return the rules for the intentions that match one destination. Without `is_http`, permissions count as a denial."""
    grants: list[tuple[Json, list[Json]]] = []
    for callers in groups:
        exceptions, for_others = _decide(intentions, callers.peer, allows_by_default=allows_by_default, is_http=is_http)
        named = list(map(callers.match_one, exceptions))
        others = {"not_id": {"or_ids": {"ids": named}}} if named else callers.all
        if named and callers.all != _ANY:
            others = {"and_ids": {"ids": [callers.all, others]}}
        grants += [*zip(named, exceptions.values(), strict=True), (others, for_others)]
    policies: Json = {}
    for number, (principal, permissions) in enumerate(grants):
        if permissions:
            name = "consul-intentions-layer4" if permissions == [_ANY] else f"consul-intentions-layer7-{number}"
            policies.setdefault(name, {"principals": [], "permissions": permissions})["principals"].append(principal)
    return {"action": "ALLOW", "policies": policies}


def match_tcp_callers(
    intentions: Iterable[ProxyIntention], trust_domain: str, peer: str = "", *, allows_by_default: bool
) -> Json:
    """Return a matcher for the URIs of the services that may open a TCP connection to one destination. Raises `ValueError`."""
    exceptions, for_others = _decide(intentions, peer, allows_by_default=allows_by_default, is_http=False)
    if for_others and not exceptions:
        return match_services(trust_domain)
    endings = [service_uri_suffix(source).removeprefix("/") for source in exceptions]
    action, limit = ("denied", _MAX_DENIED_CHARACTERS) if for_others else ("allowed", _MAX_ALLOWED_CHARACTERS)
    if (size := sum(len(ending.partition("/")[2]) for ending in endings)) > limit:
        raise ValueError(f"the names of its {action} TCP callers have {size} characters, expected at most {limit}; name fewer")
    # Without any name, this matches a URI that ends after the datacenter. The CA signs no such URI.
    pattern = _build_complement(endings) if for_others else f"(?:{'|'.join(map(re.escape, endings))})"
    return {"safe_regex": {"regex": f"{re.escape(service_uri_prefix(trust_domain))}[^/]+/{pattern}"}}


def match_services(trust_domain: str) -> Json:
    """Return a matcher for the URIs of all services. The same CA also signs the certificates of agents."""
    return {"prefix": service_uri_prefix(trust_domain)}


def _build_complement(texts: Iterable[str]) -> str:
    """Return a regular expression that matches every text except `texts`. Envoy's expressions and matchers have no negation.

    Any other text shares some prefix with `texts`, and then continues with a different character or ends too early. For the
    single text `a`, the result is `(?:[^a]|$|a(?:.)).*`. Its size is proportional to the total size of `texts`.
    """
    tree: Json = {}
    for text in texts:
        node = tree
        for character in (*text, ""):
            node = node.setdefault(character, {})
    parts: list[str] = []
    remaining: list[Json | str] = [".*", tree]
    while remaining:
        item = remaining.pop()
        if isinstance(item, str):
            parts.append(item)
            continue
        following = "".join(item)
        parts.append(f"(?:[^{re.escape(following)}]" if following else "(?:.")
        parts.append("" if "" in item else "|$")
        remaining.append(")")
        for character in following:
            remaining += [item[character], f"|{re.escape(character)}"]
    return "".join(parts)


def _decide(
    intentions: Iterable[ProxyIntention], peer: str, *, allows_by_default: bool, is_http: bool
) -> tuple[dict[str, list[Json]], list[Json]]:
    """Return the allowed requests of each source that is an exception, and the allowed requests of all other sources."""
    ordered = sorted(intentions, key=lambda intention: -intention.row.precedence)
    selected = _select_by_source(ordered, peer)
    if peer and allows_by_default and (for_all := _select_by_source(ordered, "").get(WILDCARD)):
        selected.setdefault(WILDCARD, for_all)
    allowed = {
        source: _list_allowed(intention, allows_by_default=allows_by_default, is_http=is_http)
        for source, intention in sorted(selected.items())
    }
    for_others = allowed.pop(WILDCARD, [_ANY] if allows_by_default else [])
    # An intention without effect must not change the rules, because a changed TCP listener drains its connections.
    return {source: permissions for source, permissions in allowed.items() if permissions != for_others}, for_others


def _select_by_source(ordered: Iterable[ProxyIntention], peer: str) -> dict[str, ProxyIntention]:
    """Return the intention that decides about each source in one cluster. `ordered` has the highest precedence first."""
    selected: dict[str, ProxyIntention] = {}
    for intention in ordered:
        row = intention.row
        if row.has_source_in(peer) and row.source_ns in ("", "default", WILDCARD) and WILDCARD not in selected:
            selected.setdefault(row.source_name, intention)
    return selected


def _match_source(service: str) -> Json:
    """Return the principal of a service in any datacenter. The TLS handshake has checked the beginning of its URI."""
    return {"authenticated": {"principal_name": {"suffix": service_uri_suffix(service)}}}


def _list_allowed(intention: ProxyIntention, *, allows_by_default: bool, is_http: bool) -> list[Json]:
    """Return the conditions of which a request must meet one."""
    if not intention.permissions:
        return [_ANY] if intention.row.action == "allow" else []
    if not is_http:
        return []
    allowed: list[Json] = []
    not_denied: list[Json] = []
    for permission in intention.permissions:
        http = permission.http or PermissionHTTP()
        # No filter verifies tokens, so no request meets a JWT requirement.
        if permission.action == "allow" and not permission.jwt:
            allowed.append(_match_all([_match_request(http), *not_denied]))
        else:
            not_denied += ({"not_rule": _match_request(each)} for each in _list_spellings(http))
    return [*allowed, _match_all(not_denied)] if allows_by_default else allowed


def _list_spellings(http: PermissionHTTP) -> list[PermissionHTTP]:
    """Return a denial and its variant for repeated and escaped slashes, because many services treat `//admin` like `/admin`.

    The variant can't replace the literal match, because an expression doesn't match a path that is invalid UTF-8.
    """
    path = http.path_exact or http.path_prefix
    if not path or len(path) > _MAX_COVERED_PATH:
        return [http]
    pattern = "(?:/|%2[fF])+".join(map(re.escape, path.split("/")))
    return [http, replace(http, path_exact="", path_prefix="", path_regex=pattern if http.path_exact else f"{pattern}.*")]


def _match_request(http: PermissionHTTP) -> Json:
    conditions: list[Json] = []
    if path := match_text(regex=http.path_regex, exact=http.path_exact, prefix=http.path_prefix):
        conditions.append({"url_path": {"path": path}})
    for header in http.header or ():
        condition = {"header": match_header(header)}
        # With Envoy's `invert_match`, a client could avoid a denial by omitting the header.
        conditions.append({"not_rule": condition} if header.invert else condition)
    if http.methods:
        conditions.append({"header": match_methods(http.methods)})
    return _match_all(conditions)


def _match_all(conditions: Sequence[Json]) -> Json:
    return {"and_rules": {"rules": list(conditions)}} if conditions else _ANY
