"""The rules by which the stores of releases before 0.5.0 rejected a logged write. They are frozen: never change them.

Only `replication.log_conversion` imports this module. It has the rules for services too, most of which concern proxies and
gateways. It calls no current rule, because a change of that rule would change the result of an old log.
"""

import re
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from typing import Final, NamedTuple

import msgspec
from msgspec.structs import replace

from discovery.base.errors import RequestFailed
from discovery.base.identifiers import fold, join_host_port
from discovery.model import commands as c
from discovery.model.mesh.config_entries import ConfigEntry, FindEntry
from discovery.model.records import NodeService, ServicePort, Upstream
from discovery.model.rpc.requests import ConfigEntryRequest, TxnServiceOp
from discovery.state.store import StateStore
from discovery.syntax.duration import decode_duration

from .chains.records import ServiceRoute
from .schema import ConfigEntryChange, Intention, IntentionChange, IntentionRequest
from .state import State
from .state.intentions import read_sources, with_defaults

_GATEWAYS: Final = ("mesh-gateway", "terminating-gateway", "ingress-gateway", "api-gateway")
_META_KEY: Final = re.compile(r"(?!consul-)[a-zA-Z0-9_-]{1,128}")
_CHAIN_KINDS: Final = ("service-resolver", "service-router", "service-splitter")
_INTENTIONS: Final = "service-intentions"
_HTTP_PROTOCOLS: Final = ("http", "http2", "grpc")
_OLDER_DEFAULTS: Final = frozenset(
    ("Kind", "Name", "Protocol", "MeshGateway", "Expose", "ExternalSNI", "Meta", "CreateIndex", "ModifyIndex")
)
_MAX_STEPS_BY_ID: Final = 500_000


class _Rejected(Exception):
    """Violation of a rule."""


def is_rejected(store: StateStore, command: c.Command[object], *, is_first_release: bool) -> bool:
    """Return whether a rule rejected `command` when the state was that of `store`. Other commands may still fail in the store.

    Release 0.1.0, the first one, had no rules for `service-intentions` entries.
    """
    try:
        match command:
            case c.Register():
                _check_registration(command.request.service)
            case c.RegisterMany():
                for request in command.requests:
                    _check_registration(c.decode_registration(request).service)
            case c.Txn():
                for operation in command.request.ops:
                    _check_operation(operation.service)
            case ConfigEntryChange():
                _check_entry(store.feature(State), command.request, with_intentions=not is_first_release)
            case IntentionChange():
                _check_intention_change(store.feature(State), command.request)
    except _Rejected, RequestFailed:
        return True
    except AttributeError, KeyError, TypeError, ValueError, msgspec.MsgspecError:
        # This is how those releases recognized a malformed config entry.
        if isinstance(command, ConfigEntryChange | IntentionChange):
            return True
        raise
    return False


def _reject_if(*conditions: object) -> None:
    if any(conditions):
        raise _Rejected


def _has_duplicates(items: Iterable[object]) -> bool:
    listed = list(items)
    return len(set(listed)) < len(listed)


# --- Services ---


def _check_registration(service: NodeService | None) -> None:
    if service is None:
        return
    _check_name_and_address(service)
    _check_meta_and_ports(service)
    if service.kind == "connect-proxy":
        _check_proxy(service)
    elif service.kind in _GATEWAYS:
        _check_gateway(service)


def _check_operation(operation: TxnServiceOp | None) -> None:
    if operation is not None and operation.verb != "get":
        _check_name_and_address(operation.service)
        if operation.verb in ("set", "cas"):
            _check_meta_and_ports(operation.service)


def _check_name_and_address(service: NodeService) -> None:
    _reject_if(service.id and not service.service, service.address in ("0.0.0.0", "::", "[::]"))


