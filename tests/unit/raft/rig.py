"""Test rig for the Raft core: real cores with a manual clock, and messages and disk writes that tests execute step by step.

`raft` and `process_ready` are for a single core. `Cluster` connects several cores by a simulated network and simulated disks,
which are free of faults by default. Time only advances when a test calls `advance_time`.
"""

import math
import random
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from discovery.base.identifiers import Address, ServerId
from discovery.raft.configuration import ChangeKind, ConfigurationChange
from discovery.raft.core import Options, Raft, Ready, Role
from discovery.raft.messages import (
    Configuration,
    Entry,
    EntryKind,
    HardState,
    InstallSnapshot,
    Message,
    Server,
    SnapshotMeta,
    VoteReply,
)

S1, S2, S3, S4, S5, S6, S7, S8, S9 = (ServerId(f"s{number}") for number in range(1, 10))
NAMES = (S1, S2, S3, S4, S5, S6, S7)


def covers[Test: Callable[..., object]](*numbers: int) -> Callable[[Test], Test]:
    """Mark the requirements of `scenarios.md` that a test covers."""
    del numbers
    return lambda test: test


# --- Initial data ---


def members(voters: Iterable[str], learners: Iterable[str] = ()) -> Configuration:
    return Configuration((*(member(name) for name in voters), *(member(name, voter=False) for name in learners)))


def member(name: str, *, voter: bool = True) -> Server:
    return Server(ServerId(name), Address(f"{name}:1"), voter=voter)


def command(index: int, term: int, data: bytes = b"") -> Entry:
    return Entry(index, term, EntryKind.COMMAND, data)


def log_of(terms: Sequence[int], first: int = 1) -> list[Entry]:
    """Return commands of these terms. Their data is their position, so logs with equal terms are equal."""
    return [command(index, term, b"%d@%d" % (index, term)) for index, term in enumerate(terms, first)]


def initial_snapshot(configuration: Configuration) -> SnapshotMeta:
    """Return the metadata of an empty log with known members."""
    return SnapshotMeta(0, 0, configuration, 0)


def options(**changed: Any) -> Options:
    """Return options that send a new commit index at once, because the clock is manual."""
    return Options(**{"commit_notice_delay": 0.0, **changed})


# --- A single core ---


def raft(
    name: str = S1,
    voters: Sequence[str] = NAMES[:3],
    *,
    learners: Sequence[str] = (),
    terms: Sequence[int] = (),
    term: int | None = None,
    vote: str = "",
    committed: int = 0,
    base: tuple[int, int] = (0, 0),
    seed: int = 0,
    **changed: Any,
) -> Raft:
    """Return a server at time 0 whose durable log has entries of `terms` after `base`. It supports no earlier leader."""
    core = Raft(
        server_id=ServerId(name),
        options=options(**changed),
        hard_state=HardState(max((base[1], *terms)) if term is None else term, vote),
        snapshot=SnapshotMeta(*base, members(voters, learners), 0),
        entries=log_of(terms, base[0] + 1),
        rng=random.Random(f"{seed}/{name}"),
        now=0.0,
    )
    core._timer.last_contact = -math.inf
    if committed:
        core._log.commit_to(committed)
        while entries := core._log.take_committed(1 << 30):
            core.applied(entries[-1].index)
    return core


def as_follower(core: Raft, leader: ServerId = S2, term: int | None = None) -> Raft:
    """Make the server a follower of `leader`, with a durable term."""
    if term is not None and term > core.term:
        core._become_follower(term)
    core.leader_id = leader
    core._timer.on_leader_contact(core._now)
    process_ready(core)
    return core


def as_candidate(core: Raft) -> Raft:
    """Start an election. The server's own vote is durable, and the vote requests are sent."""
    core._start_election(transfer=False)
    process_ready(core)
    return core


def as_pre_candidate(core: Raft) -> Raft:
    core._start_pre_vote()
    process_ready(core)
    return core


