"""Agent in server mode: a server of the cluster, which stores the data and executes requests.

Only a server imports this module, and with it Raft and the state store.
"""

import asyncio
import logging
import random
from collections.abc import Awaitable, Callable, Mapping
from functools import cached_property, partial
from pathlib import Path

import msgspec

from discovery.acl.resolver import Identities
from discovery.acl.settings import AccessOptions
from discovery.base.identifiers import ServerId, join_host_port
from discovery.config.options import Options
from discovery.model.feature import Schema
from discovery.model.rpc.delegate import Delegate, DirectKeys, RequestLimit, WatchedReply
from discovery.model.rpc.methods import Method
from discovery.model.server_members import ALIVE, Member, find_servers
from discovery.reads.records import Records
from discovery.reads.timeouts import track_cluster
from discovery.replication.raft_node import Storage, open_storage
from discovery.server.execution.datacenters import WanPool
from discovery.server.external_files import load_local_files
from discovery.server.request_limits import LimitedDelegate
from discovery.server.server import Gossip, Server
from discovery.state.store import StateStore
from discovery.storage.errors import DataDirectoryOwnerMismatch, StorageError
from discovery.storage.force_configuration import can_vote
from discovery.storage.replacement import set_aside
from discovery.tasks import DATA_THREADS, runtime
from discovery.telemetry import Metrics, fields
from discovery.telemetry.instruments import Gauge
from discovery.transport.tls import Tls

from . import server_settings, settings
from .consul_servers import ConsulServerDetector
from .errors import StartFailed, opening
from .gossip.agent_gossip import GossipPools
from .identity import explain_other_owner
from .monitors.client_problems import PROBLEMS, count_announcers
from .monitors.service_health import list_health_series

_log = logging.getLogger("discovery.daemon.agent")


def open_main_storage(schema: Schema, options: Options, node_id: str, directory: Path, *, is_successor: bool) -> Storage:
    """Open the log and snapshots of the main Raft group. Raises `StartFailed` and `StorageError`.

    If this server may not vote because data of the main group is missing, the files of the features' Raft groups may be
    incomplete too. So each feature is then told not to trust its files.
    """
    try:
        storage = open_storage(schema, directory, ServerId(node_id), _log, is_temporary=options.dev_mode)
    except DataDirectoryOwnerMismatch as error:
        raise StartFailed(explain_other_owner(directory.parent, node_id, error.owner)) from None
    # A repair sets only the main log aside. The other files are those with which this process has just run.
    is_trusted = options.dev_mode or is_successor or can_vote(storage.recovered)
    try:
        for files in () if is_trusted else load_local_files(schema.features):
            files.distrust(options, directory)
    except BaseException:
        storage.log_store.close()
        raise
    return storage


async def set_log_aside(directory: Path, node_id: str) -> None:
    """Move the closed Raft log and the snapshots to another directory. The data directory must still be locked."""
    try:
        target = await DATA_THREADS.run(set_aside, directory, ServerId(node_id), "differing")
        _log.warning("log and snapshots set aside, delete them when you no longer need them", extra=fields(folder=target))
    except (OSError, StorageError) as error:
        _log.error("failed to set the log aside, check the disk and repeat the repair", extra=fields(error=error))


