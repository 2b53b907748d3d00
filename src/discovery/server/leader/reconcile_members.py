"""Reconciliation of the catalog and the Raft configuration with the members of the gossip pool.

- Alive members are registered with a passing check `serfHealth`. The check of failed members becomes critical, after a
  wait if they have announced a restart.
- Gossip alone does not fail a server that replies in Raft, or clients that send liveness reports (`liveness.py`).
- A client whose reports have stopped fails as soon as gossip suspects it and it does not answer a ping.
- If a failed member returns, the check stays critical until its agent has synced: its services may not have survived.
  An agent that has not noticed its failure is told of it. It must also answer a ping, because one that can only send returns too.
- A node that stays without a member counts as failed, unless it replies in Raft: a server after a restart of the others, or a
  node whose name belongs to a dead member with another ID.
- Members that left are deregistered. So are failed members that were reaped, but only when they have no session that depends on
  a TTL instead of `serfHealth`.
- A server never learns of members that failed before it started. So a node that gossip does not list is treated like a failed
  member: it is critical until `reconnect_timeout` has passed since its failure, or until `force-leave`. After a restore, such
  nodes are deregistered at once, because they may have left since the backup, or belong to another cluster.
- A member with the tags of a server is ignored until `KnownServers` accepts it.
- Servers also get the service `consul`, and become members of the Raft configuration without a vote. `autopilot` promotes them.
- A server that returns as a client, with its ID or its name, loses both.
- A failed server that is removed from the Raft configuration loses only the service. Its node remains like that of a failed
  client, because applications there may still run, and rely on sessions with a TTL.
- A member that was retired (`model/retired_nodes.py`) is not registered.
- External nodes remain unchanged. `node_claims` decides which other nodes a member may change.

Gossip may be wrong or forged. A server that still replies in Raft is never removed from the Raft configuration or the catalog,
and keeps its address. Only an operator can remove it (`operator raft remove-peer`). A server that leaves asks for its
removal.

Source: Consul's documented behaviour.
"""

import asyncio
import logging
import math
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping
from datetime import datetime
from typing import Final, NamedTuple

from discovery.base.errors import DiscoveryError
from discovery.base.identifiers import Address, ServerId, fold
from discovery.model import commands as c
from discovery.model.acl import AclPolicy
from discovery.model.records import (
    CONSUL_SERVICE,
    CRITICAL,
    DEFAULT_WEIGHTS,
    PASSING,
    SERF_CHECK_ID,
    SERF_CHECK_NAME,
    HealthCheck,
    Node,
    NodeService,
)
from discovery.model.retired_nodes import name_retirement_policy
from discovery.model.rpc import requests as r
from discovery.model.server_members import (
    ALIVE,
    CAPABILITIES_TAG,
    CONFIRMATION_TIME,
    FAILED,
    GRPC_PORT_TAGS,
    LEFT,
    RESTART_TAG,
    SYNCED_TAG,
    Member,
    ServerMember,
    find_servers,
    id_of,
    parse_server,
)
from discovery.raft.messages import Server
from discovery.replication.known_servers import KnownServers
from discovery.replication.replica import Replica
from discovery.replication.timestamps import current_time
from discovery.state.containers.tables import Steps
from discovery.state.session import check_ids
from discovery.state.store import StateStore
from discovery.tasks import Pauses, running_time, runtime
from discovery.telemetry import Metrics, fields
from discovery.telemetry.rate_limited_log import RateLimitedLog
from discovery.validation.session_ttl import read_session_ttl

from . import propose
from .liveness import LivenessReports, StoppedReporter, find_failure_index
from .member_batch import Change, MemberBatch
from .member_queue import DRAIN_TIME, MemberQueue
from .node_claims import NodeClaims

_MAX_SYNC_WAIT: Final = 30.0
"""Maximum seconds for which a member that returns from a failure stays critical while its agent has not reported a sync."""
_UNPROMPTED_SYNC_WAIT: Final = 3.0
"""Seconds after which the leader tells such a member of its failure. Most agents have noticed it, and have synced by then."""
_SILENT_SYNC_WAIT: Final = 8.0
"""Seconds for which a Consul agent that returns from a failure stays critical.

Consul's agents never report that they have synced their checks, but they do so within 3 s of finding a server.
"""
_JOIN_WAIT: Final = 30.0
"""Seconds for which a node stays healthy although gossip does not list it, so that a server can rejoin after the others restart.
"""
_RESTART_WAIT: Final = 30.0
"""Seconds for which a failed member stays healthy if it has announced a restart."""
_PING_WAIT: Final = 1.5
"""Seconds in which a client whose reports have stopped can answer a ping."""
_PROBE_WAIT: Final = 15.0
"""Seconds for which the leader probes such a client. One probe takes up to 8 s while the leader's gossip is blocked."""
_LEAVE_POLL_INTERVAL: Final = 2.0
"""Seconds between two searches for leave intents about unknown nodes. Gossip has no event for them."""
_RAFT_VERSION_KEY: Final = "raft_version"
_ALIVE_OUTPUT: Final = "Agent alive and reachable"
_DEAD_OUTPUT: Final = "Agent not live or unreachable"


