"""The replica: one server's copy of the replicated state, and the code that connects Raft to the disk and the network.

The Raft core (`raft.core`) does no I/O. It only returns what must be stored, sent and applied. The replica does this work on the
event loop, which also serves requests and heartbeats, so no part of the work may take long.

Terms:

- A *command* is one write. A *block* is a list of commands that is stored as one log entry.
- An *iteration* (`_run_once`) proposes the waiting commands, starts what Raft wants stored and sent, and runs one pass of apply.
- A *pass of apply* applies committed entries to the store for about `APPLY_BUDGET` seconds at most. A large entry takes several
  passes. Between them the entry is *half applied*, and readers must wait (`finish_entry`).

The rule is to work in batches: all commands that wait at the same moment share a block. For example, at the leader:

1. Three clients call `propose` during the same iteration of the event loop. Each gets a future.
2. The replica's next iteration combines the three commands into entry 70. It sends one frame to each follower, while a thread
   writes the entry to the disk with one fsync.
3. A majority of the servers has stored entry 70, so Raft reports the entry as committed.
4. A pass of apply executes the three commands, and resolves each future with its result.

If the server loses its leadership between steps 2 and 3, the futures fail with `OutcomeUnknown`, because the next leader may
still commit the entry. Before step 2 they fail with `NoLeader`, and the callers can safely try again.

One entry for each command would be simpler, but every write would then pay the fixed cost of an entry on every server.

The event loop owns all state of this module. Only disk writes (`log_writer`), reads of old entries and the encoding of snapshots
(`snapshots`) run in threads. The replica reads the monotonic clock, not the loop's time. The loop's time may stand still during
an iteration, so after a pause of the process an expired lease would look valid.
"""

import asyncio
import logging
import math
from collections import deque
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Any, Final, TypeVar

import msgspec

from discovery.base.errors import DiscoveryError, NoLeader, OutcomeUnknown, RequestFailed
from discovery.base.identifiers import Address, RaftIndex, ServerId
from discovery.model import commands as c
from discovery.model.capabilities import Capability
from discovery.model.rpc.requests import DelaysReply
from discovery.raft.configuration import ChangeKind, ConfigurationChange
from discovery.raft.core import Raft, Ready, Role
from discovery.raft.errors import MalformedMessage, NotLeader, RaftError
from discovery.raft.messages import (
    AppendEntries,
    Configuration,
    Entry,
    EntryKind,
    InstallSnapshot,
    Message,
    SnapshotMeta,
    TimeoutNow,
    decode_configuration,
    encode,
)
from discovery.raft.options import Timings
from discovery.raft.ready import LogRead
from discovery.replication.timestamps import current_time
from discovery.state.store import ReadChunk, Result, StateLost, StateStore
from discovery.storage.errors import StorageError
from discovery.storage.force_configuration import is_forced
from discovery.storage.log import LogStore
from discovery.tasks import RAFT_THREADS, BackgroundTasks, OrderedSet, ReadAhead, runtime
from discovery.telemetry import Metrics, fields
from discovery.telemetry.delays import Delays

from .compaction import Compaction
from .condition import Condition, Source
from .disk_space import DiskSpace
from .leadership_transfer import Handover
from .log_writer import HANG_SECONDS, LogWriter
from .metrics import ReplicationMetrics
from .proposals import IsCommitted, Proposals, encode_proposal, fail_future, nothing_committed
from .read_barriers import ReadBarriers
from .received_blocks import ReceivedBlocks
from .store_reader import StoreReader

APPLY_BUDGET: Final = 0.005
"""Seconds after which a pass of apply ends, so that heartbeats and requests are not delayed. The next iteration continues."""

READ_BYTES: Final = 1 << 20
"""Maximum bytes of log entries that are read from the disk at once, to send them to a follower or to apply them."""

Send = Callable[[ServerId, bytes], None]
"""Sends a frame to the server with this id. Does not block, and may drop the frame."""

Leadership = tuple[Role, int, str | None]
"""Role of this server, current term, and id of the leader."""


class LeaderDelays:
    """Record of the periods in which the leader waited for its disk or its followers. `loop` has the event loop's delays."""

    def __init__(self, loop: Delays) -> None:
        self._loop = loop
        self._disk = Delays()
        self._replication = Delays()
        self._confirmation = Delays()

    def update(self, raft: Raft, *, is_writing: bool, oldest_round: int | None) -> None:
        """Record what the leader is waiting for. Time in which both the disk and the followers work counts for the disk."""
        commit = raft.commit_index if raft.role is Role.LEADER and raft.commit_index < raft.last_index else None
        self._disk.track(commit if is_writing else None)
        self._replication.track(None if is_writing else commit)
        self._confirmation.track(oldest_round)

    def report(self) -> DelaysReply:
        now = runtime.monotonic()
        return DelaysReply(
            loop=self._loop.relative_to(now),
            disk=self._disk.relative_to(now),
            replication=self._replication.relative_to(now),
            confirmation=self._confirmation.relative_to(now),
        )


class MessageRefused(Exception):
    """Error for a Raft message that no correct server would send. The message was not processed. The text is the reason."""

    def __init__(self, message: Message, reason: Exception) -> None:
        super().__init__(str(reason))
        self.message = message


class Hooks(msgspec.Struct):
    """Callbacks into the rest of the server."""

    leadership_acquired: Callable[[], None] = lambda: None
    """Called when this server has become the leader and has applied all entries of earlier terms."""
    leadership_lost: Callable[[], None] = lambda: None
    applied: Callable[[], None] = lambda: None
    """Called after each pass in which the replica has applied log entries to the store."""
    configuration_changed: Callable[[Configuration], None] = lambda configuration: None
    """Called when a change of the Raft configuration has been committed."""
    require_capability: Callable[[Capability], None] = lambda capability: None
    """Called when a request needs a capability. Raises `CapabilityUnavailable` if some servers do not support it."""
    may_lead: Callable[[], bool] = lambda: True
    """Returns whether this server would keep the leadership if a leader with a slow or full disk handed it over."""
    send_snapshot: Callable[[InstallSnapshot], None] = lambda header: None
    install_snapshot: Callable[[SnapshotMeta], None] = lambda meta: None
    failed: Callable[[BaseException], None] = lambda error: None
    """Called when this server cannot continue because of a disk failure or an internal error."""
    failure_effect: str = "the server stops"
    """Text for log messages that says what happens when `failed` is called."""


class _ApplyFailure(msgspec.Struct):
    """Record of a log entry that could not be applied.

    `advice` names the entry and tells the operator what to do. `current_at` is the last monotonic time at which the state was
    known to be up to date.
    """

    advice: str
    current_at: float


