"""Gossip pool: connects the protocol core in `gossip.serf` to sockets and timers.

After each input to the core (packets, stream data, a deadline, a call from the agent), the pool processes its output: packets
to send, streams to run, events to deliver, and the next deadline. Before it reports a reached deadline, it passes in the
waiting packets. After a stall of the event loop, acks thus count before timeouts.
"""

import asyncio
import logging
import random
import socket
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial
from ipaddress import ip_address
from pathlib import Path
from typing import Final

import msgspec

from discovery.base.errors import RequestFailed
from discovery.base.identifiers import split_host_port
from discovery.base.limits import ClientQuota
from discovery.gossip.events import (
    Event,
    Member,
    MemberStatus,
)
from discovery.gossip.keys import INSTALL, LIST, REMOVE, USE, KeyResult
from discovery.gossip.members import MAX_INCARNATION, Address
from discovery.gossip.security import Keyring, Protection
from discovery.gossip.serf import (
    MEMBER_OF_TAG,
    Serf,
    SerfOptions,
)
from discovery.gossip.swim import GossipWarning, OutboundStream
from discovery.gossip.timing import LAN, Timing
from discovery.gossip.vivaldi import Coordinate as GossipCoordinate
from discovery.model.records import Coordinate
from discovery.model.server_members import CLUSTER_TAG
from discovery.tasks import BackgroundTasks, Guard, OrderedSet, keep_running, runtime
from discovery.tasks.accepting import accept_connections, attach
from discovery.tasks.ticks import find_next_tick
from discovery.telemetry import Metrics, fields

from .allowed_networks import AllowedNetworks
from .snapshot_file import SnapshotFile
from .sockets import InboundConnection, UdpSocket, bind_sockets, run_stream
from .stream_worker import StreamWorker

_RECEIVE_SECONDS: Final = 0.01
"""Maximum time for processing packets in one event loop iteration, so that a flood does not delay other tasks."""
_MAX_STREAMS: Final = 128
_MAX_STREAMS_PER_HOST: Final = 32
_FLUSH_INTERVAL_SECONDS: Final = 0.5
_REJOIN_INTERVAL_SECONDS: Final = 30.0
_JOIN_DELAY_SECONDS: Final = 0.3
"""Time for which a join waits for one address before it also contacts the next one."""
_MAX_RECONNECTS: Final = 16
_RECONNECT_PAUSE_SECONDS: Final = 1.0
_SMALL_POOL_MEMBERS: Final = 32
"""Number of live members up to which a rejoin is a full join. They are too few to overload a server, and may be cut off."""
_WARNINGS_INTERVAL_SECONDS: Final = 10.0
_WARNINGS_PER_INTERVAL: Final = 20


class PoolMetrics:
    """Copier of one pool's counters to the agent's metrics, which runs periodically.

    Metrics without labels are shared by all pools of the agent.
    """

    def __init__(self, core: Serf, metrics: Metrics) -> None:
        self._core = core
        self._metrics = metrics
        self._last_counts: Counter[str] = Counter()
        self._counters = {
            "alive messages": metrics.memberlist_msg_alive,
            "suspect messages": metrics.memberlist_msg_suspect,
            "dead messages": metrics.memberlist_msg_dead,
            "degraded probes": metrics.memberlist_degraded_probe,
            "queries": metrics.serf_queries,
            "query responses": metrics.serf_query_responses,
            "bad packets": metrics.memberlist_msg_bad,
            "bad streams": metrics.memberlist_msg_bad,
            "bad push/pulls": metrics.memberlist_msg_bad,
        }

    def update(self) -> None:
        swim = self._core.swim
        metrics = self._metrics
        for name, counter in self._counters.items():
            for _ in range(swim.counters[name] - self._last_counts[name]):
                counter.inc()
        self._last_counts = Counter(swim.counters)
        metrics.memberlist_health_score.set(swim.awareness.score)
        for duration in swim.take_probe_durations():
            metrics.memberlist_probe_node.observe(duration)
        intents, queries, events = self._core.queue_lengths()
        metrics.serf_queue_intent.observe(intents)
        metrics.serf_queue_query.observe(queries)
        metrics.serf_queue_event.observe(events)


