"""One replica in a range process. Like a server, it has a Raft node, a store, a dispatcher and KV endpoints."""

import asyncio
import logging
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from importlib import import_module
from pathlib import Path
from typing import Any, NoReturn, Protocol

import msgspec

from discovery.acl.resolver import Identities
from discovery.base.errors import DiscoveryError, InvalidRequest, NoLeader
from discovery.base.identifiers import Address, ServerId, join_child_address
from discovery.features.ranges.schema.control import ReplicaReport
from discovery.model.rpc.methods import Method
from discovery.model.rpc.requests import QueryOptions
from discovery.raft.messages import Configuration, Server
from discovery.replication.memory import MemoryMonitor
from discovery.replication.raft_node import Storage
from discovery.replication.replica import Hooks
from discovery.server.access.call import OPEN
from discovery.server.context import GroupContext
from discovery.server.endpoints import events, kv, txn
from discovery.server.group import Group
from discovery.server.leader.cluster_id import ClusterIdCreator
from discovery.server.leader.leader_tasks import LeaderTasks
from discovery.server.request_limits import PortLimits
from discovery.tasks import runtime
from discovery.telemetry import Metrics
from discovery.transport.dialer import Dialer

from ..schema import Range, RangeReplica, RangeTable
from .addresses import find_raft_address, raft_id
from .calls import PROBE, PROBE_WAIT_SECONDS
from .group_client import GroupClient
from .measurements import Meter
from .messages import Settings
from .server_check import ServerCheck


class Host(Protocol):
    """What a range process offers to its replicas."""

    settings: Settings
    dialer: Dialer
    memory: MemoryMonitor
    limits: PortLimits
    groups: GroupClient
    server_check: ServerCheck
    table: RangeTable
    """Range table as the parent server knows it, which may be stale."""
    servers: Mapping[str, Address]
    """Addresses of the servers by node ID."""

    @property
    def identities(self) -> Identities: ...

    async def call_main[Request: msgspec.Struct, Reply](self, method: Method[Request, Reply], request: Request) -> Reply:
        """Execute a request in the main group, as a server. Raises the errors of `GroupClient.call`."""

    async def wait_for_table(self) -> None:
        """Wait for the next change of `table` or `servers`."""

    def is_called_by_server(self) -> bool: ...


class LeaderTaskState:
    """Callbacks and state that the leader tasks (`leader/leader_tasks.py`) provide to their replica."""

    prepare: kv.Prepare
    """Adds session copies to client writes and transactions that acquire locks."""
    report: Callable[[], ReplicaReport]
    """Returns the state of this replica for the controller."""
    is_reconciled = False


@dataclass(frozen=True, kw_only=True)
class RangeGroup(GroupContext):
    """What a replica offers to the endpoints and the leader tasks of its range."""

    range_id: int
    replica_id: int
    host: Host
    leader_tasks: LeaderTaskState = field(default_factory=LeaderTaskState)

    @property
    def is_recovering(self) -> bool:
        """Whether this replica survived a recovery and is not reconciled yet, so it may claim keys that another group serves."""
        row = None if self.leader_tasks.is_reconciled else self.host.table.find_range(self.range_id)
        return row is not None and row.recovery == self.replica_id and not row.phase

    @property
    def is_rebuilding(self) -> bool:
        """Whether this replica is barred from voting until a leader has rebuilt it."""
        return self.replica.server_id in self.replica.followers.find_rebuilding_servers()

    @property
    def is_outdated(self) -> bool:
        """Whether other replicas must serve requests, because their servers have newer tokens and sessions."""
        return self.host.server_check.is_outdated.is_set() and bool(self.list_fresher_voters())

    def may_lead(self) -> bool:
        """Return whether this replica would keep leadership if elected, rather than hand it over immediately."""
        row = self.host.table.find_range(self.range_id)
        return not self.is_outdated and any(
            each.id == self.replica_id and not each.leaving for each in (row.replicas if row else ())
        )

    def list_fresher_voters(self) -> list[ServerId]:
        """Return the voters whose servers are fresher than this one (`logic/freshness.py`).

        A leader ignores unresponsive voters, because deferring to them would leave the range unavailable.
        """
        replica = self.replica
        fresher = self.host.server_check.freshness.list_fresher(runtime.monotonic())
        return [
            voter
            for address, voter in self.map_other_voters().items()
            if address in fresher
            and not (replica.is_leader and replica.seconds_since_contact(voter) > replica.timings.election_timeout)
        ]

    def map_other_voters(self) -> dict[Address, ServerId]:
        """Return the Raft ids of the other voters by the addresses of their processes."""
        row = self.host.table.find_range(self.range_id)
        servers = self.host.servers
        voters = self.replica.configuration.voters()
        return {
            join_child_address(servers[each.server], each.process): raft_id(each.id)
            for each in (row.replicas if row else ())
            if each.id != self.replica_id and raft_id(each.id) in voters and each.server in servers
        }


class _NoForwarding:
    """Leader link that rejects all requests instead of forwarding them. Callers find the leader themselves (`GroupClient`)."""

    async def call(self, *_arguments: object, **_options: object) -> NoReturn:
        raise NoLeader

    async def call_many(self, address: Address, method: Method[Any, Any], requests: Sequence[Any]) -> list[Any]:
        return [NoLeader()] * len(requests)