class GossipCalls(NamedTuple):
    """Functions of the LAN pool. `Gossip` describes them."""

    find_members: Callable[[str], Iterable[Member]]
    has_leave_intent: Callable[[str], bool]
    report_past_failure: Callable[[str], None]
    is_suspect: Callable[[str], bool]
    extra_suspicion_seconds: Callable[[], float]
    has_udp: Callable[[], bool]
    ping: Callable[[str, int | None, Callable[[], None]], None]
    probe_now: Callable[[str], None]


def has_ttl_session(store: StateStore, node: str) -> bool:
    """Return whether a node has a session with a TTL that does not depend on `serfHealth`.

    Such a session survives a failure of the node's agent, and its holder relies on it until the TTL ends.
    """
    return any(
        read_session_ttl(each.ttl) > 0 and SERF_CHECK_ID not in check_ids(each)
        for each in store.sessions.list_for_node(node).value
    )


class Reconciler:
    """Updates the catalog and the Raft configuration to match the members of the gossip pool. Works only on the leader.

    - `members` returns the LAN pool.
    - `has_contact` returns whether a server replies in Raft, and `address_of` returns its address. Both take a server id.
    - `is_trusted` returns whether a server may move to the address of a member.
    - `keeps_server` returns whether a server with this gossip status stays in the Raft configuration although it is gone.
    - `is_needed` returns whether another Raft group would have no quorum without a server.
    - `reconnect_timeout` is described in `ServerOptions`.
    - `awaits_members` is described in `AutopilotHooks`.
    """

    def __init__(
        self,
        *,
        replica: Replica,
        datacenter: str,
        members: Callable[[], Iterable[Member]],
        has_contact: Callable[[ServerId], bool],
        address_of: Callable[[ServerId], Address],
        servers: KnownServers,
        may_join: Callable[[ServerMember], bool],
        is_trusted: Callable[[Member], bool],
        keeps_server: Callable[[int], bool],
        is_needed: Callable[[ServerId], bool],
        gossip: GossipCalls,
        reconnect_timeout: float,
        metrics: Metrics,
        log: logging.Logger,
        awaits_members: Callable[[], float] = lambda: 0.0,
    ) -> None:
        self._awaits_members = awaits_members
        self._gossip = gossip
        self._reconnect_timeout = reconnect_timeout
        self.is_catalog_restored = False
        """Whether the nodes of a restored catalog have yet to be compared with the members."""
        self._unknown: dict[str, float] = {}
        """Time at which each node that gossip does not list is deregistered, in seconds since the epoch, by name."""
        self.queue = MemberQueue()
        """Members that have changed since the last pass."""
        self.liveness = LivenessReports(replica, self.queue.recheck, gossip.is_suspect, gossip.extra_suspicion_seconds)
        self.batch = MemberBatch(replica, gossip.find_members, self.queue.recheck, log)
        self._replying_since: dict[str, tuple[int, float]] = {}
        """Like `_returned`, for failed servers that have returned only in Raft."""
        self._has_contact = has_contact
        self._address_of = address_of
        self._servers = servers
        self._may_join = may_join
        self._is_trusted = is_trusted
        self._keeps_server = keeps_server
        self._is_needed = is_needed
        self._replica = replica
        self._reader = replica.reader
        self._datacenter = datacenter
        self._members = members
        self._metrics = metrics
        self._log = log
        self._ignored_reports: dict[str, str] = {}
        """Last logged gossip report about each server that was ignored because the server still replies in Raft, by server id."""
        self._claims = NodeClaims(gossip.find_members, self._find_replying)
        self._differences: dict[str, tuple[tuple[str, str], float]] = {}
        """Live members whose ID or address differs from their node in the catalog, by name.

        Each value has the member's ID and address, and the time since which the member has had them.
        """
        self._server_ids: dict[str, ServerId] = {}
        """IDs of servers by their case-folded name.

        The catalog is not enough: a client that takes the name may replace the ID there.
        """
        self._returned: dict[str, tuple[int, float]] = {}
        """Members that have returned from a failure, but whose agent has not synced its checks yet, by name.

        Each value has the index at which `serfHealth` became critical, and the time since which the member has been alive again.
        """
        self._acked: set[str] = set()
        """The members of `_returned` that have answered a ping."""
        self._restarting_since: dict[str, float] = {}
        """Time at which each member failed after it had announced a restart, by name."""
        self._absent_since: dict[str, float] = {}
        """Time since which each healthy node of the catalog has been missing from gossip, by name."""
        self._limited_log = RateLimitedLog(log)

    async def reconcile_all(self) -> float:
        """Reconcile all live members, and queue the other members. Return the seconds until another call is needed, or infinity.

        Also mark the nodes that gossip does not list as failed, and deregister them when their time is up.
        """
        started = runtime.monotonic()
        current = self._find_current([member.name for member in self._members()])
        await self.reconcile_members(member for member in current if member.status == ALIVE)
        members = list(self._members())
        for member in members:
            if member.status != ALIVE:
                self.queue.add(member)
        names = {fold(member.name) for member in members}
        pauses = Pauses()
        nodes = await self._reader.read_in_steps(_list_nodes)
        # After a restart of all servers, a majority can elect a leader before the others have joined.
        server_ids = self._replica.configuration.ids()
        join_seconds = self._awaits_members()
        deadlines = self._unknown
        self._unknown = {}
        for node in [node for node in nodes if not join_seconds and fold(node.node) not in names and node.id not in server_ids]:
            await pauses.pause_if_due()
            await self._decide(node.node, self._reconcile_unknown_node(node.node, deadlines.get(node.node)))
        self.is_catalog_restored &= bool(join_seconds)
        servers = {server.name for server in self._servers.list_all()}
        accepted = (each for each in members if each.status != ALIVE or each.name in servers or parse_server(each) is None)
        owners = {(member.name, "" if member.status == ALIVE else id_of(member)) for member in accepted}
        absent = [
            node
            for node in nodes
            if (fold(node.node) in names or node.id in server_ids)
            and owners.isdisjoint((node.node, each) for each in ("", node.id.lower()))
        ]
        wait_seconds = await self._fail_absent_nodes(absent, {member.name: member for member in members})
        await self.batch.commit()
        self._metrics.leader_reconcile.observe(runtime.monotonic() - started)
        return min(wait_seconds, join_seconds or math.inf)

    async def _reconcile_unknown_node(self, name: str, known_deadline: float | None) -> Change | None:
        """Mark a node that gossip does not list as failed, or deregister it if its time is up.

        A node stays while it has a session with a TTL, because its applications may still run and rely on that session.
        `known_deadline` is the node's entry of `_unknown` from the previous pass.
        """
        node = await self._reader.read(_find_agent_node, name)
        if node is None or any(self._gossip.find_members(name)):
            return None
        if await self._keep_if_reachable(node.node):
            self._unknown[node.node] = runtime.time() + self._reconnect_timeout
            return None
        now = runtime.time()
        check = await self._reader.read(_get_timed_serf_check, node.node)
        # Another output shows that an application has registered the check, for a node that never was a member.
        if self.is_catalog_restored or check.output not in (_ALIVE_OUTPUT, _DEAD_OUTPUT):
            deadline = 0.0
        elif check.status == CRITICAL and check.status_changed_at and known_deadline != 0:
            deadline = datetime.fromisoformat(check.status_changed_at).timestamp() + self._reconnect_timeout
        else:
            deadline = now + self._reconnect_timeout if known_deadline is None else known_deadline
        if now >= deadline and not await self._reader.read(has_ttl_session, node.node):
            return self._create_removal(node.node, "deregistering node that is not a member", {"node": node.node})
        self._unknown[node.node] = deadline
        if known_deadline is None:
            self._log.info("keeping node that is not a member as failed; force-leave removes it", extra=fields(node=node.node))
        await self._deregister_consul_service(node.node)
        return self._create_failure(node.node, node.id, node.address) if check.status != CRITICAL else None

    async def _fail_absent_nodes(self, nodes: list[Node], listed: Mapping[str, Member]) -> float:
        """Mark nodes critical that gossip has not listed for a while, because gossip will never report their failure.

        `listed` has the members from which `nodes` was derived. Return the seconds until another call is needed, or infinity.
        """
        nodes = await self._reader.read(lambda store: [node for node in nodes if _find_serf_status(store, node.node) == PASSING])
        now = running_time.now()
        # A new leader counts its election as contact with all servers, so contact only postpones the failure.
        self._absent_since = {
            node.node: now if self._has_contact(ServerId(node.id)) else self._absent_since.get(node.node, now) for node in nodes
        }
        for node in nodes:
            seen = list(self._gossip.find_members(node.node))
            if now >= self._absent_since[node.node] + _JOIN_WAIT and all(listed.get(each.name) == each for each in seen):
                await self.batch.add(self._create_failure(node.node, node.id, node.address), seen)
        waits = (since + _JOIN_WAIT - now for since in self._absent_since.values())
        return min((seconds for seconds in waits if seconds > 0), default=math.inf)

    async def wait(self, until: float) -> None:
        """Return when `reconcile_due` may have work, or at `until` (time of the event loop)."""
        poll_at = asyncio.get_running_loop().time() + _LEAVE_POLL_INTERVAL if self._unknown else math.inf
        await self.queue.wait(min(until, poll_at))

    async def reconcile_due(self) -> None:
        """Reconcile the queued members that are due, and deregister the unknown nodes that have left."""
        pauses = Pauses()
        for name in [name for name in self._unknown if self._gossip.has_leave_intent(name)]:
            del self._unknown[name]
            if await self._reader.read(self._is_failed_client, name):
                await self.batch.add(self._create_removal(name, "deregistering member", {"member": name, "reason": "left"}), [])
            await pauses.pause_if_due()
        await self.batch.commit()
        due = self.queue.take_due()
        # A member that fails again during this pass first gets its time to refute that.
        await self.reconcile_members(each for each in self._find_current(due) if not self.queue.is_gone(each.name))
        removed = []
        for name, reaped in due.items():
            await pauses.pause_if_due()
            if reaped is not None and not any(self._find_current([name])):
                await self._decide(name, self._remove(reaped, "reaped"))
                removed.append(name)
            elif reaped is None and name in self._unknown:
                await self._decide(name, self._reconcile_unknown_node(name, self._unknown.pop(name)))
        await self.batch.commit()
        for name in removed:
            if await self._reader.read(_find_node, name) is not None:
                # Its time is up, which may be shorter than `reconnect_timeout`.
                self._unknown[name] = 0.0

    def _find_current(self, names: Iterable[str]) -> Iterator[Member]:
        """Yield the members with these names. Each is read from gossip only when its turn comes."""
        return (member for name in names for member in self._gossip.find_members(name) if member.name == name)

    async def reconcile_members(self, members: Iterable[Member]) -> None:
        """Reconcile members, and commit their changes together."""
        pauses = Pauses()
        for member in members:
            started = runtime.monotonic()
            if self.batch.has_conflict(member):
                self.queue.postpone(member, 0.0)
                continue
            await self._decide(member.name, self._reconcile(member))
            self._metrics.leader_reconcile_member.observe(runtime.monotonic() - started)
            await pauses.pause_if_due()
        await self.batch.commit()

    async def _decide(self, name: str, decision: Awaitable[Change | None]) -> None:
        """Await a decision about a member or node, and add its change to the batch."""
        seen = list(self._gossip.find_members(name))
        try:
            change = await decision
        except DiscoveryError as error:
            self.batch.log_refusal(name, error)
            return
        if change is not None:
            await self.batch.add(change, seen)

    async def _reconcile(self, member: Member) -> Change | None:
        if member.tags.get("dc", self._datacenter) != self._datacenter:
            return None
        if (server := parse_server(member)) is not None:
            if self._servers.check(member):
                self._server_ids[fold(member.name)] = server.id
            elif member.status == ALIVE:
                # The member is queued again when it has been confirmed as a server.
                return None
        stopped = self.liveness.stopped.get(member.name)
        if member.status != FAILED and stopped is None:
            self._restarting_since.pop(member.name, None)
        if member.status != ALIVE:
            self._differences.pop(member.name, None)
        if member.status == ALIVE:
            is_dead = stopped is not None and self._check_stopped(member, stopped)
            return await (self._mark_failed(member) if is_dead else self._register_alive(member))
        if member.status == FAILED:
            change = await self._mark_failed(member)
            if server is not None and self._replica.configuration.get(server.id) is not None:
                # Gossip does not report its removal from the Raft configuration.
                self.queue.postpone(member)
            elif server is not None and await self._reader.read(self._owns_node, member):
                await self._deregister_consul_service(member.name)
            return change
        return await self._remove(member, "left") if member.status == LEFT else None

    def _check_stopped(self, member: Member, stopped: StoppedReporter) -> bool:
        """Return whether a client whose reports have stopped counts as failed, although gossip lists it as alive.

        A missed ping alone is not enough, because gossip may still reach the client through other members or over TCP. A
        suspicion alone is not enough either, because another member may have spread a wrong one.
        """
        now = running_time.now()
        if stopped.first_ping_at is None:
            stopped.first_ping_at = now
        seconds = now - stopped.first_ping_at
        is_suspect = self._gossip.is_suspect(member.name)

        def forget() -> None:
            self.liveness.stopped.pop(member.name, None)

        if seconds >= _PROBE_WAIT and not is_suspect:
            forget()
            return False
        self.queue.recheck(member.name)
        self._gossip.ping(member.address, member.port, forget)
        if seconds >= _PING_WAIT and not is_suspect:
            self._gossip.probe_now(member.name)
        return seconds >= _PING_WAIT and is_suspect

    # --- Catalog ---

    async def _register_alive(self, member: Member) -> Change | None:
        if (policy := await self._reader.read(_find_retirement_policy, id_of(member))) is not None:
            self._limited_log.warning(
                "member was retired, and is not registered; stop its agent, or delete the ACL policy to admit it again",
                member=member.name,
                address=member.address,
                policy=policy.name,
            )
            return None
        original = await self._reader.read(self._find_original, member)
        if original is not None:
            self._limited_log.error(
                "two nodes have the same node ID, delete the file node-id in the data_dir of the copied one and restart it",
                id=id_of(member),
                node=member.name,
                address=member.address,
                other_node=original.name,
            )
        node = await self._reader.read(_find_node, member.name)
        seconds = self._measure_difference(member, node)
        has_new_id = node is not None and node.id.lower() not in ("", id_of(member))
        # A new ID means a new machine, which loses the services of the old one. A live member refutes a forged ID in this time.
        if original is not None or (has_new_id and seconds < CONFIRMATION_TIME):
            self.queue.postpone(member)
            return None
        server = parse_server(member)
        if server is not None and not await self._add_to_raft(server, member):
            self.queue.postpone(member)
        if (refused := await self._reader.read(self._claims.find_refused, member)) is not None:
            # The catalog reserves the name of a healthy node, so a new machine can register only if the old one has failed.
            return await self._refuse_claim(member, refused, has_failed=has_new_id or seconds >= _MAX_SYNC_WAIT)
        if server is None and not await self._remove_former_server(member):
            self.queue.postpone(member)
            return None
        await self._remove_replaced_node(member)
        request = await self._reader.read(self._build_registration, member, server)
        if await self._reader.read(self._awaits_sync, member):
            # While gossip does not reach a client, only its reports can show that it has synced.
            if server is None and self._gossip.is_suspect(member.name) and await self._keep_if_reachable(member.name):
                return None
            if running_time.now() - self._returned[member.name][1] >= _UNPROMPTED_SYNC_WAIT:
                self._gossip.report_past_failure(member.name)
            self.queue.postpone(member)
            return None
        if await self._reader.read(self._is_registered, request):
            return None
        command = c.Register(request, current_time(), is_admitted=True)
        return Change(member.name, command, "member joined, marking health alive", {"member": member.name})

    async def _refuse_claim(self, member: Member, node: Node, *, has_failed: bool) -> Change | None:
        """Do not register a `member` that has no right to `node`, and check again later whether its agent has registered.

        `has_failed` says that the node's own agent is assumed to be gone, because gossip shows a different ID or address under
        its name. The node is then marked as failed.
        """
        self.queue.postpone(member)
        self._limited_log.warning(
            "member differs from the node in the catalog, waiting for its agent to register. If this repeats, give the agent a "
            "token with node:write, or deregister the node. If the member is not yours, rotate the gossip key",
            member=member.name,
            address=member.address,
            node=node.node,
            node_address=node.address,
        )
        is_healthy = await self._reader.read(_find_serf_status, node.node) == PASSING
        if has_failed and is_healthy and node.node == member.name and self._find_replying(ServerId(node.id)) is None:
            return self._create_failure(node.node, node.id, node.address)
        return None

    async def _remove_former_server(self, client: Member) -> bool:
        """Clean up after a server that has returned as a client: remove its service `consul`, and remove it from Raft.

        Return False if the former server still replies in Raft. The removal is safe, because dropping a server that does not
        reply cannot make it harder for the others to reach a majority.
        """
        former = await self._reader.read(self._find_former_servers, client)
        for server in former:
            if self._has_contact(server.id):
                self._log_contradiction(server, "it is a client")
                return False
        await self._deregister_consul_service(client.name)
        for server in former:
            if not self._keeps_server(FAILED) and not self._is_needed(server.id):
                self._log.info("removing server, it is a client now", extra=fields(server=client.name, id=server.id))
                await self._replica.changes.remove_server(server.id)
        return True

    async def _deregister_consul_service(self, node: str) -> None:
        if await self._reader.read(_has_server_service, node):
            request = r.DeregisterRequest(datacenter=self._datacenter, node=node, service_id=CONSUL_SERVICE)
            await propose(self._replica, c.Deregister(request))

    def _find_former_servers(self, store: StateStore, client: Member) -> list[Server]:
        """Return the Raft servers whose ID or name `client` now has, except those that gossip still lists elsewhere."""
        node = _find_node(store, client.name)
        ids = {id_of(client), self._server_ids.get(fold(client.name), "").lower(), node.id.lower() if node is not None else ""}
        found = [server for server in self._replica.configuration.servers if server.id.lower() in ids]
        if not found:
            self._server_ids.pop(fold(client.name), None)
            return []
        servers = find_servers(self._members(), self._datacenter)
        elsewhere = {each.id for each in servers if each.status == ALIVE or each.id.lower() != id_of(client)}
        return [server for server in found if server.id not in elsewhere]

    def _awaits_sync(self, store: StateStore, member: Member) -> bool:
        """Return whether a member that has returned must stay critical, because its check results are from before its failure."""
        checks = store.catalog_reads.node_checks(member.name).value
        failed_at = find_failure_index(store, member.name)
        reports_sync = CAPABILITIES_TAG in member.tags
        # A later write does not show that a result is current: the agent may only have sent an output that it had deferred.
        is_stale = any(check.status != CRITICAL and (reports_sync or check.modify_index < failed_at) for check in checks)
        is_synced = not is_stale or member.tags.get(SYNCED_TAG) == str(failed_at)
        if not failed_at or (is_synced and not self._awaits_ack(member)):
            self._returned.pop(member.name, None)
            self._acked.discard(member.name)
            return False
        now = running_time.now()
        if self._returned.get(member.name, (0, now))[0] != failed_at:
            self._returned[member.name] = failed_at, now
        limit = _MAX_SYNC_WAIT if reports_sync else _SILENT_SYNC_WAIT
        return now - self._returned[member.name][1] < limit

    def _awaits_ack(self, member: Member) -> bool:
        """Ping a member that has returned, unless it has answered or UDP does not work at all. Return whether to wait for it."""

        def on_ack() -> None:
            if member.name in self._returned:
                self._acked.add(member.name)
                self.queue.add(member)

        if member.name in self._acked or not self._gossip.has_udp():
            return False
        self._gossip.ping(member.address, member.port, on_ack)
        return True

    def _find_original(self, store: StateStore, member: Member) -> Member | None:
        """Return the live member whose node ID the new `member` has copied, or None.

        The original is at another address. Registering the new member would take its place in the catalog.
        """
        member_id = id_of(member)
        stored = store.catalog.nodes.find_by_id(member_id) if member_id else None
        if stored is None or _find_node(store, member.name) is not None:
            return None
        address = (member.address, member.port)
        owners = (other for other in self._gossip.find_members(stored.node) if other.status == ALIVE)
        return next((owner for owner in owners if (owner.address, owner.port) != address), None)

    def _measure_difference(self, member: Member, node: Node | None) -> float:
        """Return for how many seconds a member's ID or address has differed from its node in the catalog. 0 if they match."""
        claim = (id_of(member), member.address)
        now = running_time.now()
        known, since = self._differences.pop(member.name, (claim, now))
        if node is None or (node.id.lower(), node.address) == claim:
            return 0.0
        since = since if known == claim else now
        self._differences[member.name] = claim, since
        return now - since

    async def _remove_replaced_node(self, member: Member) -> None:
        """Deregister an old node with the member's name. A rebuilt machine has the same name, but a new id and no services."""
        node = await self._reader.read(_find_node, member.name)
        if node is None or not node.id or id_of(member) in ("", node.id.lower()):
            return
        if not self._is_alive(node.id):
            self._log.info("node was replaced by a new one with the same name", extra=fields(node=node.node, old_id=node.id))
            await propose(self._replica, c.Deregister(r.DeregisterRequest(datacenter=self._datacenter, node=node.node)))

    def _build_registration(self, store: StateStore, member: Member, server: ServerMember | None) -> r.RegisterRequest:
        node = _find_node(store, member.name)
        return r.RegisterRequest(
            datacenter=self._datacenter,
            node=member.name,
            id=member.tags.get("id", ""),
            address=member.address,
            tagged_addresses=_move_tagged_addresses(node, member.address) if node is not None else None,
            node_meta=node.meta if node is not None else None,
            locality=node.locality if node is not None else None,
            # The agent may register its metadata before this request is applied, and would not notice the loss for a minute.
            skip_node_update=node is None
            or (node.node, node.id, node.address) == (member.name, member.tags.get("id", ""), member.address),
            service=_consul_service(server, member) if server is not None else None,
            checks=[_serf_check(member.name, PASSING, _ALIVE_OUTPUT)],
        )

    def _is_registered(self, store: StateStore, request: r.RegisterRequest) -> bool:
        stored = store.catalog_reads.node_services(request.node).value
        if stored is None or stored.node is None:
            return False
        if (stored.node.node, stored.node.id, stored.node.address) != (request.node, request.id, request.address):
            return False
        if request.service is not None:
            service = (stored.services or {}).get(CONSUL_SERVICE)
            if service is None or (service.port, service.meta) != (request.service.port, request.service.meta):
                return False
        return _find_serf_status(store, request.node) == PASSING

    async def _keep_if_reachable(self, name: str) -> bool:
        """Return whether a node that gossip has lost is reachable by Raft or RPC. If so, undo its failure once it has synced."""
        node = await self._reader.read(_find_node, name)
        replying = self._replying_since.pop(name, None)
        if node is None or await self._reader.read(_find_retirement_policy, node.id) is not None:
            return False
        failed_at = await self._reader.read(find_failure_index, name)
        if (report := self.liveness.find(node, has_failed=bool(failed_at))) is not None:
            has_synced = report.synced == failed_at
        # A new leader counts its election as contact with all servers. Only a matched index shows that one has replied.
        elif self._find_replying(ServerId(node.id)) is not None and self._replica.followers.find_progress(ServerId(node.id))[0]:
            since = replying[1] if replying is not None and replying[0] == failed_at else running_time.now()
            self._replying_since[name] = (failed_at, since)
            has_synced = running_time.now() >= since + _MAX_SYNC_WAIT
        else:
            return False
        self.queue.recheck(name)
        self._limited_log.warning("gossip has lost a member that is still reachable, check the gossip ports", member=name)
        if failed_at and has_synced:
            command = self._create_check_update(node.id, node.address, _serf_check(node.node, PASSING, _ALIVE_OUTPUT))
            change = Change(name, command, "member is reachable, marking health alive", {"member": name})
            await self.batch.add(change, list(self._gossip.find_members(name)))
        return True

    async def _mark_failed(self, member: Member) -> Change | None:
        self._returned.pop(member.name, None)
        self._acked.discard(member.name)
        if member.status == FAILED and await self._keep_if_reachable(member.name):
            return None
        status = await self._reader.read(_find_serf_status, member.name)
        if status == CRITICAL or not await self._reader.read(self._owns_node, member):
            return None
        now = running_time.now()
        stopped = self.liveness.stopped.get(member.name)
        is_restarting = RESTART_TAG in member.tags or (stopped is not None and stopped.is_restarting)
        if is_restarting and now < self._restarting_since.setdefault(member.name, now) + _RESTART_WAIT:
            self.queue.postpone(member)
            return None
        self._restarting_since.pop(member.name, None)
        return self._create_failure(member.name, member.tags.get("id", ""), member.address)

    def _create_failure(self, name: str, node_id: str, address: str) -> Change:
        command = self._create_check_update(node_id, address, _serf_check(name, CRITICAL, _DEAD_OUTPUT))
        return Change(name, command, "member failed, marking health critical", {"member": name})

    def _create_check_update(self, node_id: str, address: str, check: HealthCheck) -> c.Register:
        request = r.RegisterRequest(
            datacenter=self._datacenter, node=check.node, id=node_id, address=address, skip_node_update=True, checks=[check]
        )
        return c.Register(request, current_time(), is_admitted=True)

    async def _remove(self, member: Member, reason: str) -> Change | None:
        """Remove a member from the catalog and from Raft. If this server itself leaves, the next leader removes it."""
        self._returned.pop(member.name, None)
        self._acked.discard(member.name)
        self._server_ids.pop(fold(member.name), None)
        self._differences.pop(member.name, None)
        self.liveness.stopped.pop(member.name, None)
        if id_of(member) == self._replica.server_id.lower():
            return None
        server = parse_server(member)
        is_kept = self._keeps_server(member.status) or (server is not None and self._is_copy(server))
        if server is not None and not is_kept and not self._is_alive(server.id) and not await self._remove_from_raft(server):
            self.queue.postpone(member)
        owns_node = await self._reader.read(self._owns_node, member)
        if owns_node and self._find_replying(ServerId(member.tags.get("id", ""))) is not None:
            self.queue.postpone(member)
        elif member.status == FAILED and await self._keep_if_reachable(member.name):
            return None
        elif await self._reader.read(self._must_keep_node, member):
            # `reconcile_all` deregisters the node when gossip has forgotten the member, and these sessions have ended.
            return await self._mark_failed(member)
        elif owns_node:
            self.queue.postpone(member, DRAIN_TIME)
            return self._create_removal(member.name, "deregistering member", {"member": member.name, "reason": reason})
        return None

    def _must_keep_node(self, store: StateStore, member: Member) -> bool:
        is_refused = self._claims.find_refused(store, member) is not None
        return is_refused or (member.status == FAILED and has_ttl_session(store, member.name))

    def _create_removal(self, name: str, text: str, values: dict[str, object]) -> Change:
        return Change(name, c.Deregister(r.DeregisterRequest(datacenter=self._datacenter, node=name)), text, values)

    def _find_replying(self, server_id: ServerId) -> Address | None:
        """Return the address of a Raft server if it is this server or still replies to this one. Otherwise return None."""
        known = self._replica.configuration.get(server_id)
        if known is None or not (server_id == self._replica.server_id or self._has_contact(server_id)):
            return None
        return self._address_of(server_id) or known.address

    def _owns_node(self, store: StateStore, member: Member) -> bool:
        """Return whether the node with the member's name belongs to this member, and not to a member that took over the name.

        For example, if the agent `web1` restarts as `WEB1`, gossip lists both members. The node then belongs to `WEB1`.
        """
        node = _find_node(store, member.name)
        if node is None or node.node != member.name or node.id.lower() not in ("", id_of(member)):
            return False
        twins = (other for other in self._gossip.find_members(member.name) if other.name != member.name)
        has_successor = any(twin.status == ALIVE and self._claims.find_refused(store, twin) is None for twin in twins)
        return self._claims.has_agent(store, node) and not has_successor

    def _is_failed_client(self, store: StateStore, name: str) -> bool:
        """Return whether a node is failed, and neither a member nor a server of the Raft configuration."""
        node = _find_node(store, name)
        if node is None or node.id in self._replica.configuration.ids() or _find_serf_status(store, name) != CRITICAL:
            return False
        return not any(self._gossip.find_members(name))

    def _is_alive(self, node_id: str) -> bool:
        return any(member.status == ALIVE and id_of(member) == node_id.lower() for member in self._members())

    # --- Raft configuration ---

    async def _add_to_raft(self, server: ServerMember, member: Member) -> bool:
        """Add a new server to the Raft configuration as a non-voter, or update the address of a known server.

        Return False if the change is rejected, for example because another server still replies at that address.
        """
        configuration = self._replica.configuration
        known = configuration.get(server.id)
        if not server.id or (known is not None and known.address == server.rpc_address):
            self._ignored_reports.pop(server.id, None)
            return True
        if known is not None and not self._is_trusted(member):
            self._limited_log.warning(
                "ignoring new address of server, it is not signed with the cluster id. Check whether this host is yours",
                id=server.id,
                address=server.rpc_address,
            )
            return False
        if known is not None and self._has_contact(server.id) and self._address_of(server.id) != server.rpc_address:
            self._log_contradiction(known, f"its address is {server.rpc_address}")
            return False
        if known is None and not self._may_join(server):
            return False
        previous_owners = [
            other for other in configuration.servers if other.address == server.rpc_address and other.id != server.id
        ]
        for other in previous_owners:
            if self._address_of(other.id) not in ("", other.address):
                await self._release_address(other)
                continue
            if self._has_contact(other.id):
                self._log_contradiction(other, f"its address belongs to server {server.name} ({server.id})")
                return False
            await self._remove_previous_owner(other)
        event = "adding server to the cluster" if known is None else "server address changed"
        self._log.info(event, extra=fields(server=server.name, id=server.id, address=server.rpc_address))
        await self._replica.changes.add_server(server.id, server.rpc_address, voter=known is not None and known.voter)
        return True

    def _is_copy(self, server: ServerMember) -> bool:
        """Return whether a member has copied its server id from a server with a different name."""
        return any(each.id == server.id and each.name != server.name for each in self._servers.list_all())

    def _log_contradiction(self, server: Server, report: str) -> None:
        """Log once that a gossip report is ignored because the server still replies in Raft.

        This is normal while a server leaves.
        """
        if self._ignored_reports.get(server.id) != report:
            self._ignored_reports[server.id] = report
            self._log.info(
                "server still replies in Raft, ignoring gossip until it stops",
                extra=fields(id=server.id, address=server.address, report=report),
            )

    async def _release_address(self, server: Server) -> None:
        """Write a moved server's new address to the Raft configuration, so that another server can have its old address.

        The server keeps its vote. Addresses must be unique after each change. If two servers have swapped addresses, the new
        address is still taken. It is then written with a leading zero in the port, such as `host:08300`, until the moved server
        is reconciled.
        """
        address = self._address_of(server.id)
        while any(other.address == address for other in self._replica.configuration.servers):
            host, _, port = address.rpartition(":")
            address = Address(f"{host}:0{port}")
        self._log.info("server address changed", extra=fields(id=server.id, address=address))
        await self._replica.changes.add_server(server.id, address, voter=server.voter)

    async def _remove_previous_owner(self, server: Server) -> None:
        """Remove a server whose address now belongs to a different one. If it is alive at a new address, it is added again."""
        self._log.info("removing server, its address has a new owner", extra=fields(id=server.id, address=server.address))
        await self._replica.changes.remove_server(server.id)

    async def _remove_from_raft(self, server: ServerMember) -> bool:
        """Remove a server that left. Return False if it still replies."""
        known = self._replica.configuration.get(server.id)
        if known is None:
            return True
        if self._has_contact(server.id):
            self._log_contradiction(known, "it has left")
            return False
        self._log.info("removing server from the cluster", extra=fields(server=server.name, id=server.id))
        await self._replica.changes.remove_server(server.id)
        return True


