"""One replica of a Raft group, and the execution of the requests that arrive for it at the server port.

A server has the group of the cluster. A range process has one for each of its replicas.
"""

import asyncio
import logging
import random
from collections.abc import Awaitable, Callable, Iterable, Sequence
from functools import partial
from pathlib import Path
from typing import Any, Protocol

import msgspec

from discovery.acl.resolver import Identities
from discovery.base.errors import DiscoveryError
from discovery.base.identifiers import Address, ServerId
from discovery.model.rpc import methods
from discovery.model.rpc.methods import Method
from discovery.model.server_members import Member
from discovery.replication.memory import MemoryMonitor
from discovery.replication.raft_node import RaftNode, Storage
from discovery.replication.replica import Hooks, Replica
from discovery.tasks import BackgroundTasks, keep_running
from discovery.telemetry import Metrics
from discovery.transport.dialer import Dialer
from discovery.transport.rpc.backlog import caller_backlog
from discovery.transport.rpc.batches import SendAlone

from .access.guard import Guard, refuse_caller
from .context import GroupContext
from .endpoints.direct_keys import BatchLink, ServerKeys, is_key_batch
from .execution.blocking_queries import BlockingQueries
from .execution.datacenters import ForwardToDatacenter
from .execution.dispatch import Dispatcher, LeaderLink
from .execution.follower_reads import FollowerReads
from .execution.lock_delays import MAX_DELAY, LockDelays
from .leader.leader_tasks import LeaderTasks
from .options import GroupOptions
from .request_limits import PortLimits


class _Link(LeaderLink, BatchLink, Protocol):
    """Connection of a follower to its leader, for single requests and batches."""


