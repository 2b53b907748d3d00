"""Options of a server, and the functions of the gossip pools that it uses."""

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Mapping
from pathlib import Path
from typing import Final

import msgspec

from discovery.acl.settings import AccessOptions
from discovery.base.identifiers import Address, ServerId
from discovery.model.records import AutopilotConfig
from discovery.model.rpc.requests import KeyringRequest, KeyringResponse
from discovery.model.server_members import Member
from discovery.model.settings.sections import Limits
from discovery.raft.core import Options as RaftOptions
from discovery.replication.snapshots import SnapshotPolicy
from discovery.server.leader.autopilot import DEFAULTS as AUTOPILOT_DEFAULTS
from discovery.storage.disk import SpaceReserve

from .execution.datacenters import WanPool
from .execution.dispatch import RPC_HOLD_TIME

COORDINATE_UPDATE_PERIOD: Final = 5.0
"""Seconds between two commands that write the collected coordinates."""


class GroupOptions(msgspec.Struct, frozen=True, kw_only=True):
    """Options of each replica of a Raft group. Times are seconds."""

    datacenter: str
    raft: RaftOptions
    snapshots: SnapshotPolicy
    space_reserve: SpaceReserve = SpaceReserve()
    default_query_time: float = 300.0
    max_query_time: float = 600.0
    limits: Limits = Limits()
    access: AccessOptions


class ServerOptions(GroupOptions, frozen=True, kw_only=True):
    """Options of a server. Times are seconds."""

    node_id: ServerId
    node_name: str
    directory: Path
    """Directory of the Raft log and the snapshots."""
    bind_address: str
    advertise_address: str
    port: int
    advertise_port: int = 0
    """Port at which other agents reach this server, if that differs from `port`. 0 means that it is the same."""
    requires_address_proofs: bool = False
    """Whether a known server's new address is accepted only if the server has signed it (`replication/address_proofs.py`)."""
    bootstrap_expect: int
    initial_members: dict[str, Address] = {}
    """`host:port` of each expected server by name, if a majority of them may create the cluster."""
    is_read_replica: bool = False
    rpc_hold_time: float = RPC_HOLD_TIME
    session_ttl_min: float = 10.0
    reconnect_timeout: float = 72 * 3600.0
    """Time for which a failed node stays in the catalog if gossip does not list it."""
    autopilot: AutopilotConfig = AUTOPILOT_DEFAULTS
    """Initial configuration of autopilot. The first leader stores it in the state, which then takes precedence."""
    server_health_interval: float = 2.0
    autopilot_interval: float = 10.0
    coordinate_update_period: float = COORDINATE_UPDATE_PERIOD
    bootstrap_reset_file: Path | None = None
    """File in the data directory that allows another ACL bootstrap."""
    token_use_file: Path | None = None
    """File in the data directory with the last use of each token."""


async def _no_keyrings(_request: KeyringRequest) -> list[KeyringResponse]:
    """Return no responses, for a server without gossip pools."""
    return []


class Gossip(msgspec.Struct, frozen=True):
    """Functions of the gossip pools that a server uses."""

    members: Callable[[], Iterable[Member]]
    """Returns the members of the LAN pool."""
    servers: Callable[[], Iterable[Member]]
    """Returns those that claim to be servers. Periodic work must not read all members, of which there may be thousands."""
    find_members: Callable[[str], Iterable[Member]]
    """Returns the members of the LAN pool that have a name, in any letter case."""
    fire: Callable[[str, bytes], None]
    """Broadcasts a user event, given its name and payload."""
    keyring: Callable[[KeyringRequest], Awaitable[list[KeyringResponse]]] = _no_keyrings
    """Executes a keyring operation on this server's gossip pools. With `local_only` or `forwarded`, only on the LAN pool."""
    wan: WanPool = WanPool()
    rejected_peers: Callable[[], Mapping[str, str]] = dict
    """Returns the IP addresses whose messages gossip rejected recently, and the reasons."""
    wait_for_first_join: Callable[[], Awaitable[None]] = lambda: asyncio.sleep(0)
    """Waits until the first attempt to join the configured addresses has ended, so that `members` lists the agents that replied.
    """
    has_leave_intent: Callable[[str], bool] = lambda name: False
    """Returns whether a node that is not in `members` was recently reported as left, for example by `force-leave`."""
    report_past_failure: Callable[[str], None] = lambda name: None
    """Tells a live member of the LAN pool that it had been declared failed, so that its agent syncs."""
    is_suspect: Callable[[str], bool] = lambda name: False
    """Returns whether a member of the LAN pool has missed a probe, and has not refuted the suspicion yet."""
    probe_now: Callable[[str], None] = lambda name: None
    """Probes a member of the LAN pool out of turn."""
    extra_suspicion_seconds: Callable[[], float] = lambda: 0.0
    """Returns how much longer than a pool of 100 members the LAN pool needs to declare a failure."""
    is_healthy: Callable[[], bool] = lambda: True
    """Returns whether this server's probes in the LAN pool show no sign of trouble."""
    has_udp: Callable[[], bool] = lambda: False
    """Returns whether any member of the LAN pool has recently answered a probe over UDP."""
    ping: Callable[[str, int | None, Callable[[], None]], None] = lambda host, port, on_ack: None
    """Pings a LAN gossip port over UDP. None stands for the same port as this server's."""
    set_tag: Callable[[str, str], None] = lambda name, value: None
    """Sets a tag of this server in the LAN pool. An empty value removes it."""
    set_cluster_id: Callable[[str, Mapping[str, str]], None] = lambda cluster_id, tags: None
    """Tells the LAN pool the id of the cluster, and further tags that follow from it."""
    announce_restore: Callable[[], None] = lambda: None
    """Asks the agents of the LAN pool to sync with the restored catalog."""
