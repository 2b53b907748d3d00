"""Creation of the gossip pools from the configuration, and Consul's rules for their members.

The rules and their error texts are those of Consul agents.
"""

from collections.abc import Callable, Sequence
from logging import getLogger
from pathlib import Path
from typing import Final

from discovery.base.identifiers import fold, join_host_port
from discovery.config.options import LAN_KEYRING, Options
from discovery.daemon.settings import gossip_tags, lan_timing, wan_timing
from discovery.gossip.events import Event, Member, MemberStatus
from discovery.gossip.serf import RefusedMerge
from discovery.membership.pool import GossipPool, PoolOptions
from discovery.model.agent import MemberInfo
from discovery.model.feature import Schema
from discovery.model.server_members import CLUSTER_NAME_TAG
from discovery.tasks import runtime
from discovery.telemetry import Metrics
from discovery.telemetry.rate_limited_log import RateLimitedLog

from . import keyring
from .tag_limit import fit_tags, reserve_later_tags

LAN_SNAPSHOT: Final = "serf/local.snapshot"
_LAN_FILES: Final = (LAN_SNAPSHOT, LAN_KEYRING)
_WAN_FILES: Final = ("serf/remote.snapshot", "serf/remote.keyring")

OnEvent = Callable[[Event], None]

_limited_log: Final = RateLimitedLog(getLogger(__name__))


def create_lan_pool(
    schema: Schema, options: Options, node_id: str, data_dir: Path | None, on_event: OnEvent, metrics: Metrics | None = None
) -> GossipPool:
    """Create the pool of all agents of this datacenter. Raises `KeyringError` and `StartFailed`."""
    tags = fit_tags(gossip_tags(schema, options, node_id), reserve_later_tags(schema, options))
    address = join_host_port(options.advertise_addr, options.ports.serf_lan)
    rules = MergeRules(options.datacenter, options.node_name, node_id, tags.get(CLUSTER_NAME_TAG, ""), address)
    snapshot, key_file = _pool_files(options, data_dir, _LAN_FILES)
    own_keys = [runtime.create_secret(32)] if options.derived.exchanges_gossip_keys else None
    pool = PoolOptions(
        name=options.node_name,
        bind_address=options.serf_lan or options.bind_addr,
        advertise_address=options.advertise_addr,
        port=options.ports.serf_lan,
        timing=lan_timing(options),
        tags=tags,
        keyring=keyring.load(key_file, options.encrypt, pool="LAN") or own_keys,
        verify_incoming=options.encrypt_verify_incoming,
        verify_outgoing=options.encrypt_verify_outgoing,
        snapshot_path=snapshot,
        rejoin_after_leave=options.rejoin_after_leave,
        merge_check=rules.validate_lan,
        identity_tag="id",
        has_join_addresses=bool(options.retry_join),
        allowed_cidrs=options.serf_lan_allowed_cidrs,
        reconnect_timeout=options.reconnect_timeout,
    )
    return GossipPool(
        pool, on_event=on_event, rng=runtime.current().secret_rng, log=getLogger("discovery.serf.lan"), metrics=metrics
    )


def create_wan_pool(
    schema: Schema, options: Options, node_id: str, data_dir: Path | None, on_event: OnEvent, metrics: Metrics | None = None
) -> GossipPool:
    """Create the pool of the servers of all datacenters. Member names end with the datacenter.

    Raises `KeyringError` and `StartFailed`.
    """
    snapshot, key_file = _pool_files(options, data_dir, _WAN_FILES)
    pool = PoolOptions(
        name=f"{options.node_name}.{options.datacenter}",
        bind_address=options.serf_wan or options.bind_addr,
        advertise_address=options.advertise_addr_wan or options.advertise_addr,
        port=options.ports.serf_wan,
        timing=wan_timing(options),
        tags=fit_tags(gossip_tags(schema, options, node_id, wan=True), {}),
        keyring=keyring.load(key_file, options.encrypt, pool="WAN"),
        verify_incoming=options.encrypt_verify_incoming,
        verify_outgoing=options.encrypt_verify_outgoing,
        snapshot_path=snapshot,
        rejoin_after_leave=options.rejoin_after_leave,
        merge_check=validate_wan,
        identity_tag="id",
        allowed_cidrs=options.serf_wan_allowed_cidrs,
        reconnect_timeout=options.reconnect_timeout_wan,
    )
    return GossipPool(
        pool, on_event=on_event, rng=runtime.current().secret_rng, log=getLogger("discovery.serf.wan"), metrics=metrics
    )


