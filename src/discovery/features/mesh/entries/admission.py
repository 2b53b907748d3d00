"""The rules by which the leader admits a change of a config entry or an intention. The store checks none of them.

To loosen or tighten a rule, change `list_rules` or a function that it calls. `rules.py` has already checked the form of the
request, which needs no stored data. A rule may read only what `scopes.py` allows.
"""

from collections.abc import Iterator

from discovery.features.mesh.schema import IntentionRequest
from discovery.features.mesh.state import State as MeshState
from discovery.model.mesh.config_entries import SERVICE_INTENTIONS
from discovery.model.rpc.requests import ConfigEntryRequest
from discovery.state.store import StateStore
from discovery.validation.problems import refuse_added

from .intention_problems import find_intention_problems, find_other_spelling, find_source_problems, find_unmet_requirements
from .limits import Rule, compare_chains, compare_gateways, compare_protections, compare_sizes, compare_sources
from .problems import find_entry_problems, find_listener_mismatches
from .scopes import find_scope as find_scope


def list_rules(state: MeshState, request: ConfigEntryRequest | IntentionRequest) -> Iterator[Rule]:
    """Yield the rules for a normalized request, in the order of their errors.

    While a change of another kind of entry is checked, the intentions may change. A rule that reads them must therefore be a
    generator, and set `reads_intentions`. It is applied last, when they no longer change.
    """
    writes = state.writes
    entries = state.chains.entries
    if isinstance(request, IntentionRequest):
        if (intention := request.intention) is None:
            return
        kind = SERVICE_INTENTIONS
        name = intention.destination_name
        if request.op != "delete":
            yield Rule(find_other_spelling(state.intentions, request))
            yield compare_sources(state.intentions, entries.find(kind, name), intention)
            yield compare_protections(entries, state.intentions, request)
        has_id = writes.writes_row(request)
        if has_id or request.op == "upsert":
            yield Rule(find_intention_problems(intention, entries.find(kind, name), has_id=has_id))
        if request.is_by_name and not has_id:
            yield Rule(find_unmet_requirements(entries, kind, name, writes.preview_intention(request)))
        return

    kind = request.kind
    name = request.name
    old = entries.find(kind, name)
    new = {**(request.entry or {}), "Kind": kind, "Name": name} if request.op.startswith("upsert") else None
    find_new = entries.overlay(kind, name, new)
    has_effect = writes.has_expected_index(request) and (old is not None or new is not None)
    if new is not None and (has_effect or kind == SERVICE_INTENTIONS):
        yield compare_sizes(new, old)
    if has_effect:
        yield from compare_gateways(entries.table.rows, new)
        yield from compare_chains(state.chains, request, new)
        yield Rule(find_entry_problems(entries, request, new, find_new), find_entry_problems(entries, request, old, entries.find))
    yield compare_protections(entries, state.intentions, request)
    if has_effect:
        yield Rule(find_listener_mismatches(new, find_new))
        if kind == SERVICE_INTENTIONS and new is not None:
            yield Rule(find_source_problems(new))
        yield Rule(find_unmet_requirements(entries, kind, name, writes.preview_entry(request)), reads_intentions=True)


def refuse_added_protections(store: StateStore, request: ConfigEntryRequest | IntentionRequest) -> None:
    """Apply the only rule that a secondary datacenter checks before it forwards a write."""
    rule = compare_protections(store.config_entries, store.feature(MeshState).intentions, request)
    refuse_added(rule.after, rule.before)
