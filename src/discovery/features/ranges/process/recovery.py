"""Recovery of a range that has lost its majority: the replica that the table names continues as the only member."""

from pathlib import Path

import msgspec

from discovery.model.identifiers import Address, ServerId
from discovery.raft.messages import Configuration
from discovery.server.replication.peers_file import PEERS_FILE
from discovery.storage.files import atomic_write

from ..schema import RangeTable
from .addresses import parse_raft_id


def is_recovery_due(table: RangeTable, replica_id: int, configuration: Configuration) -> bool:
    """Return whether a replica must drop the other members. The table may be outdated.

    Members that were added after the recovery have ids that the table of that time had not given out, so none is done twice.
    """
    members = (parse_raft_id(each.id) for each in configuration.servers)
    is_chosen = any(row.recovery == replica_id for row in table.ranges)
    return is_chosen and any(each != replica_id and each < table.next_id for each in members)


def write_peers_file(directory: Path, own_id: ServerId, address: Address) -> None:
    """Make a stopped replica the only member from its next start on. Raises `OSError`."""
    atomic_write(directory / PEERS_FILE, msgspec.json.encode([{"id": own_id, "address": address}]), 0o600)
