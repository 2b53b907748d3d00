"""Autopilot: monitors the health of the servers, promotes stable servers to voters, and removes dead ones.

It runs on the leader and combines three sources: gossip (whether a server is alive), Raft (its last index, last contact and
condition), and the node metadata in the catalog (its redundancy zone). Source: Consul's documentation of autopilot.
"""

import asyncio
import logging
import math
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from datetime import datetime
from typing import Final

import msgspec

from discovery.base.errors import DiscoveryError
from discovery.base.identifiers import RaftIndex, ServerId
from discovery.model import commands as c
from discovery.model.group_members import GroupMembers
from discovery.model.records import AutopilotConfig
from discovery.model.rpc import requests as r
from discovery.model.server_members import ALIVE, STATUS_NAMES, ServerMember
from discovery.raft.messages import Server
from discovery.replication.leadership_transfer import Problem
from discovery.replication.replica import Replica
from discovery.state.store import StateStore
from discovery.syntax.duration import Duration
from discovery.tasks import running_time, runtime
from discovery.telemetry import Metrics, fields

from .promotion import Decision, ServerStatus, decide, failure_tolerance, is_dead, optimistic_failure_tolerance

DEFAULTS: Final = AutopilotConfig(
    cleanup_dead_servers=True,
    last_contact_threshold=Duration.from_seconds(0.2),
    max_trailing_logs=250,
    server_stabilization_time=Duration.from_seconds(10),
)

_OUTAGE_ELECTION_TIMEOUTS: Final = 3
"""Number of election timeouts without a leader after which the gauges report an outage. An election starts within two."""
DEAD_SERVER_TIMEOUT: Final = 5.0
"""Seconds without contact in Raft after which a server that is not alive in gossip counts as dead.

Gossip alone is not enough: it may be wrong, and right after a restart of all servers it knows no members yet.
"""


class AutopilotOptions(msgspec.Struct, frozen=True, kw_only=True):
    """Options of autopilot. Times are seconds."""

    settings: AutopilotConfig = DEFAULTS
    """Initial configuration. The first leader stores it in the state, which then takes precedence."""
    expected_servers: int = 0
    """Value of `bootstrap_expect`, from which the default of `min_quorum` is derived."""
    health_interval: float = 2.0
    interval: float = 10.0
    """Time between two checks that may promote, demote or remove servers. A non-voter that becomes stable starts a check at once.
    """
    heartbeat_interval: float = 0.1
    """Interval of Raft heartbeats. Even a healthy follower may have been silent for this long."""


class _HealthRecord(msgspec.Struct):
    """Health of a server, and the time of its last change."""

    healthy: bool
    since: float
    """Time at which the health last changed, in seconds of the event loop's clock."""
    since_wall: datetime


class Observation(msgspec.Struct, frozen=True):
    """State of a server at one moment."""

    server: Server
    member: ServerMember | None
    status: ServerStatus
    last_contact: float
    """Seconds since the server's last Raft message."""
    last_index: RaftIndex
    stable_since: datetime
    meta: dict[str, str]
    problem: Problem | None


@dataclass
class AutopilotHooks:
    """Rules that a feature may replace if its clients manage the servers themselves."""

    keeps_dead_servers: Callable[[], bool] = lambda: False
    """Whether dead servers stay in the Raft configuration until an operator removes them, even if gossip forgets them."""
    keeps_votes: Callable[[], bool] = lambda: False
    """Whether a voter keeps its vote even though its gossip tags now declare it a non-voting read replica."""
    may_promote: Callable[[ServerId], bool] = lambda server_id: True
    skips_stabilization: Callable[[ServerId], bool] = lambda server_id: False
    """Whether a server gets its vote as soon as it is healthy."""
    awaits_members: Callable[[], float] = lambda: 0.0
    """Returns the remaining seconds for which nodes stay in the catalog even though gossip does not know them."""


@dataclass
class OtherGroups:
    """State of the further Raft groups that a feature runs on the servers. Only the leader calls these functions."""

    explain_need: Callable[[ServerId], str] = lambda server_id: ""
    """Returns why a Raft group would lose quorum without this server, and what to do. Empty if the server may be removed."""
    are_healthy: Callable[[], bool] = lambda: True
    list_failure_tolerances: Callable[[], Iterable[int]] = tuple
    list_members: Callable[[], Iterable[GroupMembers]] = tuple


def find_server_meta(store: StateStore, server_id: ServerId) -> dict[str, str]:
    """Return the metadata of a server's node in the catalog. The node id is the server id."""
    stored = store.catalog_reads.node_services(server_id).value
    return stored.node.meta or {} if stored is not None and stored.node is not None else {}


