"""Compilation of discovery chains from config entries.

A chain starts at the service's router, continues with splitters and ends at resolvers. A resolver may redirect to a different
service and may have failover targets. The compiler rejects entries that contradict each other. Sources: Consul's documentation of
service-router, service-splitter, service-resolver and the discovery chain API; the order of the checks and their errors are those
of Consul 1.8.7.

A compiled chain can be far larger than its entries, so measure it with `checker.py` first.
"""

import struct
from collections.abc import Iterator, Mapping, Sequence
from functools import reduce
from itertools import islice
from operator import xor
from typing import Any, Final, NoReturn

import msgspec
from msgspec.structs import replace

from discovery.base.errors import InvalidRequest
from discovery.model.mesh.config_entries import GLOBAL, HTTP_PROTOCOLS, ConfigEntry, FindEntry, find_protocol, round_weight
from discovery.model.records import MeshGateway, TransparentProxy
from discovery.syntax.duration import Duration, Nanoseconds, decode_duration

from .records import (
    Chain,
    ChainFailover,
    ChainNode,
    ChainOverrides,
    ChainResolver,
    ChainRoute,
    ChainSplit,
    ChainTarget,
    ResolverSubset,
    RouteDestination,
    RouteHTTP,
    RouteMatch,
    ServiceRoute,
)

NO_TRUST_DOMAIN: Final = "00000000-0000-0000-0000-000000000000.consul"
"""Trust domain in the names of targets when there is no CA."""

_NAMESPACE: Final = "default"
_PARTITION: Final = "default"
SCOPE: Final = f"{_NAMESPACE}.{_PARTITION}"
_CONNECT_TIMEOUT: Final = Duration.from_seconds(5)
MAX_SPLITTERS: Final = 100
MAX_SPLITS: Final = 10_000
"""Maximum numbers of splitters and of splits in one chain. Both are far above any real chain.

Without these limits, a few config entries could block all servers with an endless computation.
"""
_RESOLVER_SETTINGS: Final = (
    "DefaultSubset",
    "Subsets",
    "Redirect",
    "Failover",
    "ConnectTimeout",
    "RequestTimeout",
    "LoadBalancer",
    "PrioritizeByLocality",
)


def compile_chain(find: FindEntry, service: str, datacenter: str, overrides: ChainOverrides, trust_domain: str) -> Chain:
    """Return the chain of a service for clients in `datacenter`. Raises `InvalidRequest` if the chain is invalid."""
    return _Compiler(find, service, datacenter, overrides, trust_domain).compile()


def related_services(entry: ConfigEntry) -> set[str]:
    """Return the names of the other services that a router, splitter or resolver refers to."""
    redirect = entry.get("Redirect") or {}
    targets = [
        redirect,
        *(route.get("Destination") or {} for route in entry.get("Routes") or ()),
        *(entry.get("Splits") or ()),
        *(entry.get("Failover") or {}).values(),
        *(target for failover in (entry.get("Failover") or {}).values() for target in failover.get("Targets") or ()),
    ]
    return {target["Service"] for target in targets if target.get("Service")} - {entry["Name"]}


class Target(msgspec.Struct, frozen=True):
    """Instances to which a resolver sends requests."""

    service: str
    subset: str
    datacenter: str
    scope: str
    """Namespace and partition, as they appear in the ID."""
    peer: str = ""

    @property
    def id(self) -> str:
        location = f"external.{self.peer}" if self.peer else self.datacenter
        name = ".".join(filter(None, (self.subset, self.service)))
        return f"{name}.{self.scope}.{location}"

    def with_changes(self, changes: ConfigEntry) -> Target:
        """Return the target that results when the redirect or failover `changes` is applied to this target.

        If `changes` names a different service, the result does not inherit this target's subset.
        """
        service = changes.get("Service") or self.service
        if changes.get("Peer"):
            return Target(service, "", "", self.scope, changes["Peer"])
        subset = changes.get("ServiceSubset") or (self.subset if service == self.service else "")
        return Target(service, subset, changes.get("Datacenter") or self.datacenter, self.scope)


