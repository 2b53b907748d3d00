"""Server of the cluster: replicates the state, and executes requests of its own agent and of other agents."""

import asyncio
import logging
import random
from collections.abc import AsyncIterable, Awaitable, Callable, Collection, Coroutine, Iterator
from functools import cached_property, partial
from ipaddress import ip_address
from typing import Any, Final

import msgspec

from discovery.acl.decision_log import DecisionLog
from discovery.base.errors import DiscoveryError, NoLeader, RequestFailed
from discovery.base.identifiers import Address, ServerId, join_host_port, split_child_address
from discovery.base.release import UPGRADE_ADVICE
from discovery.config.options import Options
from discovery.model.acl import Permissions, PermissionsRequest
from discovery.model.feature import Schema
from discovery.model.mesh.peers import INTERNAL_MESH_PEERS, IndexedMeshPeers, MeshPeersRequest
from discovery.model.rpc import methods
from discovery.model.rpc.delegate import ArchiveSink, WatchedReply
from discovery.model.rpc.methods import Method
from discovery.model.rpc.requests import (
    BootstrapReply,
    BootstrapRequest,
    OwnMember,
    PingRequest,
    RaftRemovePeerRequest,
    TransferLeaderRequest,
    TransferLeaderResponse,
)
from discovery.model.server_members import FAILED, Member, parse_server
from discovery.replication.address_proofs import AddressProofs
from discovery.replication.bootstrap import Bootstrap
from discovery.replication.capability_gate import CapabilityGate
from discovery.replication.catch_up import CatchUpMonitor, StallMonitor
from discovery.replication.known_servers import KnownServers
from discovery.replication.memory import MemoryMonitor
from discovery.replication.quorum_monitor import RECOVERY_ADVICE, QuorumMonitor
from discovery.replication.raft_node import Storage
from discovery.replication.replica import Hooks, Replica
from discovery.replication.snapshots import SnapshotPolicy
from discovery.state.store import StateStore
from discovery.tasks import keep_running, runtime
from discovery.telemetry import Metrics, fields
from discovery.telemetry.rate_limited_log import RateLimitedLog
from discovery.transport import connection_types
from discovery.transport.dialer import Dialer
from discovery.transport.grpc.calls import Router
from discovery.transport.grpc.server_port import AgentConnections
from discovery.transport.listener import Listener
from discovery.transport.rpc.batches import BATCH, BatchServer
from discovery.transport.rpc.client import RpcError, RpcPool
from discovery.transport.rpc.datacenters import DatacenterForwarder
from discovery.transport.rpc.forwarder import as_discovery_errors
from discovery.transport.rpc.leader_forwarder import LeaderForwarder
from discovery.transport.rpc.server import RpcServer, is_called_by_server
from discovery.transport.rpc.snapshots import SnapshotServer
from discovery.transport.rpc.subscriptions import HEARTBEAT, SUBSCRIBE
from discovery.transport.tls import Tls

from .access.call import SERVERS_ONLY
from .access.missing_copies import MissingCopies
from .access.port import PortGate, Protections
from .access.remote_tokens import RemoteTokens
from .access.resolver import ServerIdentityResolver
from .access.token_use import TokenUseLog
from .comparisons import Comparisons
from .context import ServerContext
from .endpoints import (
    access_decisions,
    acl_legacy,
    acl_policies,
    acl_system,
    acl_tokens,
    catalog,
    events,
    kv,
    operator,
    prepared_queries,
    replication,
    session,
    status,
    txn,
)
from .endpoints.acl_base import AclService
from .endpoints.state_comparison import StateComparer
from .execution import consul_grpc
from .execution.consul_clients import create_translations
from .execution.datacenters import Datacenters
from .execution.essential_watches import is_essential_watch
from .features import ServerFeatures
from .group import Group
from .leader.access import AccessTask
from .leader.acl_replication import AclReplicator
from .leader.autopilot import Autopilot, AutopilotOptions
from .leader.cluster_id import ClusterIdCreator
from .leader.leader_tasks import MainLeaderTasks
from .leader.primary import Primary
from .leader.reconcile_members import GossipCalls, Reconciler
from .leader.restores import Restores
from .members import Members
from .network_watch import NetworkWatch
from .options import Gossip, ServerOptions
from .request_limits import PortLimits, RequestLimits
from .snapshot_archive import RemoteSnapshots, SnapshotArchive
from .subscriptions.consul_stream import create_router
from .subscriptions.publisher import Publisher
from .subscriptions.rpc_stream import RpcSubscriptions

