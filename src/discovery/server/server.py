"""Server of the cluster: replicates the state, and executes requests of its own agent and of other agents."""

from __future__ import annotations

import asyncio
import logging
import random
import time
from collections.abc import AsyncIterable, Callable, Sequence
from functools import cached_property
from ipaddress import ip_address
from typing import TYPE_CHECKING, Any, Final

from discovery.acl.decision_log import DecisionLog
from discovery.acl.identity import PermissionDenied
from discovery.features.agent_commands.rpc import AgentCommandEndpoints
from discovery.features.etcd.schema import (
    ETCD,
    ETCD_LEASES,
    ETCD_MEMBER,
    ETCD_WRITE,
    EtcdLeasesRequest,
    EtcdMemberRequest,
    EtcdReply,
    EtcdWriteRequest,
)
from discovery.features.etcd.state import State as EtcdState
from discovery.features.mesh.leader.authority_metrics import report_authority
from discovery.features.mesh.leader.bootstrap_entries import EntryBootstrap
from discovery.features.mesh.leader.connect_ca import CertificateAuthority
from discovery.features.mesh.leader.primary import PrimaryDatacenter
from discovery.features.mesh.rpc.connect_ca import ConnectCaEndpoints
from discovery.features.mesh.schema import AUTO_ENCRYPT_SIGN, CONFIG_ENTRY_APPLY, INTENTION_APPLY, AgentCertificate, CaSignRequest
from discovery.features.ui.rpc import UiEndpoints
from discovery.model import methods
from discovery.model.delegate import ArchiveSink, LeaderContact, WatchedReply
from discovery.model.errors import DiscoveryError, NoLeader
from discovery.model.feature import Schema
from discovery.model.identifiers import Address, ServerId, join_host_port
from discovery.model.methods import Method, Reply, Request
from discovery.model.rate_limit import ClientRateLimit
from discovery.model.requests import BootstrapReply, BootstrapRequest, Empty, RaftRemovePeerRequest
from discovery.model.server_members import ALIVE, FAILED, Member, ServerMember, find_servers, parse_server
from discovery.tasks import BackgroundTasks, client_address, keep_running, load_module
from discovery.telemetry import Metrics, fields
from discovery.transport import connection_types
from discovery.transport.connection import Connection
from discovery.transport.dialer import Dialer
from discovery.transport.listener import Listener
from discovery.transport.rpc.batches import BATCH, BatchServer
from discovery.transport.rpc.client import RpcPool
from discovery.transport.rpc.datacenters import DatacenterForwarder
from discovery.transport.rpc.forwarder import LeaderForwarder, as_discovery_errors
from discovery.transport.rpc.server import RpcServer, caller
from discovery.transport.tls import Tls

from .access.remote_tokens import RemoteTokens
from .access.resolver import ServerIdentityResolver
from .access.token_use import TokenUseLog
from .endpoints.blocking_queries import BlockingQueries
from .endpoints.datacenters import Datacenters
from .endpoints.direct_keys import ServerKeys
from .endpoints.dispatch import Dispatcher
from .endpoints.follower_reads import FollowerReads
from .endpoints.lock_delays import LockDelays
from .endpoints.operator import CoordinateEndpoints, OperatorEndpoints
from .endpoints.status import StatusEndpoints
from .endpoints.write_checks import WriteValidator
from .endpoints.writes import WriteExecutor
from .leader.autopilot import Autopilot, AutopilotOptions
from .leader.cluster_id import ClusterIdCreator
from .leader.duties import LeaderDuties
from .leader.new_servers import NewServers
from .leader.reconcile import Reconciler
from .leader.restores import Restores
from .options import Gossip, ServerOptions
from .replication.bootstrap import Bootstrap
from .replication.capability_gate import CapabilityGate
from .replication.catch_up import CatchUpMonitor, StallMonitor
from .replication.quorum_monitor import QuorumMonitor
from .replication.raft_node import RaftNode, Storage
from .replication.snapshots import SnapshotPolicy
from .request_limits import RequestLimitOptions, RequestLimits, wait_for_client

if TYPE_CHECKING:
    from discovery.features.etcd.rpc.backend import ServerBackend
    from discovery.features.etcd.rpc.protection import EtcdProtection

    from .access.guard import Guard
    from .leader.access import AccessDuty
    from .leader.acl_replication import AclReplicator
    from .snapshot_archive import SnapshotArchive

__all__ = ["Gossip", "Server", "ServerOptions"]

