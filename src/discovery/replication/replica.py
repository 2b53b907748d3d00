"""The replica: one server's copy of the replicated state, and the code that connects Raft to the disk and the network.

The Raft core (`raft.core`) does no I/O. It only returns what must be stored, sent and applied. The replica does this work on the
event loop, which also serves requests and heartbeats, so no part of the work may take long.

Terms:

- A *command* is one write. A *block* is a list of commands that is stored as one log entry.
- An *iteration* (`_run_once`) proposes the waiting commands, starts what Raft wants stored and sent, and runs the `Applier`.

The rule is to work in batches: all commands that wait at the same moment share a block. For example, at the leader:

1. Three clients call `propose` during the same iteration of the event loop. Each gets a future.
2. The replica's next iteration combines the three commands into entry 70. It sends one frame to each follower, while a thread
   writes the entry to the disk with one fsync.
3. A majority of the servers has stored entry 70, so Raft reports the entry as committed.
4. The applier executes the three commands, and each future gets its result.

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
from collections.abc import Callable, Mapping, Sequence
from typing import Final

import msgspec

from discovery.base.errors import DiscoveryError, NoLeader, OutcomeUnknown, RequestFailed
from discovery.base.identifiers import Address, RaftIndex, ServerId
from discovery.model import commands as c
from discovery.model.capabilities import Capability
from discovery.model.server_members import Member
from discovery.raft.core import Raft, Ready, Role
from discovery.raft.errors import MalformedMessage, NotLeader, RaftError
from discovery.raft.messages import (
    AppendEntries,
    Configuration,
    Entry,
    EntryKind,
    HeartbeatReply,
    InstallSnapshot,
    Message,
    SnapshotMeta,
    TimeoutNow,
    encode,
)
from discovery.raft.ready import LogRead
from discovery.state.growth import Watermark
from discovery.state.store import Result, StateStore
from discovery.storage.errors import StorageError
from discovery.storage.log import LogStore
from discovery.tasks import RAFT_THREADS, BackgroundTasks, runtime
from discovery.telemetry import Metrics, fields
from discovery.telemetry.process_memory import LOW_MEMORY_PROBLEM

from .applier import READ_BYTES, Applier
from .compaction import Compaction
from .condition import Condition
from .configuration_changes import ConfigurationChanges
from .disk_space import DiskSpace
from .followers import Followers
from .freshness import Freshness
from .leadership import Leadership
from .leadership_transfer import Handover
from .log_writer import LogWriter
from .memory import MemoryMonitor
from .memory_admission import MemoryAdmission
from .proposals import IsCommitted, Proposals, encode_proposal, nothing_committed
from .read_barriers import ReadBarriers
from .statistics import LeaderDelays, describe_raft

Send = Callable[[ServerId, bytes], None]
"""Sends a frame to the server with this id. Does not block, and may drop the frame."""


class MessageRefused(Exception):
    """Error for a Raft message that no correct server would send. The message was not processed. The text is the reason."""

    def __init__(self, message: Message, reason: Exception) -> None:
        super().__init__(str(reason))
        self.message = message


class Hooks(msgspec.Struct, frozen=True, kw_only=True):
    """Decisions and reactions of a replica's owner. None has a default, so that no check can be forgotten."""

    is_trusted: Callable[[Member], bool]
    """Returns whether the address of a gossip member may replace a server's known address."""
    is_removed: Callable[[ServerId], bool]
    """Returns whether a server was removed permanently. After a forced change of members, it may have its own leader."""
    require_capability: Callable[[Capability], None]
    """Raises `CapabilityUnavailable` if some servers do not support the capability."""
    may_lead: Callable[[], bool]
    """Returns whether this server would keep the leadership if a leader with a slow or full disk handed it over."""
    leadership_acquired: Callable[[], None]
    """Called when this server has become the leader and has applied all entries of earlier terms."""
    leadership_lost: Callable[[], None]
    failed: Callable[[BaseException], None]
    """Called when this server cannot continue because of a disk failure or an internal error."""
    failure_effect: str
    """Text for log messages that says what happens when `failed` is called."""


