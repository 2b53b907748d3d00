"""Limits for the work that configuration entries cause, alone and together. Pure.

The leader checks a change before it enters the log. A backup or another datacenter can still bring entries above a limit. Readers
refuse to expand these, and a change is allowed if it does not raise the excess.
"""

from collections import Counter
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping, Sequence
from typing import Final, NamedTuple, ParamSpec

from discovery.model.config_entries import (
    CHAIN_KINDS,
    MALFORMED_ERRORS,
    PROTOCOL_KINDS,
    SERVICE_INTENTIONS,
    WILDCARD,
    ConfigEntry,
)
from discovery.model.errors import InvalidRequest
from discovery.model.identifiers import fold
from discovery.model.problems import Problem, Problems
from discovery.model.requests import ConfigEntryRequest
from discovery.model.service_kinds import INGRESS_GATEWAY
from discovery.model.support import find_gaps, list_protections
from discovery.state.config_entries import SERVICE_DEFAULTS, ConfigEntries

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
from .chains.compiler import list_failover_changes, related_services
from .schema import Intention, IntentionRequest
from .state.chains import Chains
from .state.intentions import Intentions, pair_key, with_defaults

GATEWAY: Final = "api-gateway"
ROUTE_KINDS: Final = ("http-route", "tcp-route")

MAX_STEPS: Final = 250_000
"""Maximum number of routes, splits, redirects and failover targets that the check of one change may visit."""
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

_Rows = Mapping[tuple[str, str], ConfigEntry]
P = ParamSpec("P")


class Rule(NamedTuple):
    """Problems that one rule finds after a change and before it. Without `before`, each problem refuses the change."""

    after: Problems = ()
    before: Problems = ()
    reads_intentions: bool = False
    """Whether the rule reads the intentions although the change is one of another kind of entry."""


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


def _measure_stored(measure: Callable[P, Size], *args: P.args, **kwargs: P.kwargs) -> Size:
    """Return the size of stored entries. It is empty if they are invalid or malformed, because no reader expands them."""
    try:
        return measure(*args, **kwargs)
    except (InvalidRequest, *MALFORMED_ERRORS):
        return {}


def _list_routes(rows: _Rows) -> list[ConfigEntry]:
    return [entry for (kind, _), entry in rows.items() if kind in ROUTE_KINDS]


def find_size_problems(kind: str, name: str, size: Size) -> Problems:
    return list_excesses(size, f'{kind} "{name[:200]}" ')


# --- Rules for changes. The entries must not change between the steps. ---


def compare_sizes(new: ConfigEntry, old: ConfigEntry | None) -> Rule:
    """Return the rule for the size of an entry alone."""
    before = _measure_stored(measure_entry, old) if old else {}
    return Rule(find_size_problems(new["Kind"], new["Name"], measure_entry(new)), list_excesses(before))


def compare_sources(intentions: Intentions, entry: ConfigEntry | None, intention: Intention) -> Rule:
    """Return the rule for the size of the destination's entry when `intention` is written."""
    name, key = intention.destination_name, pair_key(with_defaults(intention))
    stored = intentions.list_to(name)
    kept = [each for each in stored if pair_key(each) != key and not (each.id and each.id == intention.id)]
    after, before = (
        measure_sources([each.permissions for each in sources], entry or {"Name": name})
        for sources in ([*kept, intention], stored)
    )
    return Rule(find_size_problems(SERVICE_INTENTIONS, name, after), list_excesses(before))


def compare_protections(entries: ConfigEntries, intentions: Intentions, request: ConfigEntryRequest | IntentionRequest) -> Rule:
    """Return the rule that a change must not add a protection that our proxies lack."""
    if isinstance(request, ConfigEntryRequest):
        if request.op.startswith("upsert"):
            return Rule(
                list_protections(find_gaps(request.kind, request.entry or {})), _find_stored_protections(entries, request)
            )
    elif request.op != "delete" and (intention := request.intention) is not None and intention.permissions:
        key = pair_key(with_defaults(intention))
        replaced = [each for each in intentions.list_to(intention.destination_name) if pair_key(each) == key]
        return Rule(_find_source_protections([intention]), _find_source_protections(replaced))
    return Rule()


def _find_stored_protections(entries: ConfigEntries, request: ConfigEntryRequest) -> Problems:
    # Unlike the stored row, the view also has the intentions with an ID. It is built only if the generator runs.
    yield from list_protections(find_gaps(request.kind, entries.get(request.kind, request.name).value or {}))


def _find_source_protections(intentions: list[Intention]) -> Problems:
    sources = [{"Name": each.source_name, "Permissions": each.permissions} for each in intentions]
    return list_protections(find_gaps(SERVICE_INTENTIONS, {"Sources": sources}))