__all__ = ["Gossip", "Server", "ServerOptions"]

_MIN_TRANSFER_SECONDS: Final = 2.0
_MIN_REMOVAL_SECONDS: Final = 3.0
"""Minimum seconds that a leaving server waits for its removal from the Raft configuration.

If the election timeout is longer, the server waits that long, which is enough for three round trips to a distant leader.
"""
_REMOVAL_RETRY_SECONDS: Final = 0.1
_DRAIN_TIMEOUT: Final = 3.0
_PING_TIMEOUT: Final = 3.0
_PROBE_TIMEOUT: Final = 10.0
_REBALANCE_SECONDS: Final = (120.0, 180.0)
"""Range of the random time between two selections of servers in other datacenters."""
_BOOTSTRAP_INTERVAL: Final = 0.5
"""Seconds between two attempts to create the cluster."""


class Server:
    """Server part of an agent, and the delegate of its HTTP and DNS interfaces (`model.rpc.delegate.Delegate`).

    Call `start`, then report all changes of the gossip pools. `failed` is called if the server cannot continue.
    Only features read `agent_options`.
    """

    def __init__(
        self,
        schema: Schema,
        options: ServerOptions,
        storage: Storage,
        *,
        agent_options: Options,
        gossip: Gossip,
        metrics: Metrics,
        tls: Tls | None,
        rng: random.Random,
        log: logging.Logger,
        failed: Callable[[BaseException], None],
        restart_without_log: Callable[[float], Awaitable[None]] | None,
    ) -> None:
        self._protections = Protections(lambda: self.replica.configuration.cluster_id)
        self._schema = schema
        self._options = options
        self._gossip = gossip
        self._metrics = metrics
        self._rng = rng
        self._log = log
        self._tls = tls
        # Other servers recognize this one by the source address of its connections. Consul chooses the same one.
        is_any_address = ip_address(options.bind_address).is_unspecified
        self._dialer = Dialer(
            tls, bind_address="" if is_any_address else options.bind_address, choose_cluster_id=self._choose_cluster_id
        )
        self._pool = RpcPool(self._dialer)
        self._leader_link = LeaderForwarder(
            self._pool, datacenter=options.datacenter, get_leader=lambda: self.replica.leader_address
        )

        self._forwarder = DatacenterForwarder(self._dialer, rng, on_call=metrics.rpc_cross_dc.inc)
        wan_name = f"{options.node_name}.{options.datacenter}"
        self._datacenters = Datacenters(options.datacenter, wan_name, gossip.wan, self._forwarder)

        self.store = storage.store
        self._features = ServerFeatures(self.store, lambda: self.replica.reader, lambda: self.context)
        self._primary: Primary | None = None
        self.memory = MemoryMonitor(options.limits.max_memory, log)
        self._pool.admit_large_write = self.memory.admit_forwarded_write
        self._group = group = self._create_group(storage, failed)
        self.raft_node = group.raft_node
        self.replica = group.replica
        self.memory.consumers.append(self.replica.reader.poll(StateStore.estimate_memory, {}))
        self._tasks = group.tasks
        self.identities = group.identities
        self._guard = group.guard
        self.blocking_queries = group.blocking_queries
        metrics.is_leader = lambda: self.replica.leader_ready
        self._proofs = AddressProofs(lambda: self.replica.configuration.cluster_id, are_required=options.requires_address_proofs)
        self._servers = self._create_known_servers()
        self._members = Members(
            own_id=options.node_id,
            list_all=gossip.members,
            find=gossip.find_members,
            list_servers=self._servers.list_all,
            address_of=self.raft_node.addresses.find,
            set_own_tag=gossip.set_tag,
        )
        self._bootstrap = self._create_bootstrap()
        self._catch_up = CatchUpMonitor(self.replica, self.raft_node.snapshot_sender.percent_sent, self._members.name_of, log)
        self._stalls = StallMonitor(self.replica, self._members.name_of, metrics, log)
        book = self.raft_node.addresses
        self._quorum = QuorumMonitor(
            self.replica,
            ping=self._ping,
            address_of=book.find,
            name_of=self._members.name_of,
            is_replaced=book.is_replaced,
            has_clients=lambda: self._listener.has_clients(),
            log=log,
        )
        self._network = NetworkWatch(self.replica, gossip, self._leader_link, self._dialer, book.find)
        self.autopilot = self._create_autopilot()
        self.leader_tasks = self._create_leader_tasks()
        self._restores = Restores(
            self.replica, self.leader_tasks, self._features.find_external_data, self._check_backup, gossip.announce_restore
        )
        self._archive = self._create_archive()
        self.dispatcher = dispatcher = group.dispatcher
        self.read_now = dispatcher.read_now
        self.leader_contact = dispatcher.leader_contact
        self.confirm_consistency = dispatcher.confirm_consistency
        self.holds_lease: Callable[[], bool] = partial(dispatcher.may_read, "leader")
        self.context = self._create_context(agent_options)
        self._add_endpoints()
        StateComparer(self.context, restart_without_log).install()
        self.publisher = publisher = Publisher(self.context)
        metrics.rpc_subscriptions.read = lambda: float(publisher.count_subscriptions())
        self._grpc = AgentConnections(self._create_grpc_router())
        self._gate = PortGate(self._protections.find_restriction, lambda: self.replica.configuration.cluster_id, log)
        self._listener = self._create_listener(tls)
        self.limits = RequestLimits(options.limits.request_limits, metrics.rpc_rate_limit_exceeded, log)
        self._port_limits = PortLimits(self.limits, options.limits.client_request_rate, book.is_trusted_host)

        group.attach(self.context, self.leader_tasks, self._port_limits)
        self.direct_keys = group.keys
        self._announced_cluster_id = ""
        self.replica.reader.follow(self._on_applied)

    # --- Components ---

    def _create_group(self, storage: Storage, failed: Callable[[BaseException], None]) -> Group[ServerIdentityResolver]:
        options = self._options
        capabilities = CapabilityGate(
            lambda: self._features.used,
            peers=lambda: self.replica.configuration.ids(),
            servers=lambda: self._servers.list_all(),
            is_leader=lambda: self.replica.is_leader,
        )
        hooks = Hooks(
            is_trusted=lambda member: self._servers.check(member) and self._proofs.is_trusted(member),
            is_removed=self._protections.is_removed,
            require_capability=capabilities.require,
            may_lead=lambda: not options.is_read_replica,
            leadership_acquired=lambda: self.leader_tasks.start(),
            leadership_lost=lambda: self.leader_tasks.stop(),
            failed=failed,
            failure_effect="the server stops",
        )
        return Group(
            options,
            storage,
            server_id=options.node_id,
            address=join_host_port(options.advertise_address, options.advertise_port or options.port),
            directory=options.directory,
            hooks=hooks,
            memory=self.memory,
            dialer=self._dialer,
            create_identities=self._create_identities,
            is_called_by_server=self._is_called_by_server,
            load_method=self._features.load_method,
            leader_link=self._leader_link,
            forward_to_datacenter=self._datacenters.call,
            hold_time=options.rpc_hold_time,
            members=self._gossip.members,
            explain_no_leader=self._explain_no_leader,
            rng=self._rng,
            metrics=self._metrics,
            log=self._log.getChild("raft"),
        )

    def _create_identities(self, replica: Replica) -> ServerIdentityResolver:
        options = self._options
        missing = None
        if options.access.primary_datacenter not in ("", options.datacenter):
            self._primary = Primary(
                options=options.access,
                replica=replica,
                call=self._datacenters.call,
                metrics=self._metrics,
                log=self._log,
            )
            missing = MissingCopies(replica.reader, self._primary.call)
        return ServerIdentityResolver(
            replica.reader,
            options.access,
            datacenter=options.datacenter,
            log=DecisionLog(runtime.time),
            uses=TokenUseLog(runtime.time(), options.token_use_file if options.access.enabled else None, self._log),
            wait_for_state=replica.finish_replay,
            find_source=replica.freshness.find_token_source,
            ask_leader=self._ask_leader_for_permissions,
            primary=None if missing is None else RemoteTokens(options.access, options.datacenter, missing.call),
            missing_copies=missing,
            duration=self._metrics.acl_resolve_token,
        )

    async def _ask_leader_for_permissions(self, secret: str) -> Permissions:
        """Fetch the permissions of a secret from the leader. Raises `NoLeader` if there is no leader.

        The request is a stale read, so that even a leader without a quorum replies.
        """
        replica = self.replica
        if not (address := replica.leader_address):
            raise NoLeader
        request = PermissionsRequest(datacenter=self._options.datacenter, token=secret, allow_stale=True)
        return await replica.leadership.wait_for_leader_reply(self._leader_link.call(address, methods.ACL_PERMISSIONS, request))

    def _create_known_servers(self) -> KnownServers:
        return KnownServers(
            self._options.node_id,
            self._options.node_name,
            self._options.datacenter,
            claims=self._gossip.servers,
            find_members=self._gossip.find_members,
            configuration=lambda: self.replica.configuration,
            ask=self._ask_for_member,
            on_confirmed=self.member_changed,
            tasks=self._tasks,
            log=RateLimitedLog(self._log),
        )

    def _create_bootstrap(self) -> Bootstrap:
        return Bootstrap(
            replica=self.replica,
            datacenter=self._options.datacenter,
            expect=self._options.bootstrap_expect,
            initial_members=self._options.initial_members,
            members=self._gossip.members,
            rejected_peers=self._gossip.rejected_peers,
            wait_for_first_join=self._gossip.wait_for_first_join,
            address_of=self.raft_node.addresses.find,
            dialer=self._dialer,
            pool=self._pool,
            log=self._log,
        )

    def _create_autopilot(self) -> Autopilot:
        options = self._options
        return Autopilot(
            replica=self.replica,
            servers=self._servers.list_all,
            options=AutopilotOptions(
                settings=options.autopilot,
                expected_servers=options.bootstrap_expect,
                health_interval=options.server_health_interval,
                interval=options.autopilot_interval,
                heartbeat_interval=options.raft.timings().heartbeat_interval,
            ),
            metrics=self._metrics,
            log=self._log.getChild("autopilot"),
        )

    def _create_leader_tasks(self) -> MainLeaderTasks:
        gossip = self._gossip
        reconciler = Reconciler(
            replica=self.replica,
            datacenter=self._options.datacenter,
            members=self._gossip.members,
            has_contact=self.raft_node.has_contact,
            address_of=self.raft_node.addresses.find,
            servers=self._servers,
            may_join=self._protections.may_join,
            is_trusted=self._proofs.is_trusted,
            keeps_server=self._keeps_server,
            is_needed=lambda server_id: bool(self.autopilot.other_groups.explain_need(server_id)),
            gossip=GossipCalls(
                gossip.find_members,
                gossip.has_leave_intent,
                gossip.report_past_failure,
                gossip.is_suspect,
                gossip.extra_suspicion_seconds,
                gossip.has_udp,
                gossip.ping,
                gossip.probe_now,
            ),
            reconnect_timeout=self._options.reconnect_timeout,
            awaits_members=lambda: self.autopilot.hooks.awaits_members(),
            metrics=self._metrics,
            log=self._log,
        )
        return MainLeaderTasks(
            replica=self.replica,
            reconciler=reconciler,
            autopilot=self.autopilot,
            cluster_id=ClusterIdCreator(
                replica=self.replica, have_connected=self.raft_node.peer_access.have_connected, log=self._log
            ),
            metrics=self._metrics,
            log=self._log,
        )

    def _keeps_server(self, status: int) -> bool:
        """Return whether a server stays in the Raft configuration although gossip reports it as left or has forgotten it."""
        # Gossip needs no cluster id, so it must not do what the port rejects.
        is_port_open = self._protections.find_restriction() is None
        return not is_port_open or (status == FAILED and self.autopilot.hooks.keeps_dead_servers())

    def _choose_cluster_id(self, address: str) -> str:
        """Return the cluster id to send with a call to `address`, or an empty string.

        The id is secret. It is sent only to the leader and to the servers of the Raft configuration, which get it through Raft
        anyway.
        """
        if not (presented := self._protections.get_presented_id()):
            return ""
        replica = self.replica
        server = Address(split_child_address(address)[0])
        is_peer = server == replica.leader_address or server in map(self.raft_node.addresses.find, replica.configuration.ids())
        return presented if is_peer else ""

    def _is_called_by_server(self) -> bool:
        return is_called_by_server(self._tls, self.raft_node.addresses.is_known_host)

    async def _ping(self, address: Address) -> None:
        """Check that there is a server at `address`. Raises `NoReply` and `RpcError`."""
        await self._pool.call(address, methods.STATUS_PING, PingRequest(), timeout=_PING_TIMEOUT + self.connect_seconds)

    async def _ask_for_member(self, address: Address) -> OwnMember | None:
        """Return what the server at `address` announces about itself in gossip, or None if it refuses to say.

        Raises `NoReply`, `RpcError` and `RequestFailed`.
        """
        request = BootstrapRequest(datacenter=self._options.datacenter, servers=[])
        timeout = _PING_TIMEOUT + self.connect_seconds
        try:
            reply = await self._pool.call(address, methods.STATUS_BOOTSTRAP, request, timeout=timeout)
        except RpcError:
            # Without certificates, it recognizes servers by their address, and may not know this one.
            await self._ping(address)
            return None
        if reply.member is None:
            raise RequestFailed(f"the server does not describe itself, so its release is too old: {UPGRADE_ADVICE}")
        return reply.member

    def _create_context(self, agent_options: Options) -> ServerContext:
        options = self._options
        replicator = None
        if options.access.enabled and self._primary is not None:
            replicator = AclReplicator(replica=self.replica, options=options.access, primary=self._primary, log=self._log)
        return ServerContext(
            options=options,
            agent_options=agent_options,
            replica=self.replica,
            reader=self.replica.reader,
            blocking_queries=self.blocking_queries,
            identities=self.identities,
            access=options.access,
            access_task=AccessTask(
                replica=self.replica,
                options=options.access,
                datacenter=options.datacenter,
                servers=self._servers.list_all,
                log=self._log,
            ),
            autopilot=self.autopilot,
            dispatcher=self.dispatcher,
            lock_delays=self._group.lock_delays,
            leader_link=self._leader_link,
            datacenters=self._datacenters,
            primary=self._primary,
            acl_replicator=replicator,
            tls=self._tls,
            dialer=self._dialer,
            metrics=self._metrics,
            rng=self._rng,
            log=self._log,
            tasks=self._tasks,
            members=self._members,
            memory=self.memory,
            protections=self._protections,
            comparisons=Comparisons(self.replica),
            is_called_by_server=self._is_called_by_server,
            save_backup=self._archive.save_own_state,
            replace_state=self._restores.replace_state,
            add_leader_task=self.leader_tasks.add,
            load_feature=self._features.install,
        )

    def _add_endpoints(self) -> None:
        """Add the methods of the core."""
        context = self.context
        options = self._options
        context.add_endpoint(methods.STATUS_BOOTSTRAP, self._handle_bootstrap_proposal, rule=SERVERS_ONLY, any_server=True)
        status.install(context, self.leader_tasks.liveness)
        catalog.install(context)
        kv.install(context)
        txn.install(context)
        session.install(context, self.leader_tasks.sessions)
        prepared_queries.install(context, self._guard)
        operator.install(context, self._describe_progress)
        events.install(context, self._gossip)
        access_decisions.install(context)
        replication.install(context)
        acl = AclService(context)
        acl_tokens.install(acl)
        acl_policies.install(acl)
        acl_legacy.install(acl)
        acl_system.install(acl)
        if options.access.enabled:
            self.leader_tasks.add(context.access_task.run)
        if context.acl_replicator is not None:
            self.leader_tasks.add(context.acl_replicator.run)
        if context.primary is not None and not (context.access.enabled and context.access.replicate_tokens):
            self.leader_tasks.add(context.primary.delete_token_copies)

    async def _check_backup(self, capabilities: Collection[str], read: Callable[[], Iterator[bytes]]) -> None:
        await self._features.load_for(capabilities)
        for check in self.context.hooks.before_restore:
            await check(read())

    def _create_archive(self) -> SnapshotArchive:
        return SnapshotArchive(
            datacenter=self._options.datacenter,
            replica=self.replica,
            snapshots=self.raft_node.snapshots,
            directory=self._options.directory,
            dialer=self._dialer,
            forwarder=self._forwarder,
            no_leader_reason=self._group.find_no_leader_reason,
            restores=self._restores,
            find_external_data=self._features.find_external_data,
            guard=self._guard,
        )

    def _create_grpc_router(self) -> Router:
        async def transfer(request: TransferLeaderRequest) -> TransferLeaderResponse:
            await self._admit_call(methods.OPERATOR_TRANSFER_LEADER, "")
            return await self._group.execute(methods.OPERATOR_TRANSFER_LEADER, request)

        async def read_peers(request: MeshPeersRequest) -> IndexedMeshPeers:
            await self._admit_subscription()
            await self._admit_call(INTERNAL_MESH_PEERS, "")
            return await self._group.execute(INTERNAL_MESH_PEERS, request)

        router = create_router(self.publisher, self._admit_subscription)
        consul_grpc.add_routes(router, read_peers=read_peers, transfer=transfer)
        return router

    def _create_listener(self, tls: Tls | None) -> Listener:
        batches = BatchServer(self._schema.methods, self._group.execute, self._group.execute_batch)
        options = self._options
        translations = create_translations(
            self._schema.methods,
            datacenter=options.datacenter,
            access=options.access,
            node_name=options.node_name,
            has_tag_on_all_servers=lambda tag: self._datacenters.has_tag_on_all_servers(tag, self._servers.list_all()),
            members=self._gossip.members,
        )
        subscriptions = RpcSubscriptions(self.publisher, self.replica, self._admit_subscription)
        rpc = self._rpc = RpcServer(
            batches.dispatch,
            {**self._schema.methods, BATCH: BATCH, SUBSCRIBE: SUBSCRIBE, HEARTBEAT: HEARTBEAT},
            translations=translations,
            streams={SUBSCRIBE: subscriptions.send_updates, HEARTBEAT: subscriptions.send_heartbeats},
            is_server=self.raft_node.addresses.is_trusted_host,
            is_essential=partial(is_essential_watch, self.replica.reader),
            admit=self._admit_call,
        )
        protocols = {
            connection_types.RPC: rpc.accept_single_stream,
            connection_types.RPC_MULTIPLEXED: rpc.accept_multiplexed,
            connection_types.GRPC: self._grpc.accept,
            connection_types.RAFT: self.raft_node.transport.accept,
            connection_types.SNAPSHOT: SnapshotServer(RemoteSnapshots(self._archive, self._check_snapshot)).accept,
        }
        return Listener(
            protocols,
            tls,
            accept_uncertified=None
            if tls is None or tls.incoming_uncertified is None
            else lambda: self._uncertified_rpc.accept_single_stream(),
            handshake_timeout=self._options.limits.rpc_handshake_timeout,
            max_per_client=self._options.limits.rpc_max_conns_per_client,
            is_server=self.raft_node.addresses.is_trusted_host,
            child_processes=self.context.hooks.child_processes,
            check_type=self._gate.check_connection,
        )

    @cached_property
    def _uncertified_rpc(self) -> RpcServer:
        """Server for clients without a certificate. It is created after the features have added their methods."""
        handlers = self.context.hooks.uncertified_endpoints
        return RpcServer(lambda method, request: handlers[method](request), {method: method for method in handlers}, admit=None)

    def _on_applied(self, store: StateStore) -> None:
        self._announce_cluster_id()
        self._features.notice_changes(store)
        if self._gate.end_refused_calls(self._rpc):
            self._grpc.shut_down()

    # --- Start and stop ---

    async def start(self) -> None:
        """Open the server port and join the cluster. Raises `OSError` if the port is in use."""
        await self._features.load_configured(self.context.agent_options)
        await self._features.load_used()
        await self._listener.start(self._options.bind_address, self._options.port)
        self.raft_node.addresses.update_from_gossip(self._gossip.members())
        self._group.start()
        self._tasks.spawn(keep_running(self.memory.run))
        self._tasks.spawn(keep_running(self._repeat_bootstrap))
        self._tasks.spawn(keep_running(self._quorum.run))
        self._tasks.spawn(keep_running(self._features.run))
        self._tasks.spawn(keep_running(self._catch_up.run))
        self._tasks.spawn(keep_running(self._stalls.run))
        self._tasks.spawn(keep_running(self._network.watch_gossip))
        self._tasks.spawn(keep_running(self._network.watch_calls))
        self._tasks.spawn(keep_running(self._rebalance_datacenters))
        self._tasks.spawn(keep_running(self.identities.uses.save_regularly, self.replica.reader))

    async def _rebalance_datacenters(self) -> None:
        """Regularly choose new servers for calls to other datacenters, to spread the load and use servers that returned."""
        while True:
            await asyncio.sleep(self._rng.uniform(*_REBALANCE_SECONDS))
            self._forwarder.rebalance()

    async def finish_calls(self) -> None:
        """Reply to the calls in progress, and make the other agents send further ones to other servers. Call `stop` next."""
        await self._listener.stop_listening()
        self._grpc.shut_down()
        await self._rpc.drain(_DRAIN_TIMEOUT)

    async def stop(self) -> None:
        """Stop at once. Call `transfer_leadership` before, so that the cluster is not without a leader for a while."""
        await self.leader_tasks.close()
        await self._tasks.cancel_all()
        await self.raft_node.stop()
        await self._listener.close()
        await self._pool.close()
        await self._forwarder.close()
        await self.identities.uses.save()
        await self.raft_node.close()

    def _describe_progress(self, server_id: ServerId) -> str:
        """Return how far a server is behind, or an empty text."""
        stall = self._stalls.reason if server_id == self._options.node_id else ""
        return stall or self._catch_up.progress.get(server_id, "")

    async def transfer_leadership(self) -> None:
        """Transfer leadership to the live voter with the longest log, if this server leads and there is one."""
        alive = {server.id for server in self.context.members.find_other_servers()}
        candidates = [server for server in self.replica.configuration.servers if server.voter and server.id in alive]
        if not self.replica.is_leader or not candidates:
            return
        target = max(candidates, key=lambda server: self.replica.followers.find_progress(server.id)[0])
        try:
            async with asyncio.timeout(max(_MIN_TRANSFER_SECONDS, self.replica.timings.election_timeout)):
                await self.replica.transfer_leadership(target.id)
        except (DiscoveryError, TimeoutError) as error:
            self._log.warning("failed to transfer leadership", extra=fields(target=target.id, error=error))

    async def leave_raft(self) -> None:
        """Ask the leader to remove this server from the Raft configuration, if another voter remains.

        The leader ignores the gossip message about the leave while this server still replies to it.
        """
        configuration = self.replica.configuration
        own_id = self._options.node_id
        if own_id not in configuration.ids() or not any(voter != own_id for voter in configuration.voters()):
            return
        request = RaftRemovePeerRequest(datacenter=self._options.datacenter, id=own_id)
        try:
            async with asyncio.timeout(max(_MIN_REMOVAL_SECONDS, self.replica.timings.election_timeout)):
                while not await self._try_removal(request):
                    await self.replica.leadership.wait_for_change(_REMOVAL_RETRY_SECONDS)
        except (DiscoveryError, TimeoutError) as error:
            self._log.warning(
                'leader did not remove this server; if it stays listed after its stop, use "operator raft remove-peer"',
                extra=fields(error=error),
            )

    async def _try_removal(self, request: RaftRemovePeerRequest) -> bool:
        """Ask the leader once to remove this server from the Raft configuration. Raises `DiscoveryError`.

        Return False if no leader is ready, which is normal for a few round trips after a transfer of leadership.
        """
        try:
            if self._guard is None:
                await self.call(methods.OPERATOR_RAFT_REMOVE_PEER_BY_ID, request)
            elif self.replica.is_leader or not self.replica.leader_address:
                await status.remove_leaving(self.context, request)
            else:
                await self._leader_link.call(self.replica.leader_address, methods.STATUS_LEAVE, request)
        except NoLeader:
            return False
        return True

    def set_snapshot_policy(self, policy: SnapshotPolicy) -> None:
        """Change the snapshot policy. It applies from the next check on."""
        self.raft_node.snapshots.policy = policy

    def set_connection_limit(self, max_per_client: int) -> None:
        """Change the limit for the connections of one address to the server port. Open connections stay open."""
        self._listener.max_per_client = max_per_client

    # --- Requests ---

    def call[Request: msgspec.Struct, Reply](
        self, method: Method[Request, Reply], request: Request
    ) -> Coroutine[Any, Any, Reply]:
        """Execute a request of this server's own agent. As in Consul, it counts as a client's RPC."""
        self._metrics.client_rpc.inc()
        return self.dispatcher.call(method, request)

    def call_watched[Request: msgspec.Struct, Reply](
        self, method: Method[Request, Reply], request: Request
    ) -> Coroutine[Any, Any, WatchedReply[Reply]]:
        self._metrics.client_rpc.inc()
        return self.dispatcher.call_watched(method, request)

    @property
    def connect_seconds(self) -> float:
        return self._dialer.connect_seconds

    async def save_snapshot(
        self, sink: ArchiveSink, *, datacenter: str, token: str, stale: bool, via_socket_file: bool = False
    ) -> None:
        token = await self._admit_snapshot(token, datacenter, via_socket_file)
        await self._archive.save(sink, datacenter=datacenter, token=token, stale=stale)

    async def restore_snapshot(
        self, archive: AsyncIterable[bytes], *, datacenter: str, token: str, via_socket_file: bool = False
    ) -> None:
        token = await self._admit_snapshot(token, datacenter, via_socket_file)
        await self._archive.restore(archive, datacenter=datacenter, token=token)

    async def _admit_snapshot(self, token: str, datacenter: str, via_socket_file: bool) -> str:
        await self._features.load_used()
        return await self._protections.admit_snapshot(token, datacenter, via_socket_file=via_socket_file)

    async def _admit_call(self, name: str, cluster_id: str) -> None:
        await self._features.load_used()
        self._gate.check_call(name, cluster_id)

    async def _check_snapshot(self, token: str) -> None:
        await self._admit_call("snapshot", token)
        self._protections.check_snapshot(token)

    async def _admit_subscription(self) -> None:
        """Count a subscription as one read. Raises `RequestLimitExceeded`."""
        self._metrics.rpc_request.inc()
        await self._port_limits.admit(methods.HEALTH_SERVICE_NODES, is_leader=self.replica.is_leader)

    # --- Changes of the gossip pools ---

    def member_changed(self, member: Member) -> None:
        """Report that a member of the LAN pool joined, failed, left or changed its tags."""
        self.leader_tasks.liveness.on_member_changed(member)
        for notify in self.context.hooks.on_member_changed:
            notify(member)
        self.raft_node.addresses.update_from_gossip([member])
        server = parse_server(member) if self._servers.check(member) else None
        if server is not None and server.status == FAILED and not self.raft_node.has_contact(server.id):
            # Calls to this server fail now, and not only at their timeout.
            self._pool.disconnect(server.rpc_address)
        if parse_server(member) is not None:
            self._start_bootstrap()
        if self.replica.leader_ready:
            self.leader_tasks.member_changed(member)

    def _announce_cluster_id(self) -> None:
        cluster_id = self.replica.configuration.cluster_id
        if cluster_id and cluster_id != self._announced_cluster_id:
            self._announced_cluster_id = cluster_id
            own_id = self.replica.server_id
            self._gossip.set_cluster_id(cluster_id, self._proofs.create_tags(own_id, self.raft_node.addresses.find(own_id)))

    def member_reaped(self, member: Member) -> None:
        """Report that a member was deleted from the LAN pool."""
        self.leader_tasks.liveness.on_member_changed(member)
        if self.replica.leader_ready:
            self.leader_tasks.member_reaped(member)

    def wan_changed(self) -> None:
        """Report that members of the WAN pool have changed."""
        self._datacenters.update()

    # --- Creation of the cluster ---

    def maybe_bootstrap(self) -> None:
        """Read all members of the LAN pool, and create the cluster if all expected servers are there."""
        self.raft_node.addresses.update_from_gossip(self._gossip.members())
        self._start_bootstrap()

    async def probe(self, address: Address) -> None:
        """Send an empty bootstrap proposal to `address`, to find out what kind of server is there. Raises `DiscoveryError`.

        The proposal has no effect on our servers, and Consul's servers do not know the method.
        """
        request = BootstrapRequest(datacenter=self._options.datacenter, servers=[])
        await as_discovery_errors(self._pool.call(address, methods.STATUS_BOOTSTRAP, request, timeout=_PROBE_TIMEOUT))

    def _start_bootstrap(self) -> None:
        if (self.replica.is_uninitialized and self._options.bootstrap_expect) or self.replica.awaits_first_election:
            self._tasks.spawn(self._bootstrap.maybe_create_cluster())

    async def _repeat_bootstrap(self) -> None:
        """Try to create the cluster at intervals until it exists, because a server that did not reply may reply the next time."""
        while self.replica.is_uninitialized or self.replica.awaits_first_election:
            self.maybe_bootstrap()
            await asyncio.sleep(_BOOTSTRAP_INTERVAL)

    async def _handle_bootstrap_proposal(self, request: BootstrapRequest) -> BootstrapReply:
        name = self._options.node_name
        own = (
            OwnMember(name=name, address=each.address, port=each.port, tags=each.tags, status=int(each.status))
            for each in self._gossip.members()
            if each.name == name
        )
        return msgspec.structs.replace(self._bootstrap.handle_request(request), member=next(own, OwnMember(name=name)))

    def _explain_no_leader(self) -> str:
        if self._stalls.reason:
            return self._stalls.reason
        if self.replica.configuration.servers:
            return self._quorum.reason
        if not self.replica.is_uninitialized:
            return f"this server has no log, and waits for a leader to send it: {RECOVERY_ADVICE}"
        return self._bootstrap.waiting_for or "this server is not in a cluster yet; check retry_join and bootstrap_expect"
