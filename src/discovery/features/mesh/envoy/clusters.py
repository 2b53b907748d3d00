"""Clusters and their endpoints: one for each target of a discovery chain, and static ones."""

from hashlib import sha256
from ipaddress import ip_address
from typing import Final
from urllib.parse import quote

from discovery.features.mesh.chains.records import ChainTarget
from discovery.features.mesh.entries.replies import ProxyChain, ProxyNode
from discovery.features.mesh.entries.routing import LoadBalancer
from discovery.features.mesh.entries.stored import if_set, to_document
from discovery.features.mesh.proxy_values import HOST_NAME, check_load_balancer
from discovery.model.records import CRITICAL, DEFAULT_WEIGHTS, WARNING, CheckServiceNode
from discovery.syntax.duration import Duration

from .inputs import MESH_GATEWAY, SIDECAR, TERMINATING, Destination, Endpoint, Inputs, Resources
from .tls import build_outbound_tls, build_peer_secret, build_peer_tls
from .values import (
    FROM_AGENT,
    HTTP2_PROTOCOLS,
    Json,
    build_address,
    build_extension,
    format_duration,
    get_number,
    get_setting,
    is_ip_address,
    omit_unset,
    pack,
)

HASHING_POLICIES: Final = ("ring_hash", "maglev")
_HTTP_OPTIONS: Final = "extensions.upstreams.http.v3.HttpProtocolOptions"
_OVERPROVISIONING_PERCENT: Final = 1_000_000
"""Factor with which Envoy uses a failover target only if no instance of the earlier targets is healthy."""
_MAX_WEIGHT: Final = 65535


def build_static_cluster(name: str, address: Json, protocol: str = "", timeout_ms: int | None = None) -> Json:
    """Return a cluster with one endpoint: an IP address, a host name, or a socket file."""
    has_host_name = "pipe" not in address and not is_ip_address(address["socket_address"]["address"])
    return {
        "name": name,
        **({"type": "LOGICAL_DNS", "dns_lookup_family": "V4_PREFERRED"} if has_host_name else {"type": "STATIC"}),
        "connect_timeout": format_duration((timeout_ms or 5000) * 10**6),
        "load_assignment": {"cluster_name": name, "endpoints": [{"lb_endpoints": [{"endpoint": {"address": address}}]}]},
        **_build_protocol_options(protocol),
    }


def get_cluster_name(chain: ProxyChain, node: ProxyNode) -> str:
    """Return the name of a resolver's cluster. Chains with overrides have clusters of their own."""
    primary, *others = list_targets(chain, node)
    return ("failover~" if others else "") + _name_target(chain.customization_hash, primary)


def _name_target(prefix: str, target: ChainTarget) -> str:
    name = target.name or target.id
    parts = (target.service, target.service_subset, target.datacenter, target.peer)
    if "." in "".join(parts) or not HOST_NAME.fullmatch(name):
        # Otherwise the subset `a` of the service `b` would replace the cluster of the service `a.b`.
        name = f"{quote(name)[:255]}~{sha256(repr(parts).encode()).hexdigest()[:32]}"
    return f"{prefix}~{name}" if prefix else name


def list_targets(chain: ProxyChain, node: ProxyNode) -> list[ChainTarget]:
    """Return the target of a resolver, and then its failover targets."""
    resolver = node.resolver
    assert resolver is not None
    return [chain.targets[key] for key in (resolver.target, *(resolver.failover.targets if resolver.failover else ()))]


