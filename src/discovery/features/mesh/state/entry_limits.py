"""Limits for the work that configuration entries cause, alone and together. Pure.

The leader checks a change before it enters the log. Applying it does not, because release 0.3.0 would give another result. So the
store can have entries above a limit. Readers refuse to expand these, and a change is allowed if it does not raise the excess.
"""

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Final

from discovery.model.config_entries import CHAIN_KINDS, PROTOCOL_KINDS, SERVICE_INTENTIONS, WILDCARD, ConfigEntry
from discovery.model.errors import InvalidRequest
from discovery.model.identifiers import fold
from discovery.model.requests import ConfigEntryRequest
from discovery.model.service_rules import INGRESS_GATEWAY
from discovery.state.config_entries import SERVICE_DEFAULTS, has_expected_index
from discovery.state.tables import Steps

from .chain_check import (
    FAILOVER,
    MAX_EXPANDED_BYTES,
    PART_BYTES,
    ChainChecker,
    Limit,
    Size,
    find_excess,
    measure_bytes,
)
from .chain_compiler import list_failover_changes, related_services
from .chains import Chains

GATEWAY: Final = "api-gateway"
ROUTE_KINDS: Final = ("http-route", "tcp-route")

MAX_STEPS: Final = 250_000
"""Limit for the routes, splits, redirects and failover targets that one change makes each server check."""
SOURCES: Final = Limit(5000, "Sources")
"""All servers apply an entry in one step, which must be much shorter than the election timeout."""
_NAME: Final = Limit(1024, "characters in its Name")
_SUBSETS: Final = Limit(1000, "Subsets")
_PERMISSIONS: Final = Limit(MAX_EXPANDED_BYTES, "bytes of Permissions when each denial is repeated for all later ones that allow")
_COMMON_BYTES: Final = Limit(MAX_EXPANDED_BYTES, "bytes when its Name, Meta and JWT are repeated for all Sources")
_REPEATED_SERVICE: Final = Limit(32, 'Listeners for the same service or for "*"')
_WILDCARD_BYTES: Final = Limit(16 << 10, 'bytes in the settings of the service "*"')
_UPSTREAM_BYTES: Final = Limit(16 << 10, "bytes in UpstreamConfig.Defaults or in one of its Overrides, which upstreams repeat")
_PARENTS: Final = Limit(100, "Parents")
_RULE_BYTES: Final = Limit(MAX_EXPANDED_BYTES, "bytes when the Matches and Services of its Rules are combined with all Hostnames")
_BINDINGS: Final = Limit(500_000, "combinations of Listeners with each other and with the Parents and Hostnames of routes")
_GATEWAY_BYTES: Final = Limit(4 * MAX_EXPANDED_BYTES, "bytes when the Rules of its routes are expanded for all Listeners")

_Rows = Mapping[tuple[str, str], ConfigEntry]


# --- Sizes ---


def measure_entry(entry: ConfigEntry) -> Size:
    """Return the size of an entry without the entries that it refers to."""
    kind = entry["Kind"]
    if kind in CHAIN_KINDS:
        failovers = map(list_failover_changes, (entry.get("Failover") or {}).values())
        longest = max(map(len, failovers), default=0)
        return {_NAME: len(entry["Name"]), _SUBSETS: len(entry.get("Subsets") or ()), FAILOVER: longest}
    if kind == SERVICE_INTENTIONS:
        return measure_sources([source.get("Permissions") for source in entry.get("Sources") or ()], entry)
    if kind == INGRESS_GATEWAY:
        services = [service for listener in entry.get("Listeners") or () for service in listener.get("Services") or ()]
        return {
            _REPEATED_SERVICE: max(Counter(fold(each["Name"]) for each in services).values(), default=0),
            _WILDCARD_BYTES: max((measure_bytes(each) for each in services if each["Name"] == WILDCARD), default=0),
        }
    if kind == SERVICE_DEFAULTS:
        settings = entry.get("UpstreamConfig") or {}
        return {_UPSTREAM_BYTES: max(map(measure_bytes, (settings.get("Defaults"), *(settings.get("Overrides") or ()))))}
    if kind in ROUTE_KINDS:
        return {_PARENTS: len(entry.get("Parents") or ()), _RULE_BYTES: _measure_rules(entry)}
    return {}


