"""The validation of discovery chains in release 0.4.0. It is that release's `ChainChecker` without the sizes. Never change it."""

from dataclasses import dataclass, field
from typing import Final, NamedTuple

import msgspec

from discovery.features.mesh.chains.records import ServiceRoute
from discovery.model.config_entries import ConfigEntry, FindEntry
from discovery.model.duration import decode_duration
from discovery.model.errors import InvalidRequest
from discovery.model.identifiers import fold

HTTP_PROTOCOLS: Final = ("http", "http2", "grpc")
_OLDER_DEFAULTS: Final = {
    "Kind",
    "Name",
    "Protocol",
    "MeshGateway",
    "Expose",
    "ExternalSNI",
    "Meta",
    "CreateIndex",
    "ModifyIndex",
}
_MAX_STEPS_BY_ID: Final = 500_000


def find_protocol(find: FindEntry, service: str) -> str:
    defaults = find("service-defaults", service)
    if defaults is None or (not defaults.get("Protocol") and not _OLDER_DEFAULTS.issuperset(defaults)):
        defaults = {"Protocol": ((find("proxy-defaults", "global") or {}).get("Config") or {}).get("protocol")}
    return str(defaults.get("Protocol") or "tcp").lower()


def list_related(entry: ConfigEntry) -> set[str]:
    targets = [
        entry.get("Redirect") or {},
        *(route.get("Destination") or {} for route in entry.get("Routes") or ()),
        *(entry.get("Splits") or ()),
        *(entry.get("Failover") or {}).values(),
        *(target for failover in (entry.get("Failover") or {}).values() for target in failover.get("Targets") or ()),
    ]
    return {target["Service"] for target in targets if target.get("Service")} - {entry["Name"]}


def _list_changes(failover: ConfigEntry) -> list[ConfigEntry]:
    return failover.get("Targets") or [{**failover, "Datacenter": name} for name in failover.get("Datacenters") or [""]]


class _Target(NamedTuple):
    service: str
    subset: str
    datacenter: str
    peer: str = ""

    @property
    def id(self) -> str:
        location = f"external.{self.peer}" if self.peer else self.datacenter
        return f"{'.'.join(filter(None, (self.subset, self.service)))}.default.default.{location}"

    def with_changes(self, changes: ConfigEntry) -> "_Target":
        service = changes.get("Service") or self.service
        if changes.get("Peer"):
            return _Target(service, "", "", changes["Peer"])
        subset = changes.get("ServiceSubset") or (self.subset if service == self.service else "")
        return _Target(service, subset, changes.get("Datacenter") or self.datacenter)


_End = tuple[_Target, ConfigEntry]
"""Final target after all redirects, and its resolver. The target has a datacenter only if a redirect sets one."""


@dataclass
class _Splitter:
    leaves: int = 0
    targets: set[_Target] = field(default_factory=set)
    children: dict[str, int] = field(default_factory=dict)
    repeated: list[ConfigEntry] = field(default_factory=list)
    """Splits to check again when another chain uses this splitter."""