def build_clusters(inputs: Inputs, destination: Destination, config: Json | None, *, has_tls: bool = True) -> Resources:
    """Return the clusters and endpoints of a chain. `config` is the upstream's `Config`. Raises `ValueError`.

    Each target has a cluster, because gateways route by its server name. For failover, an aggregate cluster lists them. Without
    `has_tls`, the clusters pass on the TLS connections of others.
    """
    chain = destination.chain
    resources = Resources()
    if chain.error:
        raise ValueError(chain.error)
    for node in chain.nodes.values():
        if (resolver := node.resolver) is None:
            continue
        targets = list_targets(chain, node)
        names = [_name_target(chain.customization_hash, targets[0])]
        # Failover targets have the settings of this resolver, and not those of their own.
        names += [_name_target(sha256(names[0].encode()).hexdigest()[:16], target) for target in targets[1:]]
        for name, target in zip(names, targets, strict=True):
            endpoints = destination.endpoints[target.id]
            tls = build_outbound_tls(inputs, target) if has_tls else None
            if imported := destination.imported.get(target.id):
                tls = build_peer_tls(inputs, *imported)
                resources.secrets |= build_peer_secret(imported[0])
            resources.add(
                build_cluster(
                    name,
                    endpoints if name == names[0] else endpoints or [],
                    timeout=resolver.connect_timeout,
                    tls=tls,
                    protocol=chain.protocol,
                    balancer=node.load_balancer,
                    config=config,
                )
            )
            if target.peer and name != names[-1]:
                # The checks show only the health of the peer's gateways, so only failed requests can start the failover.
                detection = resources.clusters[name]["outlier_detection"]
                detection.setdefault("max_ejection_percent", 100)
        if len(names) > 1:
            name = get_cluster_name(chain, node)
            aggregate = build_extension(
                "clusters.aggregate", "clusters.aggregate.v3.ClusterConfig", clusters=list(dict.fromkeys(names))
            )
            resources.clusters[name] = {"name": name, "cluster_type": aggregate, "lb_policy": "CLUSTER_PROVIDED"}
    return resources


def build_cluster(
    name: str,
    endpoints: list[Endpoint] | None,
    *,
    timeout: int = 0,
    tls: Json | None = None,
    protocol: str = "",
    balancer: LoadBalancer | None = None,
    config: Json | None = None,
    resolves: bool = False,
) -> Resources:
    """Return a cluster, and its endpoints if they are known. `timeout` is in nanoseconds. Raises `ValueError`.

    The address of a gateway may be a host name. With `resolves`, the address of any endpoint may be one.
    """
    limits = get_setting(config, "limits")
    cluster = omit_unset(
        name=name,
        connect_timeout=format_duration(timeout or 5 * 10**9),
        # By default, Envoy uses unhealthy instances too if they are the majority.
        common_lb_config={"healthy_panic_threshold": {"value": 0}},
        circuit_breakers=build_circuit_breakers(limits),
        outlier_detection=_build_outlier_detection(
            get_setting(config, "passive_health_check") or get_setting(limits, "passive_health_check")
        ),
        transport_socket=tls,
        **_build_load_balancer(balancer or LoadBalancer()),
        **_build_protocol_options(protocol),
    )
    resources = Resources(clusters={name: cluster})
    named = {each for each in endpoints or () if (resolves or each.is_gateway) and _has_host_name(each)}
    [selected] = select_endpoints(resources, name, [[each for each in endpoints or () if each not in named]])
    if named := {each for each in named if each.is_healthy}:
        # Envoy resolves only the endpoints that are part of their cluster.
        healthy = [*(each for each in selected if each.is_healthy), *sorted(named)]
        cluster["type"] = "LOGICAL_DNS" if len(healthy) == 1 else "STRICT_DNS"
        cluster |= {"dns_lookup_family": "V4_PREFERRED", "dns_refresh_rate": "10s", "load_assignment": _assign(name, healthy)}
        return resources
    cluster |= {"type": "EDS", "eds_cluster_config": {"eds_config": FROM_AGENT}}
    if endpoints is not None:
        resources.endpoints[name] = _assign(name, selected)
    return resources


def _build_protocol_options(protocol: str) -> Json:
    if protocol not in HTTP2_PROTOCOLS:
        return {}
    options = pack(_HTTP_OPTIONS, explicit_http_config={"http2_protocol_options": {}})
    return {"typed_extension_protocol_options": {f"envoy.{_HTTP_OPTIONS}": options}}


def build_circuit_breakers(limits: object) -> Json:
    thresholds = omit_unset(
        max_connections=get_number(limits, "max_connections") or None,
        max_pending_requests=get_number(limits, "max_pending_requests") or None,
        max_requests=get_number(limits, "max_concurrent_requests") or None,
    )
    return {"thresholds": [thresholds]}


def _build_outlier_detection(check: object) -> Json:
    detection: Json = {"consecutive_5xx": get_number(check, "consecutive_5xx") or get_number(check, "max_failures") or None}
    numbers = ("enforcing_consecutive_5xx", "consecutive_gateway_failure", "enforcing_consecutive_gateway_failure")
    detection |= {name: get_number(check, name) for name in (*numbers, "max_ejection_percent")}
    for name in ("interval", "base_ejection_time"):
        value = get_setting(check, name) or 0
        detection[name] = format_duration((int(value) if isinstance(value, int | float) else Duration.parse(str(value))) or None)
    return omit_unset(**detection)