def measure_sources(sources: Sequence[Sequence[ConfigEntry] | None], entry: ConfigEntry) -> Size:
    """Return the size of the intentions of one destination, from their permissions and their common entry.

    Envoy's rules have no order, so each permission that allows repeats the earlier ones that do not.
    """
    size = 0
    for permissions in sources:
        denied = 0
        for permission in permissions or ():
            own = measure_bytes(permission)
            is_allowed = permission.get("Action") == "allow" and not permission.get("JWT")
            size += own + (denied if is_allowed else 0)
            denied += 0 if is_allowed else own
    common = measure_bytes([entry.get("Name"), entry.get("Meta"), entry.get("JWT")])
    return {SOURCES: len(sources), _PERMISSIONS: size, _COMMON_BYTES: len(sources) * common}


def _measure_rules(route: ConfigEntry) -> int:
    size = 0
    for rule in route.get("Rules") or [{"Services": route.get("Services")}]:
        matches, services = rule.get("Matches") or [{}], rule.get("Services") or [{}]
        shared = PART_BYTES + measure_bytes([rule.get("Filters"), rule.get("ResponseFilters")])
        size += len(matches) * (len(services) * shared + measure_bytes(services)) + len(services) * measure_bytes(matches)
    return size * len(route.get("Hostnames") or [""])


def measure_gateway(gateway: ConfigEntry, routes: Iterable[ConfigEntry]) -> Size:
    """Return the size of an API gateway with those of `routes` that name it."""
    listeners, name = len(gateway.get("Listeners") or ()), fold(gateway["Name"])
    comparisons, size = listeners, 0
    for route in routes:
        parents = route.get("Parents") or ()
        if own := [parent for parent in parents if fold(parent["Name"]) == name]:
            uses = sum(1 if parent.get("SectionName") else listeners for parent in own)
            comparisons += len(parents) + uses * len(route.get("Hostnames") or ()) // max(1, listeners)
            size += uses * _measure_rules(route)
    return {_BINDINGS: listeners * comparisons, _GATEWAY_BYTES: size}


def _measure_chain(checker: ChainChecker, service: str) -> Size:
    """Return no size for an invalid chain, which no reader expands."""
    try:
        return checker.measure(service)
    except InvalidRequest:
        return {}


def _list_routes(rows: _Rows) -> list[ConfigEntry]:
    return [entry for (kind, _), entry in rows.items() if kind in ROUTE_KINDS]


def require_limits(kind: str, name: str, size: Size, before: Size | None = None) -> None:
    if excess := find_excess(size, before):
        raise InvalidRequest(f'{kind} "{name[:200]}" {excess}')


# --- Changes ---


def check_change(chains: Chains, request: ConfigEntryRequest) -> Steps[None]:
    """Refuse a normalized change that exceeds a limit. The entries must not change between the steps."""
    entries = chains.entries
    old = entries.find(request.kind, request.name)
    new = {**(request.entry or {}), "Kind": request.kind, "Name": request.name} if request.op.startswith("upsert") else None
    # The index of intentions is that of their view. Other changes with a wrong index have no effect.
    if (old is None and new is None) or (request.kind != SERVICE_INTENTIONS and not has_expected_index(request, old)):
        return
    if new is not None:
        require_limits(request.kind, request.name, measure_entry(new), measure_entry(old) if old else None)
        if request.kind in (GATEWAY, *ROUTE_KINDS):
            yield from _check_gateways(entries.table.rows, new)
    if request.kind in (*CHAIN_KINDS, *PROTOCOL_KINDS):
        yield from _check_chains(chains, (request.kind, fold(request.name)), new, request.datacenter)