def _find_stable_non_voters(observations: Iterable[Observation]) -> set[ServerId]:
    return {each.server.id for each in observations if each.status.stable and not each.status.voter}


class Autopilot:
    """Leader task that tracks the health of the servers, and promotes, demotes and removes them.

    `servers` returns the gossip members that are accepted as servers.
    """

    def __init__(
        self,
        *,
        replica: Replica,
        servers: Callable[[], Iterable[ServerMember]],
        options: AutopilotOptions,
        metrics: Metrics,
        log: logging.Logger,
    ) -> None:
        self._replica = replica
        self._reader = replica.reader
        self._servers = servers
        self._options = options
        self._log = log
        self._health: dict[str, _HealthRecord] = {}
        self._replicas_since: dict[ServerId, float] = {}
        """Time since which gossip has listed each server as a non-voting read replica, by server id."""
        self._needed_replicas: tuple[ServerId, ...] = ()
        self.hooks = AutopilotHooks()
        self.other_groups = OtherGroups()
        self.refusal = ""
        """Reason why autopilot's last check did not remove the dead servers, or an empty string."""
        self._observed_term = 0
        self._was_healthy = False
        self._last_tolerance = 0
        metrics.autopilot_healthy.read = lambda: self._read_gauge(self._was_healthy)
        metrics.autopilot_failure_tolerance.read = lambda: self._read_gauge(self._last_tolerance)

    def get_settings(self, store: StateStore) -> AutopilotConfig:
        """Return the autopilot configuration that is currently in effect."""
        return store.autopilot.get().value or self._options.settings

    # --- Changes ---

    async def run(self) -> None:
        """Monitor, promote and remove servers until cancelled. Each start resets the stabilization time of all servers."""
        self._health.clear()
        stored = await self._reader.read(lambda store: store.autopilot.get().value)
        if stored is None:
            await self._replica.propose(c.AutopilotChange(self._options.settings))
        elif keys := self._list_overridden_keys(stored):
            self._log.warning(
                "configured keys have no effect, because the cluster has stored other values; "
                'run "discovery operator autopilot set-config", or remove the keys',
                extra=fields(keys=",".join(keys)),
            )
        clock = asyncio.get_running_loop().time
        next_pass = clock() + self._options.interval
        candidates = _find_stable_non_voters(await self._reader.read(self.observe))
        while True:
            await asyncio.sleep(self._options.health_interval)
            observations = await self._reader.read(self.observe)
            previous = candidates
            candidates = _find_stable_non_voters(observations)
            if clock() >= next_pass or candidates - previous:
                next_pass = clock() + self._options.interval
                await self._run_pass(observations)

    def _list_overridden_keys(self, stored: AutopilotConfig) -> list[str]:
        """Return the configured autopilot options that have no effect, because the value stored in the state differs."""
        configured = self._options.settings
        defaults = (DEFAULTS, msgspec.structs.replace(DEFAULTS, min_quorum=self._options.expected_servers))
        return [
            f"autopilot.{name}"
            for name in configured.__struct_fields__
            if getattr(configured, name) not in (getattr(each, name) for each in (stored, *defaults))
        ]

    async def _run_pass(self, observations: Sequence[Observation]) -> None:
        settings = await self._reader.read(self.get_settings)
        decision = decide(
            [each.status for each in observations],
            zones=bool(settings.redundancy_zone_tag),
            cleanup=settings.cleanup_dead_servers and not self.hooks.keeps_dead_servers(),
            min_quorum=settings.min_quorum,
        )
        needs = {each: need for each in decision.remove if (need := self.other_groups.explain_need(each))}
        if needs:
            remove = tuple(each for each in decision.remove if each not in needs)
            decision = msgspec.structs.replace(decision, remove=remove, refusal="; ".join(needs.values()))
        if decision.refusal and decision.refusal != self.refusal:
            self._log.warning("dead servers are not removed", extra=fields(reason=decision.refusal))
        self.refusal = decision.refusal
        if decision.needed_replicas and decision.needed_replicas != self._needed_replicas:
            self._log.warning(
                "read replicas keep their vote, the other voters have no healthy majority; start voters or unset read_replica",
                extra=fields(
                    names=",".join(each.status.name for each in observations if each.server.id in decision.needed_replicas)
                ),
            )
        self._needed_replicas = decision.needed_replicas
        try:
            await self._apply(decision, {each.server.id: each for each in observations})
        except DiscoveryError as error:
            self._log.warning(
                "autopilot pass failed, will retry", extra=fields(error=error, retry_seconds=self._options.interval)
            )

    async def _apply(self, decision: Decision, observations: dict[str, Observation]) -> None:
        for server_id in decision.promote:
            self._log.info("promoting server to voter", extra=fields(name=observations[server_id].status.name, id=server_id))
            await self._replica.changes.add_server(server_id, observations[server_id].server.address, voter=True)
        for server_id in decision.demote:
            self._log.info("demoting voter to non-voter", extra=fields(name=observations[server_id].status.name, id=server_id))
            await self._replica.changes.demote_server(server_id)
        for server_id in decision.remove:
            name = observations[server_id].status.name
            self._log.info("attempting removal of failed server node", extra=fields(name=name, id=server_id))
            await self._replica.changes.remove_server(server_id)
        if decision.successor:
            name = observations[decision.successor].status.name
            self._log.info("transferring leadership, this server is a read replica", extra=fields(target=name))
            await self._replica.transfer_leadership(decision.successor)

    # --- Health ---

    def observe(self, store: StateStore) -> list[Observation]:
        """Return the current state of all servers of the Raft configuration, and update the metrics."""
        members = {member.id: member for member in self._servers()}
        settings = self.get_settings(store)
        servers = self._replica.configuration.servers
        observations = [self._observe(store, server, members.get(server.id), settings) for server in servers]
        ids = {server.id for server in servers}
        self._health = {server_id: health for server_id, health in self._health.items() if server_id in ids}
        statuses = [each.status for each in observations]
        self._observed_term = self._replica.term
        self._was_healthy = self._is_healthy(statuses)
        self._last_tolerance = self._limit_tolerance(failure_tolerance(statuses))
        return observations

    def _read_gauge(self, observed: float) -> float | None:
        """Return `observed` on the leader, 0 on a server without a leader, and None on a follower, which cannot know it."""
        replica = self._replica
        if replica.leadership.measure_leaderless_seconds() > _OUTAGE_ELECTION_TIMEOUTS * replica.timings.election_timeout:
            return 0.0
        return observed if replica.leader_ready and self._observed_term == replica.term else None

    def _is_healthy(self, statuses: Iterable[ServerStatus]) -> bool:
        return all(status.healthy for status in statuses) and self.other_groups.are_healthy()

    def _limit_tolerance(self, tolerance: int) -> int:
        return min([tolerance, *self.other_groups.list_failure_tolerances()])

    def _observe(self, store: StateStore, server: Server, member: ServerMember | None, settings: AutopilotConfig) -> Observation:
        leader = server.id == self._replica.server_id
        last_index, last_contact = self._replica.followers.find_progress(server.id)
        gossip_status = member.status if member is not None else None
        trailing_logs = self._replica.followers.count_trailing_entries(server.id)
        delay = last_contact - self._options.heartbeat_interval
        in_sync = leader or (delay <= settings.last_contact_threshold.seconds and trailing_logs <= settings.max_trailing_logs)
        problem = self._replica.handover.find_problem(server.id) if gossip_status == ALIVE else None
        healthy = (
            gossip_status == ALIVE
            and in_sync
            and not problem
            and server.id not in self._replica.followers.find_rebuilding_servers()
        )
        health = self._record_health(server.id, healthy)
        meta = find_server_meta(store, server.id)
        now = running_time.now()
        stabilization = 0.0 if self.hooks.skips_stabilization(server.id) else settings.server_stabilization_time.seconds
        status = ServerStatus(
            id=server.id,
            name=member.name if member is not None else "",
            voter=server.voter,
            leader=leader,
            may_vote=self._may_vote(server, member, settings) and (server.voter or self.hooks.may_promote(server.id)),
            healthy=healthy,
            stable=healthy and last_index > 0 and now - health.since >= stabilization,
            dead=not leader and is_dead(gossip_status, last_contact, DEAD_SERVER_TIMEOUT),
            zone=meta.get(settings.redundancy_zone_tag, "") if settings.redundancy_zone_tag else "",
        )
        return Observation(server, member, status, last_contact, last_index, health.since_wall, meta, problem)

    def _may_vote(self, server: Server, member: ServerMember | None, settings: AutopilotConfig) -> bool:
        """Return whether a server may vote. A voter that restarts as a read replica keeps its vote for the stabilization time.

        If the tag that declares it a read replica was forged, the real server corrects it in gossip within that time.
        """
        if member is None or member.voter:
            self._replicas_since.pop(server.id, None)
            return True
        now = running_time.now()
        since = self._replicas_since.setdefault(server.id, now)
        return server.voter and (now - since < settings.server_stabilization_time.seconds or self.hooks.keeps_votes())

    def _record_health(self, server_id: ServerId, healthy: bool) -> _HealthRecord:
        record = self._health.get(server_id)
        if record is None or record.healthy != healthy:
            record = _HealthRecord(healthy, running_time.now(), runtime.now())
            self._health[server_id] = record
        return record

    # --- Replies of the API ---

    def get_health(self, store: StateStore) -> r.OperatorHealthReply:
        observations = self.observe(store)
        statuses = [each.status for each in observations]
        return r.OperatorHealthReply(
            healthy=self._is_healthy(statuses),
            failure_tolerance=self._limit_tolerance(failure_tolerance(statuses)),
            servers=[self._build_health(each) for each in observations],
        )

    def _build_health(self, observation: Observation) -> r.ServerHealth:
        return r.ServerHealth(
            id=observation.server.id,
            name=observation.status.name,
            address=observation.server.address,
            serf_status=_status_name(observation.member),
            version=observation.member.build if observation.member is not None else "",
            leader=observation.status.leader,
            last_contact=_format_last_contact(observation),
            last_term=self._replica.term_at(observation.last_index),
            last_index=observation.last_index,
            healthy=observation.status.healthy,
            voter=observation.server.voter,
            stable_since=_format_time(observation.stable_since),
            problem=observation.problem.reason if observation.problem else "",
            problem_since=_format_time(observation.problem.since) if observation.problem else "",
        )

    def get_state(self, store: StateStore) -> r.AutopilotState:
        observations = self.observe(store)
        statuses = [each.status for each in observations]
        zones = bool(self.get_settings(store).redundancy_zone_tag)
        return r.AutopilotState(
            healthy=self._is_healthy(statuses),
            failure_tolerance=self._limit_tolerance(failure_tolerance(statuses)),
            optimistic_failure_tolerance=self._limit_tolerance(optimistic_failure_tolerance(statuses)),
            servers={each.server.id: self._build_state(each, zones=zones) for each in observations},
            leader=self._replica.server_id,
            voters=[each.server.id for each in observations if each.server.voter],
            read_replicas=[status.id for status in statuses if not status.may_vote] or None,
            redundancy_zones=_build_zones(statuses) if zones else None,
        )

    def _build_state(self, observation: Observation, *, zones: bool) -> r.AutopilotServer:
        status = observation.status
        if status.leader:
            role = "leader"
        elif status.voter:
            role = "voter"
        else:
            role = "non-voter"
        return r.AutopilotServer(
            id=observation.server.id,
            name=status.name,
            address=observation.server.address,
            node_status=_status_name(observation.member),
            version=observation.member.build if observation.member is not None else "",
            last_contact=_format_last_contact(observation),
            last_term=self._replica.term_at(observation.last_index),
            last_index=observation.last_index,
            healthy=status.healthy,
            stable_since=_format_time(observation.stable_since),
            redundancy_zone=status.zone,
            read_replica=not status.may_vote,
            status=role,
            meta=observation.meta,
            node_type=_node_type(status, zones=zones),
        )