class _Compiler:
    """Compiler of one chain. It adds each node once, so it also terminates if the entries form a cycle."""

    def __init__(self, find: FindEntry, service: str, datacenter: str, overrides: ChainOverrides, trust_domain: str) -> None:
        self._find = find
        self._service = service
        self._datacenter = datacenter
        self._overrides = overrides
        self._trust_domain = trust_domain
        self._protocol = ""
        self._needs_http = False
        self._effective_overrides = ChainOverrides()
        """The overrides that changed the chain."""
        self._routes: list[ChainRoute] = []
        self._splits: dict[str, list[ChainSplit]] = {}
        self._resolvers: dict[str, ChainResolver] = {}
        self._load_balancers: dict[str, dict[str, Any] | None] = {}
        self._targets: dict[str, ChainTarget] = {}

    def compile(self) -> Chain:
        """Return the compiled chain. Raises `InvalidRequest`."""
        if not self._service:
            raise InvalidRequest("serviceName is required")
        start = self._add_start_node()
        acyclic: set[str] = set()  # Nodes from which no path leads into a cycle.
        for node in [route.next_node for route in self._routes] or [start]:
            self._refuse_cycle(node, [], acyclic)
        self._override_protocol()
        self._flatten()
        nodes = self._collect_nodes(start)
        chain = Chain(
            service_name=self._service,
            namespace=_NAMESPACE,
            datacenter=self._datacenter,
            customization_hash=customization_hash(self._effective_overrides)
            if self._effective_overrides != ChainOverrides()
            else "",
            protocol=self._protocol,
            start_node=start,
            nodes=nodes,
            targets=self._used_targets(nodes),
        )
        resolver = chain.nodes[chain.start_node].resolver
        return replace(
            chain,
            partition=_PARTITION,
            default=resolver is not None and resolver.default and resolver.target == self._target(self._service).id,
            service_meta=(self._find("service-defaults", self._service) or {}).get("Meta"),
            envoy_extensions=[each for entry in self._list_defaults(self._service) for each in entry.get("EnvoyExtensions") or ()]
            or None,
        )

    def _list_defaults(self, service: str) -> list[ConfigEntry]:
        """Return proxy-defaults and the service-defaults of a service. A missing entry is empty."""
        return [self._find("proxy-defaults", GLOBAL) or {}, self._find("service-defaults", service) or {}]

    # --- Nodes --------------------------------------------------------------------------------------------------------
    #
    # Each of these methods adds a node with everything behind it, and returns the name of the node.

    def _add_start_node(self) -> str:
        override = self._overrides.override_protocol.lower()
        if override and override not in HTTP_PROTOCOLS:
            return self._add_resolver(self._target(self._service))
        router = self._find("service-router", self._service)
        if router is None:
            return self._add_splitter_or_resolver(self._service)
        self._needs_http = True
        self._require_same_protocol(self._service)
        for route in router.get("Routes") or ():
            definition = msgspec.convert(route, ServiceRoute, dec_hook=decode_duration)
            self._routes.append(ChainRoute(definition=definition, next_node=self._add_destination(definition)))
        self._routes.append(
            ChainRoute(definition=_default_route(self._service), next_node=self._add_splitter_or_resolver(self._service))
        )
        return f"router:{self._service}.{SCOPE}"

    def _add_destination(self, route: ServiceRoute) -> str:
        destination = route.destination or RouteDestination()
        service = destination.service or self._service
        if destination.service_subset:
            return self._add_resolver(self._target(service, destination.service_subset))
        return self._add_splitter_or_resolver(service)

    def _target(self, service: str, subset: str = "") -> Target:
        return Target(service, subset, self._datacenter, SCOPE)

    def _add_splitter_or_resolver(self, service: str) -> str:
        return self._add_splitter(service) or self._add_resolver(self._target(service))

    def _add_splitter(self, service: str) -> str:
        """Add the node for a service's splitter. Return the node's name, or an empty text if there is no splitter."""
        entry = self._find("service-splitter", service)
        if entry is None:
            return ""
        node = f"splitter:{service}.{SCOPE}"
        if node in self._splits:
            return node
        if len(self._splits) >= MAX_SPLITTERS:
            raise InvalidRequest(f'discovery chain "{self._service}" has more than {MAX_SPLITTERS} splitters')
        self._needs_http = True
        splits = self._splits[node] = []
        for split in entry.get("Splits") or ():
            target = self._add_split_target(service, split)
            splits.append(ChainSplit(weight=split.get("Weight", 0), next_node=target, definition=dict(split)))
            # Consul's agents take the hash policies of all splits from the splitter.
            balancer = self._load_balancers.get(target) if target in self._resolvers else None
            if balancer and balancer.get("Policy") in ("ring_hash", "maglev"):
                self._load_balancers.setdefault(node, balancer)
        return node

    def _add_split_target(self, service: str, split: ConfigEntry) -> str:
        target = split.get("Service") or service
        subset = split.get("ServiceSubset") or ""
        splitter = self._add_splitter(target) if target != service and not subset else ""
        return splitter or self._add_resolver(self._target(target, subset))

    def _add_resolver(self, target: Target) -> str:
        target, entry = self._follow_redirects(target)
        node = f"resolver:{target.id}"
        if node in self._resolvers:
            return node
        self._load_balancers[node] = entry.get("LoadBalancer")
        self._resolvers[node] = ChainResolver(
            connect_timeout=self._connect_timeout(entry),
            request_timeout=Nanoseconds(int(Duration.parse(str(entry.get("RequestTimeout") or "0")))) or None,
            default=not any(entry.get(setting) for setting in _RESOLVER_SETTINGS),
            target=target.id,
            failover=self._add_failover(target, entry),
        )
        return node

    def _follow_redirects(self, target: Target) -> tuple[Target, ConfigEntry]:
        """Return the final target and its resolver entry."""
        seen: dict[Target, None] = {}
        while True:
            if target.peer:
                # The entries of this cluster do not apply to the services of a peer.
                self._add_target(target, {})
                return target, {}
            self._require_same_protocol(target.service)
            entry = self._find("service-resolver", target.service) or {}
            if target in seen:
                refuse_redirect_cycle([*seen, target])
            seen[target] = None
            next_target = find_next_target(target, entry)
            if next_target == target:
                break
            target = next_target
        require_subset(target, entry)
        self._add_target(target, entry)
        return target, entry

    def _add_failover(self, target: Target, entry: ConfigEntry) -> ChainFailover | None:
        failovers = entry.get("Failover") or {}
        failover = failovers.get(target.subset) or failovers.get("*")
        if failover is None:
            return None
        changes = list_failover_changes(failover)
        targets = [self._follow_redirects(other)[0].id for other in map(target.with_changes, changes) if other != target]
        policy = failover.get("Policy") or (self._find("proxy-defaults", GLOBAL) or {}).get("FailoverPolicy")
        return ChainFailover(targets=targets, policy=policy) if targets else None

    # --- Targets ------------------------------------------------------------------------------------------------------

    def _add_target(self, target: Target, entry: ConfigEntry) -> None:
        if target.id in self._targets:
            return
        external_sni = str((self._find("service-defaults", target.service) or {}).get("ExternalSNI") or "")
        if external_sni:
            validate_external_service(target.service, entry)
        name = "" if target.peer else f"{replace(target, scope=_NAMESPACE).id}.internal.{self._trust_domain}"
        defaults = [] if external_sni else self._list_defaults(target.service)
        is_direct = any((each.get("TransparentProxy") or {}).get("DialedDirectly") for each in defaults)
        self._targets[target.id] = ChainTarget(
            id=target.id,
            service=target.service,
            service_subset=target.subset,
            namespace=_NAMESPACE,
            partition=_PARTITION,
            datacenter=target.datacenter,
            peer=target.peer,
            connect_timeout=self._connect_timeout(entry),
            mesh_gateway=self._mesh_gateway(target, external=bool(external_sni)),
            subset=msgspec.convert((entry.get("Subsets") or {}).get(target.subset) or {}, ResolverSubset),
            transparent_proxy=TransparentProxy(dialed_directly=is_direct),
            external=bool(external_sni),
            sni=external_sni or name,
            name=name,
        )

    def _mesh_gateway(self, target: Target, *, external: bool) -> MeshGateway:
        """Return the mesh gateway mode of a target. The mode is empty for an external service."""
        if external:
            return MeshGateway()
        mode = ""
        for defaults in self._list_defaults(target.service):
            mode = str((defaults.get("MeshGateway") or {}).get("Mode") or mode)
        override = self._overrides.override_mesh_gateway.mode
        if override and override != mode:
            self._effective_overrides = replace(self._effective_overrides, override_mesh_gateway=MeshGateway(override))
            mode = override
        return MeshGateway(mode=mode)

    def _connect_timeout(self, entry: ConfigEntry) -> Duration:
        configured = Duration.parse(str(entry.get("ConnectTimeout") or "0"))
        timeout = configured if configured > 0 else _CONNECT_TIMEOUT
        override = self._overrides.override_connect_timeout
        if override is not None and override > 0 and override != timeout:
            self._effective_overrides = replace(self._effective_overrides, override_connect_timeout=override)
            return override
        return timeout

    # --- Protocols ----------------------------------------------------------------------------------------------------

    def _require_same_protocol(self, service: str) -> None:
        """Reject a service whose protocol differs from that of the rest of the chain."""
        protocol = find_protocol(self._find, service)
        self._protocol = self._protocol or protocol
        if protocol != self._protocol:
            refuse_protocol(self._service, service, protocol, self._protocol)

    def _override_protocol(self) -> None:
        """Apply the protocol override, and reject routers and splitters if the protocol is not HTTP."""
        override = self._overrides.override_protocol.lower()
        if override and override != self._protocol:
            self._effective_overrides = replace(self._effective_overrides, override_protocol=override)
            self._protocol = override
        if self._needs_http and self._protocol not in HTTP_PROTOCOLS:
            refuse_routing(self._service, self._protocol)

    # --- Result -------------------------------------------------------------------------------------------------------

    def _refuse_cycle(self, node: str, path: Sequence[str], acyclic: set[str]) -> None:
        """Reject a cycle of splitters. `path` has the nodes that lead to `node`; `acyclic` nodes need no second visit."""
        refuse_cycle(node, path)
        if node not in acyclic:
            for split in self._splits.get(node, ()):
                self._refuse_cycle(split.next_node, [*path, node], acyclic)
            acyclic.add(node)

    def _flatten(self) -> None:
        """Replace each split that leads to another splitter by that splitter's splits, with scaled weights."""
        for node in self._splits:
            self._splits[node] = list(islice(self._leaves(node, 100), MAX_SPLITS + 1))
            if len(self._splits[node]) > MAX_SPLITS:
                raise InvalidRequest(f'discovery chain "{self._service}" splits into more than {MAX_SPLITS} parts')

    def _leaves(self, node: str, share: float) -> Iterator[ChainSplit]:
        for split in self._splits[node]:
            if split.next_node in self._splits:
                for leaf in self._leaves(split.next_node, share * split.weight / 100):
                    own = leaf.definition or {}
                    yield replace(leaf, definition=own | _merge_header_changes(split.definition or {}, own))
            elif share == 100:
                yield split
            else:
                yield replace(split, weight=round_weight(share * split.weight / 100))

    def _collect_nodes(self, start: str) -> dict[str, ChainNode]:
        found: dict[str, ChainNode] = {}
        pending = [start]
        while pending:
            key = pending.pop()
            if key in found:
                continue
            kind, _, name = key.partition(":")
            if kind == "router":
                found[key] = ChainNode(type=kind, name=name, routes=self._routes)
                pending += [route.next_node for route in self._routes]
            elif kind == "splitter":
                found[key] = ChainNode(
                    type=kind, name=name, splits=self._splits[key], load_balancer=self._load_balancers.get(key)
                )
                pending += [split.next_node for split in self._splits[key]]
            else:
                found[key] = ChainNode(
                    type=kind, name=name, resolver=self._resolvers[key], load_balancer=self._load_balancers[key]
                )
        return dict(sorted(found.items()))

    def _used_targets(self, nodes: Mapping[str, ChainNode]) -> dict[str, ChainTarget]:
        resolvers = [node.resolver for node in nodes.values() if node.resolver is not None]
        used = {resolver.target for resolver in resolvers}
        used |= {target for resolver in resolvers if resolver.failover is not None for target in resolver.failover.targets}
        return {target: self._targets[target] for target in sorted(used)}