class ServerMode:
    """Implementation of `AgentMode` for servers.

    `storage` was opened in `directory`. `on_failure` is called if the server cannot continue, and `on_consul_cluster` if it
    has joined Consul servers and has no cluster of its own.
    """

    def __init__(
        self,
        schema: Schema,
        options: Options,
        node_id: str,
        directory: Path,
        storage: Storage,
        gossip: GossipPools,
        *,
        access: AccessOptions,
        tls: Tls,
        metrics: Metrics,
        rng: random.Random,
        on_failure: Callable[[BaseException], None],
        on_consul_cluster: Callable[[], object],
        restart_without_log: Callable[[float], Awaitable[None]] | None,
    ) -> None:
        self._options = options
        self._gossip = gossip
        self._server = Server(
            schema,
            server_settings.server_options(options, node_id, directory, access),
            storage,
            agent_options=options,
            gossip=Gossip(
                members=gossip.members,
                servers=gossip.servers,
                find_members=gossip.find_members,
                fire=gossip.fire_event,
                announce_restore=gossip.announce_restore,
                keyring=gossip.execute_keyring_request,
                rejected_peers=gossip.rejected_peers,
                wait_for_first_join=gossip.wait_for_first_join,
                wan=WanPool(members=gossip.wan_members, coordinate_of=gossip.wan_coordinate_of),
                has_leave_intent=lambda name: gossip.lan.has_leave_intent(name),
                report_past_failure=lambda name: gossip.lan.report_past_failure(name),
                is_suspect=lambda name: gossip.lan.is_suspect(name),
                probe_now=lambda name: gossip.lan.probe_now(name),
                extra_suspicion_seconds=lambda: gossip.lan.extra_suspicion_seconds(),
                is_healthy=lambda: gossip.lan.is_healthy(),
                has_udp=lambda: gossip.lan.has_udp(),
                ping=lambda host, port, on_ack: gossip.lan.ping(host, port, on_ack),
                set_tag=lambda name, value: gossip.lan.set_tag(name, value),
                set_cluster_id=gossip.set_cluster_id,
            ),
            metrics=metrics,
            tls=tls,
            rng=rng,
            log=logging.getLogger("discovery.server"),
            failed=on_failure,
            restart_without_log=restart_without_log,
        )
        self.server = self._server.context
        self.delegate: Delegate = self._server
        self.identities: Identities = self._server.identities
        self._consul_servers = ConsulServerDetector(
            probe=self._server.probe, has_cluster=lambda: not self._server.replica.is_uninitialized, leave=on_consul_cluster
        )
        self._connect_gauges(metrics)

    def _connect_gauges(self, metrics: Metrics) -> None:
        replica = self._server.replica
        reader = replica.reader
        gossip = self._gossip
        metrics.raft_leader_last_contact.read = replica.freshness.last_contact
        metrics.server_is_leader.read = lambda: float(replica.is_leader)
        metrics.state_nodes.read = reader.poll(lambda store: store.usage().nodes, None)
        metrics.state_services.read = reader.poll(lambda store: store.usage().services, None)
        metrics.state_service_instances.read = reader.poll(lambda store: store.usage().instances, None)
        metrics.state_kv_entries.read = reader.poll(lambda store: store.usage().keys, None)
        metrics.token_days_left.read = reader.poll(_count_token_days_left, None)
        metrics.list_health_series = partial(list_health_series, reader, self._options.datacenter)
        metrics.members_servers.read = lambda: gossip.count_alive(servers=True)
        metrics.members_clients.read = lambda: gossip.count_alive(servers=False)
        memory = self._server.memory
        metrics.memory_limit.read = lambda: memory.limit_bytes
        metrics.memory_used.read = lambda: memory.total.used_bytes
        metrics.memory_pressure.read = lambda: memory.pressure
        metrics.list_memory_consumers = lambda: memory.list_largest_consumers() if memory.pressure else []
        datacenter = self._options.datacenter
        metrics.members_failed_clients[(datacenter,)] = Gauge(gossip.count_failed_clients)
        for problem in PROBLEMS:
            metrics.members_problems[datacenter, problem] = Gauge(partial(count_announcers, gossip.members, problem))

    @property
    def client_delegate(self) -> Delegate:
        return LimitedDelegate(self._server, self._server.limits)

    @property
    def request_limit(self) -> RequestLimit:
        return self._server.limits

    @property
    def direct_keys(self) -> DirectKeys:
        return self._server.direct_keys

    async def call_unmetered[Request: msgspec.Struct, Reply](self, method: Method[Request, Reply], request: Request) -> Reply:
        return await self.delegate.call(method, request)

    async def look_up[Request: msgspec.Struct, Reply](
        self, method: Method[Request, Reply], request: Request
    ) -> WatchedReply[Reply]:
        return await self._server.call_watched(method, request)

    async def wait_for_servers(self) -> None:
        replica = self._server.replica
        while not replica.known_leader:
            await replica.leadership.wait_for_change(self._options.performance.rpc_hold_timeout or 1)

    @cached_property
    def records(self) -> Records:
        # A server's cluster does not change while it runs.
        return Records(self.identities, self._options.datacenter, track_cluster(self, lambda: 0))

    @property
    def connect_seconds(self) -> float:
        return self._server.connect_seconds

    @property
    def blocking_queries(self) -> int:
        return self._server.blocking_queries.waiting

    def stats(self) -> Mapping[str, Mapping[str, str]]:
        replica = self._server.replica
        consul = {
            "acl": "enabled" if self._options.acl.enabled else "disabled",
            "bootstrap": str(settings.is_bootstrap_server(self._options)).lower(),
            "known_datacenters": str(len(self._server.context.datacenters.list_by_distance())),
            "leader": str(replica.is_leader).lower(),
            "leader_addr": replica.leader_address,
            "server": "true",
        }
        return {"consul": consul, "raft": replica.stats()}

    def reconfigure(self, options: Options) -> None:
        self._server.set_snapshot_policy(server_settings.snapshot_policy(options))
        self._server.limits.reconfigure(options.limits.request_limits)
        self._server.memory.max_memory = options.limits.max_memory
        self._server.set_connection_limit(options.limits.rpc_max_conns_per_client)
        for callback in self.server.hooks.on_reload:
            callback(options)

    # --- Start and stop ----------------------------------------------------------------------------------------------

    async def start(self) -> None:
        options = self._options
        with opening(f"RPC on {join_host_port(options.bind_addr, options.ports.server)}"):
            await self._server.start()
        self._gossip.lan.describe_problem = self._server.replica.describe_problem

    async def stop(self) -> None:
        await self._consul_servers.stop()
        await self._server.finish_calls()
        await self._server.stop()

    def announce_restart(self) -> None:
        """Do nothing, because servers send no liveness reports."""

    async def prepare_leave(self) -> None:
        for prepare in self.server.hooks.before_leave:
            await prepare()

    async def hand_over_leadership(self) -> None:
        await self._server.transfer_leadership()

    async def drain(self) -> None:
        await self._server.leave_raft()
        # Each pool lists this server too.
        if len(self._gossip.members()) > 1 or len(self._gossip.wan_members()) > 1:
            await asyncio.sleep(self._options.performance.leave_drain_time)

    # --- Gossip events -----------------------------------------------------------------------------------------------

    def find_missing_servers(self) -> str:
        servers = find_servers(self._gossip.servers(), self._options.datacenter)
        alive = [server for server in servers if server.status == ALIVE]
        voters = self._server.replica.configuration.voters()
        expect = self._options.bootstrap_expect
        if voters:
            found = len(voters & {server.id for server in alive})
            return "" if 2 * found > len(voters) else f"found {found} of {len(voters)} voters, which is not a majority"
        if not expect:
            return "no leader has added this server yet"
        found = len({server.id for server in alive if server.voter})
        return "" if found >= expect else f"found {found} of {expect} expected servers"

    def on_gossip_started(self) -> None:
        self._server.maybe_bootstrap()

    def on_member_changed(self, member: Member) -> None:
        self._consul_servers.on_member_changed(member)
        self._server.member_changed(member)

    def on_member_reaped(self, member: Member) -> None:
        self._server.member_reaped(member)
        self._server.member_changed(member)

    def on_wan_changed(self) -> None:
        self._server.wan_changed()


def _count_token_days_left(store: StateStore) -> float:
    ends = store.acl.long_lived.values()
    return (min(ends) / 1e9 - runtime.time()) / 86400 if ends else 0.0
