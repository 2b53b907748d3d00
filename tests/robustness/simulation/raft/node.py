"""Simulated server.

It executes the actions of the Raft core like a real one, but with events instead of sockets, threads and files.
"""

import math
import random
from collections import deque
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING

from discovery.base.identifiers import Address, ServerId
from discovery.model import commands as c
from discovery.raft.configuration import ChangeKind, ConfigurationChange, change_configuration
from discovery.raft.core import Raft, Ready, Role
from discovery.raft.errors import ConfigurationRefused, MalformedMessage, NotLeader, ProposalRefused, TransferRefused
from discovery.raft.messages import (
    AppendEntries,
    Configuration,
    Entry,
    EntryKind,
    InstallSnapshot,
    Message,
    Server,
    SnapshotMeta,
    SnapshotProgress,
    TimeoutNow,
    decode,
    decode_configuration,
)
from discovery.raft.ready import LogRead
from discovery.replication.peer_access import PeerAccess
from discovery.replication.received_blocks import ReceivedBlocks
from discovery.replication.server_addresses import ServerAddresses
from discovery.storage.recovery import recover
from discovery.transport.raft.hello import FORMAT, Hello, PeerRefused
from tests.framework.schema import SCHEMA, decode_block
from tests.robustness.simulation.raft.client import REFUSED
from tests.robustness.simulation.raft.disk import Disk
from tests.robustness.simulation.raft.machine import Machine

if TYPE_CHECKING:
    from .cluster import SimulatedCluster

Respond = Callable[[object], None]

ROUNDING = 1e-6
"""Time added to a tick, so that it is due on the server's own clock despite rounding."""


def address_of(name: str) -> Address:
    return Address(f"{name}:1")


