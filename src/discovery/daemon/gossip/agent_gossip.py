"""Gossip pools of the agent: their events, keyrings, coordinates and user events, and how the agent joins them.

Every agent is a member of the LAN pool of its datacenter. Servers are also members of the WAN pool, which connects the
datacenters.
"""

import asyncio
import contextlib
import hashlib
import logging
import random
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Final

from discovery.base.errors import DiscoveryError, RequestFailed
from discovery.base.identifiers import join_host_port
from discovery.base.rate_limit import TokenBucket
from discovery.base.release import RELEASE_TAG, UPGRADE_ADVICE
from discovery.config.options import Options
from discovery.daemon.errors import opening
from discovery.daemon.mode import AgentMode
from discovery.gossip.events import (
    ClaimRefuted,
    Event,
    KeyringChanged,
    Member,
    MemberFailed,
    MemberJoined,
    MemberLeft,
    MemberMoved,
    MemberReaped,
    MemberStatus,
    MemberUpdated,
    NameConflict,
    UserEvent,
)
from discovery.gossip.serf import UserEventTooLarge
from discovery.membership.pool import GossipPool
from discovery.model.feature import Schema
from discovery.model.records import Coordinate
from discovery.model.rpc.requests import KeyringRequest, KeyringResponse
from discovery.model.server_members import ALIVE, CLUSTER_TAG, FAILED, SERVER_ROLE, has_unsupported_release, parse_server
from discovery.tasks import BackgroundTasks, keep_running
from discovery.telemetry import Metrics, fields
from discovery.telemetry.rate_limited_log import RateLimitedLog

from . import keyring
from .pools import create_lan_pool, create_wan_pool, keyring_file
from .retry_join import FindAddresses, Goal, RetriesExhausted, resolve_cloud_entries, stay_joined
from .user_events import EVENT_PREFIX, UserEvents

_log = logging.getLogger(__name__)
_limited_log = RateLimitedLog(_log)
_member_log = RateLimitedLog(_log, burst=100)
"""Rate-limited log for changes of members.

The burst is large, because many members may join or fail at once. The limit is needed because forged messages could otherwise
fill the log.
"""

_MAX_WAN_JOINS: Final = 8
"""Maximum number of concurrent attempts to bring other servers into the WAN pool."""

_FIRST_JOIN_SECONDS: Final = 3.0
"""Longest time to wait for the first attempt to join the configured addresses."""

_RESTORE_EVENT: Final = "discovery:restored"
"""Name of the gossip event that announces the restore of a snapshot.

Consul passes the event on, and otherwise ignores it.
"""
_RESTORES_PER_SECOND: Final = 1 / 300
_RESTORE_BURST: Final = 3
"""Maximum number of catalog syncs that restore events can cause in quick succession.

Any member can send such an event, so these syncs must be much rarer than the periodic ones.
"""

_MEMBER_EVENTS: Final = {
    MemberJoined: (logging.INFO, "member joined"),
    MemberLeft: (logging.INFO, "member left"),
    MemberFailed: (logging.WARNING, "member failed"),
    MemberUpdated: (logging.INFO, "member updated"),
}
"""Level and text of the log line for each event."""