def _check_meta_and_ports(service: NodeService) -> None:
    meta = service.meta or {}
    _reject_if(len(meta) > 64, *(not _META_KEY.fullmatch(key) or len(value) > 512 for key, value in meta.items()))
    if service.ports:
        _check_named_ports(service.ports)
        _reject_if(service.port not in (0, *(each.port for each in service.ports if each.default)))


def _check_named_ports(ports: Sequence[ServicePort]) -> None:
    _reject_if(_has_duplicates(each.name.lower() for each in ports), sum(each.default for each in ports) != 1)
    for each in ports:
        _reject_if(not each.name.strip(), not 0 < each.port <= 65535)


def _check_proxy(service: NodeService) -> None:
    proxy = service.proxy
    paths = proxy.expose.paths or ()
    _reject_if(
        not proxy.destination_service_name.strip(),
        not (service.port or service.ports or service.socket_path),
        service.connect.native,
        proxy.mode not in ("", "direct", "transparent"),
        _has_duplicates(each.path for each in paths),
        _has_duplicates(each.listener_port for each in paths),
    )
    for each in paths:
        _reject_if(not each.path, not 0 < each.listener_port <= 65535, each.protocol.lower() not in ("", "http", "http2"))
    if proxy.local_service_ports:
        _check_named_ports(proxy.local_service_ports)
    _check_upstreams(proxy.upstreams or ())


def _check_upstreams(upstreams: Sequence[Upstream]) -> None:
    destinations = set()
    listeners = set()
    for each in upstreams:
        name = (each.destination_type, each.destination_name, each.destination_namespace, each.datacenter)
        destination = (name, each.destination_partition, each.destination_peer, each.destination_port)
        listener = each.local_bind_socket_path or join_host_port(each.local_bind_address or "127.0.0.1", each.local_bind_port)
        _reject_if(
            each.destination_type not in ("", "service", "prepared_query"),
            not each.destination_name,
            each.local_bind_port and each.local_bind_socket_path,
            not (each.local_bind_port or each.local_bind_socket_path or each.centrally_configured),
            destination in destinations,
            listener in listeners and not each.centrally_configured,
        )
        destinations.add(destination)
        listeners.add(listener)


def _check_gateway(service: NodeService) -> None:
    proxy = service.proxy
    _reject_if(
        not (service.port or service.ports or service.kind == "ingress-gateway"),
        service.connect.sidecar_service is not None,
        proxy.destination_service_name,
        proxy.destination_service_id,
        proxy.local_service_address,
        proxy.local_service_port,
        proxy.local_service_socket_path,
        proxy.upstreams,
    )


# --- Config entries and intentions ---


def _check_entry(state: State, request: ConfigEntryRequest, *, with_intentions: bool) -> None:
    entries = state.chains.entries
    kind = request.kind
    name = fold(request.name)
    is_upsert = request.op.startswith("upsert")
    if not state.writes.has_expected_index(request) or not (is_upsert or entries.find(kind, name) is not None):
        return
    new = state.writes.preview_entry(request)
    find = entries.overlay(kind, name, new)
    validator = _ChainValidator(find, request.datacenter)
    for service in _list_chains(state, kind, name, new):
        validator.validate(service)
    if new is not None and kind in ("ingress-gateway", "terminating-gateway"):
        _check_listeners(new, find)
    if not with_intentions:
        return
    if kind == _INTENTIONS and is_upsert:
        for number, source in enumerate(read_sources({**(request.entry or {}), "Name": request.name})):
            _check_intention(replace(source, meta=None) if number else source)
    if kind in (_INTENTIONS, "service-defaults"):
        _check_requirements(name, find)
    elif kind in ("proxy-defaults", "jwt-provider"):
        for other_kind, other in entries.table.rows:
            if other_kind == _INTENTIONS:
                _check_requirements(other, find)


