"""Cluster peers as other features see them. The peering feature stores them, and the mesh feature serves them to proxies."""

from typing import Final

from discovery.model.records import Record
from discovery.model.rpc.methods import Method
from discovery.model.rpc.requests import QueryMeta, QueryOptions
from discovery.syntax.field_names import always, new_list

from .config_entries import FindEntry

EXPORTED_SERVICES: Final = "exported-services"
NEW_TOKEN_ADVICE: Final = "Generate a new token at the acceptor, and establish the peering again"
"""Part of a peering's `Error` if no further attempt can help. `doctor` recognizes these cases by it."""


class MeshPeer(Record, frozen=True, kw_only=True):
    """Cluster peer that has sent its roots (PEM). `services` are those of the requested local services that it may call."""

    name: str
    trust_domain: str
    roots: list[str]
    services: list[str] = always(new_list)


class MeshPeersRequest(QueryOptions, frozen=True, kw_only=True):
    """Query of a proxy whose token may write `service_name`. `with_exports` asks for all exported services instead."""

    service_name: str = always(str)
    with_exports: bool = False


class IndexedMeshPeers(QueryMeta, frozen=True, kw_only=True):
    peers: list[MeshPeer] = always(new_list)


INTERNAL_MESH_PEERS: Final = Method("Internal.MeshPeers", MeshPeersRequest, IndexedMeshPeers)
"""RPC method that lists the peers. The mesh feature declares it and adds its endpoint."""


def list_exported_names(find: FindEntry, peer_name: str) -> list[str]:
    """Return the names that the entry `exported-services` lists for a peer. One of them may be `*`."""
    return [
        service["Name"]
        for service in (find(EXPORTED_SERVICES, "default") or {}).get("Services") or ()
        if any(consumer.get("Peer") == peer_name for consumer in service.get("Consumers") or ())
    ]