class ChainValidator:
    """Validator for the chains that one command affects."""

    def __init__(self, find: FindEntry, datacenter: str) -> None:
        self._find = find
        self._datacenter = datacenter
        self._steps = self._steps_by_id = 0
        self._protocols: dict[str, str] = {}
        self._ends: dict[tuple[str, str], _End] = {}
        self._failovers: set[tuple[str, str]] = set()
        self._splitters: dict[str, _Splitter] = {}
        self._has_dots = False
        # The rest belongs to one chain.
        self._service = self._protocol = ""
        self._visited: dict[str, _Splitter] = {}
        self._is_at_target = False

    def validate(self, service: str) -> None:
        """Raise `InvalidRequest` if the service's chain is invalid."""
        try:
            self._visit_chain(service)
        except InvalidRequest as error:
            if not (self._has_dots and self._is_at_target):
                raise
            second = _ValidatorById(self._find, self._datacenter, self._steps_by_id, error)
            second._visit_chain(service)
            self._steps_by_id = second._steps

    def _visit_chain(self, service: str) -> None:
        self._service, self._protocol, self._visited, self._is_at_target = service, "", {}, False
        self._steps += 5
        if not service:
            raise InvalidRequest("serviceName is required")
        whole, starts, router = _Splitter(), [], self._find("service-router", service)
        if router is not None:
            self._require_protocol(service)
        for route in (*((router or {}).get("Routes") or ()), {}):
            msgspec.convert(route, ServiceRoute, dec_hook=decode_duration)
            destination = route.get("Destination") or {}
            name, subset = destination.get("Service") or service, destination.get("ServiceSubset") or ""
            self._count(route)
            if not subset and self._visit_splitter(name):
                starts.append(name)
            else:
                self._add_resolver(whole, name, subset)
        sums: dict[str, int] = {}
        for name in starts:
            self._count_leaves(name, [], sums)
        if (router is not None or starts) and self._protocol not in HTTP_PROTOCOLS:
            raise InvalidRequest(
                f'discovery chain "{service}" uses a protocol "{self._protocol}" that does not permit advanced routing or '
                "splitting behavior"
            )
        if max(sums.values(), default=0) > 10_000:
            raise InvalidRequest(f'discovery chain "{service}" splits into more than 10000 parts')
        self._steps += sum(len(each.targets) for each in self._visited.values()) // 20

    def _count(self, item: ConfigEntry) -> None:
        self._steps += 1 + (200 + len(msgspec.json.encode(item))) // 500

    def _require_protocol(self, service: str) -> None:
        name = fold(service)
        if name not in self._protocols:
            self._protocols[name] = find_protocol(self._find, service)
        self._protocol = self._protocol or self._protocols[name]
        if self._protocols[name] != self._protocol:
            raise InvalidRequest(
                f'discovery chain "{self._service}" uses inconsistent protocols; service "{service}" has '
                f'"{self._protocols[name]}" which is not "{self._protocol}"'
            )

    def _visit_splitter(self, service: str) -> bool:
        if service in self._visited:
            return True
        entry = self._find("service-splitter", service)
        if entry is None:
            return False
        if len(self._visited) >= 100:
            raise InvalidRequest(f'discovery chain "{self._service}" has more than 100 splitters')
        known, splitter = self._splitters.get(service), _Splitter()
        self._visited[service] = known or splitter
        for split in known.repeated if known else entry.get("Splits") or ():
            name, subset = split.get("Service") or service, split.get("ServiceSubset") or ""
            self._count(split)
            if name != service and not subset and self._visit_splitter(name):
                count = splitter.children.get(name, 0)
                splitter.children[name] = count + 1
            else:
                count = splitter.leaves
                self._add_resolver(splitter, name, subset)
            if not count:
                splitter.repeated.append(split)
        self._splitters.setdefault(service, splitter)
        return True

    def _count_leaves(self, service: str, path: list[str], sums: dict[str, int]) -> int:
        if service not in sums:
            node, splitter = f"splitter:{service}.default.default", self._visited[service]
            if node in path:
                raise InvalidRequest(f"detected circular reference: [{' -> '.join([*path[path.index(node) :], node])}]")
            leaves = splitter.leaves
            for name, count in splitter.children.items():
                leaves += count * self._count_leaves(name, [*path, node], sums)
            sums[service] = leaves
        return sums[service]

    def _add_resolver(self, owner: _Splitter, service: str, subset: str) -> None:
        target, entry = self._follow(_Target(service, subset, self._datacenter))
        owner.leaves += 1
        if target not in owner.targets:
            self._visit_failover(target._replace(datacenter=target.datacenter or self._datacenter), entry.get("Failover") or {})
            owner.targets.add(target)

    def _visit_failover(self, target: _Target, failovers: ConfigEntry) -> None:
        label = target.subset if failovers.get(target.subset) else "*"
        if failovers.get(label) is not None and (fold(target.service), label) not in self._failovers:
            self._is_at_target = True
            for change in _list_changes(failovers[label]):
                self._follow(_Target(target.service, "", target.datacenter).with_changes(change))
            self._failovers.add((fold(target.service), label))
            self._is_at_target = False

    def _follow(self, target: _Target) -> _End:
        path: dict[_Target, ConfigEntry] = {}
        while (end := self._find_end(target)) is None:
            self._steps += 1
            entry = self._find("service-resolver", target.service) or {}
            if target in path:
                raise InvalidRequest(f"detected circular resolver redirect: [{' -> '.join(step.id for step in (*path, target))}]")
            path[target], previous = entry, target
            if entry.get("Redirect"):
                target = target.with_changes(entry["Redirect"])
            if target == previous and not target.subset:
                target = target._replace(subset=entry.get("DefaultSubset") or "")
            if target == previous:
                if target.subset and target.subset not in (entry.get("Subsets") or {}):
                    raise InvalidRequest(f'service "{target.service}" does not have a subset named "{target.subset}"')
                self._check_end(target.service, entry)
                end = (target._replace(datacenter=""), entry)
                break
        for step, entry in reversed(path.items()):
            if not end[0].datacenter and not end[0].peer and (datacenter := (entry.get("Redirect") or {}).get("Datacenter")):
                end = (end[0]._replace(datacenter=datacenter), end[1])
            self._ends[step.service, step.subset] = end
        return end

    def _find_end(self, target: _Target) -> _End | None:
        self._has_dots |= any("." in part for part in target)
        if target.peer:
            return target, {}
        self._require_protocol(target.service)
        return self._ends.get((target.service, target.subset))

    def _check_end(self, service: str, entry: ConfigEntry) -> None:
        was_at_target, self._is_at_target = self._is_at_target, True
        self._check_external(service, entry)
        self._is_at_target = was_at_target

    def _check_external(self, service: str, entry: ConfigEntry) -> None:
        if (self._find("service-defaults", service) or {}).get("ExternalSNI"):
            for setting, what in (("Redirect", "redirects"), ("Subsets", "subsets"), ("Failover", "failover")):
                if entry.get(setting):
                    raise InvalidRequest(
                        f'service "{service}" has an external SNI set; cannot define {what} for external services'
                    )