async def _load_nothing(_method: str) -> None:
    """Do nothing, because a replica registers all its methods at startup."""


async def _refuse_datacenter(datacenter: str, method: object, request: object) -> NoReturn:
    raise InvalidRequest(f"a range does not forward {method} to datacenter {datacenter!r:.60}; send it to a server")


class RunningReplica:
    """Running instance of the replica `own` of the range `row`. Add endpoints to `group`, then call `start`.

    `storage` must have been opened in `directory`. `failed` is called if the replica cannot continue.
    """

    def __init__(
        self,
        host: Host,
        row: Range,
        own: RangeReplica,
        directory: Path,
        storage: Storage,
        *,
        log: logging.Logger,
        failed: Callable[[BaseException], None],
    ) -> None:
        settings = host.settings
        store = storage.store
        metrics = Metrics()
        self.meter = Meter(metrics)
        self._is_founder = own.id == row.founder
        parts = self._parts = Group(
            settings,
            storage,
            server_id=raft_id(own.id),
            address=find_raft_address(own, host.servers),
            directory=directory,
            hooks=Hooks(
                # A range takes its members and their addresses from the range table, never from gossip.
                is_trusted=lambda _member: False,
                is_removed=lambda _server: False,
                # The main group checked the servers' capabilities before it created the range.
                require_capability=lambda _capability: None,
                may_lead=lambda: self.group.may_lead(),
                leadership_acquired=lambda: self._leader_tasks.start(),
                leadership_lost=lambda: self._leader_tasks.stop(),
                failed=failed,
                failure_effect="this replica is stopping",
            ),
            memory=host.memory,
            dialer=host.dialer,
            create_identities=lambda _replica: host.identities,
            is_called_by_server=host.is_called_by_server,
            load_method=_load_nothing,
            leader_link=_NoForwarding(),
            forward_to_datacenter=_refuse_datacenter,
            hold_time=0,
            is_main=False,
            rng=runtime.current().rng,
            metrics=metrics,
            log=log,
        )
        self.raft_node = parts.raft_node
        self.execute = parts.execute
        self.execute_batch = parts.execute_batch
        replica = self._replica = parts.replica
        self._leader_tasks = LeaderTasks(replica=replica, metrics=metrics, log=log)
        group = self.group = RangeGroup(
            replica=replica,
            reader=replica.reader,
            blocking_queries=parts.blocking_queries,
            dispatcher=parts.dispatcher,
            identities=host.identities,
            access=settings.access,
            metrics=metrics,
            log=log,
            tasks=parts.tasks,
            add_leader_task=self._leader_tasks.add,
            range_id=row.id,
            replica_id=own.id,
            host=host,
            lock_delays=parts.lock_delays,
        )
        kv.install(group, lambda command: group.leader_tasks.prepare(command))
        txn.install(group, lambda command: group.leader_tasks.prepare(command))
        events.install_changes(group)
        for feature in store.schema.features:
            if feature.key_reads:
                import_module(f"{feature.package}.rpc").install_key_reads(group)
        group.add_endpoint(PROBE, self._probe, rule=OPEN, any_server=True)
        self._leader_tasks.add(
            ClusterIdCreator(replica=replica, have_connected=self.raft_node.peer_access.have_connected, log=log).run
        )
        parts.attach(group, self._leader_tasks, host.limits)

    def start(self) -> None:
        replica = self._replica
        self.update()
        self._parts.start()
        if self._is_founder and replica.is_uninitialized:
            replica.bootstrap(Configuration((Server(replica.server_id, self.raft_node.addresses.find(replica.server_id)),)))

    def update(self) -> None:
        """Apply the host's current settings and table. Raft accepts connections from the replicas listed in the table."""
        host = self.group.host
        self.raft_node.snapshots.policy = host.settings.snapshots
        row = host.table.find_range(self.group.range_id)
        for each in row.replicas if row else ():
            if address := find_raft_address(each, host.servers):
                self.raft_node.addresses.announce(raft_id(each.id), address)

    async def hand_over_leadership(self) -> None:
        """Transfer leadership to another voter if possible. Otherwise the range has an election after `close`."""
        replica = self._replica
        if replica.is_leader and len(replica.configuration.voters()) > 1:
            with suppress(DiscoveryError, TimeoutError):
                async with asyncio.timeout(replica.timings.election_timeout):
                    await replica.transfer_leadership()

    async def close(self) -> None:
        await self._leader_tasks.close()
        await self.raft_node.stop()
        await self.group.tasks.cancel_all()
        await self.raft_node.close()

    @property
    def is_voter(self) -> bool:
        """Whether this replica is a voter. Only voters serve stale reads, because a new or removed replica may be far behind."""
        return self._replica.server_id in self._replica.configuration.voters()

    async def _probe(self, request: QueryOptions) -> bool:
        def is_ready() -> bool:
            if self.group.is_outdated:
                return False
            return (
                self.is_voter and self.group.dispatcher.may_read("stale") if request.allow_stale else self._replica.leader_ready
            )

        with suppress(TimeoutError):
            async with asyncio.timeout(PROBE_WAIT_SECONDS):
                while not (is_ready() and self._replica.known_leader):
                    await self._replica.leadership.wait_for_change(PROBE_WAIT_SECONDS)
        return is_ready()