def keyring_file(options: Options, data_dir: Path | None, *, wan: bool) -> Path | None:
    """Return the file that stores the keys of a pool, or None if they are not stored."""
    return _pool_files(options, data_dir, _WAN_FILES if wan else _LAN_FILES)[1]


def _pool_files(options: Options, data_dir: Path | None, names: tuple[str, str]) -> tuple[Path | None, Path | None]:
    """Return the paths of the snapshot and of the keyring file. None for a file that is not used."""
    if data_dir is None:
        return None, None
    snapshot, keyring_name = names
    return data_dir / snapshot, None if options.disable_keyring_file else data_dir / keyring_name


class MergeRules:
    """Conditions that members of the LAN pool must meet."""

    def __init__(self, datacenter: str, node_name: str, node_id: str, cluster_tag: str = "", address: str = "") -> None:
        self._address = address
        self._cluster_tag = cluster_tag
        self._datacenter = datacenter
        self._node_name = node_name
        self._node_id = node_id

    def validate_lan(self, members: Sequence[Member]) -> None:
        """Reject members of another datacenter, segment or cluster, and node IDs that are used twice. Raises `RefusedMerge`."""
        owners: dict[str, Member] = {}
        for member in members:
            if member.status is MemberStatus.LEFT:
                continue
            datacenter = member.tags.get("dc", "")
            segment = member.tags.get("segment", "")
            if datacenter != self._datacenter:
                raise RefusedMerge(f"Member '{member.name}' part of wrong datacenter '{datacenter}'")
            if segment:
                raise RefusedMerge(f"Member '{member.name}' part of wrong segment '{segment}' (expected '')")
            if self._cluster_tag and member.tags.get(CLUSTER_NAME_TAG, self._cluster_tag) != self._cluster_tag:
                raise RefusedMerge(f"Member '{member.name}' has a different initial-cluster-token (etcd.cluster_name)")
            self._check_id(member, owners)

    def _check_id(self, member: Member, owners: dict[str, Member]) -> None:
        node_id = member.tags.get("id", "")
        if not node_id:
            return
        if node_id == self._node_id and fold(member.name) != fold(self._node_name):
            _log_duplicate_id(member, other_name=self._node_name, other_address=self._address)
            raise RefusedMerge(f"Member '{member.name}' has conflicting node ID '{node_id}' with this agent's ID")
        owner = owners.setdefault(node_id, member)
        if fold(owner.name) != fold(member.name):
            _log_duplicate_id(member, other_name=owner.name, other_address=join_host_port(owner.address, owner.port))
            raise RefusedMerge(f"Member '{member.name}' has conflicting node ID '{node_id}' with member '{owner.name}'")


def _log_duplicate_id(member: Member, *, other_name: str, other_address: str) -> None:
    """Log advice about two members with the same node ID. At one address, the agent was renamed. Otherwise it was copied."""
    address = join_host_port(member.address, member.port)
    values = {"id": member.tags.get("id"), "node": member.name, "address": address, "other_node": other_name}
    if address == other_address:
        _limited_log.warning(
            "agent was renamed, and joins when gossip has given up its former name, usually within a minute; "
            'then remove that name with "force-leave -prune"',
            **values,
        )
    else:
        _limited_log.error(
            "two nodes have the same node ID, delete the file node-id in the data_dir of the copied one and restart it", **values
        )


def validate_wan(members: Sequence[Member]) -> None:
    """Reject members that are not servers, and messages that come from a LAN pool. Raises `RefusedMerge`."""
    for member in members:
        if member.tags.get("role") != "consul":
            raise RefusedMerge(f"Member '{member.name}' is not a server")
        suffix = f".{member.tags.get('dc', '')}"
        if not member.name.endswith(suffix):
            raise RefusedMerge(f"Member '{member.name}' is not in the WAN pool: its name does not end with '{suffix}'")


def member_to_api(member: Member) -> MemberInfo:
    """Return `member` in the form of the HTTP API."""
    return MemberInfo(
        name=member.name,
        addr=member.address,
        port=member.port,
        tags=member.tags,
        status=int(member.status),
        protocol_min=member.protocol_min,
        protocol_max=member.protocol_max,
        protocol_cur=member.protocol_cur,
        delegate_min=member.delegate_min,
        delegate_max=member.delegate_max,
        delegate_cur=member.delegate_cur,
    )