def _merge_header_changes(*splits: ConfigEntry) -> dict[str, Any]:
    """Merge the changes to HTTP request and response headers that nested splits make.

    If several splits set the same header, the last of these splits wins.
    """
    merged: dict[str, Any] = {}
    for field in ("RequestHeaders", "ResponseHeaders"):
        for split in splits:
            for operation, headers in (split.get(field) or {}).items():
                before = merged.setdefault(field, {}).get(operation, {})
                merged[field][operation] = sorted({*before, *headers}) if operation == "Remove" else before | headers
    return merged


def list_failover_changes(failover: ConfigEntry) -> list[ConfigEntry]:
    """Return one dict for each target of a failover, with the fields that differ from the resolver's own target.

    Pass each dict to `Target.with_changes` to get the failover target.
    """
    return failover.get("Targets") or [{**failover, "Datacenter": name} for name in failover.get("Datacenters") or [""]]


def refuse_protocol(chain: str, service: str, protocol: str, expected: str) -> NoReturn:
    """Reject a chain whose services have different protocols. Raises `InvalidRequest`."""
    raise InvalidRequest(
        f'discovery chain "{chain}" uses inconsistent protocols; service "{service}" has "{protocol}" which is not "{expected}"'
    )


def refuse_routing(chain: str, protocol: str) -> NoReturn:
    """Reject a chain that has a router or splitter, but no HTTP protocol. Raises `InvalidRequest`."""
    raise InvalidRequest(
        f'discovery chain "{chain}" uses a protocol "{protocol}" that does not permit advanced routing or splitting behavior'
    )


