"""Which changes of config entries and intentions can affect each other's admission. Pure.

The *scope* of a change is a set of folded service names. Its rules (`admission.py`) read the intentions and the entries of only
these services, and the entries that belong to no service. So changes whose scopes do not overlap get the same verdicts in any
order, and need not wait for each other.
"""

from typing import Final

from discovery.base.identifiers import fold
from discovery.features.mesh.chains.compiler import related_services
from discovery.features.mesh.schema import IntentionRequest
from discovery.features.mesh.state import State as MeshState
from discovery.model.mesh.config_entries import CHAIN_KINDS, MALFORMED_ERRORS, SERVICE_DEFAULTS, SERVICE_INTENTIONS
from discovery.model.rpc.requests import ConfigEntryRequest
from discovery.state.containers.tables import Steps

type Scope = set[str] | None
"""Folded names of services. None overlaps every scope."""

_MAX_SERVICES: Final = 64
"""Maximum size of a scope. In a mesh whose chains are all connected, each write would otherwise have to visit all of them."""


def find_scope(state: MeshState, request: ConfigEntryRequest | IntentionRequest) -> Steps[Scope]:
    """Return the scope of a normalized request.

    Changes outside the scope may be applied between the steps. They cannot extend it, because a change that adds or removes a
    reference has both of its ends in its own scope.
    """
    if isinstance(request, IntentionRequest):
        if (given := request.intention) is None:
            return None
        stored = state.intentions.table.rows.get(given.id, given)
        return {fold(name) for name in (given.destination_name, stored.destination_name) if name} or None
    if request.kind == SERVICE_INTENTIONS:
        return {fold(request.name)}
    if request.kind not in (*CHAIN_KINDS, SERVICE_DEFAULTS):
        return None
    try:
        return (yield from _find_connected(state, request))
    except MALFORMED_ERRORS:
        # A snapshot may have a malformed entry. The rules decide what that means for the change.
        return None


def _find_connected(state: MeshState, request: ConfigEntryRequest) -> Steps[Scope]:
    """Return the services that are connected to that of a request by references in either direction, before it or after it."""
    entries = state.chains.entries
    found = {fold(request.name)}
    if request.kind in CHAIN_KINDS:
        found.update(map(fold, related_services({**(request.entry or {}), "Name": request.name})))
    unvisited = list(found)
    while unvisited and len(found) <= _MAX_SERVICES:
        service = unvisited.pop()
        for kind in CHAIN_KINDS:
            neighbors = {name for _, name in entries.by_reference[kind, service]}
            if (entry := entries.table.rows.get((kind, service))) is not None:
                neighbors.update(map(fold, related_services(entry)))
                yield
            unvisited += neighbors - found
            found |= neighbors
    return None if unvisited else found