class GossipPools:
    """LAN pool and, on servers, WAN pool of this agent.

    `tasks` runs background work. `finish` ends the agent with an exit status. Raises `KeyringError` and `StartFailed`.
    """

    def __init__(
        self,
        schema: Schema,
        options: Options,
        node_id: str,
        data_dir: Path | None,
        *,
        metrics: Metrics,
        rng: random.Random,
        tasks: BackgroundTasks,
        finish: Callable[[int], None],
    ) -> None:
        self._options = options
        self.cloud_providers: dict[str, FindAddresses] = {}
        """Lookups for the cloud entries of `retry_join`, by the name of the provider. A feature adds them."""
        self._data_dir = data_dir
        self._metrics = metrics
        self._rng = rng
        self._tasks = tasks
        self._finish = finish
        self._wan_joins = asyncio.Semaphore(_MAX_WAN_JOINS)
        self._joins: list[asyncio.Task[None]] = []
        self._first_join_ended = asyncio.Event()
        self._is_leaving = False
        self._has_met_member = False
        self._failed_servers: set[str] = set()
        self._restore_limit = TokenBucket(_RESTORES_PER_SECOND, _RESTORE_BURST, now=0.0)
        self._lan_goal = Goal(lambda: self._mode.find_missing_servers(), lambda: self.cluster_size() == 1, asyncio.Event())
        # The first datacenter may have only its own servers in `retry_join_wan`.
        self._wan_goal = Goal(self._find_missing_datacenter, lambda: False, asyncio.Event())
        self._started: list[GossipPool] = []
        """Pools that have been opened. A pool that is not in this list has no members yet."""
        self.lan = create_lan_pool(schema, options, node_id, data_dir, self._on_lan_event, metrics)
        self.wan: GossipPool | None = None
        if options.server and options.ports.serf_wan > 0:
            self.wan = create_wan_pool(schema, options, node_id, data_dir, self._on_wan_event, metrics)
        self.keyrings = keyring.KeyringFiles(self._keyring_files())

    # --- Start and stop ----------------------------------------------------------------------------------------------

    async def start(
        self, mode: AgentMode, user_events: UserEvents, *, on_claim_refuted: Callable[[], None], request_sync: Callable[[], None]
    ) -> None:
        """Open the pools. Their events go to `mode` and `user_events`. Raises `StartFailed`.

        `on_claim_refuted` is called when other members may have believed a wrong message about this agent.
        `request_sync` is called when the catalog may have wrong data about this agent for another reason, such as a restore.
        """
        self._mode = mode
        self._user_events = user_events
        self._on_claim_refuted = on_claim_refuted
        self._request_sync = request_sync
        options = self._options
        lan_address = join_host_port(options.serf_lan or options.bind_addr, options.ports.serf_lan)
        await self._start_pool(self.lan, f"gossip on {lan_address}")
        if CLUSTER_TAG in self.lan.local_member().tags or not (options.start_join or options.retry_join):
            self.lan.rejoin()
        elif not options.server:
            # A server without data would become a part of its former cluster, so that it relies on its configuration alone.
            self._joins.append(self._tasks.spawn(self._rejoin_unless_joined()))
        if self.wan is not None:
            wan_address = join_host_port(options.serf_wan or options.bind_addr, options.ports.serf_wan)
            await self._start_pool(self.wan, f"WAN gossip on {wan_address}")
            self.wan.rejoin()

    async def _start_pool(self, pool: GossipPool, listener: str) -> None:
        with opening(listener):
            await pool.start(rejoin=False, flush_keys=self.keyrings.flush)
        self._started.append(pool)

    async def leave(self) -> None:
        """Leave the pools, and wait until the other members had time to notice it."""
        self._is_leaving = True
        for task in self._joins:
            task.cancel()
        if self.wan is not None:
            await self.wan.leave()
        await self.lan.leave()

    async def stop(self) -> None:
        """Close the pools. The other members see a failure, unless `leave` was called before."""
        # The pools stay in `_started`: a leader that still runs would deregister all nodes if `members` became empty.
        for pool in reversed(self._started):
            await pool.stop()
        await self.keyrings.close()

    # --- Joining -----------------------------------------------------------------------------------------------------

    async def join_configured(self) -> None:
        """Join the addresses of `start_join` and `retry_join`. End the agent if they cannot be joined."""
        options = self._options
        try:
            if options.start_join:
                contacted = await self.lan.join(options.start_join)
                _log.info("Join completed. Initial agents synced with", extra=fields(agent_count=contacted))
            if self.wan is not None and options.start_join_wan:
                await self.wan.join(options.start_join_wan)
        except DiscoveryError as error:
            _log.error(
                "start_join failed, stopping the agent. Use retry_join to wait for the other agents",
                extra=fields(error=error.text),
            )
            self._finish(1)
            return
        if self._is_leaving:
            return
        if options.retry_join:
            retries = options.retry_join, options.retry_interval, options.retry_max
            self._joins.append(self._tasks.spawn(keep_running(self._stay_joined, "LAN", self.lan, self._lan_goal, *retries)))
        else:
            self._first_join_ended.set()
        if self.wan is not None and options.retry_join_wan:
            retries = options.retry_join_wan, options.retry_interval_wan, options.retry_max_wan
            self._joins.append(self._tasks.spawn(keep_running(self._stay_joined, "WAN", self.wan, self._wan_goal, *retries)))

    async def wait_for_first_join(self) -> None:
        """Wait until the configured addresses have been tried once, if there are any, but only for a few seconds."""
        if self._options.start_join or self._options.retry_join:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(_FIRST_JOIN_SECONDS):
                    await self._first_join_ended.wait()

    async def _rejoin_unless_joined(self) -> None:
        """Contact the members known from an earlier run, if servers are still missing after the first attempt to join.

        The configured addresses go first, because they may belong to a different cluster than those members.
        """
        await self.wait_for_first_join()
        if self._mode.find_missing_servers():
            self.lan.rejoin()

    def _find_missing_datacenter(self) -> str:
        datacenters = {member.tags.get("dc") for member in self.wan_members() if member.status == ALIVE}
        return "" if datacenters - {self._options.datacenter} else "no live server of another datacenter is known"

    def set_cluster_id(self, cluster_id: str, tags: Mapping[str, str]) -> None:
        """Set the cluster ID of the LAN pool, which keeps the agents of other clusters out.

        Gossip carries only a hash of the ID, because the ID is a secret.
        """
        self.lan.set_cluster(hashlib.sha256(cluster_id.encode()).hexdigest()[:16], tags)

    async def _stay_joined(
        self, cluster: str, pool: GossipPool, goal: Goal, addresses: Sequence[str], interval: float, max_attempts: int
    ) -> None:
        async def join(entries: Sequence[str], is_rejoin: bool) -> int:
            addresses = await resolve_cloud_entries(entries, self.cloud_providers, cluster)
            try:
                return await pool.join(addresses, is_rejoin=is_rejoin)
            finally:
                if pool is self.lan:
                    self._first_join_ended.set()

        try:
            await stay_joined(
                join,
                addresses,
                goal,
                cluster=cluster,
                interval=interval,
                max_attempts=max_attempts,
                jitter=lambda: self._rng.uniform(0.8, 1.2),
            )
        except RetriesExhausted as error:
            _log.error("retry_join failed, stopping the agent", extra=fields(cluster=cluster, error=error))
            self._finish(1)

    # --- Events of the LAN pool --------------------------------------------------------------------------------------

    def _sync_if_server_returns(self, event: Event, name: str) -> None:
        """On a server, request a full sync if `event` reports the return of the failed server `name`.

        This server may be the one that was cut off, for so long that the others no longer tell it of its own failure. A client
        agent syncs whenever it finds a server.
        """
        if isinstance(event, MemberFailed) and self._options.server:
            self._failed_servers.add(name)
        elif isinstance(event, MemberJoined) and name in self._failed_servers:
            self._failed_servers.remove(name)
            self._request_sync()

    def _on_lan_event(self, event: Event) -> None:
        match event:
            case MemberJoined(member) | MemberLeft(member) | MemberFailed(member) | MemberUpdated(member):
                self._count(event)
                _log_member_event(event, member, "LAN")
                self._confirm_keys(member, self._options.node_name)
                self._mode.on_member_changed(member)
                self._flood_join_wan(member)
                self._remove_client_from_wan(member.name)
                if parse_server(member) is not None:
                    self._lan_goal.changed.set()
                    self._sync_if_server_returns(event, member.name)
            case MemberMoved():
                _log_move(event, "LAN")
            case MemberReaped(member):
                self._failed_servers.discard(member.name)
                self._mode.on_member_reaped(member)
            case UserEvent():
                self._metrics.serf_events.inc()
                self._user_events.receive(event.name, event.payload, event.ltime)
                if event.name == _RESTORE_EVENT and self._restore_limit.try_acquire(asyncio.get_running_loop().time()):
                    self._request_sync()
            case NameConflict(member, other_address):
                _log_name_conflict(member, other_address)
            case ClaimRefuted(outdated):
                if not outdated:
                    _limited_log.warning("refuted wrong gossip about this agent, checking that its services are registered")
                self._on_claim_refuted()
            case KeyringChanged(keys):
                self._save_keys("LAN", keys)

    def _count(self, event: MemberJoined | MemberLeft | MemberFailed | MemberUpdated) -> None:
        metrics = self._metrics
        match event:
            case MemberJoined():
                metrics.serf_member_join.inc()
            case MemberLeft():
                metrics.serf_member_left.inc()
            case MemberFailed():
                metrics.serf_member_failed.inc()
            case MemberUpdated():
                metrics.serf_member_update.inc()

    def _flood_join_wan(self, member: Member) -> None:
        """Bring a server of the LAN pool into the WAN pool, so that joining one server of a datacenter is enough."""
        server = parse_server(member)
        port = member.tags.get("wan_join_port", "")
        if self.wan is None or server is None or server.status != ALIVE or not port.isdecimal():
            return
        wan_names = {each.name for each in self.wan_members() if each.status == ALIVE}
        if f"{server.name}.{server.datacenter}" not in wan_names and server.name != self._options.node_name:
            self._tasks.spawn(self._join_wan(self.wan, join_host_port(server.host, int(port))))

    async def _join_wan(self, wan: GossipPool, address: str) -> None:
        try:
            async with self._wan_joins:
                await wan.join([address])
        except DiscoveryError as error:
            _limited_log.warning(
                "could not bring a server of this datacenter into the WAN pool, check that its WAN port is reachable",
                address=address,
                error=error.text,
            )

    def _remove_client_from_wan(self, name: str) -> None:
        """Mark a failed server in the WAN pool as left if it has returned to the LAN pool as a client agent."""
        if self.wan is None or self.wan not in self._started:
            return
        server = self.wan.member(f"{name}.{self._options.datacenter}")
        member = self.lan.member(name) if server is not None and server.status == FAILED else None
        if server is not None and member is not None and member.status == ALIVE and parse_server(member) is None:
            # The pool may be in the middle of reporting its events.
            self._tasks.spawn(self._force_leave_wan(server.name))

    async def _force_leave_wan(self, name: str) -> None:
        if self.wan is not None and any(each.name == name and each.status == FAILED for each in self.wan_members()):
            self.wan.force_leave(name)

    # --- Events of the WAN pool --------------------------------------------------------------------------------------

    def _on_wan_event(self, event: Event) -> None:
        match event:
            case MemberJoined(member) | MemberFailed(member) | MemberLeft(member):
                _log_member_event(event, member, "WAN")
                self._confirm_keys(member, f"{self._options.node_name}.{self._options.datacenter}")
                self._mode.on_wan_changed()
                self._wan_goal.changed.set()
                self._remove_client_from_wan(member.name.removesuffix(f".{self._options.datacenter}"))
            case MemberMoved():
                _log_move(event, "WAN")
            case MemberUpdated() | MemberReaped():
                self._mode.on_wan_changed()
            case NameConflict(member, other_address):
                _log_name_conflict(member, other_address)
            case KeyringChanged(keys):
                self._save_keys("WAN", keys)
            case UserEvent() | ClaimRefuted():
                pass

    # --- Members -----------------------------------------------------------------------------------------------------

    def members(self) -> Sequence[Member]:
        """Return the members of the LAN pool, including this agent. Empty before the pool has started."""
        return self.lan.members() if self.lan in self._started else ()

    def servers(self) -> Sequence[Member]:
        """Return the members of the LAN pool that claim to be servers. Unlike `members`, this is cheap in a large pool."""
        return self.lan.members(SERVER_ROLE) if self.lan in self._started else ()

    def find_members(self, name: str) -> Sequence[Member]:
        """Return the members of the LAN pool that have this name, in any letter case."""
        return self.lan.find_members(name) if self.lan in self._started else ()

    def wan_members(self) -> Sequence[Member]:
        """Return the members of the WAN pool. Empty before the pool has started, and on clients."""
        return self.wan.members() if self.wan is not None and self.wan in self._started else ()

    def cluster_size(self) -> int:
        """Return the number of agents in the LAN pool that are alive."""
        return self.lan.count_with_status(MemberStatus.ALIVE) if self.lan in self._started else 0

    def count_alive(self, *, servers: bool) -> int:
        """Return how many servers, or how many clients, of the LAN pool are alive."""
        count = self._count_servers(ALIVE)
        return count if servers else self.cluster_size() - count

    def count_failed_clients(self) -> int:
        return self.lan.count_with_status(MemberStatus.FAILED) - self._count_servers(FAILED) if self.lan in self._started else 0

    def _count_servers(self, status: int) -> int:
        return sum(member.status == status and parse_server(member) is not None for member in self.servers())

    def rejected_peers(self) -> Mapping[str, str]:
        """Return the reasons why the LAN pool has recently rejected messages. The key is the sender's IP address."""
        return self.lan.rejected_peers() if self.lan in self._started else {}

    # --- Network coordinates -----------------------------------------------------------------------------------------

    def wan_coordinate_of(self, name: str) -> Coordinate | None:
        """Return the coordinate of a member of the WAN pool, or None if it is unknown."""
        if self.wan is None:
            return None
        own_name = f"{self._options.node_name}.{self._options.datacenter}"
        return self.wan.coordinate() if name == own_name else self.wan.coordinate_of(name)

    # --- User events -------------------------------------------------------------------------------------------------

    def fire_event(self, name: str, payload: bytes) -> None:
        """Send a user event to all members of the LAN pool. Raises `RequestFailed` if it is too large."""
        try:
            self.lan.send_user_event(EVENT_PREFIX + name, payload, False)
        except UserEventTooLarge as error:
            raise RequestFailed(str(error)) from None

    def announce_restore(self) -> None:
        """Ask all agents of the LAN pool, including this one, to sync with the restored catalog."""
        if self.lan in self._started:
            self.lan.send_user_event(_RESTORE_EVENT, b"", False)

    # --- Keyrings ----------------------------------------------------------------------------------------------------

    async def execute_keyring_request(self, request: KeyringRequest) -> list[KeyringResponse]:
        """Execute a keyring operation on the LAN pool and, unless another datacenter sent the request, on the WAN pool."""
        datacenter = self._options.datacenter
        lan = await keyring.execute_request(self.lan, request, datacenter)
        if self.wan is None or request.local_only or request.forwarded:
            return [lan]
        return [await keyring.execute_request(self.wan, request, datacenter, wan=True), lan]

    def _confirm_keys(self, member: Member, own_name: str) -> None:
        """Confirm the stored gossip keys if `member` is another agent, because meeting it shows that the keys work.

        From then on, the stored keys override the option `encrypt`.
        """
        if not self._has_met_member and member.name != own_name:
            self._has_met_member = True
            self.keyrings.confirm()

    def _keyring_files(self) -> dict[str, Path]:
        """Return the keyring files by the name of their pool."""
        files = {"LAN": keyring_file(self._options, self._data_dir, wan=False)}
        if self.wan is not None:
            files["WAN"] = keyring_file(self._options, self._data_dir, wan=True)
        return {pool: file for pool, file in files.items() if file is not None}

    def _save_keys(self, pool: str, keys: Sequence[bytes]) -> None:
        # Any member can cause this, without a token. The line shows when an unexpected change happened.
        _limited_log.log(logging.INFO, "gossip keys were changed", pool=pool, keys=len(keys))
        self.keyrings.save(pool, keys)