def refuse_redirect_cycle(path: Sequence[Target]) -> NoReturn:
    """Reject redirects that return to an earlier target. Raises `InvalidRequest`."""
    raise InvalidRequest(f"detected circular resolver redirect: [{' -> '.join(step.id for step in path)}]")


def refuse_cycle(node: str, path: Sequence[str]) -> None:
    """Raise `InvalidRequest` if `node` is already in `path`, which means that the splitters form a cycle."""
    if node in path:
        raise InvalidRequest(f"detected circular reference: [{' -> '.join([*path[path.index(node) :], node])}]")


def require_subset(target: Target, entry: ConfigEntry) -> None:
    """Reject a target whose resolver does not have its subset. Raises `InvalidRequest`."""
    if target.subset and target.subset not in (entry.get("Subsets") or {}):
        raise InvalidRequest(f'service "{target.service}" does not have a subset named "{target.subset}"')


def validate_external_service(service: str, entry: ConfigEntry) -> None:
    """Raise `InvalidRequest` if the resolver `entry` has a redirect, subsets or a failover.

    Call this for a service with an external SNI, which may have none of these settings.
    """
    for setting, what in (("Redirect", "redirects"), ("Subsets", "subsets"), ("Failover", "failover")):
        if entry.get(setting):
            raise InvalidRequest(f'service "{service}" has an external SNI set; cannot define {what} for external services')