class _PendingChange(msgspec.Struct):
    """Change of the Raft configuration that is in the log but not applied yet."""

    index: int
    term: int
    done: asyncio.Future[None]


_UNKNOWN_AGE_SECONDS: Final = 365 * 86_400.0
"""Age to report for a state whose true age is unknown, because it may have stopped updating before this server started."""
_CATCH_UP_SECONDS: Final = 30.0
"""Time within which a follower usually receives the entries that it has missed while it was stopped or cut off."""
_OUTLAST_SECONDS: Final = 3.0
"""Seconds after which a frozen state, one that cannot follow the log, is assumed to lack writes if a leader is still working.

The delay is needed because the leader may fail at the same log entry. It then stops within this time, and nothing was missed.
"""
_MIN_FINISH_WRITES_SECONDS: Final = 1.0
_MAX_REPLAY_STALL_SECONDS: Final = 7.0
"""Maximum time that a request waits for a restarted server to apply its next entry. Equals the default `rpc_hold_timeout`."""
_REPLAY_CHECK_SECONDS: Final = 0.02
_NO_ADDRESS: Final = Address("")

T = TypeVar("T")


class _Application:
    """Progress of applying one log entry. A large entry is applied in several passes, between which other tasks run."""

    __slots__ = ("results", "steps")

    def __init__(self, store: StateStore, content: Sequence[c.Command[object]] | Configuration) -> None:
        self.results: list[Result] = []
        self.steps = (
            store.recover(content.ids()) if isinstance(content, Configuration) else store.apply_in_steps(content, self.results)
        )