def _list_nodes(store: StateStore) -> Steps[list[Node]]:
    nodes: list[Node] = []
    for chunk in store.catalog_reads.nodes().value:
        nodes += chunk
        yield
    return nodes


def _find_node(store: StateStore, name: str) -> Node | None:
    return store.catalog.find_node(name)


def _find_agent_node(store: StateStore, name: str) -> Node | None:
    return None if _find_serf_status(store, name) is None else _find_node(store, name)


def _find_serf_status(store: StateStore, node: str) -> str | None:
    return next((each.status for each in store.catalog_reads.node_checks(node).value if each.check_id == SERF_CHECK_ID), None)


def _get_timed_serf_check(store: StateStore, node: str) -> HealthCheck:
    reads = store.catalog_reads
    (check,) = reads.add_status_times(each for each in reads.node_checks(node).value if each.check_id == SERF_CHECK_ID)
    return check


def _find_retirement_policy(store: StateStore, node_id: str) -> AclPolicy | None:
    return store.acl.find_policy(name_retirement_policy(node_id.lower()))


def _has_server_service(store: StateStore, node: str) -> bool:
    stored = store.catalog_reads.node_services(node).value
    service = (stored.services or {}).get(CONSUL_SERVICE) if stored is not None else None
    # A client may register a service of this name itself.
    return service is not None and _RAFT_VERSION_KEY in (service.meta or ())