class Node:
    """Simulated server. `disk` survives a crash, everything else starts anew."""

    raft: Raft
    machine: Machine

    def __init__(self, cluster: SimulatedCluster, name: ServerId, disk: Disk) -> None:
        self.cluster = cluster
        self.name = name
        self.disk = disk
        self.rng = random.Random(f"{cluster.seed}/{name}")
        self.clock_rate = 1 + self.rng.uniform(-cluster.plan.clock_skew, cluster.plan.clock_skew)
        self.start_count = 0
        self.up = False
        self.paused_until = 0.0
        self._wake_lag = 0.0
        self.disk_stuck_until = 0.0
        self.disk_full_until = 0.0
        self._clock_offset = 0.0
        self.may_create_cluster_id = not cluster.plan.late_cluster_id

    # --- Start and crash ---

    def start(self) -> None:
        self.start_count += 1
        self.up = True
        self._disk_busy = False
        self._next_tick = math.inf
        self._requests: list[tuple[c.Command, Respond]] = []
        self._waiting: dict[int, tuple[int, list[Respond]]] = {}
        self._reads: dict[int, tuple[str, Respond]] = {}
        self._confirmed_reads: list[tuple[int, str, Respond]] = []
        self._to_apply: deque[Entry] = deque()
        self._applying = False
        self._snapshot_running = False
        self._installing = False
        self._was_leader = False
        # The simulated disk has the methods of both stores that `recover` calls, but inherits from neither.
        recovered = recover(self.disk, self.disk, recent_bytes=self.cluster.plan.options.recent_bytes)
        self.machine = Machine()
        if recovered.snapshot is not None:
            self.cluster.counters["starts from a snapshot"] += 1
            self.machine.restore(self.disk.snapshots[recovered.snapshot.index][1])
        self.raft = Raft(
            server_id=self.name,
            options=self.cluster.plan.options,
            hard_state=recovered.hard_state,
            snapshot=recovered.snapshot,
            entries=recovered.entries,
            rng=self.rng,
            now=self.now(),
        )
        self._blocks = ReceivedBlocks(SCHEMA)
        self.access = self._create_access()
        self.cluster.invariants.on_start(self)
        self.process_ready()

    def _create_access(self) -> PeerAccess:
        addresses = ServerAddresses(
            self.name, address_of(self.name), "dc1", has_contact=lambda _: False, is_trusted=lambda _: True
        )
        addresses.update_from_configuration(Configuration(tuple(Server(name, address_of(name)) for name in self.cluster.names)))
        return PeerAccess(
            self.raft, addresses, create_token=lambda: str(self.cluster.next_sequence()), is_removed=lambda _: False
        )

    def bootstrap(self, configuration: Configuration) -> None:
        self.raft.bootstrap(configuration)
        self.process_ready()

    def crash(self) -> None:
        self.up = False
        self.start_count += 1
        self.disk.crash(self.cluster.rng)

    @property
    def is_complete(self) -> bool:
        """Whether the server votes, now and after a crash."""
        return self.disk.is_complete and not (self.up and self.raft.is_rebuilding)

    def now(self) -> float:
        """Return the server's own monotonic time."""
        return self.cluster.time * self.clock_rate + self._clock_offset

    def advance_clock(self, seconds: float) -> None:
        """Let the server's clock jump, as after the migration of a virtual machine."""
        self._clock_offset += seconds
        self.process_ready()

    def pause(self, seconds: float) -> None:
        """Suspend the process. When it continues, it may serve clients before it processes messages and timers."""
        self.paused_until = max(self.paused_until, self.cluster.time + seconds)
        self._wake_lag = self.cluster.rng.uniform(0, 0.05)

    def schedule(self, delay: float, action: Callable[[], None], *, for_client: bool = False) -> None:
        """Run `action` after `delay`, unless the server has crashed by then. During a pause, wait for its end."""
        start_count = self.start_count

        def run() -> None:
            if self.start_count != start_count:
                return
            if self.cluster.time < self.paused_until:
                self.cluster.schedule_at(self.paused_until + (0 if for_client else self._wake_lag), run)
            else:
                action()

        self.cluster.schedule_at(self.cluster.time + delay, run)

    # --- Input ---

    def create_hello(self, target: str) -> Hello:
        return self.access.complete_hello(Hello(FORMAT, "dc1", self.name, False), address_of(target))

    def accepts(self, host: str, hello: Hello) -> bool:
        try:
            self.access.check_hello(hello, host)
        except PeerRefused:
            self.cluster.counters["connections refused"] += 1
            return False
        return True

    def receive(self, host: str, hello: Hello, frame: bytes, *, is_forged: bool = False) -> None:
        if self.accepts(host, hello):
            assert not is_forged, f"{self.name} accepted {hello} from {host}"
            self.process(decode(frame))

    def process(self, messages: Sequence[Message]) -> None:
        for message in messages:
            if isinstance(message, AppendEntries):
                self._blocks.check(message, self.raft)
            if not (isinstance(message, TimeoutNow) and self.cluster.time < self.disk_full_until):
                self.raft.step(message, self.now())
        self.process_ready()

    def report_unreachable(self, peer: ServerId) -> None:
        self.raft.report_unreachable(peer)
        self.process_ready()

    def report_dead(self, peer: ServerId) -> None:
        before = self.raft.deadline()
        self.raft.report_dead(peer, self.now())
        self.cluster.counters["dead leaders reported"] += self.raft.deadline() < before
        self.process_ready()

    def propose(self, command: c.Command, respond: Respond) -> None:
        """Add a command. All commands of one loop iteration become one log entry."""
        self._requests.append((command, respond))
        if len(self._requests) == 1:
            self.schedule(self.cluster.plan.batch_delay, self.process_ready)

    def read(self, key: str, respond: Respond) -> None:
        """Start a linearizable read, with the lease if it is valid and with ReadIndex otherwise."""
        self.cluster.invariants.on_read(self)
        if self.cluster.plan.lease_reads and self.cluster.plan.has_exact_clocks and self.raft.has_valid_lease(self.now()):
            self.cluster.counters["lease reads"] += 1
            respond(self.machine.read(key))
            return
        try:
            self._reads[self.raft.read_index(self.now())] = (key, respond)
        except NotLeader:
            respond(REFUSED)
            return
        self.process_ready()

    def change_members(self, change: ConfigurationChange) -> None:
        try:
            # Like autopilot, do not make the cluster depend on servers that cannot vote yet.
            if not self.cluster.has_complete_majority(change_configuration(self.raft.configuration, change)):
                return
            self.raft.propose_configuration(change)
        except NotLeader, ProposalRefused, ConfigurationRefused:
            return
        self.cluster.counters["member changes"] += 1
        self.process_ready()

    def transfer(self, target: ServerId | None) -> None:
        try:
            self.raft.transfer_leadership(target, self.now())
        except NotLeader, TransferRefused:
            return
        self.cluster.counters["transfers"] += 1
        self.process_ready()

    def fill_disk(self, seconds: float) -> None:
        """Let no write finish for a while. Like a real server, transfer the leadership, and start no elections meanwhile."""
        self.disk_full_until = self.cluster.time + seconds
        self.disk_stuck_until = max(self.disk_stuck_until, self.disk_full_until)
        self.schedule(0, lambda: self.transfer(None))

    @property
    def _is_frozen(self) -> bool:
        return self.cluster.time < self.disk_full_until and self.raft.role is not Role.LEADER

    def tick(self) -> None:
        if self._next_tick <= self.cluster.time and self._is_frozen:
            self._next_tick = self.disk_full_until
            self.schedule(self.disk_full_until - self.cluster.time, self.tick)
        elif self._next_tick <= self.cluster.time:
            self._next_tick = math.inf
            self.raft.tick(self.now())
            self.process_ready()

    # --- Output ---

    def process_ready(self) -> None:
        """Run one loop iteration: execute the pending actions of the core until there are none."""
        assert self.up, f"{self.name} is down, but still active"
        self._propose()
        self._maybe_create_cluster_id()
        while (ready := self._take_ready()) is not None:
            self._execute(ready)
        is_leader = self.raft.role is Role.LEADER
        if is_leader and not self._was_leader:
            self.cluster.trace(f"{self.name} leads term {self.raft.term}")
            self.cluster.counters["elections"] += 1
            self.cluster.invariants.on_elected(self)
        self._was_leader = is_leader
        self.cluster.invariants.on_event(self)
        self._schedule_tick()

    def _schedule_tick(self) -> None:
        deadline = self.raft.deadline()
        if deadline == math.inf:
            return
        due = max((deadline - self._clock_offset) / self.clock_rate, self.cluster.time) + ROUNDING
        if due < self._next_tick:
            self._next_tick = due
            self.schedule(due - self.cluster.time, self.tick)

    def _propose(self) -> None:
        requests, self._requests = self._requests, []
        if not requests:
            return
        try:
            index, term = self.raft.propose(c.encode_block([command for command, _ in requests]))
        except NotLeader, ProposalRefused:
            for _, respond in requests:
                respond(REFUSED)
        else:
            self._waiting[index] = (term, [respond for _, respond in requests])

    def _maybe_create_cluster_id(self) -> None:
        configuration = self.raft.configuration
        if self.raft.role is not Role.LEADER or not self.may_create_cluster_id or configuration.cluster_id:
            return
        if self.access.have_connected(configuration.ids() - {self.name}):
            try:
                change = ConfigurationChange(ChangeKind.SET_CLUSTER_ID, cluster_id=f"created by {self.name}")
                self.raft.propose_configuration(change)
            except ProposalRefused:
                return
            self.cluster.counters["cluster ids created"] += 1

    def _take_ready(self) -> Ready | None:
        write = self.cluster.plan.overlapping_writes or not self._disk_busy
        expected = self.raft.has_ready(write=write, apply=not self._to_apply)
        ready = self.raft.ready(write=write, apply=not self._to_apply)
        assert ready is None or expected, f"{self.raft!r} had pending actions, but has_ready returned false"
        return ready

    def _execute(self, ready: Ready) -> None:
        if ready.committed:
            self.cluster.invariants.on_event(self)
        self.cluster.network.send(self.name, ready.messages)
        if ready.write_id is not None:
            self._write(ready, ready.write_id)
        for read in ready.log_reads:
            self._read_log(read)
        for token in ready.reads_failed:
            self._reads.pop(token)[1](REFUSED)
        self._confirmed_reads += [(index, *self._reads.pop(token)) for token, index in ready.reads]
        self._to_apply += ready.committed
        self._apply()
        self._return_reads()
        for header in ready.snapshots_to_send:
            self._stream(header)
        if ready.install_snapshot is not None:
            self._install(ready.install_snapshot)

    def _write(self, ready: Ready, write_id: int) -> None:
        if ready.entries:
            prev_term = self.raft.term_at(ready.entries[0].index - 1)
            assert prev_term is not None
            self.cluster.invariants.on_write(self, prev_term, ready.entries)
        start_count, mutant = self.start_count, self.cluster.mutant
        self._send_after_persist([message for message in ready.messages_after_persist if mutant.is_sent_early(message)])

        def done() -> None:
            if self.start_count == start_count:
                self.raft.persisted(write_id)
                self._send_after_persist(
                    [message for message in ready.messages_after_persist if not mutant.is_sent_early(message)]
                )

        self.disk.append(ready.entries, mutant.stored_hard_state(ready.hard_state), done)
        self._run_disk()

    def _read_log(self, read: LogRead) -> None:
        """Read entries after a delay, and pass them on after another one. The log may change during both."""
        self.cluster.counters["entries read for a follower" if read.reader else "entries read to apply them"] += 1

        def draw_delay() -> float:
            return self.cluster.plan.fsync_time(self.rng, fault_free=self.cluster.fault_free) / 4

        def run() -> None:
            entries = self.disk.read(read.low, read.high, self.rng.choice((1, 500, 1 << 20)))
            self.schedule(draw_delay(), lambda: finish(entries))

        def finish(entries: list[Entry]) -> None:
            self.raft.finish_log_read(read, entries)
            self.process_ready()

        self.schedule(draw_delay(), run)

    def _send_after_persist(self, messages: list[Message]) -> None:
        for message in messages:
            self.cluster.invariants.on_send_after_persist(self, message)
        self.cluster.network.send(self.name, messages)

    def _run_disk(self) -> None:
        if not self._disk_busy and self.disk.has_work:
            self._disk_busy = True
            stuck = max(0.0, self.disk_stuck_until - self.cluster.time)
            self.schedule(
                stuck + self.cluster.plan.fsync_time(self.cluster.rng, fault_free=self.cluster.fault_free), self._disk_done
            )

    def _disk_done(self) -> None:
        self._disk_busy = False
        self.disk.finish_one()()
        self._run_disk()
        self.process_ready()

    # --- Applying ---

    def _apply(self) -> None:
        """Apply the committed entries at once, or in small pages with other events in between."""
        page = self.cluster.plan.apply_page
        if not self._to_apply or self._applying:
            return
        for _ in range(min(page or len(self._to_apply), len(self._to_apply))):
            self._apply_entry(self._to_apply.popleft())
        self.raft.applied(self.machine.applied)
        self._maybe_snapshot()
        if self._to_apply:
            self._applying = True
            self.schedule(0.003, self._apply_more)

    def _apply_more(self) -> None:
        self._applying = False
        self._apply()
        self._return_reads()
        self.process_ready()

    def _apply_entry(self, entry: Entry) -> None:
        if entry.kind is EntryKind.COMMAND:
            assert self._blocks.take(entry) == decode_block(entry.data)
        results = self.machine.apply(entry)
        self.cluster.invariants.on_applied(self)
        if entry.kind is EntryKind.CONFIGURATION:
            self.cluster.invariants.on_configuration_applied(entry.index, decode_configuration(entry.data))
        term, callbacks = self._waiting.pop(entry.index, (0, []))
        for number, respond in enumerate(callbacks):
            respond(results[number] if term == entry.term else REFUSED)

    def _return_reads(self) -> None:
        waiting, self._confirmed_reads = self._confirmed_reads, []
        for index, key, respond in waiting:
            if self.machine.applied >= index:
                respond(self.machine.read(key))
            else:
                self._confirmed_reads.append((index, key, respond))

    # --- Snapshots ---

    def _maybe_snapshot(self) -> None:
        start = self.raft.snapshot.index if self.raft.snapshot else 0
        due = self.machine.applied - start >= self.cluster.plan.snapshot_threshold
        if not due or self._snapshot_running or self._installing:
            return
        self._snapshot_running = True
        meta, image = self.raft.describe_snapshot(self.machine.applied), self.machine.snapshot()
        self.cluster.invariants.on_snapshot(self, meta, image)
        save_time = self.cluster.rng.expovariate(10)
        if self.cluster.mutant.compacts_before_saving:
            self._compact(meta)
        self.schedule(save_time, lambda: self._snapshot_saved(meta, image))

    def _snapshot_saved(self, meta: SnapshotMeta, image: bytes) -> None:
        self._snapshot_running = False
        self.cluster.counters["snapshots taken"] += 1
        self.disk.save(meta, image)
        self._compact(meta)
        self.process_ready()

    def _compact(self, meta: SnapshotMeta) -> None:
        trailing = self.cluster.plan.trailing
        up_to = self.raft.compact(meta, trailing, trailing + self.rng.choice((0, 10, 1000)))
        self.cluster.counters["entries kept for a follower"] += up_to < meta.index - trailing
        self.disk.compact(up_to)
        self._run_disk()

    def _stream(self, header: InstallSnapshot) -> None:
        """Send some progress messages and then the snapshot. The stream may fail at any time, even after the end was received."""
        cluster, target = self.cluster, self.cluster.nodes[header.target]
        if header.meta.index not in self.disk.snapshots:
            self.schedule(0.01, lambda: self._stream_ended(header.target, ok=False))
            return
        image = self.disk.snapshots[header.meta.index][1]
        progress = SnapshotProgress(header.sender, header.target, header.term)
        hello = self.create_hello(header.target)
        chunks, start_count = cluster.rng.randint(1, 4), self.start_count

        def ended(*, ok: bool) -> None:
            """Report the end to the sender, unless it has crashed meanwhile."""
            if self.start_count == start_count:
                self.schedule(0.01, lambda: self._stream_ended(header.target, ok=ok))

        def is_interrupted() -> bool:
            has_failed = not cluster.fault_free and cluster.rng.random() < 0.1
            return has_failed or not target.up or not cluster.network.passes(self.name, header.target)

        def step(number: int) -> None:
            if is_interrupted() or (number == 0 and not target.accepts_snapshot(self.name, hello, header)):
                ended(ok=False)
            elif number < chunks:
                target.schedule(0, lambda: target.process([progress]))
                self.schedule(0.05, lambda: step(number + 1))
            else:
                target.schedule(0.01, lambda: target.receive_snapshot(self.name, hello, header, image, ended))

        self.schedule(0.01, lambda: step(0))
        self.schedule(10.0, lambda: self._stream_ended(header.target, ok=False))

    def _stream_ended(self, peer: ServerId, *, ok: bool) -> None:
        self.raft.report_snapshot(peer, ok)
        self.process_ready()

    def accepts_snapshot(self, host: str, hello: Hello, header: InstallSnapshot) -> bool:
        """Return whether the sender is the leader and this server needs the snapshot."""
        if not self.accepts(host, hello):
            return False
        try:
            self.raft.check_snapshot(header)
        except MalformedMessage:
            self.cluster.counters["snapshots refused"] += 1
            return False
        if self._installing:
            return False
        if header.meta.index <= self.raft.applied_index:
            self.process([header])
            return False
        return True

    def receive_snapshot(
        self, host: str, hello: Hello, header: InstallSnapshot, image: bytes, ended: Callable[..., None]
    ) -> None:
        """Store a received snapshot durably, and then pass its header to the core."""
        if not self.accepts_snapshot(host, hello, header):
            ended(ok=False)
            return

        def durable() -> None:
            self.disk.save(header.meta, image)
            if not self.cluster.mutant.uses_snapshot_before_saving:
                self.process([header])
            if self.cluster.network.passes(header.target, header.sender):
                ended(ok=True)

        if self.cluster.mutant.uses_snapshot_before_saving:
            self.cluster.unsaved_images[header.meta.index] = image
            self.process([header])
        self.schedule(self.cluster.plan.fsync_time(self.cluster.rng, fault_free=self.cluster.fault_free), durable)

    def _install(self, meta: SnapshotMeta) -> None:
        """Replace the state at once, and report the installation when the stored log has been reset."""
        start_count = self.start_count
        self._installing = True
        self._to_apply.clear()
        self._blocks.clear()
        self.cluster.counters["snapshots installed"] += 1
        image = (
            self.disk.snapshots[meta.index][1] if meta.index in self.disk.snapshots else self.cluster.unsaved_images[meta.index]
        )
        self.machine.restore(image)
        self.cluster.invariants.on_snapshot(self, meta, image)
        for index in [index for index in self._waiting if index <= meta.index]:
            del self._waiting[index]

        def restarted() -> None:
            if self.start_count == start_count:
                self._installing = False
                self.raft.snapshot_installed(meta)
                self.cluster.invariants.on_applied(self)

        self.disk.restart_after(meta, restarted)
        self._run_disk()