def find_next_target(target: Target, resolver: ConfigEntry) -> Target:
    """Return the target to which `resolver` redirects `target`, or `target` itself if there is no redirect."""
    redirect = resolver.get("Redirect")
    if redirect:
        next_target = target.with_changes(redirect)
        if next_target != target:
            return next_target
    subset = resolver.get("DefaultSubset") or ""
    return replace(target, subset=subset) if subset and not target.subset else target


def _default_route(service: str) -> ServiceRoute:
    """Return the last route, which matches all requests that no other route matches."""
    match = RouteMatch(http=RouteHTTP(path_prefix="/"))
    return ServiceRoute(match=match, destination=RouteDestination(service=service, namespace=_NAMESPACE, partition=_PARTITION))


# Hash of the overrides of a discovery chain, identical to Consul's `CustomizationHash`.
#
# Source: observed on Consul 1.8.7. The algorithm is that of the Go library hashstructure: 64-bit FNV-1. The hash of a record is
# the hash of its name, combined by exclusive or with the hash of each field's name and value.

_OFFSET: Final = 0xCBF29CE484222325
_PRIME: Final = 0x100000001B3
_MASK: Final = 2**64 - 1
_HASH_DIGITS: Final = 8
"""Number of hexadecimal digits in the result."""


def customization_hash(overrides: ChainOverrides) -> str:
    """Return Consul's `CustomizationHash` for `overrides`. Pass only the overrides that actually changed the chain."""
    gateway = _hash_record("MeshGatewayConfig", Mode=_hash_text(overrides.override_mesh_gateway.mode))
    timeout = _fnv(struct.pack("<q", int(overrides.override_connect_timeout or 0)))
    protocol = _hash_text(overrides.override_protocol)
    whole = _hash_record("", OverrideMeshGateway=gateway, OverrideProtocol=protocol, OverrideConnectTimeout=timeout)
    return f"{whole:x}"[:_HASH_DIGITS]


def _fnv(data: bytes) -> int:
    return reduce(lambda value, byte: (value * _PRIME & _MASK) ^ byte, data, _OFFSET)


def _hash_text(text: str) -> int:
    return _fnv(text.encode())


def _hash_record(name: str, **fields: int) -> int:
    pairs = (_fnv(struct.pack("<QQ", _hash_text(field), value)) for field, value in fields.items())
    return reduce(xor, pairs, _hash_text(name))