def _move_tagged_addresses(node: Node, address: str) -> dict[str, str] | None:
    """Return the tagged addresses of a node, with `address` in place of the node's old address.

    The agent registers its new addresses itself. But the leader's registration may be applied just after that one, and would
    then restore the old ones until the agent's next full sync.
    """
    tagged = node.tagged_addresses
    return tagged and {tag: address if each == node.address else each for tag, each in tagged.items()}


def _serf_check(node: str, status: str, output: str) -> HealthCheck:
    return HealthCheck(node=node, check_id=SERF_CHECK_ID, name=SERF_CHECK_NAME, status=status, output=output)


def _consul_service(server: ServerMember, member: Member) -> NodeService:
    return NodeService(
        id=CONSUL_SERVICE,
        service=CONSUL_SERVICE,
        port=server.port,
        weights=DEFAULT_WEIGHTS,
        meta={
            **{name: member.tags[name] for name in GRPC_PORT_TAGS if name in member.tags},
            "non_voter": "false" if server.voter else "true",
            "read_replica": "false" if server.voter else "true",
            _RAFT_VERSION_KEY: member.tags.get("raft_vsn", "3"),
            "serf_protocol_current": "2",
            "serf_protocol_max": "5",
            "serf_protocol_min": "1",
            "version": server.build,
        },
    )
