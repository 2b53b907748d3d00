"""Translation of the configuration into the settings that only a server has."""

from pathlib import Path
from typing import Final

import msgspec

from discovery.acl.settings import AccessOptions
from discovery.base.identifiers import Address, ServerId
from discovery.config.options import Options
from discovery.model.records import AutopilotConfig
from discovery.replication.snapshots import SnapshotPolicy
from discovery.server.options import COORDINATE_UPDATE_PERIOD
from discovery.server.server import ServerOptions
from discovery.syntax.duration import Duration

from .settings import raft_options

_DEV_COORDINATE_UPDATE_PERIOD: Final = 0.1


def server_options(options: Options, node_id: str, directory: Path, access: AccessOptions) -> ServerOptions:
    return ServerOptions(
        node_id=ServerId(node_id),
        node_name=options.node_name,
        datacenter=options.datacenter,
        directory=directory,
        bind_address=options.bind_addr,
        advertise_address=options.advertise_addr,
        port=options.ports.server,
        advertise_port=options.derived.advertise_server_port,
        requires_address_proofs=options.derived.requires_address_proofs,
        bootstrap_expect=options.bootstrap_expect,
        initial_members={name: Address(address) for name, address in options.derived.initial_members.items()},
        is_read_replica=options.read_replica,
        raft=raft_options(options),
        snapshots=snapshot_policy(options),
        rpc_hold_time=options.performance.rpc_hold_timeout,
        default_query_time=options.default_query_time,
        max_query_time=options.max_query_time,
        session_ttl_min=options.session_ttl_min,
        reconnect_timeout=options.reconnect_timeout,
        limits=options.limits,
        autopilot=autopilot_config(options),
        access=access,
        bootstrap_reset_file=None if options.dev_mode else directory.parent / "acl-bootstrap-reset",
        token_use_file=None if options.dev_mode else directory.parent / "acl-token-use.json",
        coordinate_update_period=_DEV_COORDINATE_UPDATE_PERIOD if options.dev_mode else COORDINATE_UPDATE_PERIOD,
    )


def autopilot_config(options: Options) -> AutopilotConfig:
    values = msgspec.structs.asdict(options.autopilot)
    durations = {key: Duration.from_seconds(values[key]) for key in ("last_contact_threshold", "server_stabilization_time")}
    values |= durations
    return AutopilotConfig(**values)


def snapshot_policy(options: Options) -> SnapshotPolicy:
    return SnapshotPolicy(
        threshold=options.raft_snapshot_threshold,
        interval=options.raft_snapshot_interval,
        trailing=options.raft_trailing_logs,
    )