class JoinFailed(RequestFailed):
    """None of the addresses could be contacted. `failures` contains the reason for each."""

    def __init__(self, failures: Sequence[str]) -> None:
        count = "1 error" if len(failures) == 1 else f"{len(failures)} errors"
        lines = "".join(f"\t* {failure}\n" for failure in failures)
        super().__init__(f"{count} occurred:\n{lines}\n")


class PoolOptions(msgspec.Struct, frozen=True, kw_only=True):
    """Options of a gossip pool. All times are in seconds."""

    name: str
    bind_address: str
    advertise_address: str = ""
    """Address at which other members reach this one. The default is `bind_address`."""
    port: int
    """Port for UDP and TCP. 0 selects a free port."""
    timing: Timing = LAN
    tags: dict[str, str] = msgspec.field(default_factory=dict)
    keyring: Sequence[bytes] | None = None
    """Keys of 16, 24 or 32 bytes, primary first."""
    verify_incoming: bool = True
    verify_outgoing: bool = True
    """Whether received and sent gossip must be encrypted. Both are disabled only while encryption is being introduced."""
    compress: bool = False
    """Compress sent messages. Received messages may always be compressed."""
    snapshot_path: Path | None = None
    rejoin_after_leave: bool = False
    merge_check: Callable[[Sequence[Member]], None]
    """Check that raises `RefusedMerge` for members that may not be in this pool.

    It is called with all members of a cluster before a join, and with each new member.
    """
    identity_tag: str = ""
    """Name of the tag that identifies a member in addition to its name.

    If a new member has the same value as a live member, `merge_check` gets the live member and then the new one.
    """
    has_join_addresses: bool = False
    """Whether the caller has its own addresses for joining the cluster.

    If so, the pool checks the name of a missing member before it reconnects, so that it never joins a different node that now has
    the member's address.
    """
    allowed_cidrs: Sequence[str] = ()
    """Networks in which members are accepted. If it is empty, all addresses are accepted."""
    reconnect_timeout: float = 72 * 3600.0
    tombstone_timeout: float = 24 * 3600.0
    leave_propagate_delay: float = 3.0


