"""Limits for the work that config entries cause, alone and together. Pure.

The leader checks a change before it enters the log (`entries/limits.py`). A backup or another datacenter can still bring entries
above a limit, so readers also measure entries before they expand them.
"""

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Final

from discovery.base.errors import InvalidRequest
from discovery.base.identifiers import fold
from discovery.model.mesh.config_entries import (
    CHAIN_KINDS,
    MALFORMED_ERRORS,
    SERVICE_DEFAULTS,
    SERVICE_INTENTIONS,
    WILDCARD,
    ConfigEntry,
)
from discovery.model.mesh.service_kinds import INGRESS_GATEWAY
from discovery.validation.problems import Problems

from .chains.checker import (
    FAILOVER,
    MAX_EXPANDED_BYTES,
    PART_BYTES,
    ChainChecker,
    Limit,
    Size,
    find_excess,
    list_excesses,
    measure_bytes,
)
from .chains.compiler import list_failover_changes

GATEWAY: Final = "api-gateway"
ROUTE_KINDS: Final = ("http-route", "tcp-route")

SOURCES: Final = Limit(5000, "Sources")
"""Limit for the sources of one entry. Servers apply an entry in one step, which must be far shorter than the election timeout."""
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

EntryRows = Mapping[tuple[str, str], ConfigEntry]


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
        matches = rule.get("Matches") or [{}]
        services = rule.get("Services") or [{}]
        shared = PART_BYTES + measure_bytes([rule.get("Filters"), rule.get("ResponseFilters")])
        size += len(matches) * (len(services) * shared + measure_bytes(services)) + len(services) * measure_bytes(matches)
    return size * len(route.get("Hostnames") or [""])


def measure_gateway(gateway: ConfigEntry, routes: Iterable[ConfigEntry]) -> Size:
    """Return the size of an API gateway with those of `routes` that name it."""
    listeners = len(gateway.get("Listeners") or ())
    name = fold(gateway["Name"])
    comparisons = listeners
    size = 0
    for route in routes:
        parents = route.get("Parents") or ()
        if own := [parent for parent in parents if fold(parent["Name"]) == name]:
            uses = sum(1 if parent.get("SectionName") else listeners for parent in own)
            comparisons += len(parents) + uses * len(route.get("Hostnames") or ()) // max(1, listeners)
            size += uses * _measure_rules(route)
    return {_BINDINGS: listeners * comparisons, _GATEWAY_BYTES: size}


def measure_stored[**P](measure: Callable[P, Size], *args: P.args, **kwargs: P.kwargs) -> Size:
    """Return the size of stored entries. It is empty if they are invalid or malformed, because no reader expands them."""
    try:
        return measure(*args, **kwargs)
    except (InvalidRequest, *MALFORMED_ERRORS):
        return {}


def list_routes(rows: EntryRows) -> list[ConfigEntry]:
    return [entry for (kind, _), entry in rows.items() if kind in ROUTE_KINDS]


def find_size_problems(kind: str, name: str, size: Size) -> Problems:
    return list_excesses(size, f'{kind} "{name[:200]}" ')


def find_oversized(rows: EntryRows, datacenter: str) -> Iterator[tuple[str, str, str]]:
    """Yield kind, name and excess of all entries, API gateways and chains. The excess is empty for those within the limits."""
    checker = ChainChecker(lambda kind, name: rows.get((kind, fold(name))), datacenter)
    routes = list_routes(rows)
    chains: set[str] = set()
    for (kind, name), entry in rows.items():
        size = measure_stored(measure_gateway, entry, routes) if kind == GATEWAY else measure_stored(measure_entry, entry)
        yield kind, entry["Name"], find_excess(size)
        if kind in CHAIN_KINDS and name not in chains:
            chains.add(name)
            yield "discovery chain", entry["Name"], find_excess(measure_stored(checker.measure, entry["Name"]))