class Group[IdentitiesT: Identities]:
    """One replica of a Raft group, with the parts that execute its requests. Its `storage` was opened in `directory`.

    To use it, create a `GroupContext` from its parts, add the endpoints, and call `attach` and `start`. The owner itself must
    stop `raft_node`, `tasks` and the leader's tasks, because the right order depends on whether the owner's port closes too.

    `create_identities` returns the resolver of tokens. `is_called_by_server` returns whether the current request comes from a
    server. `explain_no_leader` returns why there is no leader, and is used if this replica has no failure of its own.
    `Dispatcher` describes the other arguments.
    """

    def __init__(
        self,
        options: GroupOptions,
        storage: Storage,
        *,
        server_id: ServerId,
        address: Address,
        directory: Path,
        hooks: Hooks,
        memory: MemoryMonitor,
        dialer: Dialer,
        create_identities: Callable[[Replica], IdentitiesT],
        is_called_by_server: Callable[[], bool],
        load_method: Callable[[str], Awaitable[None]],
        leader_link: _Link,
        forward_to_datacenter: ForwardToDatacenter,
        hold_time: float,
        is_main: bool = True,
        members: Callable[[], Iterable[Member]] = tuple,
        explain_no_leader: Callable[[], str] = str,
        rng: random.Random,
        metrics: Metrics,
        log: logging.Logger,
    ) -> None:
        self._local_datacenters = frozenset(("", options.datacenter))
        self._is_called_by_server = is_called_by_server
        self._load_method = load_method
        self._leader_link = leader_link
        self._explain_no_leader = explain_no_leader
        self._metrics = metrics
        self.tasks = BackgroundTasks()
        self.raft_node = RaftNode(
            server_id=server_id,
            address=address,
            datacenter=options.datacenter,
            directory=directory,
            options=options.raft,
            snapshot_policy=options.snapshots,
            space_reserve=options.space_reserve,
            memory=memory,
            storage=storage,
            hooks=hooks,
            dialer=dialer,
            hello_timeout=options.limits.rpc_handshake_timeout,
            rng=rng,
            metrics=metrics,
            log=log,
        )
        self.replica = replica = self.raft_node.replica
        store = storage.store
        self.identities = create_identities(replica)
        guard = Guard(
            self.identities,
            replica.reader,
            is_called_by_server=is_called_by_server,
            members=members,
            requires_key_list=options.access.requires_key_list,
            is_main_group=is_main,
        )
        self.guard = guard if options.access.enabled else None
        self.blocking_queries = BlockingQueries(
            replica.reader,
            rng,
            default_wait=options.default_query_time,
            max_wait=options.max_query_time,
            catch_up=self._catch_up,
            is_frozen=lambda: replica.freshness.condition.is_frozen,
        )
        self.lock_delays = LockDelays(partial(replica.freshness.may_apply_old_entries, MAX_DELAY))
        replica.reader.follow(self.lock_delays.update)
        self.raft_node.snapshots.capture_lock_delays = self.lock_delays.capture
        self.dispatcher = Dispatcher(
            datacenter=options.datacenter,
            replica=replica,
            store=store,
            load_method=load_method,
            blocking_queries=self.blocking_queries,
            leader_link=leader_link,
            follower_reads=FollowerReads(
                replica, lambda leader, request: leader_link.call(leader, methods.STATUS_READ_INDEX, request), self.tasks
            ),
            forward_to_datacenter=forward_to_datacenter,
            hold_time=hold_time,
            no_leader_reason=self.find_no_leader_reason,
            rng=rng,
            metrics=metrics,
            guard=self.guard,
        )

    async def _catch_up(self) -> bool:
        return await self.dispatcher.confirm_consistency()

    def attach(self, context: GroupContext, leader_tasks: LeaderTasks, limits: PortLimits) -> None:
        """Finish the setup with the parts that can be created only after this group and its key endpoints exist."""
        self._leader_tasks = leader_tasks
        self._limits = limits
        self.keys = ServerKeys(context, self.guard, self._leader_link)

    def start(self) -> None:
        self.raft_node.start()
        self.tasks.spawn(keep_running(self._leader_tasks.reap_tombstones))
        self.tasks.spawn(keep_running(self.replica.handover.run, self.replica.transfer_leadership))

    def find_no_leader_reason(self) -> str:
        """Return why this replica has no leader, or an empty text."""
        return self.replica.explain_condition() or self._explain_no_leader()

    # --- Requests at the server port, which have passed `PortGate` ---

    async def execute[Request: msgspec.Struct, Reply](self, method: Method[Request, Reply], request: Request) -> Reply:
        """Execute a request from the server port, subject to the rate limits. Raises `DiscoveryError`."""
        self._metrics.rpc_request.inc()
        try:
            if self._limits.is_enabled:
                await self._limits.admit(method, is_leader=self.replica.is_leader)
            if method.servers_only and not self._is_called_by_server():
                await self._refuse_unless_local(method)
            watched = await self.dispatcher.call_watched(method, request)
            if watched.shared is not None and (backlog := caller_backlog.get()) is not None:
                backlog.set_shared(watched.reply, watched.shared)
            return watched.reply
        except DiscoveryError:
            self._metrics.rpc_request_error.inc()
            raise

    async def _refuse_unless_local(self, method: Method[Any, Any]) -> None:
        """Reject a client's call of a method that is only for servers, if this server might forward the call.

        This applies even without ACLs. The leader would accept a forwarded call, because it comes from a server. In a range, a
        client could then make two Raft groups serve the same key. A method that is never forwarded passes here, and its own
        access rule decides.
        """
        await self._load_method(method)
        endpoint = self.dispatcher.endpoints.get(method)
        if endpoint is None or not endpoint.any_server:
            refuse_caller(method)

    async def execute_batch(self, method: Method[Any, Any], requests: Sequence[Any]) -> Sequence[object]:
        """Execute the requests of a batch, and return the reply or the exception of each."""
        if not is_key_batch(method, requests) or not {each.datacenter for each in requests} <= self._local_datacenters:
            return list(await asyncio.gather(*(self.execute(method, each) for each in requests), return_exceptions=True))
        self._metrics.rpc_request.inc_many(1.0, len(requests))
        refusals = await self._limits.admit_many(method, len(requests), is_leader=self.replica.is_leader)
        outcomes = await self.keys.execute_batch(method, requests, refusals)
        errors = [each for each in outcomes if isinstance(each, Exception) and not isinstance(each, SendAlone)]
        self._metrics.rpc_request_error.inc_many(1.0, len(errors))
        return outcomes
