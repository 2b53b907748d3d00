"""Recovery with `peers.json`: an operator's list of the remaining servers after a majority was lost for good.

The operator puts the file into the Raft directory of every remaining server while it is stopped. At its next start, each server
replaces its Raft configuration by the list and deletes the file.

Source: Consul's documentation of outage recovery. It defines the formats and `peers.info`, and says that a file from before the
first start is deleted.
"""

import logging
import re
import uuid
from pathlib import Path
from typing import Final

import msgspec

from discovery.base.identifiers import Address, ServerId
from discovery.raft.configuration import check_configuration
from discovery.raft.errors import ConfigurationRefused
from discovery.raft.messages import Configuration, Server
from discovery.storage.errors import StorageError
from discovery.storage.files import INFO_FILE, atomic_write, fsync_dir
from discovery.storage.force_configuration import force_configuration, latest_configuration
from discovery.storage.log import LogStore
from discovery.storage.recovery import RecoveredState
from discovery.syntax.field_names import fold_key
from discovery.syntax.user_files import decode_json
from discovery.telemetry import fields

PEERS_FILE: Final = "peers.json"
_HOST_AND_PORT: Final = re.compile(r"(\[\S+\]|[^\s:/]+):\d+(/\S+)?")
"""Address of a server. That of a range's replica continues with a path."""

_INFO: Final = """\
After permanent quorum loss, a peers.json file in this directory tells the remaining servers to continue as a
cluster of their own. The command "discovery operator recover" does the same, and checks more before it changes anything.

1. Stop all remaining servers.
2. On each of them, create the file peers.json in this directory. It lists all remaining servers and is the same everywhere.
   Leave out servers that have lost their log: they cannot vote, and rejoin automatically later.

[
  {
    "id": "adf4238a-882b-9ddc-4a9d-5b6758e4159e",
    "address": "10.1.0.1:8300",
    "non_voter": false
  }
]

   "id" is the content of the file node-id in the data directory of the server. "address" is its address with the server port
   (8300). "non_voter" is optional. If no address has changed, a list of addresses is enough: ["10.1.0.1:8300"].
3. Start the servers. Each of them reads the file once and deletes it.

Data that only the lost servers had stored is lost. Never start a server again that is not in the file.
"""


class InvalidPeersFile(StorageError):
    """The file cannot be used. Nothing was changed, and the file is still there."""


class _Peer(msgspec.Struct, frozen=True):
    """Entry with folded field names. Go reads them in any letter case, and ignores other fields."""

    id: str
    address: str
    nonvoter: bool | None = None


def recover_from_peers_file(
    directory: Path, log_store: LogStore, recovered: RecoveredState, server_id: ServerId, log: logging.Logger
) -> bool:
    """Apply the `peers.json` in `directory`, if there is one, and return whether it was applied.

    Raises `InvalidPeersFile`, `OSError` and `StorageError`.
    """
    path = directory / PEERS_FILE
    if _is_first_start(directory):
        if path.exists():
            path.unlink()
            log.warning("deleted a peers.json from before the first start", extra=fields(path=path))
        return False
    if not path.exists():
        return False
    log.info("found peers.json file, recovering Raft configuration...")
    previous = latest_configuration(recovered)
    if not previous.servers:
        raise InvalidPeersFile(
            f"{path}: this server was never part of a cluster or has lost its log, so there is nothing to recover: delete the "
            "file, and leave this server out of the peers.json of the others"
        )
    configuration = read_peers_file(path, previous, server_id)
    if configuration.get(server_id) is None:
        log.warning("this server is not in peers.json and will not be part of the cluster", extra=fields(id=server_id))
    force_configuration(log_store, recovered, configuration)
    path.unlink()
    fsync_dir(directory)
    log.info("deleted peers.json file after successful recovery")
    return True


def _is_first_start(directory: Path) -> bool:
    """Return whether this is the server's first start, which shows in a missing `peers.info`.

    Create that file if it is missing.
    """
    info = directory / INFO_FILE
    if info.exists():
        return False
    atomic_write(info, _INFO.encode(), 0o666)
    return True


def read_peers_file(path: Path, previous: Configuration, own_id: ServerId) -> Configuration:
    """Read a `peers.json`, which lists either objects with ids or plain addresses. Raises `InvalidPeersFile` and `OSError`.

    The id for a plain address is taken from the `previous` configuration.
    """
    try:
        peers = msgspec.convert(decode_json(path.name, path.read_bytes()), list[dict[str, object] | str])
        servers = sorted((_parse_server(peer, previous, own_id) for peer in peers), key=lambda server: server.id)
        check_configuration(configuration := Configuration(tuple(servers)))
    except (ValueError, ConfigurationRefused) as error:
        raise InvalidPeersFile(f"cannot recover with {path}: {error}. Nothing was changed. Correct the file") from None
    own = previous.get(own_id)
    if own and not configuration.get(own_id) and any(s.address == own.address and not previous.get(s.id) for s in servers):
        raise InvalidPeersFile(f"{path} has an unknown id for this server's address {own.address}. Change it to {own_id}")
    return configuration


def _parse_server(entry: dict[str, object] | str, previous: Configuration, own_id: ServerId) -> Server:
    """Return the server that an entry of the file describes. Raises `ValueError`."""
    ids = {server.address: server.id for server in previous.servers}
    if isinstance(entry, str):
        if (address := Address(entry.strip())) not in ids:
            raise ValueError(f"unknown address {address}: write an object with id and address instead")
        return Server(ids[address], address)
    peer = msgspec.convert({fold_key(name.replace("-", "").strip()): value for name, value in entry.items()}, _Peer)
    if (address := Address(peer.address.strip())) not in ids and not _HOST_AND_PORT.fullmatch(address):
        raise ValueError(f'the address "{address}" is not a host and port, such as 10.1.0.1:8300')
    if (server_id := peer.id.strip()) not in (own_id, *ids.values()):
        try:
            server_id = str(uuid.UUID(server_id))
        except ValueError:
            raise ValueError(f'the id "{server_id}" is not a UUID; copy it from the file node-id of that server') from None
    return Server(ServerId(server_id), address, voter=not peer.nonvoter)
