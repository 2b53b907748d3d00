"""Validation and measurement of discovery chains without compiling them.

A *discovery chain* describes where the requests for a service go: from its router through splitters to resolvers, which select
*targets* (sets of instances). A change to a config entry must leave all affected chains valid. The obvious way to check this is
to compile them (`compiler.py`), but a compiled chain can be far larger than its entries, and many chains can share one
large entry. Compiling them all could block the servers.

Whether a target is valid depends only on its service and its subset, not on its datacenter or on the path that leads to it. So
`ChainChecker` visits each redirect, failover and splitter once, remembers the result, and only adds up the sizes. For example:

1. A router has 50 routes to the service `api`, whose resolver has a failover to 100 datacenters.
2. The first route makes the checker validate and measure the resolver of `api` with its failover targets.
3. The other 49 routes reuse that result, and so do the chains of other services that route to `api`.

The checker visits the entries in the same order as the compiler, so it finds the same first error.
`tests/features/mesh/chains/test_checker.py` compares the checker with the compiler.
"""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple

import msgspec
from msgspec.structs import replace

from discovery.base.errors import InvalidRequest
from discovery.base.identifiers import fold
from discovery.model.mesh.config_entries import GLOBAL, HTTP_PROTOCOLS, ConfigEntry, FindEntry, find_protocol
from discovery.syntax.duration import decode_duration
from discovery.validation.problems import Problem

from .compiler import (
    MAX_SPLITS,
    MAX_SPLITTERS,
    SCOPE,
    Target,
    find_next_target,
    list_failover_changes,
    refuse_cycle,
    refuse_protocol,
    refuse_redirect_cycle,
    refuse_routing,
    require_subset,
    validate_external_service,
)
from .records import ServiceRoute


class Limit(NamedTuple):
    maximum: int
    what: str


Size = Mapping[Limit, int]

MAX_EXPANDED_BYTES: Final = 4 << 20
PART_BYTES: Final = 200
"""Bytes that each route, split, redirect and target adds to the size of a chain, in addition to the length of its texts."""
FAILOVER: Final = Limit(100, "Datacenters or Targets in one Failover")
_TARGETS: Final = Limit(2500, "targets (each service or subset in Routes and Splits, and the Failover targets of each)")
_BYTES: Final = Limit(MAX_EXPANDED_BYTES, "bytes when all Routes, Splits, Redirect and Failover are expanded")
_STEPS_PER_CHAIN: Final = 5
_BYTES_PER_STEP: Final = 500


def find_excess(size: Size) -> str:
    """Return an error text for the first measurement that exceeds its limit, or an empty text if there is none."""
    return next((problem.text for problem in list_excesses(size)), "")


def list_excesses(size: Size, prefix: str = "") -> Iterator[Problem]:
    """Yield a problem for each measurement that exceeds its limit. Its text begins with `prefix`."""
    for limit, number in size.items():
        if number > limit.maximum:
            yield Problem(f"{prefix}has {number} {limit.what}, expected at most {limit.maximum}", limit, number)


def measure_bytes(value: object) -> int:
    return len(msgspec.json.encode(value))


class _End(NamedTuple):
    """Final target of a service and subset after all redirects. `target` has a datacenter only if a redirect sets one."""

    target: Target
    entry: ConfigEntry
    size: int
    """Bytes of the target and of the redirects that lead to it."""


@dataclass
class _Part:
    """Measurements of a group of splits or routes: the number of paths to a resolver, the bytes, and the targets."""

    leaves: int = 0
    size: int = 0
    targets: dict[Target, int] = field(default_factory=dict)
    """Number of targets for each resolver: its own target plus its failover targets. The key is its own target."""
    target_bytes: dict[Target, int] = field(default_factory=dict)

    def add_resolvers(self, other: _Part) -> None:
        self.targets |= other.targets
        self.target_bytes |= other.target_bytes


@dataclass
class _Splitter:
    direct: _Part = field(default_factory=_Part)
    """Measurements of the splits that lead directly to a resolver."""
    children: dict[str, tuple[int, int]] = field(default_factory=dict)
    """Number and total bytes of the splits that lead to another splitter. The key is that splitter's service."""
    repeated: list[ConfigEntry] = field(default_factory=list)
    """Splits to check again when another chain uses this splitter, because they may be invalid there.

    These are the first split to each further splitter, and the first split to a resolver.
    """


