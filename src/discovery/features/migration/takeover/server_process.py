"""`migrate run-server`, the server that a migration starts: an agent with some replaced options.

It has the flags of `agent`. It imports its modules, prints a line, and waits for its `Overrides` on stdin. So the time of the
imports is not part of the interruption.
"""

import sys
from typing import Final

import msgspec
from msgspec.structs import replace

from discovery.cli.action import Action
from discovery.cli.commands.agent import FLAGS
from discovery.cli.flags import Arguments
from discovery.config.load import load
from discovery.config.options import Backup, ConfigEntries, ListenAddresses, Options, Ports
from discovery.daemon.route_address import load_with_address
from discovery.daemon.run import run_agent
from discovery.features.etcd import FEATURE as ETCD
from discovery.features.mesh.ca.settings import PROVIDER
from discovery.model.feature import Feature, Schema

from .configuration import create_server_sources

LOADED_LINE = "==> Waiting for the migration to start this server"
_ETCD_IMPORT: Final = Feature("discovery.features.migration.from_etcd", is_enabled=ETCD.is_enabled, extra=ETCD.extra)
"""Runs `from_etcd/agent.py` in place of that of the feature `etcd`."""


class Overrides(msgspec.Struct, frozen=True, kw_only=True):
    """Differences from the configuration.

    `socket_path` is an additional listener of the HTTP API. `node_id` is that of the replaced Consul server, if there is one.
    While that server occupies the configured ports, this one uses `temporary_port` for Raft, and the next port for gossip.
    """

    socket_path: str
    joins: tuple[str, ...]
    size: int
    node_id: str = ""
    temporary_port: int = 0
    copies_ca: bool = False
    imports_etcd: bool = False
    """Whether the server replaces etcd. It is not restarted, and `temporary_port` replaces only the port for Raft.

    A learner has the `size` 0.
    """


def apply_overrides(options: Options, overrides: Overrides) -> Options:
    listener = f"unix://{overrides.socket_path}"
    options = replace(
        options,
        addresses=replace(options.addresses, http=(*options.addresses.http, listener)),
        bootstrap=False,
        bootstrap_expect=overrides.size,
        # All new servers must run before the old ones stop, and the list may be outdated.
        derived=replace(options.derived, initial_members={}),
        # The size counts this server, so it must found the cluster with the others.
        read_replica=False,
        retry_join=overrides.joins,
        retry_interval=1.0,
        retry_max=0,
        start_join=(),
        start_join_wan=(),
        retry_join_wan=(),
    )
    if overrides.imports_etcd:
        if port := overrides.temporary_port:
            options = replace(
                options,
                ports=replace(options.ports, server=port),
                etcd=replace(options.etcd, advertise_peer_port=0),
                derived=replace(options.derived, advertise_server_port=0),
            )
        return replace(options, read_replica=not overrides.size)
    # The copy brings Consul's entries. Without them, the entries in the file may be invalid, which would prevent the start.
    options = replace(options, config_entries=ConfigEntries())
    if overrides.copies_ca:
        # Until the copy, the empty cluster would set up Vault from the file, and could replace the intermediate that Consul uses.
        options = replace(options, connect=replace(options.connect, ca_provider=PROVIDER, ca_config={}))
    if overrides.node_id:
        # Clients wait for the election after the change of the ports.
        options = replace(options, node_id=overrides.node_id, performance=replace(options.performance, raft_multiplier=1))
    if port := overrides.temporary_port:
        ports = Ports(server=port, serf_lan=port + 1, serf_wan=-1, dns=-1, http=-1)
        options = replace(
            options,
            ports=ports,
            addresses=ListenAddresses(http=(listener,)),
            pid_file="",
            watches=(),
            # The first backup would have the empty state, and would postpone the next one by a whole interval.
            backup=Backup(),
            auto_reload_config=False,
            # The restart then loads one snapshot, instead of applying all copies in the log again.
            raft_snapshot_threshold=1,
            raft_snapshot_interval=0.5,
            raft_trailing_logs=1,
        )
    return options


def _run(args: Arguments) -> int:
    schema = args.load_schema()
    sources = create_server_sources(args)
    # Choosing the address loads the configuration again, which would discard the overrides.
    sources, loaded = load_with_address(schema.features, sources, load(schema.features, sources))
    print(LOADED_LINE, flush=True)
    message = sys.stdin.buffer.read()
    if not message:
        return 1
    overrides = msgspec.json.decode(message, type=Overrides)
    loaded = replace(loaded, options=apply_overrides(loaded.options, overrides))
    if overrides.imports_etcd:
        features = (each._replace(is_enabled=None) if each is ETCD else each for each in schema.features)
        return run_agent(Schema((*features, _ETCD_IMPORT)), sources, loaded)
    return run_agent(schema, sources, loaded, is_standby=bool(overrides.temporary_port))


RUN_SERVER: Final = Action(
    "migrate run-server [options] [ETCD_COMMAND]", "Runs a server for a migration", _run, FLAGS, own_arguments=0
)