def _log_member_event(event: MemberJoined | MemberLeft | MemberFailed | MemberUpdated, member: Member, pool: str) -> None:
    level, text = _MEMBER_EVENTS[type(event)]
    _member_log.log(level, text, pool=pool, member=member.name, address=join_host_port(member.address, member.port))
    # Any member can forge tags, so they must not make this agent reject a server.
    if member.status == ALIVE and has_unsupported_release(member.tags):
        _limited_log.error(
            f"member runs a release that is too old for this agent, and may serve wrong data: {UPGRADE_ADVICE}",
            pool=pool,
            member=member.name,
            release=member.tags[RELEASE_TAG],
        )


def _log_move(event: MemberMoved, pool: str) -> None:
    member = event.member
    _member_log.log(
        logging.INFO,
        "client has moved to a new address" if parse_server(member) is None else "server has moved to a new address",
        pool=pool,
        member=member.name,
        address=join_host_port(member.address, member.port),
        old_address=join_host_port(*event.previous),
    )


def _log_name_conflict(member: Member, other_address: tuple[str, int]) -> None:
    _limited_log.error(
        "two nodes have the same name, change node_name on one of them and restart it",
        name=member.name,
        address=join_host_port(member.address, member.port),
        other_address=join_host_port(*other_address),
    )
