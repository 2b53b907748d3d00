"""Reads of the cluster peers whose services may call ours, or be called by ours."""

from typing import Any

from discovery.acl.permissions import SERVICE
from discovery.base.errors import InvalidRequest
from discovery.base.identifiers import fold
from discovery.base.structs import replace
from discovery.features.mesh.ca.identity import trust_domain
from discovery.features.mesh.chains.records import ChainOverrides
from discovery.features.mesh.state import State as MeshState
from discovery.features.mesh.state.chains import compile_checked
from discovery.model.mesh.config_entries import CHAIN_KINDS, WILDCARD
from discovery.model.mesh.peers import (
    INTERNAL_MESH_PEERS,
    IndexedMeshPeers,
    MeshPeer,
    MeshPeersRequest,
    list_exported_names,
)
from discovery.model.query_results import QueryResult
from discovery.server.access.call import READ, WRITE, Call, Rule, requires
from discovery.server.context import ServerContext
from discovery.state.config_entries import EntryReader
from discovery.state.store import StateStore


def install(server: ServerContext) -> None:
    def read(store: StateStore, request: MeshPeersRequest) -> QueryResult[list[MeshPeer]]:
        if request.with_exports:
            return _read_foreign(store, with_exports=True)
        return read_callers(store, request.service_name, server.options.datacenter)

    server.add_read(
        INTERNAL_MESH_PEERS,
        lambda reply: reply.peers,
        read,
        rule=Rule(check=requires(SERVICE, WRITE, lambda request: request.service_name), filter=_filter_services),
    )


def read_callers(store: StateStore, service: str, datacenter: str) -> QueryResult[list[MeshPeer]]:
    """Return all peers. Those that may call `service` have it in their `services`.

    A peer may call a service that is exported to it, and the targets of the discovery chain of such a service. The result does
    not depend on the catalog, because each sidecar waits for it.
    """
    found = _read_foreign(store, with_exports=False)
    if not found.value:
        return found
    entries = store.config_entries.create_reader()
    peers = []
    referrers = _list_referrers(entries, service)
    for peer in found.value:
        exported = set(map(fold, list_exported_names(entries.find, peer.name)))
        may_call = not exported.isdisjoint((WILDCARD, fold(service))) or any(
            _leads_to(entries, name, service, datacenter) for name in sorted(exported & referrers)
        )
        peers.append(replace(peer, services=[service] if may_call else []))
    return join_results(peers, found, entries.finish(None))


def join_results[T](value: T, *parts: QueryResult[Any]) -> QueryResult[T]:
    """Return a result that changes with each of `parts`."""
    return QueryResult(max(part.index for part in parts), value, tuple(topic for part in parts for topic in part.topics))


def _read_foreign(store: StateStore, *, with_exports: bool) -> QueryResult[list[MeshPeer]]:
    """Return the peers, except one with our own trust domain: its certificates would look like local ones."""
    peers = store.list_mesh_peers(with_exports=with_exports)
    if not peers.value:
        return peers
    ca = store.feature(MeshState).connect_ca.ca()
    own = trust_domain(ca.value.cluster_id) if ca.value else ""
    return join_results([peer for peer in peers.value if fold(peer.trust_domain) != fold(own)], peers, ca)


def _list_referrers(entries: EntryReader, service: str) -> set[str]:
    """Return the folded names of the services whose entries name `service`, directly or through other services."""
    found: set[str] = set()
    pending = [service]
    while pending:
        name = pending.pop()
        added = {fold(each["Name"]) for kind in CHAIN_KINDS for each in entries.list_referring(kind, name)} - found
        found |= added
        pending += added
    return found


def _leads_to(entries: EntryReader, start: str, service: str, datacenter: str) -> bool:
    """Return whether the chain of `start` has `service` as a target in this datacenter."""
    try:
        targets = compile_checked(entries.find, start, datacenter, ChainOverrides(), "").targets.values()
    except InvalidRequest:
        return False
    return any(fold(each.service) == fold(service) and each.datacenter == datacenter for each in targets)


async def _filter_services(call: Call[object], reply: IndexedMeshPeers) -> IndexedMeshPeers:
    peers = [replace(each, services=[name for name in each.services if call.allows(SERVICE, READ, name)]) for each in reply.peers]
    return reply if peers == reply.peers else call.mark_filtered(replace(reply, peers=peers))