def compare_gateways(rows: _Rows, new: ConfigEntry | None) -> Iterator[Rule]:
    """Yield a rule for the size of each API gateway that the entry `new` is or names."""
    if new is None or new["Kind"] not in (GATEWAY, *ROUTE_KINDS):
        return
    changed = {**rows, (new["Kind"], fold(new["Name"])): new}
    routes, old_routes = _list_routes(changed), _list_routes(rows)
    for name in dict.fromkeys(fold(each["Name"]) for each in ([new] if new["Kind"] == GATEWAY else new.get("Parents") or ())):
        if gateway := changed.get((GATEWAY, name)):
            old = rows.get((GATEWAY, name))
            before = _measure_stored(measure_gateway, old, old_routes) if old else {}
            yield Rule(find_size_problems(GATEWAY, gateway["Name"], measure_gateway(gateway, routes)), list_excesses(before))


def compare_chains(chains: Chains, request: ConfigEntryRequest, new: ConfigEntry | None) -> Iterator[Rule]:
    """Yield a rule for each chain that uses an entry, also through other services. Those that use it directly must be valid."""
    kind, name, entries = request.kind, fold(request.name), chains.entries
    if kind not in (*CHAIN_KINDS, *PROTOCOL_KINDS):
        return
    after, before = (ChainChecker(find, request.datacenter) for find in (entries.overlay(kind, name, new), entries.find))
    services = chains.list_validated_chains(kind, name)
    validated, expanded = len(services), set()
    if new is not None and kind in CHAIN_KINDS:
        services.append(new["Name"])
        # An entry of `Web` can refer to `web`.
        validated += name in related_services(new)
    costs: Counter[str] = Counter()
    must_pass = False
    for position, service in enumerate(services):
        if service in costs:
            continue
        steps = after.steps + before.steps
        try:
            size = after.measure(service)
        except InvalidRequest as error:
            yield Rule([Problem(error.text)] if position < validated else ())
        else:
            yield Rule(find_size_problems("discovery chain", service, size), _find_chain_excesses(before, service))
        costs[service] = after.steps + before.steps - steps
        if max(after.steps, before.steps) > MAX_STEPS and not must_pass:
            # Stored entries that lead to each other could otherwise never be deleted, because none can go first.
            must_pass = new is None and kind in CHAIN_KINDS and (yield from _leads_to_all_referrers(chains, name))
            if not must_pass:
                text = (
                    f"the chains that use this entry have more than {MAX_STEPS} Routes, Splits, Redirect and Failover targets "
                    f'together; first delete or shrink some, such as the discovery chain "{max(costs, key=costs.__getitem__)}"'
                )
                yield Rule([Problem(text)])
        if fold(service) not in expanded:
            expanded.add(fold(service))
            services += chains.list_referrers(service)


def _find_chain_excesses(checker: ChainChecker, service: str) -> Problems:
    yield from list_excesses(_measure_stored(checker.measure, service))


def _leads_to_all_referrers(chains: Chains, service: str) -> Generator[Rule, None, bool]:
    """Return whether a service leads to each service that leads to it, also through others."""

    def list_related(name: str) -> list[str]:
        return [each for kind in CHAIN_KINDS if (entry := chains.entries.find(kind, name)) for each in related_services(entry)]

    referrers = yield from _list_reachable(service, chains.list_referrers)
    return referrers <= (yield from _list_reachable(service, list_related))


def _list_reachable(start: str, list_next: Callable[[str], list[str]]) -> Generator[Rule, None, set[str]]:
    """Return the services that `start` leads to. The empty rules let the caller pause."""
    found, pending = {start}, [start]
    while pending:
        further = set(map(fold, list_next(pending.pop()))) - found
        found |= further
        pending += further
        yield Rule()
    return found


def find_oversized(rows: _Rows, datacenter: str) -> Iterator[tuple[str, str, str]]:
    """Yield kind, name and excess of all entries, API gateways and chains. The excess is empty for those within the limits."""
    checker, routes = ChainChecker(lambda kind, name: rows.get((kind, fold(name))), datacenter), _list_routes(rows)
    chains: set[str] = set()
    for (kind, name), entry in rows.items():
        size = _measure_stored(measure_gateway, entry, routes) if kind == GATEWAY else _measure_stored(measure_entry, entry)
        yield kind, entry["Name"], find_excess(size)
        if kind in CHAIN_KINDS and name not in chains:
            chains.add(name)
            yield "discovery chain", entry["Name"], find_excess(_measure_stored(checker.measure, entry["Name"]))