def _build_load_balancer(balancer: LoadBalancer) -> Json:
    check_load_balancer(to_document(balancer))
    fields: Json = {"lb_policy": (balancer.policy or "round_robin").upper()}
    if ring := if_set(balancer.ring_hash_config):
        fields["ring_hash_lb_config"] = omit_unset(
            minimum_ring_size=ring.minimum_ring_size or None, maximum_ring_size=ring.maximum_ring_size or None
        )
    if (least := balancer.least_request_config) and least.choice_count:
        fields["least_request_lb_config"] = {"choice_count": max(2, least.choice_count)}
    return fields


# --- Endpoints --------------------------------------------------------------------------------------------------------


def to_endpoint(instance: CheckServiceNode, *, only_passing: bool, is_remote: bool) -> Endpoint:
    """Return the address and health of an instance. With `is_remote`, return its WAN address, for another datacenter."""
    service = instance.service
    node = instance.node
    host = service.address or node.address
    port = service.port
    if is_remote and (wan := (service.tagged_addresses or {}).get("wan")):
        host = wan.address or host
        port = wan.port or port
    elif is_remote and not service.address:
        host = (node.tagged_addresses or {}).get("wan") or host
    statuses = {check.status for check in instance.checks}
    weights = service.weights or DEFAULT_WEIGHTS
    weight = weights.warning if WARNING in statuses else weights.passing
    is_healthy = weight > 0 and CRITICAL not in statuses and not (only_passing and WARNING in statuses)
    virtual = (service.tagged_addresses or {}).get("virtual")
    transparent = service.proxy.transparent_proxy
    return Endpoint(
        host,
        port,
        is_healthy,
        min(max(1, weight), _MAX_WEIGHT),
        is_gateway=service.kind in (TERMINATING, MESH_GATEWAY),
        virtual_address=virtual.address if virtual else "",
        is_dialed_directly=service.kind == SIDECAR and bool(transparent and transparent.dialed_directly),
    )


def select_endpoints(resources: Resources, cluster: str, targets: list[list[Endpoint]]) -> list[list[Endpoint]]:
    """Return the endpoints of each target. Omit invalid and repeated addresses, because a client would reject the whole list."""
    # If an address occurs several times, a healthy occurrence takes precedence.
    candidates = [(priority, endpoint) for priority, endpoints in enumerate(targets) for endpoint in endpoints]
    unique: dict[tuple[str, int], tuple[int, Endpoint]] = {}
    for priority, endpoint in sorted(candidates, key=lambda candidate: not candidate[1].is_healthy):
        if has_socket_address(endpoint):
            host = ip_address(endpoint.host).compressed if ":" in endpoint.host else endpoint.host
            unique.setdefault((host, endpoint.port), (priority, endpoint))
        else:
            resources.problems.append(f"an instance of {cluster} is not used, register it with an IP address and a port")
    selected: list[list[Endpoint]] = [[] for _ in targets]
    for priority, endpoint in sorted(unique.values()):
        selected[priority].append(endpoint)
    return selected


def has_socket_address(endpoint: Endpoint) -> bool:
    return is_ip_address(endpoint.host) and 0 < endpoint.port < 2**16


def _has_host_name(endpoint: Endpoint) -> bool:
    return not is_ip_address(endpoint.host) and bool(HOST_NAME.fullmatch(endpoint.host)) and 0 < endpoint.port < 2**16


def _assign(cluster: str, endpoints: list[Endpoint]) -> Json:
    policy = {"overprovisioning_factor": _OVERPROVISIONING_PERCENT}
    return {"cluster_name": cluster, "endpoints": [{"lb_endpoints": list(map(build_endpoint, endpoints))}], "policy": policy}


def build_endpoint(endpoint: Endpoint) -> Json:
    if not endpoint.is_healthy:
        health = "UNHEALTHY"
    elif endpoint.is_last_resort:
        health = "DEGRADED"
    else:
        health = "HEALTHY"
    return {
        "endpoint": {"address": build_address(endpoint.host, endpoint.port)},
        "health_status": health,
        "load_balancing_weight": endpoint.weight,
    }
