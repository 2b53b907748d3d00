"""Names in the mesh's certificates.

A certificate identifies its owner by a URI in the format of SPIFFE, such as `spiffe://ID.consul/ns/default/dc/dc1/svc/web`. The
host of that URI is the *trust domain*, which is the same in all datacenters of a cluster.
"""

import inspect
import re
from typing import Final
from urllib.parse import quote, unquote, urlsplit

import msgspec

_NAMESPACE: Final = "default"
_SCHEME: Final = "spiffe"
GATEWAY_PATH: Final = "/gateway/mesh/dc/"
"""Part of the URIs of mesh gateways. No other URI contains it, because slashes in names are escaped."""
_UNESCAPED: Final = "$&+:=@"
"""Characters that Go does not escape in a segment of a path."""
_NOT_ALPHANUMERIC: Final = re.compile(r"[^a-z0-9]")
_MAX_COMMON_NAME: Final = 64


class ServiceIdentity(msgspec.Struct, frozen=True):
    """Parts of the URI in a service's certificate."""

    trust_domain: str
    namespace: str
    datacenter: str
    service: str


class AgentIdentity(msgspec.Struct, frozen=True):
    """Parts of the URI in a client agent's certificate."""

    trust_domain: str
    datacenter: str
    node: str


class GatewayIdentity(msgspec.Struct, frozen=True):
    """Parts of the URI with which a mesh gateway passes on the HTTP requests of cluster peers."""

    trust_domain: str
    datacenter: str


class ServerIdentity(msgspec.Struct, frozen=True):
    """Parts of the URI with which a server accepts cluster peers. `parse_uri` rejects it, so no client can request it."""

    trust_domain: str
    datacenter: str


type Identity = ServiceIdentity | AgentIdentity | GatewayIdentity


def trust_domain(cluster_id: str) -> str:
    """Return the trust domain of a cluster. It does not depend on the DNS domain."""
    return f"{cluster_id}.consul"


def cluster_id_of(domain: str) -> str:
    return domain.removesuffix(trust_domain(""))


def ca_uri(domain: str) -> str:
    return f"{_SCHEME}://{domain}"


def is_ca_uri(uri: str) -> bool:
    return re.fullmatch(rf"{_SCHEME}://[^/.]+\.[^/]*", uri) is not None


def service_uri(domain: str, datacenter: str, service: str) -> str:
    return service_uri_prefix(domain) + _escape(datacenter) + service_uri_suffix(service)


def service_uri_prefix(domain: str) -> str:
    """Return the beginning of the URIs of all services."""
    return f"{_SCHEME}://{domain}/ns/{_NAMESPACE}/dc/"


def service_uri_suffix(service: str) -> str:
    """Return the end of a service's URI, which is the same in all datacenters."""
    return f"/svc/{_escape(service)}"


def service_host(domain: str, datacenter: str, service: str, subset: str = "") -> str:
    """Return the server name (SNI) with which proxies call a service, and by which gateways route."""
    return ".".join(filter(None, (subset, service, _NAMESPACE, datacenter_host(domain, datacenter))))


def datacenter_host(domain: str, datacenter: str) -> str:
    return f"{datacenter}.internal.{domain}"


def peer_host(domain: str, peer: str) -> str:
    """Return the end of the server names with which the cluster peer `peer` calls the services of the trust domain."""
    return f"{peer}.external.{domain}"


def exported_host(domain: str, peer: str, service: str) -> str:
    """Return the server name with which a cluster peer calls a service. It has a namespace and a partition."""
    return f"{service}.{_NAMESPACE}.default.{peer_host(domain, peer)}"


def gateway_uri(domain: str, datacenter: str) -> str:
    return f"{_SCHEME}://{domain}{GATEWAY_PATH}{_escape(datacenter)}"


def agent_uri(domain: str, datacenter: str, node: str) -> str:
    return f"{_SCHEME}://{domain}/agent/client/dc/{_escape(datacenter)}/id/{_escape(node)}"


def server_uri(domain: str, datacenter: str) -> str:
    return f"{_SCHEME}://{domain}/agent/server/dc/{_escape(datacenter)}"


def parse_uri(uri: str) -> Identity | None:
    """Return the service, agent or mesh gateway that a URI names, or None."""
    try:
        # `urlsplit` caches its last arguments, whatever their size.
        parts = inspect.unwrap(urlsplit)(uri)
    except ValueError:
        return None
    path = parts.path.split("/")
    if parts.scheme == _SCHEME and len(path) == 5 and parts.path.startswith(GATEWAY_PATH):
        return GatewayIdentity(parts.netloc, unquote(path[4]))
    if parts.scheme != _SCHEME or len(path) != 7:
        return None
    if (path[1], path[3], path[5]) == ("ns", "dc", "svc"):
        return ServiceIdentity(parts.netloc, unquote(path[2]), unquote(path[4]), unquote(path[6]))
    if (path[1], path[2], path[3], path[5]) == ("agent", "client", "dc", "id"):
        return AgentIdentity(parts.netloc, unquote(path[4]), unquote(path[6]))
    return None


def common_name(identity: Identity | ServerIdentity) -> str:
    """Return the common name of a leaf certificate. It is only for people: clients compare the URI."""
    suffix = f"{identity.trust_domain[:8]}.consul"
    if isinstance(identity, ServiceIdentity):
        return _shorten(identity.service, f"svc.{_NAMESPACE}.{suffix}")
    if isinstance(identity, ServerIdentity):
        return _shorten("server", f"agnt.{suffix}")
    if isinstance(identity, GatewayIdentity):
        return _shorten("mesh", f"gateway.{suffix}")
    return _shorten(identity.node, f"agnt.{suffix}")


def _shorten(name: str, suffix: str) -> str:
    """Return `<name>.<suffix>`. Only the name's letters and digits are used, and only as many as fit into a common name."""
    return f"{_NOT_ALPHANUMERIC.sub('', name.lower())[: _MAX_COMMON_NAME - len(suffix) - 1]}.{suffix}"


def _escape(segment: str) -> str:
    return quote(segment, safe=_UNESCAPED)
