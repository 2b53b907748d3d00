"""Outbound listener of a transparent sidecar. It receives all connections of the application, and reads where each was going.

The listener selects a filter chain with a tree of matchers: by the address, and then by the port and the server name. Envoy's
older conditions of filter chains would not work, because a chain for one port hides all others on that port.
"""

from collections.abc import Iterator
from ipaddress import ip_address
from typing import Final

from msgspec.structs import replace

from discovery.features.mesh.ca.identity import service_host
from discovery.features.mesh.entries.defaults import ExternalDestination
from discovery.features.mesh.proxy_values import HOST_NAME

from .clusters import build_clusters
from .inputs import Destination, Inputs, Resources, TransparentUpstream
from .listeners import TLS_INSPECTOR, build_chain, build_http_manager, build_listener, build_tcp_proxy
from .routes import ALL_PATHS, build_routes, build_upstream_filter
from .tls import build_outbound_tls
from .values import (
    HTTP_PROTOCOLS,
    LOOPBACK,
    Json,
    build_address,
    build_extension,
    format_duration,
    is_ip_address,
    pack,
)

DEFAULT_OUTBOUND_PORT: Final = 15001
_PASSTHROUGH: Final = "original-destination"
_CLOSED: Final = "closed"
_CLOSED_PREFIXES: Final = ("240.", "127.")
"""Addresses that are never passed through. Virtual IPs exist only in the mesh, and a connection to the listener would loop."""
_CONNECT_NANOSECONDS: Final = 5 * 10**9
_MAX_ADDRESSES: Final = 1000
"""Maximum number of addresses of a destination. Each has a cluster, and a proxy with too many would get no further updates."""

type _Claims = dict[tuple[str, int], dict[str, str]]
"""For each host and port, the services that claim it, with the names of their chains. The port 0 stands for all."""


def list_destination_addresses(external: ExternalDestination) -> list[str]:
    """Return the addresses of a `Destination`. Raises `ValueError` if proxies cannot use all of them."""
    addresses = external.addresses or []
    if len(addresses) > _MAX_ADDRESSES:
        raise ValueError(f"its Destination has {len(addresses)} addresses, expected at most {_MAX_ADDRESSES}")
    by_name: dict[str, str] = {}
    for address in map(str.lower, addresses):
        if not (is_ip_address(address) or HOST_NAME.fullmatch(address.removesuffix("."))):
            raise ValueError(f"its Destination has the address {address!r:.100}, expected an IP address or a host name")
        if (other := by_name.setdefault(get_destination_name(address, ""), address)) != address:
            raise ValueError(f"a gateway cannot distinguish its addresses {other} and {address}, give each its own Destination")
    if not addresses or not external.port:
        raise ValueError("its Destination is missing Addresses or Port")
    return addresses


def get_destination_name(address: str, server_name: str) -> str:
    """Return the server name for one address of a destination, whose service has `server_name`."""
    return f"destination.{address.replace('.', '-').replace(':', '-')}.{server_name}"


def build_outbound(common: Inputs, upstreams: list[TransparentUpstream]) -> Resources:
    builder = _Builder(common)
    for upstream in upstreams:
        try:
            builder.add(upstream)
        except ValueError as error:
            builder.resources.problems.append(f"the upstream {upstream.upstream.destination_name} is closed: {error}")
    return builder.finish()


