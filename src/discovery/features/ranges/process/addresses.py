"""Names and addresses of replicas. Throughout this module, `servers` maps node IDs to server port addresses."""

from collections.abc import Mapping, Sequence
from typing import Final

from discovery.base.identifiers import Address, ServerId, join_child_address
from discovery.model.server_members import ServerMember

from ..schema import Range, RangeReplica

_RAFT_ID_PREFIX: Final = "replica-"


def raft_id(replica_id: int) -> ServerId:
    """Return the id under which Raft knows a replica. It is unique among all ranges."""
    return ServerId(f"{_RAFT_ID_PREFIX}{replica_id}")


def parse_raft_id(server_id: str) -> int:
    return int(server_id.removeprefix(_RAFT_ID_PREFIX))


def find_raft_address(replica: RangeReplica, servers: Mapping[str, Address]) -> Address:
    """Return a replica's Raft address, or an empty address if its server is unknown.

    The address includes the replica id, so that a replacement in the same process does not receive the old replica's messages.
    """
    server = servers.get(replica.server)
    return join_child_address(server, replica.process, raft_id(replica.id)) if server else Address("")


def list_addresses(row: Range | None, servers: Mapping[str, Address]) -> list[Address]:
    """Return the addresses of the processes that serve RPC calls to a range."""
    replicas = (each for each in (row.replicas if row else ()) if each.started and servers.get(each.server))
    return list(dict.fromkeys(join_child_address(servers[each.server], each.process) for each in replicas))


def list_claimed_addresses(row: Range | None, claims: Sequence[ServerMember]) -> list[Address]:
    """Return the addresses like `list_addresses`, but based on gossip. Failed servers are included, as they may be reachable.

    Any member can claim a server's id, so all members with that id are included. Only the real server can reply.
    """
    replicas = (each for each in (row.replicas if row else ()) if each.started)
    pairs = ((claim.rpc_address, each.process) for each in replicas for claim in claims if claim.id == each.server)
    return list(dict.fromkeys(join_child_address(address, process) for address, process in pairs))
