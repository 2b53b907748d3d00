"""Outbound listener of a transparent sidecar. It receives all connections of the application, and reads where each was going.

The listener selects a filter chain with a tree of matchers: by the address, and then by the port and the server name. Envoy's
older conditions of filter chains would not do, because a chain for one port hides all others on that port.
"""

from collections.abc import Iterator
from ipaddress import ip_address
from typing import Final

from msgspec.structs import replace

from discovery.model.proxy_values import HOST_NAME

from .clusters import build_clusters
from .inputs import Inputs, Resources, TransparentUpstream
from .listeners import TLS_INSPECTOR, build_chain, build_http_manager, build_listener, build_tcp_proxy
from .routes import ALL_PATHS, build_routes, build_upstream_filter
from .tls import build_outbound_tls
from .values import HTTP_PROTOCOLS, LOOPBACK, Json, build_address, build_extension, get_setting, is_ip_address, pack

DEFAULT_OUTBOUND_PORT: Final = 15001
_PASSTHROUGH: Final = "original-destination"
_CLOSED: Final = "closed"
_CLOSED_PREFIXES: Final = ("240.", "127.")
"""A virtual IP exists nowhere outside the mesh, and a connection to the listener itself would return to it without end."""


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
        self._is_mesh_only = bool(get_setting(common.mesh.get("TransparentProxy"), "mesh_destinations_only"))
        self.resources = Resources()
        self._chains: dict[str, list[Json]] = {_CLOSED: []}
        self._by_virtual_ip: dict[str, str] = {}
        self._by_address: dict[tuple[str, int], set[str]] = {}
        """Addresses that any service can claim. The port 0 stands for all."""
        self._by_host: dict[tuple[str, int], set[str]] = {}
        self._http_routes: dict[str, list[Json]] = {}
        """Routes of the HTTP destinations with a host name, which share a filter chain for each port."""

    def add(self, upstream: TransparentUpstream) -> None:
        """Add the chains of a service. Raises `ValueError`."""
        if upstream.external is not None:
            for address in upstream.external["Addresses"]:
                self._add_external(upstream, address, upstream.external["Port"])
            return
        chain, name = upstream.destination.chain, f"service:{upstream.upstream.destination_name}"
        resources = build_clusters(self._common, upstream.destination, upstream.upstream.config)
        self._chains[name] = [build_upstream_filter(resources, chain, name)]
        self.resources.add(resources)
        self._by_virtual_ip |= dict.fromkeys(upstream.addresses, name)
        for key, target in chain.targets.items():
            if target.service != chain.service_name or target.datacenter != self._common.datacenter:
                continue
            for endpoint in upstream.destination.endpoints[key] or ():
                self._claim(endpoint.virtual_address, 0, name)
                if endpoint.is_dialed_directly:
                    direct = f"direct:{chain.service_name}"
                    self._add_passthrough(direct, transport_socket=build_outbound_tls(self._common, target))
                    self._claim(endpoint.host, 0, direct)

    def _add_external(self, upstream: TransparentUpstream, address: str, port: int) -> None:
        chain, name = upstream.destination.chain, f"destination:{upstream.upstream.destination_name}/{address}"
        if not (is_ip_address(address) or HOST_NAME.fullmatch(address)):
            raise ValueError(f"its Destination has the address {address!r:.100}, expected an IP address or a host name")
        names = {key: get_destination_name(address, target.name) for key, target in chain.targets.items()}
        chain = replace(
            chain, targets={key: replace(each, name=names[key], sni=names[key]) for key, each in chain.targets.items()}
        )
        resources = build_clusters(self._common, replace(upstream.destination, chain=chain), upstream.upstream.config)
        if chain.protocol in HTTP_PROTOCOLS and not is_ip_address(address):
            self._http_routes[name] = build_routes(chain)
        else:
            self._chains[name] = [build_upstream_filter(resources, chain, name)]
        self.resources.add(resources)
        if is_ip_address(address):
            self._claim(address, port, name)
        else:
            self._by_host.setdefault((address.lower().removesuffix("."), port), set()).add(name)

    def _claim(self, address: str, port: int, name: str) -> None:
        if is_ip_address(address) and not address.startswith(_CLOSED_PREFIXES):
            self._by_address.setdefault((str(ip_address(address)), port), set()).add(name)

    def _add_passthrough(self, name: str, **fields: Json) -> None:
        cluster = {"name": name, "type": "ORIGINAL_DST", "lb_policy": "CLUSTER_PROVIDED", "connect_timeout": "5s"}
        self.resources.clusters[name] = cluster | fields
        self._chains[name] = [build_tcp_proxy(f"upstream.{name.partition(':')[0]}", name)]

    def _resolve_claims(self, claims: dict[tuple[str, int], set[str]]) -> Iterator[tuple[str, int, str]]:
        """Yield host, port and chain. If several services claim an address, none gets the connections of the others."""
        for (host, port), names in sorted(claims.items()):
            if len(names) > 1:
                self.resources.problems.append(f"the address {host} is closed, because it belongs to: {', '.join(sorted(names))}")
            yield host, port, min(names) if len(names) == 1 else _CLOSED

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
            self._chains[table] = [build_http_manager("upstream.destinations", table)]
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
