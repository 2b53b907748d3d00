"""Membership changes of one server at a time.

Successive configurations differ by at most one voter, so any two of their majorities share a server (Raft dissertation,
section 4.1). Joint consensus (4.3), which can replace several voters at once, is omitted: Consul offers only single steps,
and joint consensus would complicate every count of votes and entries. The disadvantage is that replacing a voter leads
through an even number of voters: add the new one first, then remove the old one.
"""

import enum

import msgspec

from discovery.base.identifiers import Address, ServerId

from .errors import ConfigurationRefused
from .messages import Configuration, Server


class ChangeKind(enum.IntEnum):
    ADD_VOTER = 0
    ADD_NONVOTER = 1
    DEMOTE_VOTER = 2
    REMOVE_SERVER = 3
    SET_CLUSTER_ID = 4


class ConfigurationChange(msgspec.Struct, frozen=True):
    """Requested change. `address` is used only when adding a server; adding an existing server updates its address.

    `cluster_id` is used only by SET_CLUSTER_ID, which has no `server_id`.
    """

    kind: ChangeKind
    server_id: ServerId = ServerId("")
    address: Address = Address("")
    cluster_id: str = ""


def change_configuration(current: Configuration, change: ConfigurationChange) -> Configuration:
    """Return the configuration after `change`, or an equal one if the change has no effect.

    Removing or demoting an unknown server has no effect. Adding an existing voter as a non-voter only updates its address. The
    cluster id can be set only once.
    Raise `ConfigurationRefused` if the result would be invalid.
    """
    existing = current.get(change.server_id)
    match change.kind:
        case ChangeKind.ADD_VOTER:
            servers = _add_or_replace(current, Server(change.server_id, change.address, voter=True))
        case ChangeKind.ADD_NONVOTER:
            voter = existing is not None and existing.voter
            servers = _add_or_replace(current, Server(change.server_id, change.address, voter=voter))
        case ChangeKind.DEMOTE_VOTER if existing is not None:
            servers = _add_or_replace(current, Server(existing.id, existing.address, voter=False))
        case ChangeKind.REMOVE_SERVER:
            servers = tuple(server for server in current.servers if server.id != change.server_id)
        case ChangeKind.SET_CLUSTER_ID if not current.cluster_id:
            return Configuration(current.servers, change.cluster_id)
        case _:
            return current
    changed = Configuration(servers, current.cluster_id)
    check_configuration(changed)
    return changed


def check_configuration(configuration: Configuration) -> None:
    """Raise `ConfigurationRefused` unless there is a voter and all IDs and addresses are unique and not empty."""
    ids = [server.id for server in configuration.servers]
    addresses = [server.address for server in configuration.servers]
    if not configuration.voters():
        raise ConfigurationRefused("the configuration needs at least one voter")
    if not all(ids) or len(set(ids)) != len(ids):
        raise ConfigurationRefused(f"server ids must be given and unique: {ids}")
    if not all(addresses) or len(set(addresses)) != len(addresses):
        raise ConfigurationRefused(f"server addresses must be given and unique: {addresses}")


def _add_or_replace(current: Configuration, server: Server) -> tuple[Server, ...]:
    if current.get(server.id) is None:
        return (*current.servers, server)
    return tuple(server if existing.id == server.id else existing for existing in current.servers)
