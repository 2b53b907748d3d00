"""Admission rules that compare config entries with their limits, before and after a change.

Stored entries may already exceed a limit, so a change is allowed if it does not raise the excess. The caller may pause between
two rules, but the entries must not change during the pause.
"""

from collections import Counter
from collections.abc import Callable, Generator, Iterator
from typing import Final, NamedTuple

from discovery.base.errors import InvalidRequest
from discovery.base.identifiers import fold
from discovery.features.mesh.chains.checker import (
    ChainChecker,
    list_excesses,
)
from discovery.features.mesh.chains.compiler import related_services
from discovery.features.mesh.entry_sizes import (
    GATEWAY,
    ROUTE_KINDS,
    EntryRows,
    find_size_problems,
    list_routes,
    measure_entry,
    measure_gateway,
    measure_sources,
    measure_stored,
)
from discovery.features.mesh.schema import Intention, IntentionRequest
from discovery.features.mesh.state.chains import Chains
from discovery.features.mesh.state.intentions import Intentions, pair_key, with_defaults
from discovery.model.mesh.config_entries import CHAIN_KINDS, PROTOCOL_KINDS, SERVICE_INTENTIONS, ConfigEntry
from discovery.model.rpc.requests import ConfigEntryRequest
from discovery.state.config_entries import ConfigEntries
from discovery.validation.problems import Problem, Problems
from discovery.validation.unsupported_fields import find_gaps, list_protections

MAX_STEPS: Final = 250_000
"""Maximum number of routes, splits, redirects and failover targets that the check of one change may visit."""


class Rule(NamedTuple):
    """Problems that one rule finds after a change and before it. Without `before`, each problem rejects the change."""

    after: Problems = ()
    before: Problems = ()
    reads_intentions: bool = False
    """Whether the rule reads the intentions although the change is one of another kind of entry."""


def compare_sizes(new: ConfigEntry, old: ConfigEntry | None) -> Rule:
    """Return the rule for the size of an entry alone."""
    before = measure_stored(measure_entry, old) if old else {}
    return Rule(find_size_problems(new["Kind"], new["Name"], measure_entry(new)), list_excesses(before))


def compare_sources(intentions: Intentions, entry: ConfigEntry | None, intention: Intention) -> Rule:
    """Return the rule for the size of the destination's entry when `intention` is written."""
    name = intention.destination_name
    key = pair_key(with_defaults(intention))
    stored = intentions.list_to(name)
    kept = [each for each in stored if pair_key(each) != key and not (each.id and each.id == intention.id)]
    after, before = (
        measure_sources([each.permissions for each in sources], entry or {"Name": name})
        for sources in ([*kept, intention], stored)
    )
    return Rule(find_size_problems(SERVICE_INTENTIONS, name, after), list_excesses(before))


def compare_protections(entries: ConfigEntries, intentions: Intentions, request: ConfigEntryRequest | IntentionRequest) -> Rule:
    """Return the rule that a change must not add a protection that our proxies do not have."""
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


def compare_gateways(rows: EntryRows, new: ConfigEntry | None) -> Iterator[Rule]:
    """Yield a rule for the size of each API gateway that the entry `new` is or names."""
    if new is None or new["Kind"] not in (GATEWAY, *ROUTE_KINDS):
        return
    changed = {**rows, (new["Kind"], fold(new["Name"])): new}
    routes = list_routes(changed)
    old_routes = list_routes(rows)
    for name in dict.fromkeys(fold(each["Name"]) for each in ([new] if new["Kind"] == GATEWAY else new.get("Parents") or ())):
        if gateway := changed.get((GATEWAY, name)):
            old = rows.get((GATEWAY, name))
            before = measure_stored(measure_gateway, old, old_routes) if old else {}
            yield Rule(find_size_problems(GATEWAY, gateway["Name"], measure_gateway(gateway, routes)), list_excesses(before))


def compare_chains(chains: Chains, request: ConfigEntryRequest, new: ConfigEntry | None) -> Iterator[Rule]:
    """Yield a rule for each chain that uses an entry, also through other services. Those that use it directly must be valid."""
    kind = request.kind
    name = fold(request.name)
    entries = chains.entries
    if kind not in (*CHAIN_KINDS, *PROTOCOL_KINDS):
        return
    after, before = (ChainChecker(find, request.datacenter) for find in (entries.overlay(kind, name, new), entries.find))
    services = chains.list_validated_chains(kind, name)
    validated = len(services)
    expanded = set()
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
    yield from list_excesses(measure_stored(checker.measure, service))


def _leads_to_all_referrers(chains: Chains, service: str) -> Generator[Rule, None, bool]:
    """Return whether a service leads to each service that leads to it, also through others."""

    def list_related(name: str) -> list[str]:
        return [each for kind in CHAIN_KINDS if (entry := chains.entries.find(kind, name)) for each in related_services(entry)]

    referrers = yield from _list_reachable(service, chains.list_referrers)
    return referrers <= (yield from _list_reachable(service, list_related))


def _list_reachable(start: str, list_next: Callable[[str], list[str]]) -> Generator[Rule, None, set[str]]:
    """Return the services that `start` leads to. The empty rules let the caller pause."""
    found = {start}
    pending = [start]
    while pending:
        further = set(map(fold, list_next(pending.pop()))) - found
        found |= further
        pending += further
        yield Rule()
    return found