class GossipPool:
    """Member of a gossip pool.

    `on_event` is called in the event loop for each event, in order, including those about this member. `rng` generates the
    nonces for encryption, so it must be a `random.SystemRandom` outside of tests. `metrics` receives the metrics of the pool.
    """

    def __init__(
        self,
        options: PoolOptions,
        *,
        on_event: Callable[[Event], None],
        rng: random.Random,
        log: logging.Logger,
        metrics: Metrics | None = None,
    ) -> None:
        self._options = options
        self._on_event = on_event
        self._rng = rng
        self._log = log
        self._metrics = metrics or Metrics()
        self._keyring = Keyring(options.keyring) if options.keyring else None
        self.describe_problem: Callable[[], str] = lambda: ""
        self._core: Serf | None = None
        self._udp_socket: UdpSocket | None = None
        self._listening: socket.socket | None = None
        self._connections: OrderedSet[InboundConnection] = OrderedSet()
        self._tasks = BackgroundTasks()
        self._stream_quota = ClientQuota(_MAX_STREAMS, _MAX_STREAMS_PER_HOST)
        self._stream_worker = StreamWorker()
        self._deadline_handle: asyncio.TimerHandle | None = None
        self._next_deadline = 0.0
        self._left = asyncio.Event()
        self._flush_handle: asyncio.TimerHandle | None = None
        self._metrics_handle: asyncio.TimerHandle | None = None
        self._warning_log = _WarningLog(log)
        self._snapshot: SnapshotFile | None = None
        self._alive_before_start: frozenset[str] = frozenset()
        self._former_members: dict[str, Address] = {}
        """Members of an earlier run, by name."""
        self._allowed = AllowedNetworks(options.allowed_cidrs) if options.allowed_cidrs else None

    # --- Start and stop ---

    async def start(self, *, rejoin: bool = True, flush_keys: Callable[[], Awaitable[str]] | None = None) -> None:
        """Bind the sockets.

        With `rejoin`, also begin to contact the members of an earlier run. Raises `OSError`, `TagsTooLarge` and `KeyRefused`.

        The response to a key change waits for `flush_keys`, which returns an error message if the keys are not on disk.
        """
        options = self._options
        udp, tcp = bind_sockets(options.bind_address, options.port)
        self._udp_socket = UdpSocket(udp, self._metrics, self._allowed)
        address = (options.advertise_address or options.bind_address, udp.getsockname()[1])
        try:
            core = self._core = self._create_core(address)
            self._restore(core)
        except BaseException:
            udp.close()
            tcp.close()
            raise
        loop = asyncio.get_running_loop()
        self._listening = tcp
        self._tasks.spawn(keep_running(accept_connections, tcp, self._admit))
        if flush_keys is not None:
            core.after_keys_stored = lambda respond: self._tasks.spawn(self._respond_when_stored(flush_keys, respond))
        loop.add_reader(udp.fileno(), self._on_readable)
        core.start(runtime.monotonic())
        self._update_metrics(loop, PoolMetrics(core, self._metrics))
        self._process_output()
        if rejoin:
            self.rejoin()

    def _create_core(self, address: Address) -> Serf:
        options = self._options
        protection = Protection(
            self._rng,
            self._keyring,
            verify_incoming=options.verify_incoming,
            verify_outgoing=options.verify_outgoing,
            compress=options.compress,
        )
        serf_options = SerfOptions(
            name=options.name,
            address=address,
            tags=options.tags,
            # The clock is a simple source of a number that grows from run to run.
            incarnation=int(runtime.time()) & MAX_INCARNATION,
            unix_time=runtime.time(),
            timing=options.timing,
            merge_check=self._check_members,
            diagnose=lambda: (int(runtime.time()), self.describe_problem()),
            identity_tag=options.identity_tag,
            has_join_addresses=options.has_join_addresses,
            reconnect_timeout=options.reconnect_timeout,
            tombstone_timeout=options.tombstone_timeout,
            leave_propagate_delay=options.leave_propagate_delay,
        )
        return Serf(serf_options, protection, self._rng, runtime.monotonic())

    def _check_members(self, members: Sequence[Member]) -> None:
        self._options.merge_check(members)
        if self._allowed is not None:
            self._allowed.check_member(members, self._options.name)

    def _restore(self, core: Serf) -> None:
        """Restore the snapshot of an earlier run."""
        if self._options.snapshot_path is None:
            return
        snapshot = self._snapshot = SnapshotFile(self._options.snapshot_path, keep_on_leave=self._options.rejoin_after_leave)
        snapshot.open()
        core.restore(snapshot.content)
        self._alive_before_start = frozenset(snapshot.content.nodes or snapshot.content.names_at_leave)
        self._former_members = {name: address for name, address in snapshot.content.nodes.items() if name != self._options.name}

    async def stop(self) -> None:
        """Stop immediately. Other members see a failure, unless `leave` was called before."""
        loop = asyncio.get_running_loop()
        for handle in (self._deadline_handle, self._flush_handle, self._metrics_handle):
            if handle is not None:
                handle.cancel()
        await self._tasks.cancel_all()
        await self._stream_worker.close()
        if self._udp_socket is not None:
            loop.remove_reader(self._udp_socket.fileno())
            self._udp_socket.close()
        if self._listening is not None:
            self._listening.close()
        for connection in list(self._connections):
            connection.abort()
        snapshot = self._snapshot
        self._udp_socket = self._listening = self._snapshot = None
        if snapshot is not None and self._core is not None:
            snapshot.flush(self._core.clocks())
            await snapshot.close()

    async def leave(self) -> None:
        """Leave the pool gracefully, and wait until the other members had time to learn of it. Call `stop` afterwards."""
        await self._tasks.cancel_all()
        if self._snapshot is not None:
            self._snapshot.leave(self._require_core().clocks())
        self._require_core().leave(runtime.monotonic())
        self._process_output()
        await self._left.wait()

    # --- Join ---

    async def join(self, addresses: Sequence[str], *, is_rejoin: bool = False) -> int:
        """Join the cluster at `host`, `host:port` or `[v6]:port`. Return the number of contacted nodes. Raises `JoinFailed`.

        The addresses are contacted in the given order. If they belong to different clusters, this node therefore joins the
        cluster that responds at the earliest address.

        `is_rejoin` says that this is not the first attempt. If this node is in a large pool by now, it then exchanges the member
        list only with nodes that do not know it.
        """
        is_short = is_rejoin and self._require_core().alive_count() > _SMALL_POOL_MEMBERS
        join_node = self._exchange_records if is_short else partial(self._join_node, self._require_core().join)
        joins: list[asyncio.Task[str]] = []
        async with asyncio.TaskGroup() as group:
            lookups = [group.create_task(self._try_resolve(address)) for address in addresses]
            if lookups:
                await asyncio.wait(lookups, timeout=_JOIN_DELAY_SECONDS)
            for lookup in sorted(lookups, key=lambda lookup: not lookup.done()):
                for destination in (await lookup)[0]:
                    joins.append(group.create_task(join_node(destination)))
                    await asyncio.wait(joins[-1:], timeout=_JOIN_DELAY_SECONDS)
        errors = [join.result() for join in joins]
        contacted = errors.count("")
        failures = [failure for failure in (*(lookup.result()[1] for lookup in lookups), *errors) if failure]
        if not contacted and failures:
            raise JoinFailed(failures)
        for failure in failures:
            self._log.warning("cannot join a node", extra=fields(error=failure))
        return contacted

    async def _exchange_records(self, destination: Address) -> str:
        """Run a short push/pull with one node, and join it if necessary. Return the error, or an empty text."""
        core = self._require_core()
        stream = await self._run_stream(core.swim.exchange_records(destination), None)
        if stream.needs_join:
            return await self._join_node(core.join, destination)
        return "" if stream.error is None else f"Failed to join {destination[0]}: {stream.error}"

    async def _join_node(self, open_stream: Callable[[Address], OutboundStream], destination: Address) -> str:
        """Exchange the state with one node. Return the error, or an empty text."""
        stream = await self._run_stream(open_stream(destination), open_stream)
        if stream.error is not None:
            return f"Failed to join {destination[0]}: {stream.error}"
        if self.local_member().status is MemberStatus.ALIVE:
            self._require_core().broadcast_join(runtime.monotonic())
            self._process_output()
        return ""

    async def _try_resolve(self, address: str) -> tuple[list[Address], str]:
        """Resolve an address to the IP addresses and ports of its nodes. Return them, and the error text if there are none."""
        try:
            return await self._resolve(address), ""
        except OSError as error:
            return [], f"Failed to resolve {address}: {_format_lookup_error(address, error)}"
        except ValueError as error:
            return [], f"Failed to resolve {address}: {error}"

    async def _resolve(self, address: str) -> list[Address]:
        host, port = split_host_port(address, self._require_core().local_member().port)
        try:
            return [(str(ip_address(host)), port)]
        except ValueError:
            results = await asyncio.get_running_loop().getaddrinfo(host, port)
        return list(dict.fromkeys((str(target[0]), port) for *_, target in results))

    def rejoin(self) -> None:
        """Begin to contact the members of an earlier run."""
        local = self.local_member()
        # After a change of addresses, this node may have that of another member.
        former = [member for member in self._former_members.items() if member[1] != (local.address, local.port)]
        self._rng.shuffle(former)
        if former:
            if CLUSTER_TAG in local.tags or not self._options.has_join_addresses:
                self._tasks.spawn(self._rejoin(former))
            self._tasks.spawn(self._reconnect_missing(former))

    async def _rejoin(self, former: list[tuple[str, Address]]) -> None:
        """Contact the members of an earlier run until one responds or another member has joined."""
        while not await self._rejoin_any([address for _, address in former]):
            self._log.warning(
                "cannot rejoin any known member, will retry",
                extra=fields(members=len(former), retry_seconds=_REJOIN_INTERVAL_SECONDS),
            )
            await asyncio.sleep(_REJOIN_INTERVAL_SECONDS)
            if self._require_core().alive_count() > 1:
                return

    async def _reconnect_missing(self, former: list[tuple[str, Address]]) -> None:
        """Contact some missing members of an earlier run by name, and repeat that while this member is alone.

        `_rejoin` alone is not enough: it may be waiting for an unused address, or have reached a member that has also restarted
        and knows no others.
        """
        await asyncio.sleep(_JOIN_DELAY_SECONDS)
        core = self._require_core()
        while True:
            missing = [member for member in former if core.member(member[0]) is None]
            for name, address in self._rng.sample(missing, min(len(missing), _MAX_RECONNECTS)):
                if core.member(name) is None:
                    core.reconnect(name, address)
                    self._process_output()
                    if len(former) > _SMALL_POOL_MEMBERS:
                        # Each reconnect exchanges the whole member list, and the first one usually finds all members.
                        await asyncio.sleep(_RECONNECT_PAUSE_SECONDS)
            await asyncio.sleep(_REJOIN_INTERVAL_SECONDS)
            if core.alive_count() > 1:
                return

    async def _rejoin_any(self, addresses: list[Address]) -> bool:
        for host, port in addresses:
            error = await self._join_node(self._require_core().rejoin, (host, port))
            if not error:
                self._log.info("rejoined a known member", extra=fields(address=host, port=port))
                return True
            self._log.info("cannot rejoin a known member", extra=fields(address=host, port=port, error=error))
        return False

    # --- Interface for the agent ---

    def _require_core(self) -> Serf:
        assert self._core is not None, "the pool is not started"
        return self._core

    def members(self, role: str | None = None) -> list[Member]:
        """Return all members, or those with this value of the tag `role`."""
        return self._require_core().members(role)

    def count_with_status(self, status: MemberStatus) -> int:
        return self._require_core().count_with_status(status)

    def member(self, name: str) -> Member | None:
        return self._require_core().member(name)

    def find_members(self, name: str) -> list[Member]:
        """Return the members that have this name, in any letter case."""
        return self._require_core().find_members(name)

    def extra_suspicion_seconds(self) -> float:
        """Return the time by which the size of the pool delays a failure. See `Swim.extra_suspicion_seconds`."""
        return self._core.swim.extra_suspicion_seconds() if self._core is not None else 0.0

    def is_suspect(self, name: str) -> bool:
        """Return whether a member has missed a probe, and has not refuted the suspicion yet."""
        node = self._core.swim.members.get(name) if self._core is not None else None
        return node is not None and node.suspicion is not None

    def may_be_alive(self, name: str) -> bool:
        """Return whether a member is alive, or was at the end of this node's previous run."""
        node = self._core.swim.members.get(name) if self._core is not None else None
        return name in self._alive_before_start or (node is not None and not node.is_dead_or_left)

    def count_members(self) -> int:
        """Return the number of members that failure detection tracks, including recently failed ones."""
        return len(self._core.swim.members) if self._core is not None else 0

    def local_member(self) -> Member:
        return self._require_core().local_member()

    def stats(self) -> dict[str, str]:
        """Return the `serf_lan` section of `consul info`."""
        return self._require_core().stats()

    def counters(self) -> dict[str, int]:
        """Return counters of received messages and of problems. The keys are names such as "bad packets" or "failed probes".

        "dropped packets" counts the packets that were not sent, because the system's send buffer was full or the destination was
        unreachable.
        """
        dropped = self._udp_socket.dropped if self._udp_socket is not None else 0
        return {**self._require_core().swim.counters, "dropped packets": dropped}

    def rejected_peers(self) -> dict[str, str]:
        """Return the peers whose messages were rejected within the last minute: IP address and reason."""
        return self._require_core().swim.rejected_peers.recent(runtime.monotonic())

    def coordinate(self) -> Coordinate:
        return _to_record(self._require_core().coordinate())

    def coordinate_of(self, name: str) -> Coordinate | None:
        """Return the coordinate of a member that this agent has probed itself, or None."""
        coordinate = self._require_core().coordinate_of(name)
        return _to_record(coordinate) if coordinate is not None else None

    def update_tags(self, tags: dict[str, str]) -> None:
        """Replace the tags of this member. Raises `TagsTooLarge`."""
        self._require_core().update_tags(tags, runtime.monotonic())
        self._process_output()

    def set_cluster(self, cluster: str, other_tags: Mapping[str, str] | None = None) -> None:
        """Announce the cluster whose data this member stores, so that members of other clusters are rejected.

        This may be called before `start`.
        """
        tags = {CLUSTER_TAG: cluster, **(other_tags or {})}
        if self._core is None:
            self._options = msgspec.structs.replace(self._options, tags=self._options.tags | tags)
        elif (local := self.local_member()).status is MemberStatus.ALIVE and local.tags.get(CLUSTER_TAG) != cluster:
            self.update_tags({name: value for name, value in local.tags.items() if name != MEMBER_OF_TAG} | tags)

    def set_tag(self, name: str, value: str) -> None:
        """Set one tag of this member, or remove it if `value` is empty.

        This may be called before `start`. Raises `TagsTooLarge`.
        """
        old = self._options.tags if self._core is None else self.local_member().tags
        tags = {**old, name: value} if value else {other: text for other, text in old.items() if other != name}
        if self._core is None:
            self._options = msgspec.structs.replace(self._options, tags=tags)
        elif tags != old and self.local_member().status is MemberStatus.ALIVE:
            self.update_tags(tags)

    def send_user_event(self, name: str, payload: bytes, coalesce: bool) -> None:
        """Send a user event to all members, including this one. Raises `UserEventTooLarge`."""
        self._require_core().send_user_event(name, payload, coalesce, runtime.monotonic())
        self._process_output()

    def has_leave_intent(self, name: str) -> bool:
        """Return whether a node that is not in the member list was reported as left within the last minutes."""
        return self._require_core().has_leave_intent(name)

    def report_past_failure(self, name: str) -> None:
        """Tell a live member that it had been declared failed. See `Swim.report_past_failure`."""
        self._require_core().swim.report_past_failure(name)
        self._process_output()

    def is_healthy(self) -> bool:
        """Return whether probes show no sign of trouble. See `Swim.is_healthy`."""
        return self._core is None or self._core.swim.is_healthy(runtime.monotonic())

    def has_udp(self) -> bool:
        return self._core is not None and self._core.swim.has_udp(runtime.monotonic())

    def is_missing_udp(self, name: str) -> bool:
        return self._core is not None and self._core.swim.is_missing_udp(name, runtime.monotonic())

    def is_cut_off(self) -> bool:
        """Return whether this node hears from no other member. See `Swim.is_cut_off`."""
        return self._core is not None and self._core.swim.is_cut_off(runtime.monotonic())

    def ping(self, host: str, port: int | None, on_ack: Callable[[], None]) -> None:
        """Ping an address over UDP. Without a `port`, use the same port as this node's."""
        swim = self._require_core().swim
        swim.ping((host, port or swim.local_node.address[1]), on_ack)
        self._process_output()

    def probe_now(self, name: str) -> None:
        """Probe a member out of turn. It becomes suspect if it does not respond."""
        self._require_core().swim.probe_now(name, runtime.monotonic())
        self._process_output()

    def force_leave(self, name: str, prune: bool = False, *, allow_unknown: bool = False) -> None:
        """Force a failed member into the left state. `prune` also removes it. Raises `UnknownMember` without `allow_unknown`."""
        self._require_core().force_leave(name, prune, runtime.monotonic(), allow_unknown=allow_unknown)
        self._process_output()

    @property
    def keyring(self) -> Keyring:
        """Keyring of this member. Use it only if gossip is encrypted.

        Changes to this object are neither sent to other members nor stored on disk.
        """
        assert self._keyring is not None
        return self._keyring

    async def install_key(self, key: bytes, *, relay_factor: int = 0) -> KeyResult:
        """Install a key on all members. Raises `KeyRefused` for an invalid key, before anything is sent.

        `relay_factor` is the number of other members through which each response is sent again, in case the first is lost.
        """
        return await self._run_key_operation(INSTALL, key, relay_factor)

    async def use_key(self, key: bytes, *, relay_factor: int = 0) -> KeyResult:
        """Make an installed key the primary key of all members."""
        return await self._run_key_operation(USE, key, relay_factor)

    async def remove_key(self, key: bytes, *, relay_factor: int = 0) -> KeyResult:
        return await self._run_key_operation(REMOVE, key, relay_factor)

    async def list_keys(self, *, relay_factor: int = 0) -> KeyResult:
        return await self._run_key_operation(LIST, b"", relay_factor)

    async def _run_key_operation(self, operation: str, key: bytes, relay_factor: int) -> KeyResult:
        response: asyncio.Future[KeyResult] = asyncio.get_running_loop().create_future()

        def on_finished(result: KeyResult) -> None:
            if not response.done():
                response.set_result(result)

        self._require_core().run_key_operation(operation, key, on_finished, runtime.monotonic(), relay_factor=relay_factor)
        self._process_output()
        return await response

    async def _respond_when_stored(self, flush_keys: Callable[[], Awaitable[str]], respond: Callable[[str], None]) -> None:
        respond(await flush_keys())
        self._process_output()

    # --- Event loop ---

    def _admit(self, sock: socket.socket, _address: Address) -> None:
        self._tasks.spawn(attach(self._accept, sock), expected=(OSError,))

    def _accept(self) -> InboundConnection:
        timeout = self._options.timing.tcp_timeout
        return InboundConnection(
            self._require_core().accept_stream,
            self._process_output,
            self._connections,
            self._stream_worker,
            quota=self._stream_quota,
            timeout=timeout,
            metrics=self._metrics,
            allowed=self._allowed,
        )

    def _on_readable(self) -> None:
        self._receive(_RECEIVE_SECONDS)
        self._process_output()

    def _receive(self, seconds: float) -> None:
        """Process waiting packets, for at most this time."""
        core = self._require_core()
        if self._udp_socket is not None:
            for data, source in self._udp_socket.receive(runtime.monotonic() + seconds):
                core.receive_packet(data, source, runtime.monotonic())

    def _on_deadline(self) -> None:
        self._deadline_handle = None
        with Guard("gossip timer failed, will restart"):
            # After a stall, more packets are waiting. Half of its duration is enough for them, and a flood cannot prolong it.
            self._receive(max(_RECEIVE_SECONDS, (runtime.monotonic() - self._next_deadline) / 2))
            self._require_core().tick(runtime.monotonic())
            self._process_output()
            return
        self._schedule_deadline(runtime.monotonic() + _RECEIVE_SECONDS)

    def _process_output(self) -> None:
        """Process the output of the core: packets, streams, events, warnings and the next deadline."""
        core = self._require_core()
        if self._udp_socket is None:
            return
        for packet in core.take_packets():
            if not self._udp_socket.send(packet):
                core.on_send_failed(packet.destination, runtime.monotonic())
        for stream in core.take_streams():
            self._tasks.spawn(self._run_stream(stream, core.rejoin))
        for event in core.take_events():
            self._deliver(event)
        self._warning_log.write(core.take_warnings(), runtime.monotonic())
        if core.has_left:
            self._left.set()
        self._schedule_flush()
        self._schedule_deadline(core.deadline())

    def _schedule_deadline(self, deadline: float) -> None:
        if self._deadline_handle is not None:
            if self._next_deadline == deadline:
                return
            self._deadline_handle.cancel()
        self._next_deadline = deadline
        delay = max(0.0, deadline - runtime.monotonic())
        self._deadline_handle = asyncio.get_running_loop().call_later(delay, self._on_deadline)

    def _deliver(self, event: Event) -> None:
        if self._snapshot is not None:
            self._snapshot.record(event)
        with Guard(f"cannot handle gossip event {type(event).__name__}"):
            self._on_event(event)

    def _schedule_flush(self) -> None:
        snapshot = self._snapshot
        if snapshot is not None and self._flush_handle is None and snapshot.has_changes(self._require_core().clocks()):
            self._flush_handle = asyncio.get_running_loop().call_later(_FLUSH_INTERVAL_SECONDS, self._flush_snapshot)

    def _flush_snapshot(self) -> None:
        self._flush_handle = None
        if self._snapshot is not None:
            self._snapshot.flush(self._require_core().clocks())

    def _update_metrics(self, loop: asyncio.AbstractEventLoop, pool_metrics: PoolMetrics) -> None:
        self._metrics_handle = loop.call_at(find_next_tick(loop.time()), self._update_metrics, loop, pool_metrics)
        pool_metrics.update()

    async def _run_stream(self, stream: OutboundStream, reopen: Callable[[Address], OutboundStream] | None) -> OutboundStream:
        """Run an outbound stream, and return the stream of the last attempt.

        If the cluster first has to confirm that this node has a new address, wait for that and try once more.
        """
        await run_stream(stream, self._options.bind_address, self._stream_worker, self._metrics, self._allowed)
        if stream.error is not None:
            host, port = stream.destination
            self._log.debug("outbound gossip stream failed", extra=fields(address=host, port=port, error=stream.error))
        self._process_output()
        if stream.repeat_after is None or reopen is None:
            return stream
        await asyncio.sleep(stream.repeat_after)
        return await self._run_stream(reopen(stream.destination), None)