_MIN_FINISH_WRITES_SECONDS: Final = 1.0
_MAX_REPLAY_STALL_SECONDS: Final = 7.0
"""Maximum time that a request waits for a restarted server to apply its next entry. Equals the default `rpc_hold_timeout`."""
_REPLAY_CHECK_SECONDS: Final = 0.02
_NO_ADDRESS: Final = Address("")


class Replica:
    """Replica of the state on this server. All methods must be called on the event loop.

    `address_of` returns the address of a server by its id.
    """

    def __init__(
        self,
        *,
        raft: Raft,
        log_store: LogStore,
        space: DiskSpace,
        memory: MemoryMonitor,
        store: StateStore,
        hooks: Hooks,
        address_of: Callable[[ServerId], Address],
        send: Send,
        send_snapshot: Callable[[InstallSnapshot], None],
        install_snapshot: Callable[[SnapshotMeta], None],
        on_configuration_changed: Callable[[Configuration], None],
        metrics: Metrics,
        log: logging.Logger,
    ) -> None:
        self._raft = raft
        self.server_id = raft.server_id
        self.timings = raft.options.timings()
        """Timeouts of Raft. A round trip between servers takes at most a third of the election timeout."""
        self._log_store = log_store
        self.space = space
        self.hooks = hooks
        self._address_of = address_of
        self._send = send
        self._send_snapshot = send_snapshot
        self._install_snapshot = install_snapshot
        self._on_configuration_changed = on_configuration_changed
        self._metrics = metrics
        self._log = log
        self._loop = asyncio.get_running_loop()
        self._writer = LogWriter(
            on_idle=self._run_if_needed,
            on_failure=self._on_disk_failure,
            on_full=self._on_disk_full,
            on_writable=self._on_disk_writable,
            on_hang=self._on_disk_hang,
        )
        self.freshness = Freshness(raft, space, self._writer, runtime.current().clock, self._fire_all_watches)
        self.applier = Applier(
            raft,
            store,
            log_store,
            metrics,
            may_be_old=self.freshness.may_be_old,
            on_applied=self._on_applied,
            on_failure=self._on_apply_failure,
            schedule=self._schedule,
        )
        self.reader = self.applier.reader
        self.leadership = Leadership(
            raft,
            metrics,
            log,
            on_changed=self.freshness.record_leader_change,
            on_acquired=hooks.leadership_acquired,
            on_lost=self._step_down,
        )
        self.changes = ConfigurationChanges(raft, self._schedule)
        self.followers = Followers(metrics, raft, self.timings.heartbeat_interval)
        self.handover = Handover(raft, space, memory, self.freshness.find_condition, hooks.may_lead, log)
        self.admission = MemoryAdmission(
            raft,
            store,
            memory,
            has_successor=self.handover.find_successor_with_memory,
            measure_proposals=lambda: self._proposals.measure_bytes(),
        )
        self.compaction = Compaction(raft=raft, log_store=log_store, writer=self._writer, space=space, guard=self._guarded)
        self.delays = LeaderDelays(metrics.loop_delays)
        self._proposals = Proposals(
            self._loop, metrics, (space.record_proposal, self.admission.record_proposal), self._is_large_tree
        )
        self.barriers = ReadBarriers(raft, metrics, self._schedule)
        space.measure_proposals = self._proposals.measure_bytes
        self._reads = BackgroundTasks()
        self._failure_advice = ""
        self._ready_term = -1
        self._scheduled = False
        self._stopped = False
        self._timer: asyncio.TimerHandle | None = None
        self._timer_at = math.inf
        metrics.raft_applied_index.read = lambda: float(raft.applied_index)
        self.has_started_uninitialized = self.is_uninitialized
        metrics.raft_last_index.read = lambda: float(raft.last_index)
        metrics.raft_peers.read = lambda: float(len(raft.configuration.servers))

    def start(self) -> None:
        self._schedule()

    def stop(self) -> None:
        """Stop taking part in the cluster. Waiting calls fail with `OutcomeUnknown`."""
        self._halt(OutcomeUnknown("the server is shutting down"))

    async def close(self) -> None:
        """Wait for the write in progress, and close the log. Call `stop` first."""
        await RAFT_THREADS.run(self._writer.stop)
        await RAFT_THREADS.run(self._log_store.close)

    # --- Status ---

    def describe_problem(self) -> str:
        """Return a fault of this replica that needs an operator, or an empty text. Unlike a condition, this covers leaders."""
        if self.freshness.condition.is_frozen:
            return self.freshness.condition.reason
        if self._writer.hanging_seconds:
            return Condition.DISK_HANGS.reason
        if self.space.is_low or self.space.is_full:
            return "its disk is almost full"
        if self.admission.monitor.percent >= Watermark.DATA:
            return LOW_MEMORY_PROBLEM
        return "its disk is very slow" if self.handover.write_times.is_slow else ""

    def explain_condition(self) -> str:
        """Return why this server cannot apply or write its log, and what to do.

        Return an empty string if it has no such problem.
        """
        return self._failure_advice if self.applier.has_failed else self.space.describe()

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

    def seconds_since_contact(self, server_id: ServerId) -> float:
        """Return the seconds since the last Raft message of another server. Infinity if it does not send any to this one."""
        if server_id == self.freshness.leader_id and not self.is_leader:
            return self.freshness.measure_silence()
        return self.followers.find_progress(server_id)[1]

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
        return self.freshness.leader_id is not None

    @property
    def leader_address(self) -> Address:
        """Address of the leader, empty if no leader is known."""
        leader = self.freshness.leader_id
        return self._address_of(leader) if leader is not None else _NO_ADDRESS

    @property
    def is_uninitialized(self) -> bool:
        """Whether this server has no log, no snapshot and no term. It is new, or it has lost them."""
        return self._raft.term == 0 and self._raft.last_index == 0

    @property
    def awaits_first_election(self) -> bool:
        """Whether this server has written the first configuration, and knows of no election since."""
        return self._raft.term == 1 and not self._raft.is_rebuilding

    def stats(self) -> Mapping[str, str]:
        return describe_raft(self._raft, self.freshness)

    # --- Writes and reads ---

    def propose[R](self, command: c.Command[R], watermark: Watermark | None = None) -> asyncio.Future[R | RequestFailed]:
        """Append a command to the log, and return a future of its result.

        The call or the future raises `NoLeader` if the command was certainly not executed. The future raises `OutcomeUnknown` if
        the command may still be executed. The call raises `CapabilityUnavailable` if some servers do not know the command, and
        `LowMemory` from the command's memory watermark on. `watermark` overrides that watermark.
        """
        if self._raft.role is not Role.LEADER or self._stopped:
            raise NoLeader
        if self.space.is_low or self.space.is_full:
            self._check_space(command)
        if self.admission.percent >= Watermark.DATA:
            command = self.admission.admit(command, watermark)
        if capability := self.reader.schema.capability_of.get(type(command)):
            self.hooks.require_capability(capability)
        waiter = self._proposals.add(command)
        self._schedule()
        return waiter

    def propose_group[R](
        self, commands: Sequence[c.Command[R]], watermark: Watermark | None = None
    ) -> asyncio.Future[list[R | RequestFailed]]:
        """Propose several commands together in one log entry. If the call raises, no command was proposed.

        The commands must not need a capability, because this method does not check capabilities.
        """
        waiter = self._add_group(commands, watermark)
        self._schedule()
        return waiter

    def propose_keys[R](self, commands: Sequence[c.Command[R]]) -> asyncio.Future[list[R | RequestFailed]]:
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

    def _add_group[R](
        self, commands: Sequence[c.Command[R]], watermark: Watermark | None = None
    ) -> asyncio.Future[list[R | RequestFailed]]:
        if not self.is_leader:
            raise NoLeader
        if self.space.is_low or self.space.is_full:
            for command in commands:
                self._check_space(command)
        if self.admission.percent >= Watermark.DATA:
            commands = [self.admission.admit(command, watermark) for command in commands]
        return self._proposals.add_group(commands)

    def _is_large_tree(self, prefix: str) -> bool:
        # The size is unknown while an entry is half applied.
        return self.reader.try_read(StateStore.kv_is_large, prefix) is not False

    def check_proposal(self, command: c.Command[object], watermark: Watermark | None = None) -> None:
        """Raise what `propose` would raise for the size or encoding of a command, or for a lack of disk space or memory."""
        self._check_space(command)
        self.admission.admit(command, watermark)
        encode_proposal((command,))

    def _check_space(self, command: c.Command[object]) -> None:
        """Reject a command if the disk does not have space for it.

        Raise `NoLeader` if another server can take over and execute it.
        """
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

    @property
    def has_pending_writes(self) -> bool:
        """Whether this leader has accepted commands that it has not applied yet. They would take effect before a new command."""
        return self._proposals.measure_bytes() > 0

    async def finish_replay(self) -> None:
        """Wait until a restarted server has applied its log as far as it can, and the catalog is not half applied.

        Raises `NoLeader` if the server has stopped or makes no progress. The wait could otherwise be endless: the disk may hang,
        or a non-voter may keep waiting for a leader that cannot commit.
        """
        applied = -1
        deadline = math.inf
        while self.freshness.condition is Condition.CATCHING_UP or self._has_unapplied_old_entries():
            if applied != self._raft.applied_index:
                applied = self._raft.applied_index
                deadline = runtime.monotonic() + _MAX_REPLAY_STALL_SECONDS
            is_waiting = not (self._raft.installing or self.applier.has_work)
            if runtime.monotonic() > deadline or (is_waiting and self.freshness.last_contact() > self.timings.election_timeout):
                raise NoLeader("this server is missing part of its state, and is not catching up; use another server")
            await self.leadership.wait_for_change(_REPLAY_CHECK_SECONDS)
        if self._stopped:
            raise NoLeader("this server has stopped")
        await self.applier.catalog.finish_entry()

    def _has_unapplied_old_entries(self) -> bool:
        return self._raft.applied_index <= self.freshness.recovered_index and self.applier.has_work and not self._stopped

    # --- Bootstrap and leadership transfer ---

    def bootstrap(self, configuration: Configuration) -> None:
        """Write the first configuration of a new cluster. Raises `RequestFailed` if this server was ever part of a cluster."""
        try:
            self._raft.bootstrap(configuration)
        except RaftError as error:
            raise RequestFailed(str(error)) from None
        self._raft.report_new_cluster(runtime.monotonic())
        self._schedule()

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
            await self.leadership.wait_for_change(0.05)

    # --- Network ---

    def receive(self, messages: Sequence[Message]) -> None:
        """Process the messages of another server in order. At an invalid message, raise `MessageRefused` and skip the rest."""
        if self._stopped:
            return
        now = runtime.monotonic()
        if self.space.is_full:
            # This server cannot take over the leadership, because it cannot store its vote.
            messages = [message for message in messages if not isinstance(message, TimeoutNow)]
        self.followers.received(messages, now)
        self.freshness.record_contact(now)
        try:
            for message in messages:
                if type(message) is AppendEntries and message.entries:
                    self.applier.received_blocks.check(message, self._raft)
                self._raft.step(message, now)
                if type(message) is HeartbeatReply and message.disk and message.disk.memory_percent >= Watermark.FIRST:
                    self.admission.update()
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
        self.freshness.record_snapshot()
        self._raft.set_electable(True)
        self.applier.finish_snapshot()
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
            self._raft.has_ready(write=not self._writer.busy, apply=not self.applier.has_failed)
            or self._proposals.waiting
            or self.leadership.has_changed()
        )

    def _run_once(self) -> None:
        if self._stopped:
            return
        try:
            if self._may_tick:
                self._raft.tick(runtime.monotonic())
            self._proposals.propose_to(self._raft)
            self.barriers.start_round()
            self._process_ready()
            if self._raft.role is Role.LEADER:
                self._update_delays()
            self._apply()
            self.barriers.release_applied(is_changing_keys=self.applier.is_applying and not self.applier.catalog.is_applying)
            self.leadership.update(is_ready=self._raft.role is Role.LEADER and self.leader_ready)
            self.freshness.update()
        except Exception as error:
            self.fail(error)
            return
        self._set_timer()

    def _update_delays(self) -> None:
        self.delays.update(self._raft, is_writing=self._writer.busy, oldest_round=self.barriers.oldest_round)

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
        """Execute all that Raft has requested. An iteration nearly always has something, so it asks without `has_ready`."""
        applier = self.applier
        while ready := self._raft.ready(write=not self._writer.busy, apply=not (applier.queue or applier.has_failed)):
            if ready.messages:
                self._send_all(ready.messages)
            if ready.write_id is not None:
                self._persist(ready)
            if ready.install_snapshot is not None:
                self.compaction.forget_applied(ready.install_snapshot)
                self.applier.begin_snapshot()
                self._fail_waiting(OutcomeUnknown())
                self._install_snapshot(ready.install_snapshot)
            for header in ready.snapshots_to_send:
                self._send_snapshot(header)
            if ready.reads or ready.reads_failed:
                self.barriers.process(ready)
            applier.queue.extend(ready.committed)
            for read in ready.log_reads:
                self._reads.spawn(self._read_log(read))
            if not self._raft.has_ready(write=not self._writer.busy, apply=not (applier.queue or applier.has_failed)):
                return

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
            # No other write is running: `_process_ready` allows writes only while the writer is idle.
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
            self.freshness.record_rebuild_progress()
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
        self.followers.sent(messages, self._raft.last_index)

    # --- Apply ---

    def _apply(self) -> None:
        if self.applier.queue and self.applier.run_pass() and (self._proposals.waiting or self.applier.has_work):
            self._schedule()

    def _on_applied(self, entry: Entry, results: list[Result]) -> None:
        self.compaction.record_applied(len(results), len(entry.data))
        self.admission.monitor.record_write(len(entry.data))
        if entry.kind is EntryKind.COMMAND:
            self._proposals.applied(entry, results)
        elif entry.kind is EntryKind.CONFIGURATION:
            self._on_configuration_changed(self._raft.configuration)
            self.changes.applied_to(entry.index)
        elif self.is_leader and entry.term == self._raft.term:
            self._ready_term = entry.term

    # --- Failures ---

    def _on_apply_failure(self, entry: Entry, error: Exception) -> None:
        """Stop applying the log after an entry has raised an exception. The state remains as it was before the failed command.

        Other servers may be able to apply the entry, so this server continues to store the log and to vote. It must not lead.
        """
        self._failure_advice = (
            f"log entry {entry.index} of term {entry.term} cannot be applied, the state of this server is frozen. If other "
            "servers have a leader, stop this one, move its data_dir away and start it again. Otherwise save its data with "
            '"discovery snapshot save -stale", restart each server with its data_dir moved away, and restore the data; '
            "that loses all writes from this entry on"
        )
        self.freshness.record_apply_failure(entry.index)
        self._log.critical(
            "failed to apply a log entry",
            extra=fields(index=entry.index, term=entry.term, error=error, action=self._failure_advice),
            exc_info=error,
        )
        self._raft.set_electable(False)
        self._fail_waiting(OutcomeUnknown(f"log entry {entry.index} cannot be applied"))

    def _fire_all_watches(self) -> None:
        """End all blocking queries and cached responses."""
        for _ in self.reader.watches.fire_all():
            pass

    def _step_down(self) -> None:
        self._fail_waiting(OutcomeUnknown(), self._is_committed)
        self._update_delays()
        self.hooks.leadership_lost()

    def _is_committed(self, index: int, term: int) -> bool:
        return index <= self._raft.commit_index and self._raft.term_at(index) == term

    def _fail_waiting(self, error: DiscoveryError, is_committed: IsCommitted = nothing_committed) -> None:
        """Fail all waiting calls, except those of committed entries, which will still be applied.

        Commands that are not in the log yet fail with `NoLeader`, the others with `error`.
        """
        self._proposals.fail(error, is_committed)
        self.barriers.fail()
        self.changes.fail(error, is_committed)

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
        self.applier.stop(error)
        self.freshness.stop()
        self.barriers.is_stopped = True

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
        self.freshness.update()
        self._fail_waiting(OutcomeUnknown(f"{self.space.describe()}; the write may still take effect"))
        if self.is_leader:
            try:
                self._raft.transfer_leadership(None, runtime.monotonic())
            except RaftError:
                # There is no other voter. If the transfer fails later, Raft ends the leadership itself.
                pass
        self._schedule()

    def _on_disk_hang(self) -> None:
        self.freshness.update()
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
