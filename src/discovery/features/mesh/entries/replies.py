"""Records for the RPC replies that contain parts of entries: discovery chains, intentions, and API gateways with their routes.

`stored.py` explains the conversion. An unreadable part closes only its chain, its source or its listener.
"""

from collections.abc import Sequence
from typing import Any, NamedTuple

import msgspec
from msgspec.structs import replace

from discovery.features.mesh.chains.records import Chain, ChainNode, ChainResolver, ChainRoute, ChainTarget
from discovery.features.mesh.gateway_rules import find_unsupported, get_host, has_valid_host
from discovery.features.mesh.schema import Intention
from discovery.model.mesh.config_entries import SERVICE_INTENTIONS
from discovery.syntax.field_names import always, new_list

from .api_gateway import APIGatewayListener, HTTPRouteRule, RouteService
from .base import ConfigEntry
from .defaults import UpstreamLimits
from .intentions import IntentionPermission
from .routing import LoadBalancer, ServiceSplit
from .stored import Document, StoredEntry, convert_entry, to_record
from .tls import GatewayTLS, InlineCertificate

# --- Discovery chains -------------------------------------------------------------------------------------------------


class ProxySplit(NamedTuple):
    """`ChainSplit` whose definition is a record."""

    weight: int | float
    next_node: str
    definition: ServiceSplit


class ProxyNode(msgspec.Struct, frozen=True):
    """Router, splitter or resolver of a `ProxyChain`. Only one of the first three fields is set."""

    routes: list[ChainRoute] | None
    resolver: ChainResolver | None
    splits: list[ProxySplit] | None = None
    load_balancer: LoadBalancer = LoadBalancer()


class ProxyChain(msgspec.Struct, frozen=True, kw_only=True):
    """Fields of a `Chain` that proxies use. If `error` is set, a part is unreadable, and the chain must pass no traffic."""

    service_name: str
    datacenter: str
    customization_hash: str
    protocol: str
    start_node: str
    nodes: dict[str, ProxyNode]
    targets: dict[str, ChainTarget]
    error: str


def convert_chain(chain: Chain) -> ProxyChain:
    nodes = {}
    error = ""
    for key, node in chain.nodes.items():
        try:
            nodes[key] = _convert_node(chain, node)
        except ValueError as failure:
            nodes[key] = ProxyNode(node.routes, node.resolver)
            error = str(failure)
    return ProxyChain(
        service_name=chain.service_name,
        datacenter=chain.datacenter,
        customization_hash=chain.customization_hash,
        protocol=chain.protocol,
        start_node=chain.start_node,
        nodes=nodes,
        targets=chain.targets,
        error=error,
    )


def _convert_node(chain: Chain, node: ChainNode) -> ProxyNode:
    if node.splits is not None:
        # The load balancer of a splitter is only a copy from one of its resolvers.
        name = node.name.removesuffix(".default.default")
        splits = [
            ProxySplit(each.weight, each.next_node, to_record(each.definition or {}, ServiceSplit, "service-splitter", name))
            for each in node.splits
        ]
        return ProxyNode(None, None, splits)
    if node.resolver is None or not node.load_balancer:
        return ProxyNode(node.routes, node.resolver)
    balancer = to_record(node.load_balancer, LoadBalancer, "service-resolver", chain.targets[node.resolver.target].service)
    return ProxyNode(None, node.resolver, load_balancer=balancer)


# --- Intentions -------------------------------------------------------------------------------------------------------


class Permission(IntentionPermission, frozen=True, kw_only=True):
    jwt: Any = None
    """Not converted, because no proxy verifies tokens. Any content, even an unknown field, rejects the requests."""


class IntentionsEntry(ConfigEntry, frozen=True, kw_only=True):
    """The only field of a `service-intentions` entry that a proxy does not get with its intentions. See `Permission.jwt`."""

    jwt: Any = None


class ProxyIntention(NamedTuple):
    """Intention with its permissions as records. Without permissions, a source is rejected unless the action is `allow`."""

    row: Intention
    permissions: Sequence[Permission] = ()


def convert_intention(row: Intention) -> ProxyIntention:
    """Convert the permissions of an intention. Raises `ValueError` if one is unreadable."""
    permissions = [to_record(each, Permission, SERVICE_INTENTIONS, row.destination_name) for each in row.permissions or ()]
    return ProxyIntention(row, permissions)


# --- API gateways -----------------------------------------------------------------------------------------------------


class BoundRule(HTTPRouteRule, frozen=True, kw_only=True):
    unsupported: str = ""
    """Result of `find_unsupported`: a protection that the gateway does not have, so that it must reject the traffic."""


class BoundRoute(ConfigEntry, frozen=True, kw_only=True):
    """`http-route` with `rules` and the `hostnames` that its listener accepts, or `tcp-route` with `services`."""

    hostnames: list[str] = always(new_list)
    rules: list[BoundRule] = always(new_list)
    services: list[RouteService] = always(new_list)
    unsupported: str = ""


class BoundListener(APIGatewayListener, frozen=True, kw_only=True):
    """Listener with the entries that it refers to. `host` is its host name in lower case, or `*`."""

    host: str = ""
    has_valid_host: bool = False
    routes: list[BoundRoute] = always(new_list)
    certificates: list[InlineCertificate] = always(new_list)
    """Entries of both kinds of certificates, which have the same fields."""
    problem: str = ""
    """Reason why the listener must pass no traffic, or an empty text."""


class BoundGateway(ConfigEntry, frozen=True, kw_only=True):
    tls: GatewayTLS = GatewayTLS()
    listeners: list[BoundListener] = always(new_list)
    defaults: UpstreamLimits | None = None


def convert_gateway(document: Document) -> StoredEntry[BoundGateway]:
    """Convert the result of `ApiGateways.read_for_proxy`. An unreadable route or certificate becomes its listener's `problem`."""
    listeners = document.get("Listeners") or ()
    own = [
        {**each, "Host": get_host(each), "HasValidHost": has_valid_host(each), "Routes": [], "Certificates": []}
        for each in listeners
    ]
    gateway = convert_entry({**document, "Listeners": own}, BoundGateway)
    bound = list(map(_add_references, gateway.record.listeners, listeners))
    return StoredEntry(replace(gateway.record, listeners=bound), error=gateway.error)


def _add_references(listener: BoundListener, document: Document) -> BoundListener:
    def mark(owner: Document) -> dict[str, Any]:
        return {**owner, "Unsupported": find_unsupported(owner)}

    try:
        routes = [
            to_record(mark(each) | {"Rules": list(map(mark, each.get("Rules") or ()))}, BoundRoute, each["Kind"], each["Name"])
            for each in document["Routes"]
        ]
        certificates = [to_record(each, InlineCertificate, each["Kind"], each["Name"]) for each in document["Certificates"]]
    except ValueError as error:
        return replace(listener, problem=str(error))
    return replace(listener, routes=routes, certificates=certificates)