class _WarningLog:
    """Rate-limited log of the warnings of the core."""

    def __init__(self, log: logging.Logger) -> None:
        self._log = log
        self._interval_started_at = 0.0
        self._written = 0

    def write(self, warnings: list[GossipWarning], now: float) -> None:
        if now - self._interval_started_at >= _WARNINGS_INTERVAL_SECONDS:
            self._start_interval(now)
        for warning in warnings:
            self._written += 1
            if self._written <= _WARNINGS_PER_INTERVAL:
                self._log.warning(warning.text, extra=fields(**warning.fields))

    def _start_interval(self, now: float) -> None:
        if self._written > _WARNINGS_PER_INTERVAL:
            self._log.warning(
                "too many gossip warnings, some are not shown", extra=fields(count=self._written - _WARNINGS_PER_INTERVAL)
            )
        self._interval_started_at = now
        self._written = 0


def _format_lookup_error(address: str, error: OSError) -> str:
    """Return the error text for a failed lookup of a host name, in Go's wording."""
    host = address.partition(":")[0]
    unknown = isinstance(error, socket.gaierror) and error.errno == socket.EAI_NONAME
    return f"lookup {host}: {'no such host' if unknown else (error.strerror or str(error)).lower()}"


def _to_record(coordinate: GossipCoordinate) -> Coordinate:
    return Coordinate(
        vec=list(coordinate.vec), error=coordinate.error, adjustment=coordinate.adjustment, height=coordinate.height
    )