def _list_chains(state: State, kind: str, name: str, new: ConfigEntry | None) -> list[str]:
    rows = state.chains.entries.table.rows
    if kind == "proxy-defaults":
        return sorted({entry["Name"] for key, entry in rows.items() if key[0] in _CHAIN_KINDS}) if name == "global" else []
    if kind not in (*_CHAIN_KINDS, "service-defaults"):
        return []
    referrers = {rows[key]["Name"] for key in state.chains.by_related[name] if key != (kind, name)}
    if new is not None and kind in _CHAIN_KINDS and name in _list_related(new):
        referrers.add(new["Name"])
    return [name, *sorted(referrers - {name})]


def _check_listeners(gateway: ConfigEntry, find: FindEntry) -> None:
    owners = gateway.get("Listeners") or () if gateway["Kind"] == "ingress-gateway" else (gateway,)
    if [service.get("Name") for owner in owners for service in owner.get("Services") or ()]:
        for listener in gateway.get("Listeners") or ():
            for service in listener.get("Services") or ():
                protocol = _find_protocol(find, service["Name"])
                _reject_if(service["Name"] != "*" and protocol != listener["Protocol"])


def _check_requirements(service: str, find: FindEntry) -> None:
    entry = find(_INTENTIONS, service) or {}
    permissions = [permission for source in entry.get("Sources") or () for permission in source.get("Permissions") or ()]
    _reject_if(permissions and _find_protocol(find, service) not in _HTTP_PROTOCOLS)
    for part in (entry, *permissions):
        for provider in (part.get("JWT") or {}).get("Providers") or ():
            _reject_if(find("jwt-provider", provider["Name"]) is None)


def _check_intention_change(state: State, request: IntentionRequest) -> None:
    if request.intention is None:
        return
    entries = state.chains.entries
    intention = with_defaults(request.intention)
    name = fold(intention.destination_name)
    if state.writes.writes_row(request):
        _reject_if(intention.permissions, intention.source_peer, intention.source_sameness_group)
        _check_intention(intention)
        return
    if request.op == "upsert":
        _check_intention(intention)
        _reject_if(
            not intention.source_ns == intention.destination_ns == "default",
            intention.meta and intention.meta != (entries.find(_INTENTIONS, name) or {}).get("Meta"),
        )
    if request.is_by_name:
        _check_requirements(name, entries.overlay(_INTENTIONS, name, state.writes.preview_intention(request)))


def _check_intention(intention: Intention) -> None:
    for namespace, name in ((intention.source_ns, intention.source_name), (intention.destination_ns, intention.destination_name)):
        _reject_if(not name, namespace == "*" and name != "*", *("*" in text and text != "*" for text in (namespace, name)))
    meta = intention.meta or {}
    _reject_if(
        len(intention.description.encode()) > 512,
        len(meta) > 64,
        *(len(key.encode()) > 128 or len(value.encode()) > 512 for key, value in meta.items()),
        intention.action not in ("allow", "deny") and not intention.permissions,
        intention.source_type != "consul",
    )


# --- Discovery chains ---


def _find_protocol(find: FindEntry, service: str) -> str:
    defaults = find("service-defaults", service)
    if defaults is None or (not defaults.get("Protocol") and not _OLDER_DEFAULTS.issuperset(defaults)):
        defaults = {"Protocol": ((find("proxy-defaults", "global") or {}).get("Config") or {}).get("protocol")}
    return str(defaults.get("Protocol") or "tcp").lower()


def _list_related(entry: ConfigEntry) -> set[str]:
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

    def with_changes(self, changes: ConfigEntry) -> _Target:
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