def as_leader(core: Raft, *, durable: bool = True) -> Raft:
    """Make the server the leader. With `durable`, also write the first entry of its term and send all messages."""
    as_candidate(core)
    for peer in sorted(core.configuration.voters() - {core.server_id}):
        if core.role is Role.CANDIDATE:
            core.step(VoteReply(peer, core.server_id, core.term, granted=True), core._now)
    assert core.role is Role.LEADER
    if durable:
        process_ready(core)
    return core


@dataclass
class Outcome:
    """Everything that a core returned, in order."""

    messages: list[Message] = field(default_factory=list)
    entries: list[Entry] = field(default_factory=list)
    committed: list[Entry] = field(default_factory=list)
    reads: list[tuple[int, int]] = field(default_factory=list)
    reads_failed: list[int] = field(default_factory=list)
    snapshots: list[InstallSnapshot] = field(default_factory=list)
    installed: list[SnapshotMeta] = field(default_factory=list)

    def add(self, ready: Ready) -> None:
        self.messages += ready.messages
        self.entries += ready.entries
        self.committed += ready.committed
        self.reads += ready.reads
        self.reads_failed += ready.reads_failed
        self.snapshots += ready.snapshots_to_send
        if ready.install_snapshot is not None:
            self.installed.append(ready.install_snapshot)

    def of[M](self, kind: type[M], target: ServerId | None = None) -> list[M]:
        return [message for message in self.messages if isinstance(message, kind) and target in (None, message.target)]

    def one[M](self, kind: type[M], target: ServerId | None = None) -> M:
        (message,) = self.of(kind, target)
        return message


def process_ready(core: Raft, *, install: bool = True) -> Outcome:
    """Execute the pending actions of a core, including writes, until there are none."""
    outcome = Outcome()
    while core.has_ready() and (ready := core.ready()) is not None:
        outcome.add(ready)
        if ready.write_id is not None:
            core.persisted(ready.write_id)
        outcome.messages += ready.messages_after_persist
        if ready.committed:
            core.applied(ready.committed[-1].index)
        if ready.install_snapshot is not None and install:
            core.snapshot_installed(ready.install_snapshot)
    return outcome


def step(core: Raft, *messages: Message) -> Outcome:
    """Deliver `messages` now, and return the resulting actions."""
    for message in messages:
        core.step(message, core._now)
    return process_ready(core)


def terms_of(core: Raft) -> list[int]:
    """Return the terms of the log entries after its base."""
    return [core._log.entry(index).term for index in range(core.first_index, core.last_index + 1)]


# --- Several servers ---


@dataclass
class Write:
    write_id: int
    hard_state: HardState | None
    entries: tuple[Entry, ...]
    messages: list[Message]


class Member:
    """Server with its disk. Durable data survives a crash. Writes to a stalled disk only finish when a test calls `sync`."""

    def __init__(self, name: str, configuration: Configuration, terms: Sequence[int], term: int | None, options: Options) -> None:
        self.name = name
        self.options = options
        self.hard_state = HardState(max(terms, default=0) if term is None else term)
        self.entries = log_of(terms)
        self.snapshot: SnapshotMeta | None = initial_snapshot(configuration)
        self.snapshot_state: tuple[bytes, ...] = ()
        self.writes: list[Write] = []
        self.disk_stalled = False
        self.up = True
        self.start_count = 0
        self.start(0.0)
        self.raft._timer.last_contact = -math.inf

    def start(self, now: float) -> None:
        self.start_count += 1
        self.up = True
        self.applied = list(self.snapshot_state)
        self.reads: list[tuple[int, int]] = []
        self.reads_failed: list[int] = []
        self.raft = Raft(
            server_id=ServerId(self.name),
            options=self.options,
            hard_state=self.hard_state,
            snapshot=self.snapshot,
            entries=self.entries,
            rng=random.Random(f"{self.start_count}/{self.name}"),
            now=now,
        )

    def crash(self) -> None:
        self.up = False
        self.writes.clear()

    def lose_disk(self) -> None:
        self.crash()
        self.hard_state, self.entries, self.snapshot, self.snapshot_state = HardState(), [], None, ()

    def sync(self) -> list[Message]:
        """Make the oldest write durable, and return the messages that waited for it."""
        write = self.writes.pop(0)
        if write.entries:
            first = write.entries[0].index
            self.entries = [entry for entry in self.entries if entry.index < first] + list(write.entries)
        self.hard_state = write.hard_state or self.hard_state
        self.raft.persisted(write.write_id)
        return write.messages

    def apply(self, entries: Sequence[Entry]) -> None:
        self.applied += [entry.data for entry in entries if entry.kind is EntryKind.COMMAND]
        self.raft.applied(entries[-1].index)

    def take_snapshot(self, trailing: int = 0) -> None:
        meta = self.raft.describe_snapshot(self.raft.applied_index)
        self.snapshot, self.snapshot_state = meta, tuple(self.applied)
        up_to = self.raft.compact(meta, trailing)
        self.entries = [entry for entry in self.entries if entry.index > up_to]

    def install(self, meta: SnapshotMeta) -> None:
        self.applied = list(self.snapshot_state)
        self.entries = []
        self.raft.snapshot_installed(meta)