_MIN_TRANSFER_SECONDS: Final = 2.0
_MIN_REMOVAL_SECONDS: Final = 3.0
"""Time limits for the steps of a stop. They grow with the election timeout, which allows for three round trips."""
_REMOVAL_RETRY_SECONDS: Final = 0.1
_DRAIN_TIMEOUT: Final = 3.0
_PING_TIMEOUT: Final = 3.0
_PROBE_TIMEOUT: Final = 10.0
_REBALANCE_SECONDS: Final = (120.0, 180.0)
"""Range of the random time between two selections of servers in other datacenters."""
_BOOTSTRAP_INTERVAL: Final = 0.5
"""Seconds between two attempts to create the cluster."""


class Server:
    """Server part of an agent, and the delegate of its HTTP and DNS interfaces (`model.delegate.Delegate`).

    Call `start`, then report all changes of the gossip pools. `failed` is called if the server cannot continue.
    """

    def __init__(
        self,
        schema: Schema,
        options: ServerOptions,
        storage: Storage,
        *,
        gossip: Gossip,
        metrics: Metrics,
        tls: Tls | None,
        rng: random.Random,
        log: logging.Logger,
        failed: Callable[[BaseException], None],
    ) -> None:
        self._schema = schema
        self._options = options
        self._gossip = gossip
        self._metrics = metrics
        self._rng = rng
        self._log = log
        self._tls = tls
        self._tasks = BackgroundTasks()
        self._etcd: ServerBackend | None = None
        self._needs_etcd = asyncio.Event()
        # Other servers recognize this one by the source address of its connections. Consul chooses the same one.
        is_any_address = ip_address(options.bind_address).is_unspecified
        self._dialer = Dialer(tls, bind_address="" if is_any_address else options.bind_address)
        self._pool = RpcPool(self._dialer)
        self._leader_link = LeaderForwarder(self._pool, datacenter=options.datacenter)

        self._forwarder = DatacenterForwarder(self._dialer, rng, on_call=metrics.rpc_cross_dc.inc)
        wan_name = f"{options.node_name}.{options.datacenter}"
        self._datacenters = Datacenters(options.datacenter, wan_name, gossip.wan, self._forwarder)

        self.store = storage.store
        self.raft_node = self._create_raft_node(storage)
        self.replica = self.raft_node.replica
        self._bootstrap = self._create_bootstrap()
        self._catch_up = CatchUpMonitor(self.replica, self.raft_node.snapshot_sender.percent_sent, self._find_name, log)
        self._stalls = StallMonitor(self.replica, self._find_name, metrics, log)
        self._quorum = QuorumMonitor(
            self.replica, ping=self._ping, address_of=self.raft_node.addresses.find, name_of=self._find_name, log=log
        )
        is_primary = options.access.primary_datacenter in ("", options.datacenter)
        self.identities = ServerIdentityResolver(
            self.store,
            options.access,
            datacenter=options.datacenter,
            log=DecisionLog(time.time),
            uses=TokenUseLog(time.time(), options.token_use_file if options.access.enabled else None, log),
            wait_for_state=self.replica.finish_replay,
            is_state_outdated=self._are_tokens_outdated,
            primary=None if is_primary else RemoteTokens(options.access, options.datacenter, self._datacenters.call),
        )
        self._primary = None if is_primary else PrimaryDatacenter(options.access, self._datacenters.call, log)

        self.autopilot = self._create_autopilot()
        self._connect_ca = (
            None
            if options.connect_ca is None
            else CertificateAuthority(
                options.connect_ca,
                primary=self._primary,
                replica=self.replica,
                store=self.store,
                datacenter=options.datacenter,
                members=gossip.members,
                log=log,
            )
        )
        if self._connect_ca is not None:
            report_authority(metrics, self.store)
        self.duties = self._create_leader_duties()
        if options.access.enabled:
            self.duties.add(self._access.run)
            self.duties.add(self._acl_replicator.run)
        self.duties.add(self._expire_etcd_leases)
        self._restores = Restores(self.replica, self.store, self.duties)

        self._guard = self._create_guard() if self.identities.enabled else None
        self.blocking_queries = BlockingQueries(
            self.store,
            rng,
            default_wait=options.default_query_time,
            max_wait=options.max_query_time,
            finish_entry=self.replica.finish_entry,
        )
        self._lock_delays = LockDelays(self.replica, self.store)
        self._validator = WriteValidator(self.store, session_ttl_min=options.session_ttl_min)
        self._coordinates = CoordinateEndpoints(
            replica=self.replica, datacenters=self._datacenters, update_period=options.coordinate_update_period
        )
        self.dispatcher = self._create_dispatcher()
        self.direct_keys = self._create_direct_keys()
        self._connect_ca_endpoints = ConnectCaEndpoints(
            self._connect_ca,
            store=self.store,
            blocking_queries=self.blocking_queries,
            resolver=self.identities,
            datacenter=options.datacenter,
        )
        self._ui_endpoints = UiEndpoints(self.replica, self.store, self.blocking_queries, self.identities, options.access)
        self._add_endpoints()
        if self._primary is not None:
            self._add_entry_replication(self._primary)
        self._listener = self._create_listener(tls)
        self._request_limits = RequestLimits(RequestLimitOptions(), metrics.rpc_rate_limit_exceeded, log)
        self.limits: RequestLimits | None = None
        """Limits for the requests of clients. None: there are none."""
        self.set_request_limits(options.request_limits)
        self._client_limit = ClientRateLimit(options.client_request_rate) if options.client_request_rate > 0 else None

        self.replica.hooks.leadership_acquired = self.duties.start
        self.replica.hooks.leadership_lost = self.duties.stop
        self.replica.hooks.applied = self._on_applied
        self.replica.hooks.failed = failed
        self._announced_cluster_id = ""
        self._announce_cluster_id()
        self.replica.hooks.require_capability = CapabilityGate(
            self.store,
            peers=lambda: self.replica.configuration.ids(),
            servers=lambda: find_servers(gossip.members(), options.datacenter),
        ).require

    def _are_tokens_outdated(self) -> bool:
        """Return whether the store may have revoked tokens. If it cannot follow the log, `acl.down_policy` decides."""
        replica = self.replica
        if replica.apply_failure:
            return self._options.access.denies_in_outage
        return replica.is_unreplayed or (replica.is_frozen and self._options.access.denies_in_outage)

    # --- Components ---

    def _create_raft_node(self, storage: Storage) -> RaftNode:
        options = self._options
        return RaftNode(
            server_id=options.node_id,
            address=join_host_port(options.advertise_address, options.port),
            datacenter=options.datacenter,
            directory=options.directory,
            options=options.raft,
            snapshot_policy=options.snapshots,
            space_reserve=options.space_reserve,
            storage=storage,
            dialer=self._dialer,
            hello_timeout=options.rpc_handshake_timeout,
            rng=self._rng,
            metrics=self._metrics,
            log=self._log.getChild("raft"),
        )

    def _create_bootstrap(self) -> Bootstrap:
        return Bootstrap(
            replica=self.replica,
            datacenter=self._options.datacenter,
            expect=self._options.bootstrap_expect,
            members=self._gossip.members,
            rejected_peers=self._gossip.rejected_peers,
            pool=self._pool,
            log=self._log,
        )

    def _create_autopilot(self) -> Autopilot:
        options = self._options
        return Autopilot(
            replica=self.replica,
            store=self.store,
            datacenter=options.datacenter,
            members=self._gossip.members,
            force_leave=self._gossip.force_leave,
            options=AutopilotOptions(
                settings=options.autopilot,
                health_interval=options.server_health_interval,
                interval=options.autopilot_interval,
                heartbeat_interval=options.raft.timings().heartbeat_interval,
            ),
            metrics=self._metrics,
            log=self._log.getChild("autopilot"),
        )

    def _create_leader_duties(self) -> LeaderDuties:
        reconciler = Reconciler(
            replica=self.replica,
            store=self.store,
            datacenter=self._options.datacenter,
            members=self._gossip.members,
            has_contact=self.raft_node.has_contact,
            address_of=self.raft_node.addresses.find,
            new_servers=NewServers(self._ping, self._tasks),
            may_join=lambda address: not self._options.etcd_requires_member_add or self._etcd_protection.is_expected(address),
            metrics=self._metrics,
            log=self._log,
        )
        return LeaderDuties(
            replica=self.replica,
            store=self.store,
            reconciler=reconciler,
            autopilot=self.autopilot,
            cluster_id=ClusterIdCreator(
                replica=self.replica, has_cluster_ids=self.raft_node.peer_access.has_cluster_ids, log=self._log
            ),
            connect_ca=self._connect_ca,
            entry_bootstrap=EntryBootstrap(
                self._options.bootstrap_entries,
                is_primary=self._primary is None,
                replica=self.replica,
                store=self.store,
                log=self._log,
            ),
            metrics=self._metrics,
            log=self._log,
        )

    @cached_property
    def _access(self) -> AccessDuty:
        from .leader.access import AccessDuty

        return AccessDuty(
            replica=self.replica,
            store=self.store,
            options=self._options.access,
            datacenter=self._options.datacenter,
            members=self._gossip.members,
            log=self._log,
        )

    @cached_property
    def _acl_replicator(self) -> AclReplicator:
        from .leader.acl_replication import AclReplicator

        return AclReplicator(
            replica=self.replica,
            store=self.store,
            options=self._options.access,
            datacenter=self._options.datacenter,
            call=self._datacenters.call,
            log=self._log,
        )

    def _is_called_by_server(self) -> bool:
        connection, tls = caller.get(), self._tls
        if connection is None:
            return True
        tls_session = connection.transport.get_extra_info("ssl_object")
        if tls is not None and tls_session is not None and tls.server_name_setting:
            return tls.is_authorized_server(tls_session)
        return self.raft_node.addresses.is_known_host(connection.peer_host)

    def _create_guard(self) -> Guard:
        from .access.guard import Guard

        return Guard(
            self.identities,
            self.store,
            finish_entry=self.replica.finish_entry,
            is_called_by_server=self._is_called_by_server,
            requires_key_list=self._options.access.requires_key_list,
        )

    async def _ping(self, address: Address) -> None:
        """Check that there is a server at `address`. Raises `NoReply` and `RpcError`."""
        await self._pool.call(address, methods.STATUS_PING, Empty(), timeout=_PING_TIMEOUT + self.connect_seconds)

    def _create_dispatcher(self) -> Dispatcher:
        writes = WriteExecutor(
            replica=self.replica,
            store=self.store,
            validator=self._validator,
            lock_delays=self._lock_delays,
            metrics=self._metrics,
        )
        return Dispatcher(
            datacenter=self._options.datacenter,
            replica=self.replica,
            store=self.store,
            writes=writes,
            blocking_queries=self.blocking_queries,
            leader_link=self._leader_link,
            follower_reads=FollowerReads(
                self.replica,
                lambda leader, request: self._leader_link.call(leader, methods.STATUS_READ_INDEX, request),
                self._tasks,
            ),
            forward_to_datacenter=self._datacenters.call,
            hold_time=self._options.rpc_hold_time,
            no_leader_reason=self._no_leader_reason,
            rng=self._rng,
            metrics=self._metrics,
            guard=self._guard,
        )

    def _create_direct_keys(self) -> ServerKeys:
        return ServerKeys(
            replica=self.replica,
            store=self.store,
            validator=self._validator,
            guard=self._guard,
            leader_link=self._leader_link,
            dispatcher=self.dispatcher,
            metrics=self._metrics,
        )

    def _add_entry_replication(self, primary: PrimaryDatacenter) -> None:
        from discovery.features.mesh.leader.entry_replication import EntryReplicator

        replicator = EntryReplicator(
            primary, replica=self.replica, store=self.store, datacenter=self._options.datacenter, log=self._log
        )
        self.duties.add(replicator.run)
        self.dispatcher.route_write(CONFIG_ENTRY_APPLY, replicator.write)
        self.dispatcher.route_write(INTENTION_APPLY, replicator.write)

    def _add_endpoints(self) -> None:
        """Add the endpoints that a start needs. The others are added with the first request for one of them."""
        replica, store, blocking_queries, gossip = self.replica, self.store, self.blocking_queries, self._gossip
        operator = OperatorEndpoints(
            replica=replica,
            store=store,
            autopilot=self.autopilot,
            describe_progress=self._describe_progress,
            blocking_queries=blocking_queries,
            datacenter=self._options.datacenter,
            members=gossip.members,
            hold_time=self._options.rpc_hold_time,
        )
        # Every agent waits for commands all the time, which must not count in the metric of blocking queries.
        command_queries = BlockingQueries(store, self._rng, finish_entry=replica.finish_entry)
        for endpoints in (
            StatusEndpoints(replica, self._leader_link),
            self._coordinates,
            self._ui_endpoints,
            AgentCommandEndpoints(replica, store, command_queries, gossip.members),
            self._connect_ca_endpoints,
            operator,
        ):
            endpoints.add_to(self.dispatcher)
        self.dispatcher.add_endpoint(methods.STATUS_BOOTSTRAP, self._handle_bootstrap_proposal, any_server=True)
        self.dispatcher.add_endpoint(methods.STATUS_LEAVE, self._handle_leave, any_server=True)
        self.dispatcher.add_endpoint(ETCD_WRITE, self._handle_etcd_request, any_server=True)
        self.dispatcher.add_endpoint(ETCD_MEMBER, self._handle_etcd_request, any_server=True)
        self.dispatcher.add_endpoint(ETCD_LEASES, self._handle_etcd_request, any_server=True)
        self.dispatcher.defer_endpoints(
            [name for name in self._schema.methods if name.startswith("ACL.")], self._add_acl_endpoints
        )
        self.dispatcher.defer_endpoints(
            [name for name in self._schema.methods if not self.dispatcher.knows(name)], self._add_other_endpoints
        )

    def _add_other_endpoints(self) -> None:
        from .endpoints import on_demand

        replica, store, blocking_queries, gossip = self.replica, self.store, self.blocking_queries, self._gossip
        query_executor = on_demand.PreparedQueryExecutor(
            store=store,
            datacenter=self._options.datacenter,
            rng=self._rng,
            forward_to_datacenter=self._datacenters.call,
            reachable_datacenters=self._datacenters.list_reachable_by_distance,
            guard=self._guard,
        )
        for endpoints in (
            on_demand.BulkRegistrationEndpoint(replica, store, self._validator),
            on_demand.SessionEndpoint(replica, store, self.duties.sessions),
            on_demand.TxnEndpoint(replica, store),
            on_demand.PreparedQueryEndpoints(replica, store, blocking_queries, query_executor),
            on_demand.IntentionEndpoints(replica, store, blocking_queries, self.identities, self._options.access),
            on_demand.MeshConfigurationEndpoint(store, blocking_queries, self._primary),
            on_demand.EventEndpoint(replica, gossip.fire),
            on_demand.EventStreamEndpoint(replica, store, blocking_queries),
            on_demand.KeyringEndpoint(gossip.keyring, self._datacenters),
            on_demand.AccessRecordEndpoints(
                self.identities.log, self.identities.uses, self._find_other_servers, self._leader_link
            ),
        ):
            endpoints.add_to(self.dispatcher)

    def _add_acl_endpoints(self) -> None:
        from .endpoints import acl

        service = acl.AclService(
            replica=self.replica,
            store=self.store,
            blocking_queries=self.blocking_queries,
            resolver=self.identities,
            options=self._options.access,
            datacenter=self._options.datacenter,
            forward=self._datacenters.call,
            wait_until_ready=self._access.wait_until_ready,
        )
        for endpoints in (
            acl.TokenEndpoints(service),
            acl.PolicyEndpoints(service),
            acl.RoleEndpoints(service),
            acl.LegacyEndpoints(service),
            acl.LoginEndpoints(service, self._log),
            acl.SystemEndpoints(service, self._acl_replicator.status, self._options.bootstrap_reset_file, self._log),
        ):
            endpoints.add_to(self.dispatcher)

    @cached_property
    def _archive(self) -> SnapshotArchive:
        from .snapshot_archive import SnapshotArchive

        return SnapshotArchive(
            datacenter=self._options.datacenter,
            replica=self.replica,
            snapshots=self.raft_node.snapshots,
            store=self.store,
            directory=self._options.directory,
            dialer=self._dialer,
            forwarder=self._forwarder,
            no_leader_reason=self._no_leader_reason,
            restores=self._restores,
            guard=self._guard,
        )

    def _create_listener(self, tls: Tls | None) -> Listener:
        batches = BatchServer(self._schema.methods, self._execute_remote_request, self._execute_remote_batch)
        rpc = self._rpc = RpcServer(
            batches.dispatch, {**self._schema.methods, BATCH: BATCH}, is_server=self.raft_node.addresses.is_known_host
        )
        protocols = {
            connection_types.RPC: rpc.accept_single_stream,
            connection_types.RPC_MULTIPLEXED: rpc.accept_multiplexed,
            connection_types.RAFT: self.raft_node.transport.accept,
            connection_types.SNAPSHOT: self._accept_snapshot_connection,
        }
        return Listener(
            protocols,
            tls,
            accept_uncertified=None if tls is None or tls.incoming_uncertified is None else self._accept_uncertified(tls),
            handshake_timeout=self._options.rpc_handshake_timeout,
            max_per_client=self._options.rpc_max_conns_per_client,
        )

    def _accept_snapshot_connection(self) -> Connection:
        from discovery.transport.rpc.snapshots import SnapshotServer

        from .snapshot_archive import RemoteSnapshots

        def check(token: str) -> None:
            if self._uses_etcd:
                self._etcd_protection.check_snapshot(token)

        return SnapshotServer(RemoteSnapshots(self._archive, check)).accept()

    def _accept_uncertified(self, tls: Tls) -> Callable[[], Connection]:
        """Return the function that creates the connections of clients without a certificate. They can only request one."""

        async def issue(_method: Method[Any, Any], request: CaSignRequest) -> AgentCertificate:
            return await self._connect_ca_endpoints.issue_to_agent(request, tls)

        return RpcServer(issue, {AUTO_ENCRYPT_SIGN: AUTO_ENCRYPT_SIGN}).accept_single_stream

    def _on_applied(self) -> None:
        self._lock_delays.update()
        self._announce_cluster_id()
        if self._etcd is not None:
            self._etcd.notify()
        elif ETCD.name in self.store.used_capabilities:
            self._needs_etcd.set()

    # --- etcd ---

    @property
    def _uses_etcd(self) -> bool:
        return self._options.etcd is not None or self.store.feature(EtcdState).store is not None

    @cached_property
    def _etcd_protection(self) -> EtcdProtection:
        from discovery.features.etcd.rpc.protection import EtcdProtection

        return EtcdProtection(self._options, self.replica, self.store, lambda: self._etcd)

    async def load_etcd(self) -> ServerBackend:
        """Return the backend of the etcd API. The first call imports and starts it."""
        await load_module("discovery.features.etcd.rpc.backend")
        if self._etcd is None:
            from discovery.features.etcd.rpc.backend import ServerBackend
            from discovery.features.etcd.rpc.membership import Membership

            self._etcd = ServerBackend(
                self._options,
                replica=self.replica,
                state=self.store,
                leader_link=self._leader_link,
                confirm_consistency=self.dispatcher.confirm_consistency,
                membership=Membership(
                    self.replica, self.autopilot, self._leader_link, has_acls=self.identities.enabled, log=self._log
                ),
                name_of=self._find_name,
                log=self._log,
            )
            self._etcd.start(self._tasks)
            self._needs_etcd.set()
        return self._etcd

    async def _load_etcd_when_needed(self) -> ServerBackend:
        await self._needs_etcd.wait()
        return await self.load_etcd()

    async def _expire_etcd_leases(self) -> None:
        backend = await self._load_etcd_when_needed()
        await backend.leader.expire_leases()

    async def _handle_etcd_request(self, request: EtcdWriteRequest | EtcdLeasesRequest | EtcdMemberRequest) -> EtcdReply:
        # Also without access control lists, because the caller would bypass the client certificates of the etcd port.
        if not self._is_called_by_server():
            raise PermissionDenied("Permission denied: only servers may forward etcd requests, from their advertised address")
        self._etcd_protection.require_server(request.token)
        backend = await self.load_etcd()
        return await backend.execute(request)

    # --- Start and stop ---

    async def start(self) -> None:
        """Open the server port and join the cluster. Raises `OSError` if the port is in use."""
        await self._listener.start(self._options.bind_address, self._options.port)
        self.raft_node.addresses.update_from_gossip(self._gossip.members())
        self.raft_node.start()
        self._tasks.spawn(keep_running(self._coordinates.write_updates))
        self._tasks.spawn(keep_running(self._repeat_bootstrap))
        self._tasks.spawn(keep_running(self._quorum.run))
        self._tasks.spawn(keep_running(self.duties.reap_tombstones))
        self._tasks.spawn(keep_running(self._load_etcd_when_needed))
        self._tasks.spawn(keep_running(self._catch_up.run))
        self._tasks.spawn(keep_running(self._stalls.run))
        if self._options.serves_ui:
            self._tasks.spawn(self._ui_endpoints.prepare_first_visit())
        self._tasks.spawn(keep_running(self._rebalance_datacenters))
        self._tasks.spawn(keep_running(self.identities.uses.save_regularly, lambda: self.store.acl.tokens.rows))

    async def _rebalance_datacenters(self) -> None:
        """Spread requests to other datacenters over their servers, also over those that have returned."""
        while True:
            await asyncio.sleep(self._rng.uniform(*_REBALANCE_SECONDS))
            self._forwarder.rebalance()

    async def finish_calls(self) -> None:
        """Reply to the calls in progress, and make the other agents send further ones to other servers. Call `stop` next."""
        await self._listener.stop_listening()
        await self._rpc.drain(_DRAIN_TIMEOUT)

    async def stop(self) -> None:
        """Stop at once. Call `transfer_leadership` before, so that the cluster is not without a leader for a while."""
        await self.duties.close()
        await self._tasks.cancel_all()
        self.identities.uses.save()
        await self.raft_node.stop()
        await self._listener.close()
        await self._pool.close()
        await self._forwarder.close()
        await self.raft_node.close()

    def _find_name(self, server_id: ServerId) -> str:
        """Return the name of a server, or its address if gossip does not know it."""
        servers = find_servers(self._gossip.members(), self._options.datacenter)
        return next((server.name for server in servers if server.id == server_id), self.raft_node.addresses.find(server_id))

    def _describe_progress(self, server_id: ServerId) -> str:
        """Return how far a server is behind, or an empty text."""
        stall = self._stalls.reason if server_id == self._options.node_id else ""
        return stall or self._catch_up.progress.get(server_id, "")

    def _find_other_servers(self) -> list[ServerMember]:
        """Return the other live servers of the datacenter."""
        members = find_servers(self._gossip.members(), self._options.datacenter)
        return [server for server in members if server.status == ALIVE and server.id != self._options.node_id]

    async def transfer_leadership(self) -> None:
        """Transfer leadership to the live voter with the longest log, if this server leads and there is one."""
        alive = {server.id for server in self._find_other_servers()}
        candidates = [server for server in self.replica.configuration.servers if server.voter and server.id in alive]
        if not self.replica.is_leader or not candidates:
            return
        target = max(candidates, key=lambda server: self.replica.follower_state(server.id)[0])
        try:
            async with asyncio.timeout(max(_MIN_TRANSFER_SECONDS, self.replica.timings.election_timeout)):
                await self.replica.transfer_leadership(target.id)
        except (DiscoveryError, TimeoutError) as error:
            self._log.warning("failed to transfer leadership", extra=fields(target=target.id, error=str(error) or "timeout"))

    async def leave_raft(self) -> None:
        """Ask the leader to remove this server from the Raft configuration, if another voter remains.

        The leader ignores the gossip message about the leave while this server still replies to it.
        """
        configuration, own_id = self.replica.configuration, self._options.node_id
        if own_id not in configuration.ids() or not any(voter != own_id for voter in configuration.voters()):
            return
        request = RaftRemovePeerRequest(datacenter=self._options.datacenter, id=own_id)
        try:
            async with asyncio.timeout(max(_MIN_REMOVAL_SECONDS, self.replica.timings.election_timeout)):
                while not await self._try_removal(request):
                    await self.replica.wait_for_leadership_change(_REMOVAL_RETRY_SECONDS)
        except (DiscoveryError, TimeoutError) as error:
            self._log.warning(
                "leader did not remove this server from the cluster, it will do so when this server has stopped",
                extra=fields(error=str(error) or "timeout"),
            )

    async def _try_removal(self, request: RaftRemovePeerRequest) -> bool:
        """Return False if no leader is ready, as for a few round trips after a transfer. Raises `DiscoveryError`."""
        try:
            if self._guard is None:
                await self.call(methods.OPERATOR_RAFT_REMOVE_PEER_BY_ID, request)
            elif self.replica.is_leader or not self.replica.leader_address:
                await self._handle_leave(request)
            else:
                await self._leader_link.call(self.replica.leader_address, methods.STATUS_LEAVE, request)
        except NoLeader:
            return False
        return True

    def set_snapshot_policy(self, policy: SnapshotPolicy) -> None:
        """Change the snapshot policy. It applies from the next check on."""
        self.raft_node.snapshots.policy = policy

    def set_request_limits(self, limits: RequestLimitOptions | None) -> None:
        """Change the limits for the requests of clients. None removes them, also for callers that hold the former `limits`."""
        self._request_limits.reconfigure(limits or RequestLimitOptions())
        self.limits = None if limits is None else self._request_limits

    def set_connection_limit(self, max_per_client: int) -> None:
        """Change the limit for the connections of one address to the server port. Open connections stay open."""
        self._listener.max_per_client = max_per_client

    # --- Requests ---

    async def call(self, method: Method[Request, Reply], request: Request) -> Reply:
        return await self.dispatcher.call(method, request)

    async def call_watched(self, method: Method[Request, Reply], request: Request) -> WatchedReply[Reply]:
        return await self.dispatcher.call_watched(method, request)

    def read_now(self, method: Method[Request, Reply], request: Request, *, watched: bool) -> WatchedReply[Reply] | None:
        return self.dispatcher.read_now(method, request, watched=watched)

    @property
    def connect_seconds(self) -> float:
        return self._dialer.connect_seconds

    def holds_lease(self) -> bool:
        return self.replica.has_valid_lease()

    def leader_contact(self) -> LeaderContact | None:
        return self.dispatcher.leader_contact()

    async def confirm_consistency(self) -> bool:
        return await self.dispatcher.confirm_consistency()

    async def save_snapshot(
        self, sink: ArchiveSink, *, datacenter: str, token: str, stale: bool, via_socket_file: bool = False
    ) -> None:
        if self._uses_etcd:
            token = await self._etcd_protection.admit_snapshot(token, datacenter, via_socket_file=via_socket_file)
        await self._archive.save(sink, datacenter=datacenter, token=token, stale=stale)

    async def save_backup(self, sink: ArchiveSink) -> None:
        """Write an archive of the state of this server without requiring a token. Never call this for a client."""
        await self._archive.save_own_state(sink)

    async def restore_snapshot(
        self, archive: AsyncIterable[bytes], *, datacenter: str, token: str, via_socket_file: bool = False
    ) -> None:
        if self._uses_etcd:
            token = await self._etcd_protection.admit_snapshot(token, datacenter, via_socket_file=via_socket_file)
        await self._archive.restore(archive, datacenter=datacenter, token=token)

    async def _execute_remote_request(self, method: Method[Request, Reply], request: Request) -> Reply:
        """Execute a request that arrived at the server port."""
        self._metrics.rpc_request.inc()
        try:
            if self.limits is not None or self._client_limit is not None:
                await self._apply_limits(method)
            return await self.dispatcher.call(method, request)
        except DiscoveryError:
            self._metrics.rpc_request_error.inc()
            raise

    async def _execute_remote_batch(self, method: Method[Any, Any], requests: Sequence[Any]) -> Sequence[object]:
        """Execute the writes of a batch, and return the reply or the exception of each."""
        is_limited = self.limits is not None or self._client_limit is not None
        if method is not methods.KVS_APPLY or is_limited or {each.datacenter for each in requests} != {self._options.datacenter}:
            calls = [self._execute_remote_request(method, each) for each in requests]
            return list(await asyncio.gather(*calls, return_exceptions=True))
        self._metrics.rpc_request.inc_many(1.0, len(requests))
        outcomes = await self.direct_keys.write_keys(requests)
        self._metrics.rpc_request_error.inc_many(1.0, len(outcomes) - outcomes.count(True) - outcomes.count(False))
        return outcomes

    async def _apply_limits(self, method: Method[Any, Any]) -> None:
        """Delay or refuse the present request. Other servers forward the requests of many clients, which they have limited."""
        address = client_address.get()
        is_forwarded = self.raft_node.addresses.is_known_host(address)
        if self._client_limit is not None and not is_forwarded:
            await wait_for_client(self._client_limit, address)
        if self.limits is not None:
            self.limits.check(method, is_leader=self.replica.is_leader, is_forwarded=is_forwarded)

    # --- Changes of the gossip pools ---

    def member_changed(self, member: Member) -> None:
        """Report that a member of the LAN pool joined, failed, left or changed its tags."""
        self.raft_node.addresses.update_from_gossip([member])
        server = parse_server(member)
        if server is not None and server.status == FAILED and not self.raft_node.has_contact(server.id):
            # Calls to this server fail now, and not only at their timeout.
            self._pool.disconnect(server.rpc_address)
        self._start_bootstrap()
        if self.replica.leader_ready:
            self.duties.member_changed(member)

    def _announce_cluster_id(self) -> None:
        cluster_id = self.replica.configuration.cluster_id
        if cluster_id and cluster_id != self._announced_cluster_id:
            self._announced_cluster_id = cluster_id
            self._gossip.set_cluster_id(cluster_id)

    def member_reaped(self, member: Member) -> None:
        """Report that a member was deleted from the LAN pool."""
        if self.replica.leader_ready:
            self.duties.member_reaped(member)

    def wan_changed(self) -> None:
        """Report that members of the WAN pool have changed."""
        self._datacenters.update()

    # --- Creation of the cluster ---

    def maybe_bootstrap(self) -> None:
        """Read all members of the LAN pool, and create the cluster if all expected servers are there."""
        self.raft_node.addresses.update_from_gossip(self._gossip.members())
        self._start_bootstrap()

    async def probe(self, address: Address) -> None:
        """Send an empty proposal, which has no effect on our servers and is unknown to Consul's. Raises `DiscoveryError`."""
        request = BootstrapRequest(datacenter=self._options.datacenter, servers=[])
        await as_discovery_errors(self._pool.call(address, methods.STATUS_BOOTSTRAP, request, timeout=_PROBE_TIMEOUT))

    def _start_bootstrap(self) -> None:
        if self.replica.is_uninitialized and self._options.bootstrap_expect:
            self._tasks.spawn(self._bootstrap.maybe_create_cluster())

    async def _repeat_bootstrap(self) -> None:
        """Repeat the attempt until there is a cluster: a server that did not reply may reply the next time."""
        while self.replica.is_uninitialized:
            self.maybe_bootstrap()
            await asyncio.sleep(_BOOTSTRAP_INTERVAL)

    async def _handle_bootstrap_proposal(self, request: BootstrapRequest) -> BootstrapReply:
        return self._bootstrap.handle_proposal(request.servers)

    async def _handle_leave(self, request: RaftRemovePeerRequest) -> Empty:
        """Remove a server from the Raft configuration at its own request."""
        if not self.replica.leader_ready:
            raise NoLeader
        await self.replica.remove_server(ServerId(request.id))
        return Empty()

    def _no_leader_reason(self) -> str:
        replica = self.replica
        if own_failure := replica.apply_failure or replica.space.describe() or self._stalls.reason:
            return own_failure
        if replica.configuration.servers:
            return self._quorum.reason
        return self._bootstrap.waiting_for or "this server is not in a cluster yet; check retry_join and bootstrap_expect"