class _ValidatorById(ChainValidator):
    """Second attempt for one chain with dots in its names, where two targets can have the same ID.

    It checks failover and external SNI only for the first target with each ID, as the compiler does. After `_MAX_STEPS_BY_ID`
    steps in one command, it gives up and raises `error`.
    """

    def __init__(self, find: FindEntry, datacenter: str, steps: int, error: InvalidRequest) -> None:
        super().__init__(find, datacenter)
        self._steps = steps
        self._error = error
        self._resolver_ids: set[str] = set()
        self._target_ids: set[str] = set()

    def _visit_failover(self, target: _Target, failovers: ConfigEntry) -> None:
        failover = failovers.get(target.subset) or failovers.get("*")
        if failover is not None and target.id not in self._resolver_ids:
            for change in _list_changes(failover):
                self._follow(target.with_changes(change))
        self._resolver_ids.add(target.id)

    def _follow(self, target: _Target) -> _End:
        self._steps += 1
        if self._steps > _MAX_STEPS_BY_ID:
            raise self._error
        end, entry = super()._follow(target)
        key = end._replace(datacenter=end.datacenter or target.datacenter).id
        self._steps += len(key) // 500
        if key not in self._target_ids:
            self._check_external(end.service, entry)
        self._target_ids.add(key)
        return end, entry

    def _check_end(self, service: str, entry: ConfigEntry) -> None:
        """Do nothing, because `_follow` checks external services."""
