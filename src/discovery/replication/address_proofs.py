"""Proofs that an address in gossip comes from a server of this cluster.

Without encryption, any host can gossip the id of a server with its own address, and would then get the cluster id and the log.
So a server signs its id and address with the cluster id, which only the servers know.
"""

import hmac
from collections.abc import Callable
from typing import Final

from discovery.base.identifiers import Address, ServerId
from discovery.model.server_members import ADDRESS_PROOF_TAG, Member, parse_server

_LENGTH: Final = 32


def sign(cluster_id: str, text: str) -> str:
    """Return a signature of `text`. Only a holder of the cluster id can create it, and it does not reveal the id."""
    return hmac.new(cluster_id.encode(), text.encode(errors="replace"), "sha256").hexdigest()[:_LENGTH]


def is_signed(cluster_id: str, text: str, signature: str) -> bool:
    """Return whether `signature` is the result of `sign`."""
    return hmac.compare_digest(signature.encode(errors="replace"), sign(cluster_id, text).encode())


class AddressProofs:
    """Signs this server's gossip address, and checks the signatures of other servers.

    If `are_required` is False, nothing is signed, and all addresses are trusted.
    """

    def __init__(self, get_cluster_id: Callable[[], str], *, are_required: bool) -> None:
        self._get_cluster_id = get_cluster_id
        self._are_required = are_required

    def create_tags(self, server_id: ServerId, address: Address) -> dict[str, str]:
        """Return the gossip tags for this server, once it has the cluster id."""
        return {ADDRESS_PROOF_TAG: sign(self._get_cluster_id(), f"{server_id} {address}")} if self._are_required else {}

    def is_trusted(self, member: Member) -> bool:
        """Return whether the address of a member may replace the one in the Raft configuration."""
        if not (self._are_required and (cluster_id := self._get_cluster_id()) and (server := parse_server(member))):
            return True
        return is_signed(cluster_id, f"{server.id} {server.rpc_address}", member.tags.get(ADDRESS_PROOF_TAG, ""))