def _ready(member: Member) -> Ready | None:
    write = not member.writes
    return member.raft.ready(write=write) if member.raft.has_ready(write=write) else None


class Cluster:
    """Simulated cluster.

    `spares` are running servers without a configuration. `terms` and `term` set the initial logs and terms.
    """

    def __init__(
        self,
        voters: Sequence[ServerId] | int = 3,
        learners: Sequence[str] = (),
        *,
        spares: Sequence[str] = (),
        terms: Mapping[ServerId, Sequence[int]] | None = None,
        term: Mapping[str, int] | None = None,
        **changed: Any,
    ) -> None:
        names = NAMES[:voters] if isinstance(voters, int) else tuple(voters)
        configuration = members(names, learners)
        terms, term = terms or {}, term or {}
        self.now = 0.0
        self.servers: dict[str, Member] = {
            name: Member(name, configuration, terms.get(ServerId(name), ()), term.get(name), options(**changed))
            for name in (*names, *learners)
        }
        self.servers |= {name: Member(name, Configuration(), (), None, options(**changed)) for name in spares}
        self.queue: list[Message] = []
        self.streams: list[InstallSnapshot] = []
        self.streaming = True
        self.message_filter: Callable[[Message], bool] = lambda message: True
        """Function that returns whether a message arrives."""
        self._cut: set[tuple[str, str]] = set()

    def __getitem__(self, name: str) -> Raft:
        return self.servers[name].raft

    # --- Network ---

    def cut(self, source: str, target: ServerId) -> None:
        self._cut.add((source, target))

    def isolate(self, *names: str) -> None:
        """Block all messages from and to these servers."""
        for name in names:
            for other in self.servers:
                self._cut |= {(name, other), (other, name)}

    def split(self, *sides: Sequence[str]) -> None:
        for side in sides:
            for name in side:
                self._cut |= {(name, other) for other in self.servers if other not in side}

    def heal(self) -> None:
        self._cut.clear()

    def deliver(self) -> None:
        """Deliver all messages in the network, except blocked ones."""
        queue, self.queue = self.queue, []
        for message in queue:
            target = self.servers.get(message.target)
            passes = (message.sender, message.target) not in self._cut
            if target is not None and target.up and passes and self.message_filter(message):
                target.raft.step(message, self.now)

    # --- Pending actions ---

    def stabilize(self) -> None:
        """Execute actions and deliver messages until none are left. The time does not advance."""
        for _ in range(10_000):
            if not self.process_ready() and not self.queue and not (self.streaming and self.streams):
                return
            self.deliver()
            self._stream()
        raise AssertionError("the cluster does not stabilize")

    def process_ready(self) -> bool:
        """Execute the pending actions of all servers. Return whether there were any."""
        busy = False
        for member in self.servers.values():
            while member.up and (ready := _ready(member)) is not None:
                busy = True
                self._handle(member, ready)
        return busy

    def _handle(self, member: Member, ready: Ready) -> None:
        self.queue += ready.messages
        if ready.write_id is not None:
            member.writes.append(Write(ready.write_id, ready.hard_state, ready.entries, ready.messages_after_persist))
            if not member.disk_stalled:
                self.queue += member.sync()
        member.reads += ready.reads
        member.reads_failed += ready.reads_failed
        if ready.committed:
            member.apply(ready.committed)
        self.streams += ready.snapshots_to_send
        if ready.install_snapshot is not None:
            member.install(ready.install_snapshot)

    def stall_disk(self, name: str) -> None:
        """Stall the disk of this server: writes wait until `resume_disk`."""
        self.servers[name].disk_stalled = True

    def resume_disk(self, name: str) -> None:
        member = self.servers[name]
        member.disk_stalled = False
        while member.writes:
            self.queue += member.sync()

    def _stream(self) -> None:
        while self.streaming and self.streams:
            header = self.streams.pop(0)
            self.stream(header)

    def stream(self, header: InstallSnapshot, *, ok: bool = True) -> None:
        """Transfer a snapshot completely, or not at all."""
        source, target = self.servers[header.sender], self.servers[header.target]
        ok = ok and target.up and (header.sender, header.target) not in self._cut
        if ok and header.meta.index > target.raft.applied_index:
            target.snapshot, target.snapshot_state = header.meta, source.snapshot_state
            target.raft.step(header, self.now)
        if source.up:
            source.raft.report_snapshot(header.target, ok)

    # --- Time ---

    def advance_time(self, seconds: float, step_seconds: float = 0.05) -> None:
        """Advance the time in small steps. Tick all servers and stabilize the cluster after each step."""
        end = self.now + seconds
        while self.now < end - 1e-9:
            self.now = min(end, self.now + step_seconds)
            for member in self.servers.values():
                if member.up:
                    member.raft.tick(self.now)
            self.stabilize()

    def expire(self, name: str) -> None:
        """Let the election timer of this server expire now."""
        core = self[name]
        core._timer.deadline = self.now
        core.tick(self.now)

    def forget_leader(self, *names: str) -> None:
        """Let these servers support no leader any more, as after a long time without contact."""
        for name in names or tuple(self.servers):
            self[name]._timer.last_contact = -math.inf

    def elect(self, name: str) -> Raft:
        """Make this server the leader, as if its election timer had expired first."""
        self.forget_leader()
        self.expire(name)
        self.stabilize()
        assert self[name].role is Role.LEADER, self[name]
        return self[name]

    # --- Requests ---

    def propose(self, name: str, data: bytes = b"x") -> tuple[int, int]:
        proposed = self[name].propose(data)
        self.stabilize()
        return proposed

    def change(self, name: str, kind: ChangeKind, server: str) -> tuple[int, int]:
        changed = self[name].propose_configuration(ConfigurationChange(kind, ServerId(server), Address(f"{server}:1")))
        self.stabilize()
        return changed

    def crash(self, *names: str) -> None:
        for name in names:
            self.servers[name].crash()

    def restart(self, *names: str) -> None:
        for name in names:
            self.servers[name].start(self.now)

    # --- State ---

    @property
    def leaders(self) -> list[str]:
        return [name for name, member in self.servers.items() if member.up and member.raft.role is Role.LEADER]

    def terms(self, name: str) -> list[int]:
        return terms_of(self[name])

    def applied(self, name: str) -> list[bytes]:
        return self.servers[name].applied

    def assert_equal(self, *names: str) -> None:
        """Check that these servers have the same log and have applied all of it."""
        chosen = [self.servers[name] for name in names or tuple(self.servers)]
        logs = {(member.raft.last_index, member.raft.last_term, member.raft.applied_index) for member in chosen}
        assert len(logs) == 1, [member.raft for member in chosen]
        assert len({tuple(member.applied) for member in chosen}) == 1
        assert all(member.raft.applied_index == member.raft.last_index for member in chosen)