class ChainChecker:
    """Validator for any number of discovery chains.

    It caches its results, so the config entries must not change while it is used.
    """

    def __init__(self, find: FindEntry, datacenter: str) -> None:
        self._find = find
        self._datacenter = datacenter
        self.steps = 0
        """Work so far, as the number of visited routes, splits, redirects and failover targets."""
        self._protocols: dict[str, str] = {}
        self._setting_bytes: dict[str, int] = {}
        self._ends: dict[tuple[str, str], _End] = {}
        self._failovers: dict[tuple[str, str], tuple[int, int]] = {}
        self._splitters: dict[str, _Splitter] = {}
        # The rest belongs to one chain.
        self._service = self._protocol = ""
        self._visited: dict[str, _Splitter] = {}

    def measure(self, service: str, protocol: str = "") -> Size:
        """Return the size of a service's discovery chain. Raises `InvalidRequest` if the chain is invalid.

        If `protocol` is given, it overrides the protocol from the config entries.
        """
        self._service = service
        self._protocol = ""
        self._visited = {}
        self.steps += _STEPS_PER_CHAIN
        if not service:
            raise InvalidRequest("serviceName is required")
        whole = _Part()
        starts = []
        has_routing = not protocol or protocol in HTTP_PROTOCOLS
        router = self._find("service-router", service) if has_routing else None
        if router is not None:
            self._require_protocol(service)
        routes: list[Mapping[str, Any]] = [*((router or {}).get("Routes") or ()), {}]
        for route in routes:
            msgspec.convert(route, ServiceRoute, dec_hook=decode_duration)
            destination = route.get("Destination") or {}
            name = destination.get("Service") or service
            subset = destination.get("ServiceSubset") or ""
            whole.size += self._count(route)
            if has_routing and not subset and self._visit_splitter(name):
                starts.append(name)
            else:
                self._add_resolver(whole, name, subset)
        sums: dict[str, tuple[int, int]] = {}
        whole.size += sum(self._sum_splitter(name, [], sums)[1] for name in starts)
        if (router is not None or starts) and (protocol or self._protocol) not in HTTP_PROTOCOLS:
            refuse_routing(service, protocol or self._protocol)
        for name, (leaves, size) in sums.items():
            if leaves > MAX_SPLITS:
                raise InvalidRequest(f'discovery chain "{service}" splits into more than {MAX_SPLITS} parts')
            whole.size += size
            whole.add_resolvers(self._visited[name].direct)
        counts = whole.targets.values()
        # Copying a resolver takes a small part of the time of visiting one.
        self.steps += sum(len(each.direct.targets) for each in self._visited.values()) // 20
        size = whole.size + sum(whole.target_bytes.values())
        return {FAILOVER: max(counts, default=1) - 1, _TARGETS: sum(counts), _BYTES: size}

    def _count(self, item: ConfigEntry) -> int:
        """Return the size in bytes of a route or split, and add the work of visiting it to `steps`."""
        size = PART_BYTES + measure_bytes(item)
        self.steps += 1 + size // _BYTES_PER_STEP
        return size

    def _require_protocol(self, service: str) -> None:
        name = fold(service)
        if name not in self._protocols:
            self._protocols[name] = find_protocol(self._find, service)
        self._protocol = self._protocol or self._protocols[name]
        if self._protocols[name] != self._protocol:
            refuse_protocol(self._service, service, self._protocols[name], self._protocol)

    # --- Splitters ----------------------------------------------------------------------------------------------------

    def _visit_splitter(self, service: str) -> bool:
        """Check and measure the splitter of a service, once per chain. Return False if the service has no splitter."""
        if service in self._visited:
            return True
        entry = self._find("service-splitter", service)
        if entry is None:
            return False
        if len(self._visited) >= MAX_SPLITTERS:
            raise InvalidRequest(f'discovery chain "{self._service}" has more than {MAX_SPLITTERS} splitters')
        known = self._splitters.get(service)
        splitter = _Splitter()
        self._visited[service] = known or splitter
        for split in known.repeated if known else entry.get("Splits") or ():
            self._add_split(splitter, service, split)
        self._splitters.setdefault(service, splitter)
        return True

    def _add_split(self, splitter: _Splitter, service: str, split: ConfigEntry) -> None:
        name = split.get("Service") or service
        subset = split.get("ServiceSubset") or ""
        size = self._count(split)
        if name != service and not subset and self._visit_splitter(name):
            count, earlier = splitter.children.get(name, (0, 0))
            splitter.children[name] = (count + 1, earlier + size)
        else:
            count = splitter.direct.leaves
            splitter.direct.size += size
            self._add_resolver(splitter.direct, name, subset)
        if not count:
            splitter.repeated.append(split)

    def _sum_splitter(self, service: str, path: list[str], sums: dict[str, tuple[int, int]]) -> tuple[int, int]:
        """Return how many splits a service's splitter has once its nested splitters are flattened, and their total bytes.

        Raises `InvalidRequest` if the splitters form a cycle. `path` has the splitters that lead here, and `sums` caches the
        results.
        """
        if service not in sums:
            node = f"splitter:{service}.{SCOPE}"
            refuse_cycle(node, path)
            splitter = self._visited[service]
            longer = [*path, node]
            leaves = splitter.direct.leaves
            size = splitter.direct.size
            for name, (count, own_size) in splitter.children.items():
                child_leaves, child_size = self._sum_splitter(name, longer, sums)
                leaves += count * child_leaves
                size += count * child_size + own_size * child_leaves
            sums[service] = (leaves, size)
        return sums[service]

    # --- Resolvers ----------------------------------------------------------------------------------------------------

    def _add_resolver(self, part: _Part, service: str, subset: str) -> None:
        end = self._follow(Target(service, subset, self._datacenter, SCOPE))
        part.leaves += 1
        part.size += end.size
        if end.target not in part.targets:
            count, size = self._visit_failover(end)
            part.targets[end.target] = 1 + count
            part.target_bytes[end.target] = (1 + count) * end.size + size

    def _visit_failover(self, end: _End) -> tuple[int, int]:
        """Validate the failover of a resolver. Return the number of failover targets, and their size in bytes.

        The size does not include the resolver's own target, which is counted in `end.size`.
        """
        failovers = end.entry.get("Failover") or {}
        label = end.target.subset if failovers.get(end.target.subset) else "*"
        if (failover := failovers.get(label)) is None:
            return 0, 0
        key = (fold(end.target.service), label)
        if key not in self._failovers:
            # A failover target that inherits the subset of `end` is as valid as `end`.
            start = Target(end.target.service, "", end.target.datacenter or self._datacenter, SCOPE)
            changes = list_failover_changes(failover)
            size = measure_bytes(failover.get("Policy") or (self._find("proxy-defaults", GLOBAL) or {}).get("FailoverPolicy"))
            for change in changes:
                self.steps += 1
                size += len(change.get("Datacenter") or "") + self._follow(start.with_changes(change)).size
            self._failovers[key] = (len(changes), size)
        return self._failovers[key]

    def _follow(self, target: Target) -> _End:
        path: dict[Target, ConfigEntry] = {}
        while (end := self._find_end(target)) is None:
            self.steps += 1
            entry = self._find("service-resolver", target.service) or {}
            if target in path:
                refuse_redirect_cycle([*path, target])
            path[target] = entry
            previous = target
            target = find_next_target(target, entry)
            if target == previous:
                end = self._check_end(target, entry)
                break
        for step, entry in reversed(path.items()):
            redirect = entry.get("Redirect") or {}
            if not end.target.datacenter and not end.target.peer and (datacenter := redirect.get("Datacenter")):
                end = end._replace(target=replace(end.target, datacenter=datacenter), size=end.size + len(datacenter))
            if (redirect.get("Service") or step.service) != step.service:
                end = end._replace(size=end.size + PART_BYTES + len(step.service))
            self._ends[step.service, step.subset] = end
        return end

    def _find_end(self, target: Target) -> _End | None:
        """Return the cached final target to which `target` is redirected, or None if its redirects were not followed yet.

        Raises `InvalidRequest` if the target's protocol differs from the chain's protocol.
        """
        if target.peer:
            return _End(target, {}, PART_BYTES + len(target.service) + len(target.peer))
        self._require_protocol(target.service)
        return self._ends.get((target.service, target.subset))

    def _check_end(self, target: Target, entry: ConfigEntry) -> _End:
        require_subset(target, entry)
        sni = (self._find("service-defaults", target.service) or {}).get("ExternalSNI")
        if sni:
            validate_external_service(target.service, entry)
        if (name := fold(target.service)) not in self._setting_bytes:
            self._setting_bytes[name] = PART_BYTES + measure_bytes(
                (target.service, self._protocol, sni, entry.get("LoadBalancer"))
            )
        size = self._setting_bytes[name] + measure_bytes((target.subset, (entry.get("Subsets") or {}).get(target.subset)))
        return _End(replace(target, datacenter=""), entry, size)