class _Builder:
    """Filter chains by name, and the names that each address, port and host leads to."""

    def __init__(self, common: Inputs) -> None:
        self._common = common
        self._is_mesh_only = common.mesh.transparent_proxy.mesh_destinations_only
        self.resources = Resources()
        self._chains: dict[str, list[Json]] = {_CLOSED: []}
        self._by_virtual_ip: dict[str, str] = {}
        self._by_address: _Claims = {}
        self._by_host: _Claims = {}
        self._http_routes: dict[str, list[Json]] = {}
        """Routes of the HTTP destinations with a host name, which share a filter chain for each port."""
        self._grpc_ports: set[int] = set()

    def add(self, upstream: TransparentUpstream) -> None:
        """Add the chains of a service. Raises `ValueError`."""
        if upstream.external is not None:
            for address in list_destination_addresses(upstream.external):
                self._add_external(upstream, address, upstream.external.port)
            return
        common = self._common
        chain = upstream.destination.chain
        service = upstream.upstream.destination_name
        peer = upstream.upstream.destination_peer
        resources = build_clusters(common, upstream.destination, upstream.upstream.config)
        name = f"peer:{peer}:{service}" if peer else f"service:{service}"
        self._chains[name] = [build_upstream_filter(resources, chain, name)]
        self.resources.add(resources)
        self._by_virtual_ip |= dict.fromkeys(upstream.addresses, name)
        instances = [each for each in upstream.instances if not each.is_gateway]
        for endpoint in instances:
            self._claim(endpoint.virtual_address, 0, service, name)
        # An instance has the central settings only if its agent merges them, so those in the chain count too.
        own = next((each for each in chain.targets.values() if each.service == service), None)
        is_direct = bool(own and own.transparent_proxy.dialed_directly)
        if hosts := [each.host for each in instances if is_direct or each.is_dialed_directly]:
            sni = service_host(common.roots.trust_domain, common.datacenter, service)
            target = replace(own or next(iter(chain.targets.values())), service=service, datacenter=common.datacenter, sni=sni)
            self._add_passthrough(
                f"direct:{service}",
                transport_socket=build_outbound_tls(common, target),
                connect_timeout=format_duration(target.connect_timeout or _CONNECT_NANOSECONDS),
            )
            for host in hosts:
                self._claim(host, 0, service, f"direct:{service}")

    def _add_external(self, upstream: TransparentUpstream, address: str, port: int) -> None:
        chain = upstream.destination.chain
        service = upstream.upstream.destination_name
        name = f"destination:{service}/{address}"
        names = {key: get_destination_name(address, target.name) for key, target in chain.targets.items()}
        chain = replace(
            chain, targets={key: replace(each, name=names[key], sni=names[key]) for key, each in chain.targets.items()}
        )
        # A sidecar accepts any server name, so it would receive what the application sends to this address.
        gateways = {
            key: found and [each for each in found if each.is_gateway] for key, found in upstream.destination.endpoints.items()
        }
        resources = build_clusters(self._common, Destination(chain, gateways), upstream.upstream.config)
        if chain.protocol in HTTP_PROTOCOLS and not is_ip_address(address):
            self._http_routes[name] = build_routes(chain)
            if chain.protocol == "grpc":
                self._grpc_ports.add(port)
        else:
            self._chains[name] = [build_upstream_filter(resources, chain, name)]
        self.resources.add(resources)
        if is_ip_address(address):
            self._claim(address, port, service, name)
        else:
            self._by_host.setdefault((address.lower().removesuffix("."), port), {})[service] = name

    def _claim(self, address: str, port: int, service: str, name: str) -> None:
        if is_ip_address(address) and not address.startswith(_CLOSED_PREFIXES):
            self._by_address.setdefault((str(ip_address(address)), port), {})[service] = name

    def _add_passthrough(self, name: str, **fields: object) -> None:
        cluster = {"name": name, "type": "ORIGINAL_DST", "lb_policy": "CLUSTER_PROVIDED", "connect_timeout": "5s"}
        self.resources.clusters[name] = cluster | fields
        self._chains[name] = [build_tcp_proxy(f"upstream.{name.partition(':')[0]}", name)]

    def _resolve_claims(self, claims: _Claims) -> Iterator[tuple[str, int, str]]:
        """Yield host, port and chain. If several services claim an address, none gets the connections of the others."""
        for (host, port), for_port in sorted(claims.items()):
            names = claims.get((host, 0), {}) | for_port
            if len(names) > 1:
                self.resources.problems.append(f"the address {host} is closed, because it belongs to: {', '.join(sorted(names))}")
            yield host, port, min(names.values()) if len(names) == 1 else _CLOSED

    def finish(self) -> Resources:
        if not self._is_mesh_only:
            self._add_passthrough(_PASSTHROUGH)
        others = _select(_CLOSED if self._is_mesh_only else _PASSTHROUGH)
        hosts: dict[int, dict[str, str]] = {}
        for host, port, name in self._resolve_claims(self._by_host):
            hosts.setdefault(port, {})[host] = name
        by_port = {str(port): self._match_hosts(port, names, others) for port, names in hosts.items()}
        by_host = _match("DestinationPort", by_port, others)
        ports: dict[str, dict[str, Json]] = {}
        for host, port, name in self._resolve_claims(self._by_address):
            ports.setdefault(host, {})[str(port)] = _select(name)
        by_address = {host: _match("DestinationPort", each, each.get("0", by_host)) for host, each in ports.items()}
        by_address |= {address: _select(name) for address, name in self._by_virtual_ip.items()}
        closed = _match("DestinationIP", dict.fromkeys(_CLOSED_PREFIXES, _select(_CLOSED)), by_host, "prefix")
        filters = [build_extension("filters.listener.original_dst", "filters.listener.original_dst.v3.OriginalDst")]
        if ranges := [{"destination_port_range": {"start": port, "end": port + 1}} for port in sorted(hosts)]:
            # The inspector waits for the client, which on other ports may wait for the server.
            rules = ranges[0] if len(ranges) == 1 else {"or_match": {"rules": ranges}}
            filters.append({**TLS_INSPECTOR, "filter_disabled": {"not_match": rules}})
        settings = self._common.proxy.transparent_proxy
        self.resources.listeners = build_listener(
            "outbound_listener",
            build_address(LOOPBACK, (settings and settings.outbound_listener_port) or DEFAULT_OUTBOUND_PORT),
            [{"name": name, **build_chain(chain)} for name, chain in self._chains.items()],
            filter_chain_matcher=_match("DestinationIP", by_address, closed)["matcher"],
            listener_filters=filters,
            listener_filters_timeout="1s",
            continue_on_listener_filters_timeout=True,
            traffic_direction="OUTBOUND",
        )
        return self.resources

    def _match_hosts(self, port: int, names: dict[str, str], others: Json) -> Json:
        """Return the matcher for the destinations with host names on a port. TLS names the host in SNI, and HTTP in a header."""
        http = {host: self._http_routes[name] for host, name in names.items() if name in self._http_routes}
        rest = others
        if http:
            table = f"destinations:{port}"
            http["*"] = [] if self._is_mesh_only else [{"match": ALL_PATHS, "route": {"cluster": _PASSTHROUGH, "timeout": "0s"}}]
            http |= {host: [] for host, name in names.items() if name == _CLOSED}
            hosts = [{"name": host, "domains": [host], "routes": routes} for host, routes in http.items()]
            self.resources.routes[table] = {"name": table, "virtual_hosts": hosts, "ignore_port_in_host_matching": True}
            self._chains[table] = [build_http_manager("upstream.destinations", table, is_grpc=port in self._grpc_ports)]
            rest = _match("TransportProtocol", {"tls": others}, _select(table))
        return _match("ServerName", {host: _select(name) for host, name in names.items() if name in self._chains}, rest)


def _select(chain: str) -> Json:
    return {
        "action": {"name": "chain", "typed_config": {"@type": "type.googleapis.com/google.protobuf.StringValue", "value": chain}}
    }


def _match(source: str, cases: dict[str, Json], otherwise: Json, comparison: str = "exact") -> Json:
    """Return a matcher for a property of the connection. `cases` and `otherwise` are further matchers or selected chains."""
    if not cases:
        return otherwise
    value = {"name": source, "typed_config": pack(f"extensions.matching.common_inputs.network.v3.{source}Input")}
    return {"matcher": {"matcher_tree": {"input": value, f"{comparison}_match_map": {"map": cases}}, "on_no_match": otherwise}}