def _build_zones(statuses: Sequence[ServerStatus]) -> dict[str, r.AutopilotZone]:
    zones: dict[str, r.AutopilotZone] = {}
    statuses = [status for status in statuses if status.may_vote]
    for name in sorted({status.zone for status in statuses if status.zone}):
        members = [status for status in statuses if status.zone == name]
        zones[name] = r.AutopilotZone(
            servers=[member.id for member in members],
            voters=[member.id for member in members if member.voter],
            failure_tolerance=max(0, sum(member.healthy for member in members) - 1),
        )
    return zones


def _node_type(status: ServerStatus, *, zones: bool) -> str:
    if not status.may_vote:
        return "read-replica"
    if not (zones and status.zone):
        return "voter"
    return "zone-voter" if status.voter else "zone-standby"


def _status_name(member: ServerMember | None) -> str:
    return STATUS_NAMES.get(member.status, "none") if member is not None else "none"


def _format_last_contact(observation: Observation) -> str:
    """Return the last contact as a duration, or `-1ns` for servers that are not alive, as Consul does."""
    member = observation.member
    last_contact = observation.last_contact
    alive = member is not None and member.status == ALIVE and math.isfinite(last_contact)
    return str(Duration.from_seconds(last_contact)) if alive else "-1ns"


def _format_time(moment: datetime) -> str:
    return moment.strftime("%Y-%m-%dT%H:%M:%SZ")