class Replica:
    """Replica of the state on this server. All methods must be called on the event loop.

    `address_of` returns the address of a server by its id.
    """

    def __init__(
        self,
        *,
        raft: Raft,
        timings: Timings,
        log_store: LogStore,
        writer: LogWriter,
        space: DiskSpace,
        store: StateStore,
        address_of: Callable[[ServerId], Address],
        metrics: Metrics,
        log: logging.Logger,
        loop: asyncio.AbstractEventLoop,
    ) -> None:
        self._raft = raft
        self.timings = timings
        """Timeouts of Raft. A round trip between servers takes at most a third of the election timeout."""
        self._log_store = log_store
        self._writer = writer
        writer.on_idle = self._run_if_needed
        writer.on_failure = self._on_disk_failure
        writer.on_full = self._on_disk_full
        writer.on_writable = self._on_disk_writable
        writer.on_hang = self._on_disk_hang
        self.space = space
        self._store = store
        self.reader = StoreReader(store, self)
        self._restore_reader = ReadAhead(RAFT_THREADS)
        store.keep_chunk = self._locate_chunk
        store.read_ahead = self._restore_reader.read
        self._send: Send = lambda server_id, frame: None
        self._address_of = address_of
        self._metrics = metrics
        self._log = log
        self._loop = loop
        self.hooks = Hooks()
        self.handover = Handover(raft, space, self._find_noted_condition, lambda: self.hooks.may_lead(), log)
        self._proposals = Proposals(loop, metrics)
        self._barriers = ReadBarriers(loop, metrics)
        self._replication_metrics = ReplicationMetrics(metrics, raft, timings.heartbeat_interval)
        self.delays = LeaderDelays(metrics.loop_delays)
        self._to_apply: deque[Entry] = deque()
        self._application: _Application | None = None
        """Progress of applying the first entry of `_to_apply`. None if that entry has not been started."""
        self._is_behind = False
        """Whether this leader has told followers to apply entries that it has not applied itself yet."""
        self._application_waiters: list[asyncio.Future[None]] = []
        self.compaction = Compaction(raft=raft, log_store=log_store, writer=writer, space=space, guard=self._guarded)
        self._proposals.on_added = space.record_proposal
        space.measure_proposals = self._proposals.measure_bytes
        space.measure_growth = log_store.measure_growth
        self._reads = BackgroundTasks()
        self._received_blocks = ReceivedBlocks(store.schema)
        self._failure: _ApplyFailure | None = None
        self.pause_index = 0
        """Index of an entry after which applying pauses, so that `hooks.applied` sees the state at exactly this index."""
        self._change_lock = asyncio.Lock()
        self._pending_change: _PendingChange | None = None
        self._leadership_waiters: list[asyncio.Future[None]] = []
        self._leader_calls: OrderedSet[asyncio.Timeout] = OrderedSet()
        self._last_leadership = self._get_leadership()
        self._counted_campaigns = 0
        self._ready_term = -1
        self._leading_reported = False
        self._had_leader = False
        self._scheduled = False
        self._stopped = False
        self._started_at = runtime.monotonic()
        self._led_until = -math.inf
        """Monotonic time at which this server last stopped serving as the leader."""
        self.recovered_index = raft.last_index
        """Index of the last entry that was in the log when this server started."""
        self._rebuilt_index = 0
        """Commit index at the time when the leader had finished resending a lost log to this server (a rebuild).

        Until this entry is applied, the state lacks data that it had before the loss.
        """
        self._timer: asyncio.TimerHandle | None = None
        self._timer_at = math.inf
        self._noted_condition = self.condition
        self._condition_since = runtime.time()
        self._changed_at = self._started_at
        """Monotonic time of the last change of the condition or of the leader."""
        self._is_outlasted = False
        """Whether a leader has continued to work while this state could not follow the log, so that the state may lack writes."""
        self._gap_start = self._gap_end = -math.inf
        """Monotonic start and end of the latest period in which this server received no updates from a leader."""
        metrics.raft_applied_index.read = lambda: float(raft.applied_index)
        metrics.raft_last_index.read = lambda: float(raft.last_index)
        metrics.raft_peers.read = lambda: float(len(raft.configuration.servers))

    def start(self, send: Send) -> None:
        """Take part in the cluster. `send` delivers frames to the other servers."""
        self._send = send
        self._schedule()

    def stop(self) -> None:
        """Stop taking part in the cluster. Waiting calls fail with `OutcomeUnknown`."""
        self._halt(OutcomeUnknown("the server is shutting down"))

    # --- Condition ---

    @property
    def condition(self) -> Condition:
        """Current condition of this replica, such as up to date or catching up. See the table in the module `condition`."""
        raft = self._raft
        if self._stopped:
            return Condition.STOPPED
        if raft.installing is not None:
            return Condition.CATCHING_UP
        if self._failure is not None:
            return Condition.CANNOT_APPLY
        applied = raft.applied_index
        is_replaying = applied < self.recovered_index and applied < raft.last_index
        lacks_earlier_state = is_replaying or raft.is_rebuilding or applied < self._rebuilt_index
        if raft.leader_id is None and (lacks_earlier_state or not self._had_leader):
            return Condition.STARTING if self._had_leader or self.recovered_index else Condition.NEW
        if lacks_earlier_state:
            return Condition.STALLED if self.space.is_full else Condition.CATCHING_UP
        if (self.space.is_full or self._writer.hanging_seconds) and raft.role is not Role.LEADER:
            return Condition.DISK_FULL if self.space.is_full else Condition.DISK_HANGS
        return Condition.CURRENT

    def describe_problem(self) -> str:
        """Return a fault of this replica that needs an operator, or an empty text. Unlike `condition`, this covers leaders."""
        if self.condition.is_frozen:
            return self.condition.reason
        if self._writer.hanging_seconds:
            return Condition.DISK_HANGS.reason
        if self.space.is_low or self.space.is_full:
            return "its disk is almost full"
        return "its disk is very slow" if self.handover.write_times.is_slow else ""

    def _note_condition(self) -> None:
        """Record the time at which the condition changes.

        If the state has just become frozen (unable to follow the log), fire all watches to end blocking queries and cached
        responses.
        """
        condition = self.condition
        if condition is not self._noted_condition:
            self._noted_condition = condition
            self._condition_since = runtime.time()
            self._changed_at = runtime.monotonic()
            if condition.is_frozen:
                for _ in self._store.watches.fire_all():
                    pass
        outlasted_at = self._changed_at + _OUTLAST_SECONDS
        if condition is Condition.DISK_HANGS:
            # With shared storage, the leader's disk hangs too. It commits nothing, but sends heartbeats until its write timeout.
            outlasted_at += max(0.0, self.timings.write_timeout - HANG_SECONDS)
        self._is_outlasted = condition.is_frozen and (self._is_outlasted or self._raft.leader_contact > outlasted_at)

    def _note_gap(self, now: float) -> None:
        """Record a period without contact to a leader, before a new message resets the time of the last contact.

        The next entries may have been written at any time in that period, so receiving them does not prove that the state is
        recent.
        """
        if (age := self.last_contact()) > self.timings.election_timeout:
            if now > self._gap_end + _CATCH_UP_SECONDS:
                self._gap_start = now - age
            self._gap_end = now

    @property
    def is_left_behind(self) -> bool:
        """Whether this state cannot follow the log and may have missed writes.

        It may have missed writes if there is a leader now, or if a leader has continued to work after the state stopped.
        """
        return self.condition.is_frozen and (self.known_leader or self._is_outlasted)

    def find_token_source(self) -> Source:
        """Return whose state must be used to check tokens: that of this replica, that of the leader, or neither.

        If a leader has continued to work after this state stopped following the log, this state may contain revoked tokens.
        """
        return "leader" if self._is_outlasted else self.condition.tokens

    def _find_noted_condition(self) -> tuple[Condition, float]:
        self._note_condition()
        return self._noted_condition, self._condition_since

    def explain_condition(self) -> str:
        """Return why this server cannot apply or write its log, and what to do.

        Return an empty string if it has no such problem.
        """
        return self._failure.advice if self._failure else self.space.describe()

    def last_contact(self) -> float:
        """Return the age of the state in seconds, usually the time since the last message from the leader. 0 on the leader.

        While the disk is full or hangs, or an entry cannot be applied, the age keeps growing even if messages arrive.
        """
        if self.is_leader:
            return 0.0
        failed_seconds = runtime.monotonic() - self._failure.current_at if self._failure else 0.0
        return max(self.space.full_seconds, self._writer.hanging_seconds, failed_seconds, self.measure_silence())

    def measure_silence(self) -> float:
        """Return the seconds since the last message from the leader, or since the start. 0 on the leader itself."""
        return 0.0 if self.is_leader else runtime.monotonic() - max(self._raft.leader_contact, self._started_at)

    def measure_leaderless_seconds(self) -> float:
        """Return the seconds since this server last heard from a leader or served as one. Winning an election is not enough."""
        if self.leader_ready:
            return 0.0
        return runtime.monotonic() - max(self._raft.leader_contact, self._started_at, self._led_until)

    # --- Status ---

    @property
    def server_id(self) -> ServerId:
        return self._raft.server_id

    @property
    def configuration(self) -> Configuration:
        return self._raft.configuration

    @property
    def term(self) -> int:
        return self._raft.term

    @property
    def proven_term(self) -> int:
        return self._raft.proven_term

    @property
    def last_index(self) -> RaftIndex:
        return RaftIndex(self._raft.last_index)

    @property
    def commit_index(self) -> RaftIndex:
        return RaftIndex(self._raft.commit_index)

    @property
    def applied_index(self) -> RaftIndex:
        return RaftIndex(self._raft.applied_index)

    def follower_state(self, server_id: ServerId) -> tuple[RaftIndex, float]:
        """Return the last index that a server has replicated, and the seconds since its last message. Only for the leader.

        The index is 0 while the server is being rebuilt, because it counts towards no majority then.
        """
        progress = self._raft.progress.get(server_id)
        if progress is None:
            return (self.last_index, 0.0) if server_id == self.server_id else (RaftIndex(0), math.inf)
        return RaftIndex(progress.counted_match), max(0.0, runtime.monotonic() - progress.last_contact)

    def find_rebuilding_servers(self) -> Mapping[ServerId, int]:
        """Return the servers known to be waiting for the leader to resend their log, each with its last received index."""
        raft = self._raft
        if raft.is_rebuilding:
            return {self.server_id: raft.last_index}
        followers = {peer: progress.match for peer, progress in raft.progress.items() if progress.is_rebuilding}
        return followers or dict.fromkeys(raft.rebuilding_voters, 0)

    def count_trailing_entries(self, server_id: ServerId) -> int:
        """Return how many entries a follower is behind, not counting entries that may still be in transit.

        Only for the leader.
        """
        expected = self._replication_metrics.find_expected_index(server_id)
        return max(0, (expected or self.last_index) - self.follower_state(server_id)[0])

    def seconds_since_contact(self, server_id: ServerId) -> float:
        """Return the seconds since the last Raft message of another server. Infinity if it does not send any to this one."""
        if server_id == self.leader_id and not self.is_leader:
            return self.measure_silence()
        return self.follower_state(server_id)[1]

    def term_at(self, index: RaftIndex) -> int:
        """Return the term of a log entry, or 0 if the entry is not in the log."""
        return self._raft.term_at(index) or 0

    @property
    def is_leader(self) -> bool:
        return self._raft.role is Role.LEADER and not self._stopped

    @property
    def leader_ready(self) -> bool:
        """Whether this server leads and has applied all entries of earlier terms."""
        return self._ready_term == self._raft.term and self._raft.role is Role.LEADER and not self._stopped

    @property
    def _may_tick(self) -> bool:
        """Whether Raft's timers may run. False on a follower with a full disk.

        Such a follower would start elections that it cannot finish, and would then reject the leader.
        """
        return not self.space.is_full or self.is_leader

    @property
    def known_leader(self) -> bool:
        return self.leader_id is not None

    @property
    def leader_id(self) -> ServerId | None:
        # A frozen replica starts no election, so Raft would never forget its last leader.
        if self._noted_condition.is_frozen and self.measure_silence() > self.timings.election_timeout:
            return None
        return self._raft.leader_id

    @property
    def leader_address(self) -> Address:
        """Address of the leader, empty if no leader is known."""
        leader = self.leader_id
        return self._address_of(leader) if leader is not None else _NO_ADDRESS

    @property
    def is_uninitialized(self) -> bool:
        """Whether this server has no log, no snapshot and no term. It is new, or it has lost them."""
        return self._raft.term == 0 and self._raft.last_index == 0

    @property
    def awaits_first_election(self) -> bool:
        """Whether this server has written the first configuration, and knows of no election since."""
        return self._raft.term == 1 and not self._raft.is_rebuilding

    def has_valid_lease(self) -> bool:
        """Return whether this server is a leader that may answer reads without first confirming its leadership with a quorum.

        If so, `leader_ready` is true too. The result is False while followers may have applied entries that this leader has not.
        A follower may already have shown those entries to a consistent read, and the leader must not return older data.
        """
        return not (self._stopped or self._is_behind) and self._raft.has_valid_lease(runtime.monotonic())

    async def wait_for_leadership_change(self, timeout: float) -> None:
        """Wait until the known leader changes or this server becomes a ready leader, but at most `timeout` seconds."""
        future: asyncio.Future[None] = self._loop.create_future()
        self._leadership_waiters.append(future)
        try:
            await asyncio.wait([future], timeout=timeout)
        finally:
            if future.cancel():
                self._leadership_waiters.remove(future)

    async def wait_for_leader_reply(self, call: Awaitable[T]) -> T:
        """Await a call to the leader that may be repeated. Cancel it and raise `NoLeader` when the known leader changes.

        A fixed time limit would be too short for a distant leader, or too long for one that has failed.
        """
        limit = asyncio.timeout(None)
        try:
            async with limit:
                self._leader_calls.add(limit)
                return await call
        except TimeoutError:
            raise NoLeader from None
        finally:
            self._leader_calls.discard(limit)

    # --- Writes and reads ---

    def propose(self, command: c.Command[c.R]) -> "asyncio.Future[c.R | RequestFailed]":
        """Append a command to the log, and return a future of its result.

        The call or the future raises `NoLeader` if the command was certainly not executed. The future raises `OutcomeUnknown` if
        the command may still be executed. The call raises `CapabilityUnavailable` if some servers do not know the command.
        """
        if self._raft.role is not Role.LEADER or self._stopped:
            raise NoLeader
        if self.space.is_low or self.space.is_full:
            self._check_space(command)
        if capability := self._store.schema.capability_of.get(type(command)):
            self.hooks.require_capability(capability)
        waiter = self._proposals.add(command)
        self._schedule()
        return waiter

    def propose_group(self, commands: Sequence[c.Command[c.R]]) -> "asyncio.Future[list[c.R | RequestFailed]]":
        """Propose several commands together in one log entry. If the call raises, no command was proposed.

        The commands must not need a capability, because this method does not check capabilities.
        """
        waiter = self._add_group(commands)
        self._schedule()
        return waiter

    def propose_keys(self, commands: Sequence[c.Command[c.R]]) -> "asyncio.Future[list[c.R | RequestFailed]]":
        """Propose several commands in one log entry, like `propose_group`. If the call raises, no command was proposed.

        A single command on an idle leader is proposed at once instead of in the next loop iteration, which reduces its latency.
        """
        waiter = self._add_group(commands)
        if len(commands) == 1 and not self._scheduled and self._raft.applied_index == self._raft.last_index:
            # The caller has found no other write, and none is in progress. Another loop iteration would only add latency.
            self._run_once()
        else:
            self._schedule()
        return waiter

    def _add_group(self, commands: Sequence[c.Command[c.R]]) -> "asyncio.Future[list[c.R | RequestFailed]]":
        if not self.is_leader:
            raise NoLeader
        if self.space.is_low or self.space.is_full:
            for command in commands:
                self._check_space(command)
        return self._proposals.add_group(commands)

    def check_proposal(self, command: c.Command[object]) -> None:
        """Raise what `propose` would raise for the size or encoding of a command, or for a lack of disk space."""
        self._check_space(command)
        encode_proposal((command,))

    def _check_space(self, command: c.Command[object]) -> None:
        """Refuse a command if the disk lacks space for it. Raise `NoLeader` if another server can take over and execute it."""
        if not self.space.is_full:
            try:
                self.space.check(command)
            except RequestFailed:
                if self.handover.find_successor():
                    raise NoLeader from None
                raise
        elif self._raft.configuration.voters() == {self.server_id}:
            raise RequestFailed(self.space.describe())
        else:
            raise NoLeader

    def read_barrier(self) -> "asyncio.Future[None]":
        """Return a future that resolves when the state is recent enough for a linearizable read.

        A quorum has then confirmed that this server led after the call, and all entries committed by then are applied. The call
        or the future raises `NoLeader`.
        """
        if self._raft.role is not Role.LEADER or self._stopped:
            raise NoLeader
        barrier = self._barriers.join()
        self._schedule()
        return asyncio.shield(barrier)

    async def confirm_follower_read(self, follower: ServerId, term: int) -> RaftIndex:
        """Return the log index that a follower must have applied before it answers a consistent read. Raises `NoLeader`.

        The index includes all writes that ended before the follower sent its request. `term` is the follower's term.
        """
        index = None if self._stopped else self._raft.confirm_follower_read(follower, term)
        progress = self._raft.progress.get(follower)
        # A heartbeat round also sends the commit index, for which the follower would otherwise have to wait.
        if index is None or progress is None or index > min(self._raft.applied_index, progress.sent_commit):
            await self.read_barrier()
        return self.applied_index

    async def wait_until_applied(self, index: int) -> None:
        """Wait until the entry at `index` is applied. Raises `NoLeader` if the replica stops or installs a snapshot."""
        if self._raft.applied_index < index:
            await self._barriers.add_confirmed(index)

    @property
    def has_pending_writes(self) -> bool:
        """Whether this leader has accepted commands that it has not applied yet. They would take effect before a new command."""
        return self._proposals.measure_bytes() > 0

    @property
    def is_applying(self) -> bool:
        """Whether an entry or a snapshot is half applied. The store must not be read then: call `finish_entry` before."""
        return self._application is not None or self._raft.installing is not None

    async def finish_entry(self) -> None:
        """Wait until no entry is half applied. The caller must then read from the store without another `await`.

        Raises `DiscoveryError` if the replica stops before, because the state remains incomplete then.
        """
        while self.is_applying:
            if self._stopped:
                raise NoLeader("this server has stopped")
            waiter: asyncio.Future[None] = self._loop.create_future()
            self._application_waiters.append(waiter)
            await waiter

    async def finish_replay(self) -> None:
        """Wait until a restarted server has applied its log as far as it can, and no entry is half applied.

        Raises `NoLeader` if the server has stopped or makes no progress. The wait could otherwise be endless: the disk may hang,
        or a non-voter may keep waiting for a leader that cannot commit.
        """
        applied = -1
        deadline = math.inf
        while self.condition is Condition.CATCHING_UP or self._has_unapplied_old_entries():
            if applied != self._raft.applied_index:
                applied = self._raft.applied_index
                deadline = runtime.monotonic() + _MAX_REPLAY_STALL_SECONDS
            is_waiting = not (self._raft.installing or self._has_unapplied())
            if runtime.monotonic() > deadline or (is_waiting and self.last_contact() > self.timings.election_timeout):
                raise NoLeader("this server lacks part of its state, and is not catching up; use another server")
            await self.wait_for_leadership_change(_REPLAY_CHECK_SECONDS)
        if self._stopped:
            raise NoLeader("this server has stopped")
        await self.finish_entry()

    def _has_unapplied_old_entries(self) -> bool:
        return self._raft.applied_index <= self.recovered_index and self._has_unapplied() and not self._stopped

    def _has_unapplied(self) -> bool:
        raft = self._raft
        return raft.applied_index < raft.commit_index and raft.applied_index < raft.persisted_index and not self._failure

    # --- Membership changes ---

    def bootstrap(self, configuration: Configuration) -> None:
        """Write the first configuration of a new cluster. Raises `RequestFailed` if this server was ever part of a cluster."""
        try:
            self._raft.bootstrap(configuration)
        except RaftError as error:
            raise RequestFailed(str(error)) from None
        self._raft.report_new_cluster(runtime.monotonic())
        self._schedule()

    async def change_members(self, change: ConfigurationChange) -> None:
        """Change the Raft configuration, and return when the change is applied. Concurrent changes run one after the other.

        Raises `RequestFailed`, and the errors of `propose`.
        """
        async with self._change_lock:
            try:
                index, term = self._raft.propose_configuration(change)
            except NotLeader:
                raise NoLeader from None
            except RaftError as error:
                raise RequestFailed(str(error)) from None
            if index <= self._raft.applied_index:
                return
            future: asyncio.Future[None] = self._loop.create_future()
            self._pending_change = _PendingChange(index, term, future)
            self._schedule()
            await future

    async def add_server(self, server_id: ServerId, address: Address, *, voter: bool) -> None:
        """Add a server, or change the address of a known one. A voter remains a voter."""
        kind = ChangeKind.ADD_VOTER if voter else ChangeKind.ADD_NONVOTER
        await self.change_members(ConfigurationChange(kind, server_id, address))

    async def demote_server(self, server_id: ServerId) -> None:
        await self.change_members(ConfigurationChange(ChangeKind.DEMOTE_VOTER, server_id))

    async def set_cluster_id(self, cluster_id: str) -> None:
        """Write the id of the cluster into the configuration. This has no effect if there is one already."""
        await self.change_members(ConfigurationChange(ChangeKind.SET_CLUSTER_ID, cluster_id=cluster_id))

    async def remove_server(self, server_id: ServerId) -> None:
        await self.change_members(ConfigurationChange(ChangeKind.REMOVE_SERVER, server_id))

    async def transfer_leadership(self, target: ServerId | None = None) -> None:
        """Transfer leadership to `target`, or to the voter with the longest log, and return when this server no longer leads.

        Raises `RequestFailed` if the target does not take over in time.
        """
        try:
            # The outcome of a write would be unknown if the target took over before it is committed.
            await self._proposals.finish_blocks(max(_MIN_FINISH_WRITES_SECONDS, self.timings.election_timeout))
            self._raft.transfer_leadership(target, runtime.monotonic())
        except NotLeader:
            raise NoLeader from None
        except RaftError as error:
            raise RequestFailed(f"leadership transfer failed: {error}", status=400) from None
        finally:
            self._schedule()
        term = self._raft.term
        while self.is_leader and self._raft.term == term:
            if self._raft.transfer_target is None:
                raise RequestFailed("leadership transfer timeout")
            await self.wait_for_leadership_change(0.05)

    # --- Network ---

    def receive(self, messages: Sequence[Message]) -> None:
        """Process the messages of another server in order. At an invalid message, raise `MessageRefused` and skip the rest."""
        if self._stopped:
            return
        now = runtime.monotonic()
        if self.space.is_full:
            # This server cannot take over the leadership, because it cannot store its vote.
            messages = [message for message in messages if not isinstance(message, TimeoutNow)]
        self._replication_metrics.received(messages)
        self._note_gap(now)
        try:
            for message in messages:
                if type(message) is AppendEntries and message.entries:
                    self._received_blocks.check(message, self._raft)
                self._raft.step(message, now)
        except MalformedMessage as error:
            raise MessageRefused(message, error) from None
        except Exception as error:
            self.fail(error)
        finally:
            self._run_if_needed()

    def report_unreachable(self, server_id: ServerId) -> None:
        self._raft.report_unreachable(server_id)

    def report_committed(self, index: int, term: int) -> None:
        self._raft.report_committed(index, term)
        if self._has_work():
            self._schedule()

    def report_dead(self, server_id: ServerId) -> None:
        """Report that the process of a server has ended, so that a dead leader is replaced without waiting for the timeout."""
        self._raft.report_dead(server_id, runtime.monotonic())
        self._schedule()

    # --- Snapshots ---

    def report_snapshot_sent(self, server_id: ServerId, succeeded: bool) -> None:
        self._raft.report_snapshot(server_id, succeeded)
        self._schedule()

    def check_snapshot(self, header: InstallSnapshot) -> None:
        """Raise `MessageRefused` unless the leader of the current term offers a valid snapshot to this server."""
        try:
            self._raft.check_snapshot(header)
        except MalformedMessage as error:
            raise MessageRefused(header, error) from None

    @property
    def installing(self) -> SnapshotMeta | None:
        """Snapshot from the leader that is currently being installed in place of the state, or None."""
        return self._raft.installing

    def snapshot_installed(self, meta: SnapshotMeta) -> None:
        """Resume applying the log after a snapshot has replaced the state.

        The stored log must already begin after that snapshot.
        """
        self._raft.snapshot_installed(meta)
        self._end_application()
        self._failure = None
        self._raft.set_electable(True)
        for notify in self.reader.on_applied:
            notify(self._store)
        self._schedule()

    def describe_snapshot(self) -> SnapshotMeta:
        """Return the metadata of a snapshot of the current state. Size and checksum are not set."""
        return self._raft.describe_snapshot(self._raft.applied_index)

    @property
    def snapshot(self) -> SnapshotMeta | None:
        """Newest durable snapshot."""
        return self._raft.snapshot

    def restart_log_after(self, meta: SnapshotMeta, done: Callable[[], None]) -> None:
        """Replace the stored log by an empty one that begins after a snapshot, then call `done`."""
        self._writer.submit(lambda: self._log_store.reset(meta), self._guarded(done))

    # --- Iteration ---

    def _schedule(self) -> None:
        if not self._scheduled and not self._stopped:
            self._scheduled = True
            self._loop.call_soon(self._run_scheduled)

    def _run_scheduled(self) -> None:
        self._scheduled = False
        self._run_once()

    def _run_if_needed(self) -> None:
        """Run an iteration of the replica now if there is work and none is scheduled.

        Running it at once lets the callers of a committed entry continue before the event loop reads the replies of slower
        followers.
        """
        if not self._scheduled and self._has_work():
            self._run_once()

    def _has_work(self) -> bool:
        """Return whether the replica has something to propose, store, send or apply, or a change of leadership to handle.

        Most replies of followers cause no work, because a quorum has already acknowledged the entry.
        """
        return (
            self._raft.has_ready(write=not self._writer.busy, apply=not self._failure)
            or self._proposals.waiting
            or self._last_leadership != self._get_leadership()
        )

    def _run_once(self) -> None:
        if self._stopped:
            return
        try:
            if self._may_tick:
                self._raft.tick(runtime.monotonic())
            self._proposals.propose_to(self._raft)
            self._barriers.start_round(self._raft)
            self._process_ready()
            self._update_delays()
            self._apply()
            self._is_behind = self._raft.applied_index < self._raft.announced_commit
            self._check_leadership()
            self._note_condition()
        except Exception as error:
            self.fail(error)
            return
        self._set_timer()

    def _update_delays(self) -> None:
        self.delays.update(self._raft, is_writing=self._writer.busy, oldest_round=self._barriers.oldest_round)

    def _set_timer(self) -> None:
        """Start a timer for the next deadline of Raft.

        Most iterations postpone the deadline. The running timer is then kept, because waking up too early costs less than
        creating a new timer each time.
        """
        deadline = self._raft.deadline() if self._may_tick else math.inf
        if self._timer is not None:
            if self._timer_at <= deadline:
                return
            self._timer.cancel()
        self._timer_at = deadline
        self._timer = self._loop.call_at(deadline, self._on_timer) if deadline < math.inf else None

    def _on_timer(self) -> None:
        self._timer = None
        if runtime.monotonic() < self._raft.deadline():
            self._set_timer()
        else:
            self._run_once()

    def _process_ready(self) -> None:
        while (ready := self._next_ready()) is not None:
            self._send_all(ready.messages)
            self._persist(ready)
            if ready.install_snapshot is not None:
                assert self._application is None, "a snapshot is only received after finish_entry"
                # The snapshot covers all entries that wait to be applied.
                self._to_apply.clear()
                self.compaction.forget_applied(ready.install_snapshot)
                self._received_blocks.clear()
                self._fail_waiting(OutcomeUnknown())
                self.hooks.install_snapshot(ready.install_snapshot)
            for header in ready.snapshots_to_send:
                self.hooks.send_snapshot(header)
            self._barriers.process(ready)
            self._to_apply.extend(ready.committed)
            for read in ready.log_reads:
                self._reads.spawn(self._read_log(read))

    def _next_ready(self) -> Ready | None:
        write = not self._writer.busy
        apply = not (self._to_apply or self._failure)
        return self._raft.ready(write=write, apply=apply) if self._raft.has_ready(write=write, apply=apply) else None

    async def _read_log(self, read: LogRead) -> None:
        try:
            entries = await RAFT_THREADS.run(self._log_store.read, read.low, read.high, READ_BYTES)
            self._raft.finish_log_read(read, entries)
        except StorageError as error:
            self._on_disk_failure(error, "failed to read the Raft log")
        except Exception as error:
            self.fail(error)
        self._schedule()

    def _persist(self, ready: Ready) -> None:
        if ready.write_id is None:
            return
        write_id = ready.write_id
        messages = ready.messages_after_persist
        if not ready.must_sync:
            # No other write is running: `_next_ready` allows writes only while the writer is idle.
            self._persisted(write_id, messages)
            return
        entries = ready.entries
        hard_state = ready.hard_state
        clock = runtime.current().clock.monotonic
        started = written = clock()

        def write() -> None:
            nonlocal written
            self._log_store.append(entries, hard_state)
            written = clock()

        def persisted() -> None:
            now = clock()
            self.handover.write_times.record(sum([len(each.data) for each in entries]), started=started, written=written, now=now)
            self._metrics.raft_observer.record_log_write(now - started)
            if self.is_leader:
                self._metrics.raft_leader_dispatch_log.observe(now - started)
                self._metrics.raft_leader_dispatch_num_logs.set(len(entries))
                self._update_delays()
            self._persisted(write_id, messages)

        self._writer.submit(write, self._guarded(persisted))

    def _persisted(self, write_id: int, messages: Sequence[Message]) -> None:
        if self._raft.is_rebuilding:
            self._rebuilt_index = self._raft.commit_index
        self._raft.persisted(write_id)
        self._send_all(messages)

    def _send_all(self, messages: Sequence[Message]) -> None:
        if not messages:
            return
        by_peer: dict[ServerId, list[Message]] = {}
        for message in messages:
            by_peer.setdefault(message.target, []).append(message)
        for peer, batch in by_peer.items():
            self._send(peer, encode(batch))
        self._replication_metrics.sent(messages, self._raft.last_index)

    # --- Apply ---

    def _apply(self) -> None:
        """Apply committed entries for at most `APPLY_BUDGET` seconds."""
        if self._to_apply and not self._is_waiting_for_chunk():
            started = runtime.monotonic()
            last = self._apply_entries(started + APPLY_BUDGET)
            seconds = runtime.monotonic() - started
            self._metrics.raft_fsm_apply.observe(seconds)
            self._metrics.raft_observer.record_apply(seconds, has_completed_entry=last is not None)
            if last is not None:
                self._resolve_change(last)
                self.hooks.applied()
            if self._proposals.waiting or self._has_unapplied():
                self._schedule()
        self._barriers.applied_to(self._raft.applied_index)

    def _is_waiting_for_chunk(self) -> bool:
        """Return whether a restore cannot continue until a thread has read its next chunk from the log."""
        reading = self._restore_reader.pending
        return reading is not None and not reading.done()

    def _apply_entries(self, deadline: float) -> int | None:
        """Apply entries until `deadline`, and return the last applied index, or None if no entry was completed.

        One call never applies both entries from before the server's start and newer ones, so that `hooks.applied` can tell them
        apart. It also returns after an entry that took several calls, so that the reads that waited for this entry can run.
        """
        count = 0
        last = None
        while self._to_apply:
            entry = self._to_apply[0]
            is_continued = self._application is not None
            try:
                if not self._apply_entry(entry, deadline):
                    break
            except (MemoryError, StateLost):
                raise
            except Exception as error:
                self._on_apply_failure(entry, error)
                break
            self._to_apply.popleft()
            count = count + 1
            last = entry.index
            self._raft.applied(last)
            for notify in self.reader.on_applied:
                notify(self._store)
            if is_continued or last in (self.recovered_index, self.pause_index) or runtime.monotonic() >= deadline:
                break
        self._metrics.raft_commit_num_logs.set(count)
        return last

    def _apply_entry(self, entry: Entry, deadline: float) -> bool:
        """Apply an entry until `deadline`. Return False if the entry is unfinished, and must be continued by another call."""
        if entry.kind is EntryKind.COMMAND:
            return self._continue_application(entry, deadline)
        if entry.kind is EntryKind.CONFIGURATION:
            if self._application is None:
                self.hooks.configuration_changed(self._raft.configuration)
            if is_forced(entry, self._raft.term_at(entry.index - 1) or 0):
                self._application = self._application or _Application(self._store, decode_configuration(entry.data))
                return self._continue_application(entry, deadline)
        elif self.is_leader and entry.term == self._raft.term:
            self._ready_term = entry.term
        self.compaction.record_applied(0, len(entry.data))
        return True

    def _may_be_old(self, entry: Entry) -> bool:
        """Return whether an entry may have been written before this server started."""
        is_catching_up = not self.is_leader and runtime.monotonic() - self._started_at < _CATCH_UP_SECONDS
        return is_catching_up or entry.index <= self.recovered_index

    def _continue_application(self, entry: Entry, deadline: float) -> bool:
        """Begin or continue to execute the commands of an entry. Return whether it is finished."""
        application = self._application or _Application(self._store, self._received_blocks.take(entry))
        self._application = application
        self._store.feed.time = "" if self._may_be_old(entry) else current_time()
        for _ in application.steps:
            if (reading := self._restore_reader.pending) is not None:
                reading.add_done_callback(lambda _: self._schedule())
                return False
            if runtime.monotonic() >= deadline:
                return False
        self._end_application()
        self.compaction.record_applied(len(application.results), len(entry.data))
        self._proposals.applied(entry, application.results)
        return True

    def _locate_chunk(self, _chunk: bytes) -> ReadChunk:
        """Return a function that reads the restore chunk that is currently being applied, by fetching it from the log again.

        The entry stays in the log, because no snapshot is taken during a restore. The function may run in another thread.
        """
        assert self._application is not None
        log_store = self._log_store
        index = self._to_apply[0].index
        position = len(self._application.results)

        def read() -> bytes:
            (entry,) = log_store.read(index, index, READ_BYTES)
            command = self._store.schema.decode_block(entry.data)[position]
            assert isinstance(command, c.RestoreChunk)
            return command.data

        return read

    def _end_application(self) -> None:
        """Mark the current entry as no longer half applied, and wake the reads that were waiting for that."""
        self._application = None
        waiters = self._application_waiters
        self._application_waiters = []
        for waiter in waiters:
            if not waiter.done():
                waiter.set_result(None)

    def _on_apply_failure(self, entry: Entry, error: Exception) -> None:
        """Stop applying the log after an entry has raised an exception. The state remains as it was before the failed command.

        Other servers may be able to apply the entry, so this server continues to store the log and to vote. It must not lead.
        """
        advice = (
            f"log entry {entry.index} of term {entry.term} cannot be applied, the state of this server is frozen. If other "
            "servers have a leader, stop this one, move its data_dir away and start it again. Otherwise save its data with "
            '"discovery snapshot save -stale", restart each server with its data_dir moved away, and restore the data; '
            "that loses all writes from this entry on"
        )
        current_at = runtime.monotonic()
        if self._may_be_old(entry):
            current_at -= _UNKNOWN_AGE_SECONDS
        elif current_at < self._gap_end + _CATCH_UP_SECONDS:
            current_at = self._gap_start
        self._failure = _ApplyFailure(advice, current_at)
        self._log.critical(
            "failed to apply a log entry",
            extra=fields(index=entry.index, term=entry.term, error=error, action=advice),
            exc_info=error,
        )
        self._to_apply.clear()
        self._end_application()
        self._raft.set_electable(False)
        self._fail_waiting(OutcomeUnknown(f"log entry {entry.index} cannot be applied"))

    def _resolve_change(self, applied_index: int) -> None:
        if self._pending_change is not None and self._pending_change.index <= applied_index:
            done = self._pending_change.done
            self._pending_change = None
            if not done.done():
                done.set_result(None)

    # --- Leadership ---

    def _get_leadership(self) -> Leadership:
        return self._raft.role, self._raft.term, self._raft.leader_id

    def _check_leadership(self) -> None:
        # A repeated pre-vote changes neither the role nor the term.
        while self._counted_campaigns < self._raft.campaigns:
            self._counted_campaigns += 1
            self._metrics.raft_state_candidate.inc()
        current = self._get_leadership()
        if current != self._last_leadership:
            previous = self._last_leadership
            self._last_leadership = current
            self._on_leadership_changed(previous, current)
        if self.leader_ready and not self._leading_reported:
            self._leading_reported = True
            # The tasks of the leader write before the requests that have waited for it.
            self.hooks.leadership_acquired()
            self._wake_leadership_waiters()

    def _on_leadership_changed(self, previous: Leadership, current: Leadership) -> None:
        previous_role, previous_term, previous_leader = previous
        role, term, leader = current
        self._had_leader = self._had_leader or leader is not None
        self._changed_at = runtime.monotonic()
        if leader not in (None, previous_leader):
            self._metrics.raft_observer.record_new_leader()
        if previous_role is Role.LEADER and (role is not Role.LEADER or term != previous_term):
            self._step_down()
        if role is not previous_role:
            self._count_role(role)
        if role is Role.LEADER and (role, term) != (previous_role, previous_term):
            self._metrics.raft_leader_elections.inc()
            self._log.info("cluster leadership acquired", extra=fields(term=term))
        if leader != previous_leader:
            # Programs that start a server wait for Consul's words.
            self._log.info(
                "New leader elected" if leader else "leader changed", extra=fields(leader=leader or "unknown", term=term)
            )
        while self._leader_calls:
            self._leader_calls.popitem()[0].reschedule(0)
        self._wake_leadership_waiters()

    def _wake_leadership_waiters(self) -> None:
        waiters = self._leadership_waiters
        self._leadership_waiters = []
        for future in waiters:
            if not future.done():
                future.set_result(None)

    def _count_role(self, role: Role) -> None:
        if role is Role.LEADER:
            self._metrics.raft_state_leader.inc()
        elif role is Role.FOLLOWER:
            self._metrics.raft_state_follower.inc()
        elif role is Role.PRE_CANDIDATE:
            self._metrics.raft_heartbeat_timeout.inc()

    def _step_down(self) -> None:
        self._log.info("cluster leadership lost")
        if self._leading_reported:
            self._led_until = runtime.monotonic()
        self._leading_reported = False
        self._fail_waiting(OutcomeUnknown(), self._is_committed)
        self.hooks.leadership_lost()

    def _is_committed(self, index: int, term: int) -> bool:
        return index <= self._raft.commit_index and self._raft.term_at(index) == term

    def _fail_waiting(self, error: DiscoveryError, is_committed: IsCommitted = nothing_committed) -> None:
        """Fail all waiting calls, except those of committed entries, which will still be applied.

        Commands that are not in the log yet fail with `NoLeader`, the others with `error`.
        """
        self._proposals.fail(error, is_committed)
        self._barriers.fail()
        if self._pending_change is not None and not is_committed(self._pending_change.index, self._pending_change.term):
            fail_future(self._pending_change.done, error)
            self._pending_change = None

    # --- Failures ---

    def _guarded(self, action: Callable[[], None]) -> Callable[[], None]:
        """Wrap a callback of the log writer: it does not run after `stop`, and an exception in it stops the replica."""

        def run() -> None:
            if not self._stopped:
                try:
                    action()
                except Exception as error:
                    self.fail(error)

        return run

    def _halt(self, error: DiscoveryError) -> None:
        self._stopped = True
        if self._timer is not None:
            self._timer.cancel()
        self._fail_waiting(error)
        for waiter in self._application_waiters:
            fail_future(waiter, error)

    def fail(self, error: Exception) -> None:
        """Stop the replica after an unexpected exception. Its state may be half changed, and must not be served or replicated."""
        if not self._stopped:
            text = str(error) or type(error).__name__
            self._log.critical(f"internal error, {self.hooks.failure_effect}", extra=fields(error=text), exc_info=error)
            self._halt(OutcomeUnknown("the server failed"))
            self.hooks.failed(error)

    def _on_disk_failure(self, error: BaseException, text: str = "failed to write the Raft log") -> None:
        if not self._stopped:
            self._log.critical(f"{text}, {self.hooks.failure_effect}", extra=fields(error=error))
            self._halt(OutcomeUnknown("the server's disk failed"))
            self.hooks.failed(error)

    def _on_disk_full(self) -> None:
        """Fail the waiting calls, and transfer the leadership if possible. The log writer repeats the failed write."""
        if self._stopped:
            return
        self.space.on_full()
        self._note_condition()
        self._fail_waiting(OutcomeUnknown(f"{self.space.describe()}; the write may still take effect"))
        if self.is_leader:
            try:
                self._raft.transfer_leadership(None, runtime.monotonic())
            except RaftError:
                # There is no other voter. If the transfer fails later, Raft ends the leadership itself.
                pass
        self._schedule()

    def _on_disk_hang(self) -> None:
        self._note_condition()
        if self.is_leader or self._stopped:
            return
        # A former leader cannot apply its committed entries until they are on its disk. An agent that waits for such a write
        # would not sync any later change of its checks.
        self._proposals.fail(OutcomeUnknown())
        seconds = self._writer.hanging_seconds
        if seconds % 60 == 10:
            text = "a write of the Raft log hangs, the leader answers stale reads until it ends; check the disk"
            self._log.warning(text, extra=fields(seconds=seconds))

    def _on_disk_writable(self) -> None:
        if not self._stopped:
            self.space.on_writable()
            self._schedule()

    # --- Statistics ---

    def stats(self) -> Mapping[str, Any]:
        """Return the `raft` section of `consul info`."""
        raft = self._raft
        if self.is_leader:
            contact = "0"
        elif self._had_leader:
            contact = f"{self.last_contact() * 1000:.3f}ms"
        else:
            contact = "never"
        others = [server for server in raft.configuration.servers if server.voter and server.id != self.server_id]
        members = " ".join(
            f"{{Suffrage:{'Voter' if server.voter else 'Nonvoter'} ID:{server.id} Address:{server.address}}}"
            for server in raft.configuration.servers
        )
        return {
            "applied_index": str(raft.applied_index),
            "commit_index": str(raft.commit_index),
            "fsm_pending": str(max(0, raft.commit_index - raft.applied_index)),
            "last_contact": contact,
            "last_log_index": str(raft.last_index),
            "last_log_term": str(raft.last_term),
            "last_snapshot_index": str(raft.snapshot.index if raft.snapshot else 0),
            "last_snapshot_term": str(raft.snapshot.term if raft.snapshot else 0),
            "latest_configuration": f"[{members}]",
            "latest_configuration_index": str(raft.configuration_index),
            "num_peers": str(len(others)),
            "protocol_version": "3",
            "protocol_version_max": "3",
            "protocol_version_min": "0",
            "snapshot_version_max": "1",
            "snapshot_version_min": "0",
            "state": "Candidate" if raft.role is Role.PRE_CANDIDATE else raft.role.name.capitalize(),
            "term": str(raft.term),
        }