def _check_gateways(rows: _Rows, new: ConfigEntry) -> Steps[None]:
    changed = {**rows, (new["Kind"], fold(new["Name"])): new}
    routes, old_routes = _list_routes(changed), _list_routes(rows)
    for name in dict.fromkeys(fold(each["Name"]) for each in ([new] if new["Kind"] == GATEWAY else new.get("Parents") or ())):
        if gateway := changed.get((GATEWAY, name)):
            old = rows.get((GATEWAY, name))
            before = measure_gateway(old, old_routes) if old else None
            require_limits(GATEWAY, gateway["Name"], measure_gateway(gateway, routes), before)
            yield


def _check_chains(chains: Chains, key: tuple[str, str], new: ConfigEntry | None, datacenter: str) -> Steps[None]:
    """Measure all chains that use an entry, also through other services. Raise the errors of the store too."""

    def find(kind: str, name: str) -> ConfigEntry | None:
        return new if (kind, fold(name)) == key else chains.entries.find(kind, name)

    after, before = ChainChecker(find, datacenter), ChainChecker(chains.entries.find, datacenter)
    services = chains.list_validated_chains(*key)
    validated, expanded = len(services), set()
    if new is not None and key[0] in CHAIN_KINDS:
        services.append(new["Name"])
    costs: Counter[str] = Counter()
    must_pass = False
    for position, service in enumerate(services):
        if service in costs:
            continue
        steps = after.steps + before.steps
        size = after.measure(service) if position < validated else _measure_chain(after, service)
        if find_excess(size):
            require_limits("discovery chain", service, size, _measure_chain(before, service))
        costs[service] = after.steps + before.steps - steps
        if max(after.steps, before.steps) > MAX_STEPS and not must_pass:
            # Stored entries that lead to each other could otherwise never be deleted, because none can go first.
            must_pass = new is None and key[0] in CHAIN_KINDS and (yield from _leads_to_all_referrers(chains, key[1]))
            if not must_pass:
                raise InvalidRequest(
                    f"the chains that use this entry have more than {MAX_STEPS} Routes, Splits, Redirect and Failover targets "
                    f'together; first delete or shrink some, such as the discovery chain "{max(costs, key=costs.__getitem__)}"'
                )
        if fold(service) not in expanded:
            expanded.add(fold(service))
            services += chains.list_referrers(service)
        yield


def _leads_to_all_referrers(chains: Chains, service: str) -> Steps[bool]:
    """Return whether a service leads to each service that leads to it, also through others."""

    def list_related(name: str) -> list[str]:
        return [each for kind in CHAIN_KINDS if (entry := chains.entries.find(kind, name)) for each in related_services(entry)]

    referrers = yield from _list_reachable(service, chains.list_referrers)
    return referrers <= (yield from _list_reachable(service, list_related))


def _list_reachable(start: str, list_next: Callable[[str], list[str]]) -> Steps[set[str]]:
    found, pending = {start}, [start]
    while pending:
        further = set(map(fold, list_next(pending.pop()))) - found
        found |= further
        pending += further
        yield
    return found


def find_oversized(rows: _Rows, datacenter: str) -> Iterator[tuple[str, str, str]]:
    """Yield kind, name and excess of all entries, API gateways and chains. The excess is empty for those within the limits."""
    checker, routes = ChainChecker(lambda kind, name: rows.get((kind, fold(name))), datacenter), _list_routes(rows)
    chains: set[str] = set()
    for (kind, name), entry in rows.items():
        yield kind, entry["Name"], find_excess(measure_gateway(entry, routes) if kind == GATEWAY else measure_entry(entry))
        if kind in CHAIN_KINDS and name not in chains:
            chains.add(name)
            yield "discovery chain", entry["Name"], find_excess(_measure_chain(checker, entry["Name"]))