class _ChainValidator:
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
        self._protocol = ""
        self._visited: dict[str, _Splitter] = {}
        self._is_at_target = False

    def validate(self, service: str) -> None:
        """Raise `_Rejected` if the service's chain is invalid."""
        try:
            self._visit_chain(service)
        except _Rejected:
            if not (self._has_dots and self._is_at_target):
                raise
            second = _ValidatorById(self._find, self._datacenter, self._steps_by_id)
            second._visit_chain(service)
            self._steps_by_id = second._steps

    def _visit_chain(self, service: str) -> None:
        self._protocol = ""
        self._visited = {}
        self._is_at_target = False
        self._steps += 5
        _reject_if(not service)
        whole = _Splitter()
        starts = []
        router = self._find("service-router", service)
        if router is not None:
            self._require_protocol(service)
        routes: list[ConfigEntry] = [*((router or {}).get("Routes") or ()), {}]
        for route in routes:
            msgspec.convert(route, ServiceRoute, dec_hook=decode_duration)
            destination = route.get("Destination") or {}
            name = destination.get("Service") or service
            subset = destination.get("ServiceSubset") or ""
            self._count(route)
            if not subset and self._visit_splitter(name):
                starts.append(name)
            else:
                self._add_resolver(whole, name, subset)
        sums: dict[str, int] = {}
        for name in starts:
            self._count_leaves(name, [], sums)
        _reject_if((router is not None or starts) and self._protocol not in _HTTP_PROTOCOLS)
        _reject_if(max(sums.values(), default=0) > 10_000)
        self._steps += sum(len(each.targets) for each in self._visited.values()) // 20

    def _count(self, item: ConfigEntry) -> None:
        self._steps += 1 + (200 + len(msgspec.json.encode(item))) // 500

    def _require_protocol(self, service: str) -> None:
        name = fold(service)
        if name not in self._protocols:
            self._protocols[name] = _find_protocol(self._find, service)
        self._protocol = self._protocol or self._protocols[name]
        _reject_if(self._protocols[name] != self._protocol)

    def _visit_splitter(self, service: str) -> bool:
        if service in self._visited:
            return True
        entry = self._find("service-splitter", service)
        if entry is None:
            return False
        _reject_if(len(self._visited) >= 100)
        known = self._splitters.get(service)
        splitter = _Splitter()
        self._visited[service] = known or splitter
        for split in known.repeated if known else entry.get("Splits") or ():
            name = split.get("Service") or service
            subset = split.get("ServiceSubset") or ""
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
            splitter = self._visited[service]
            _reject_if(service in path)
            leaves = splitter.leaves
            for name, count in splitter.children.items():
                leaves += count * self._count_leaves(name, [*path, service], sums)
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
            _reject_if(target in path)
            path[target] = entry
            previous = target
            if entry.get("Redirect"):
                target = target.with_changes(entry["Redirect"])
            if target == previous and not target.subset:
                target = target._replace(subset=entry.get("DefaultSubset") or "")
            if target == previous:
                _reject_if(target.subset and target.subset not in (entry.get("Subsets") or {}))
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
        was_at_target = self._is_at_target
        self._is_at_target = True
        self._check_external(service, entry)
        self._is_at_target = was_at_target

    def _check_external(self, service: str, entry: ConfigEntry) -> None:
        if (self._find("service-defaults", service) or {}).get("ExternalSNI"):
            _reject_if(entry.get("Redirect"), entry.get("Subsets"), entry.get("Failover"))


class _ValidatorById(_ChainValidator):
    """Second attempt for one chain with dots in its names, where two targets can have the same ID.

    It checks failover and external SNI only for the first target with each ID, as the compiler does. After `_MAX_STEPS_BY_ID`
    steps in one command, it rejects the command.
    """

    def __init__(self, find: FindEntry, datacenter: str, steps: int) -> None:
        super().__init__(find, datacenter)
        self._steps = steps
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
        _reject_if(self._steps > _MAX_STEPS_BY_ID)
        end, entry = super()._follow(target)
        key = end._replace(datacenter=end.datacenter or target.datacenter).id
        self._steps += len(key) // 500
        if key not in self._target_ids:
            self._check_external(end.service, entry)
        self._target_ids.add(key)
        return end, entry

    def _check_end(self, service: str, entry: ConfigEntry) -> None:
        """Do nothing, because `_follow` checks external services."""
