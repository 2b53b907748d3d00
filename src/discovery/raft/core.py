"""Raft protocol of one server, without any I/O.

The caller passes in messages (`step`), the time (`tick`, at `deadline` at the latest), proposals, finished writes (`persisted`)
and applied entries (`applied`). `ready` returns what to write, send and apply, and in which order.

This module contains the rules for all servers, followers and candidates (paper, figure 2). `leader` contains those for leaders.
Differences from the paper (Ongaro & Ousterhout, extended version) and their sources:

* pre-vote and check-quorum (dissertation, 9.6 and 6.2)
* leader stickiness, so that servers outside the cluster cannot disturb it (4.2.3)
* rejections that skip a whole term (paper, end of 5.3)
* a no-op entry at the start of each term (8)
* ReadIndex and lease reads (6.4), see `rounds`
* membership changes by single servers, in effect when appended (4.1), see `configuration`
* leadership transfer (3.10)

Raft assumes that a server never loses what it has stored. Disks do get lost, and the server may return with its old ID. It then
does not know which votes it has given and which entries it has acknowledged. It cannot even tell that it is not a new server. So
every server that starts without a log is *rebuilt*, unless it founds the cluster, and so is one that a heartbeat shows to be
missing entries:

1. It stores `UNKNOWN_VOTE`, and neither votes nor campaigns. Its replies have a random ID, which is new after each start.
2. A leader that sees a new ID forgets what it knew of that log, and appends a no-op entry. It sends the log as to any follower,
   but counts this server towards no majority.
3. When the other voters have committed that entry and the server has stored it, the leader's heartbeats repeat the ID. The server
   votes again from the next term on.

The commit proves that the leader was not deposed before the loss, so its log has all entries that the server helped to commit. It
also ends every election in which the server voted before the loss: a majority now has an entry that those candidates do not have.
The need for this is shown in Michael et al., "Recovering Shared Objects Without Stable Storage" (2017).

With more than three servers, that majority may not include such a candidate, whose term then remains unknown. The server can vote
again in that term, but its earlier vote can no longer elect a leader. To exclude this, a rebuild would need all voters.

`tests/robustness/simulation/raft/rebuild.pml` is a model of these rules, which a model checker searches with three to five
servers.
"""

import enum
import math
import random
from collections.abc import Sequence
from typing import Final

import msgspec

from discovery.base.identifiers import ServerId

from .configuration import ConfigurationChange, check_configuration
from .election_timer import ElectionTimer
from .errors import AlreadyBootstrapped, ConfigurationRefused, InvariantViolated, MalformedMessage, NotLeader
from .leader import Leader
from .membership import Membership
from .messages import (
    UNKNOWN_VOTE,
    AppendEntries,
    AppendReply,
    Configuration,
    DiskReport,
    Entry,
    EntryKind,
    HardState,
    Heartbeat,
    HeartbeatReply,
    InstallSnapshot,
    Message,
    RequestVote,
    SnapshotMeta,
    SnapshotProgress,
    TimeoutNow,
    VoteReply,
    decode_configuration,
    encode_configuration,
)
from .options import Options
from .persistence import Persistence
from .progress import Progress
from .quorum import VoteResult, tally
from .ready import LogRead, Ready
from .restart import build_log

__all__ = ["Options", "Raft", "Ready", "Role"]

MAX_TERM_STEP: Final = 1 << 20
"""Maximum amount by which one message may raise this server's term. Later messages of the peer raise it further.

Without this limit, one false message could use up all terms, and there could never be an election again.
"""


class Role(enum.StrEnum):
    FOLLOWER = "follower"
    PRE_CANDIDATE = "pre-candidate"
    CANDIDATE = "candidate"
    LEADER = "leader"


class Raft:
    """One server of a Raft cluster. Not thread-safe. `now` is monotonic time in seconds."""

    def __init__(
        self,
        *,
        server_id: ServerId,
        options: Options,
        hard_state: HardState,
        snapshot: SnapshotMeta | None,
        entries: Sequence[Entry],
        rng: random.Random,
        now: float,
    ) -> None:
        """Start from the durable state: term and vote, newest snapshot, and log, as `storage.recovery` returns them.

        The log may begin before the end of the snapshot, but there must be no gap between them. `entries` may be a
        `restart.outline`.
        """
        self.server_id = server_id
        self.options = options
        self.role = Role.FOLLOWER
        self.term = hard_state.term
        self.vote = hard_state.vote
        self.leader_id: ServerId | None = None
        self.snapshot = snapshot
        """Newest durable snapshot."""
        self.disk: DiskReport | None = None
        """State of this server's disk, which it reports to the leader in heartbeat replies. The caller keeps it up to date."""
        self.campaigns = 0
        """Number of attempts to become the leader. A pre-vote and the election that follows it are one attempt."""
        self._timings = options.timings()
        self._now = now
        self._log = build_log(snapshot, entries, options.recent_bytes)
        self._persistence = Persistence(self._log, hard_state)
        self._leader: Leader | None = None
        self._earlier_quorum_contact = -math.inf
        self._votes: dict[ServerId, bool] = {}
        self.unanswered_since = math.inf
        """Time since which this follower's replies have not reached the leader, or infinity if they do."""
        self._timer = ElectionTimer(self._timings, rng, now=now, last_contact=self._initial_leader_contact())
        self._installing: SnapshotMeta | None = None
        self._install_announced = False
        self._electable = True
        self._messages: list[Message] = []
        self._snapshots_to_send: list[InstallSnapshot] = []
        self._rng = rng
        self._rebuild_id = 0
        """Random ID of this server's rebuild, or 0 if it is not being rebuilt after the loss of its log.

        The ID remains until the end of the rebuild is durable.
        """
        self.rebuilding_voters: set[ServerId] = set()
        """Servers that have refused to vote for this server because they are being rebuilt.

        Only rejections since the last contact with a leader are included.
        """
        # A snapshot without a term is left when only the log was lost. One at index 0 is only a list of members.
        if self.vote == UNKNOWN_VOTE or (not self.term and (snapshot is None or snapshot.index)):
            self._begin_rebuild()
        self._last_token = 0
        self._reads_released: list[tuple[int, int]] = []
        self._reads_failed: list[int] = []
        self._wait_for_leader()

    def __repr__(self) -> str:
        return f"Raft({self.server_id}, {self.role} of term {self.term}, leader {self.leader_id}, {self._log!r})"

    # --- State ---

    @property
    def commit_index(self) -> int:
        return self._log.committed

    @property
    def announced_commit(self) -> int:
        """Highest index that the followers of this leader may apply. 0 if this server does not lead."""
        return self._leader.announced_commit if self._leader is not None else 0

    @property
    def applied_index(self) -> int:
        return self._log.applied

    @property
    def persisted_index(self) -> int:
        return self._log.persisted

    @property
    def first_index(self) -> int:
        return self._log.first_index

    @property
    def last_index(self) -> int:
        return self._log.last_index

    @property
    def last_term(self) -> int:
        return self._log.last_term

    @property
    def configuration(self) -> Configuration:
        """Newest configuration, committed or not. It is in effect since it was appended."""
        return self._log.membership.configuration

    @property
    def committed_configuration(self) -> Configuration:
        """Newest configuration that is known to be committed. Empty after a restart, until there is a leader."""
        return self._log.membership.configuration_at(self._log.committed)[1]

    @property
    def configuration_index(self) -> int:
        return self._log.membership.index

    @property
    def installing(self) -> SnapshotMeta | None:
        """Received snapshot that is being installed, or None."""
        return self._installing

    @property
    def is_rebuilding(self) -> bool:
        """Whether this server may have lost entries or votes, and waits for a leader to bring it up to date."""
        return bool(self._rebuild_id)

    @property
    def proven_term(self) -> int:
        """Highest term in which this server may have voted: its current term.

        It is 0 while the server is being rebuilt, because it has forgotten its votes. A follower sends this term with a
        linearizable read, and the leader passes it to `confirm_follower_read`.
        """
        return 0 if self._rebuild_id else self.term

    @property
    def leader_contact(self) -> float:
        """Time of a follower's last contact with a leader."""
        return self._timer.last_contact

    @property
    def quorum_contact(self) -> float:
        """Last time at which a majority confirmed this server as the leader, in any term. Minus infinity if it never did."""
        return max(self._earlier_quorum_contact, self._leader.quorum_contact if self._leader is not None else -math.inf)

    @property
    def progress(self) -> dict[ServerId, Progress]:
        """Replication state of every server that receives the log from this leader. Empty on other servers."""
        return self._leader.progress if self._leader is not None else {}

    @property
    def transfer_target(self) -> ServerId | None:
        """Server that leadership is being transferred to. None if there is no transfer, or if it timed out."""
        return self._leader.transfer_target if self._leader is not None else None

    def term_at(self, index: int) -> int | None:
        """Return the term of the entry at `index`. None if the entry is compacted or does not exist yet."""
        return self._log.term_at(index)

    def has_committed_in_term(self) -> bool:
        """Return whether this server is the leader and has committed an entry of its own term.

        Only then does its commit index include all entries that earlier leaders have committed.
        """
        return self._leader is not None and self._leader.has_committed_in_term()

    def has_valid_lease(self, now: float) -> bool:
        """Return whether the applied state may be read without a heartbeat round. See `Options.lease_timeout`."""
        return self._leader is not None and self._leader.has_valid_lease(now)

    def measure_isolation(self, now: float) -> float:
        """Return the age of the last confirmation by a majority if this leader's lease has expired, and 0 otherwise."""
        return self._leader.measure_isolation(now) if self._leader is not None else 0.0

    def describe_snapshot(self, index: int) -> SnapshotMeta:
        """Return the metadata for a new snapshot at `index`, without size and checksum.

        Raises `InvariantViolated` if the entry at `index` is not applied yet or is already compacted. It is also raised while a
        received snapshot is being installed, because the state machine does not match `applied_index` then.
        """
        term = self._log.term_at(index)
        if term is None or index > self._log.applied or self._installing is not None:
            installing = self._installing and self._installing.index
            raise InvariantViolated(f"no snapshot can be taken at {index} of {self._log!r}, installing {installing}")
        configuration_index, configuration = self._log.membership.configuration_at(index)
        return SnapshotMeta(index, term, configuration, configuration_index)

    def deadline(self) -> float:
        """Return the time of the next required `tick`. Infinity if there is none."""
        if self._leader is not None:
            return self._leader.deadline()
        return self._timer.deadline if self._can_campaign() else math.inf

    # --- Requests ---

    def bootstrap(self, configuration: Configuration) -> None:
        """Make `configuration` the first log entry of an uninitialized server.

        All servers that receive the same configuration start with the same log. This server may vote afterwards, without a
        rebuild. So the caller must make sure that the cluster is really new: none of its servers may have a term above 1. Raise
        `AlreadyBootstrapped` or `ConfigurationRefused`.
        """
        if self.term or self.last_index:
            raise AlreadyBootstrapped(f"this server already has a Raft log (term {self.term}, last index {self.last_index})")
        check_configuration(configuration)
        ordered = Configuration(tuple(sorted(configuration.servers, key=lambda server: server.id)))
        self._rebuild_id = 0
        self._enter_term(1)
        self._log.append((Entry(1, 1, EntryKind.CONFIGURATION, encode_configuration(ordered)),))
        self._wait_for_leader()

    def propose(self, data: bytes) -> tuple[int, int]:
        """Append a command to the leader's log and return its (index, term). Raise `NotLeader` or `ProposalRefused`.

        The command is committed if an entry of this term is applied at `index`. If that entry has a different term, the command
        is lost.
        """
        return self._require_leader().propose(data), self.term

    def propose_configuration(self, change: ConfigurationChange, prev_index: int | None = None) -> tuple[int, int]:
        """Append the changed configuration and return its (index, term), or those of the current one if `change` has no effect.

        With `prev_index`, reject the change unless `configuration_index` has this value. Raise `NotLeader`, `ProposalRefused`
        (retry later) or `ConfigurationRefused`.
        """
        index = self._require_leader().propose_configuration(change, prev_index, self._now)
        return index, self._log.term_at(index) or 0

    def read_index(self, now: float) -> int:
        """Start a linearizable read and return its token. Raise `NotLeader`.

        A later `Ready` contains the token and the index that must be applied before reading.
        """
        leader = self._require_leader()
        self._now = now
        self._last_token += 1
        leader.add_read(self._last_token)
        return self._last_token

    def confirm_follower_read(self, follower: ServerId, term: int) -> int | None:
        """Return the index that `follower` must apply before a linearizable read, or None if the caller must use `read_index`.

        `term` is the follower's `proven_term` after the read arrived there. If it equals this leader's term, the follower had not
        voted for a later leader, which is also what a reply to a heartbeat proves. With three voters, the leader and this
        follower are a majority, so the read needs no heartbeat round.
        """
        return self._leader.confirm_follower_read(follower) if self._leader is not None and term == self.term else None

    def transfer_leadership(self, target: ServerId | None, now: float) -> None:
        """Transfer leadership to `target`, or to the most advanced other voter.

        Reject proposals until the transfer ends or times out. A new target replaces the previous one. Raise `NotLeader` or
        `TransferRefused`.
        """
        leader = self._require_leader()
        self._now = now
        leader.transfer(target, now)

    def set_electable(self, electable: bool) -> None:
        """Set whether this server may become the leader.

        If it may not, it stops leading or campaigning at once. It still votes for other servers.
        """
        self._electable = electable
        if not electable and self.role is not Role.FOLLOWER:
            self._become_follower(self.term)

    def report_unreachable(self, peer: ServerId) -> None:
        """Report that messages to `peer` were lost. Unacknowledged entries are sent again, one append at a time."""
        if self._leader is not None:
            self._leader.report_unreachable(peer)

    def report_committed(self, index: int, term: int) -> None:
        """Report that a leader has committed the entry with this index and term.

        A follower that has the entry can then commit it without waiting for the next append.
        """
        if self.role is Role.FOLLOWER and self._installing is None and self._log.term_at(index) == term:
            self._log.commit_to(index)

    def report_dead(self, peer: ServerId, now: float) -> None:
        """Report that the process of `peer` has ended.

        If it was the leader, followers start an election without waiting for the full timeout. A false report can cause an
        unnecessary election, but it cannot violate safety. See `options.DEAD_LEADER_GRACE_LEASES`.
        """
        self._now = now
        if self.role is Role.FOLLOWER and self.leader_id == peer:
            candidates = sorted(self._log.membership.voters - {peer})
            rank = candidates.index(self.server_id) if self.server_id in candidates else len(candidates)
            self._timer.on_leader_dead(now, rank)

    def report_new_cluster(self, now: float) -> None:
        """Report that the first servers of a new cluster have just agreed on its configuration (`bootstrap`).

        The first election then need not wait for the usual timeout.
        """
        self._now = now
        self._timer.on_new_cluster(now)

    def report_snapshot(self, peer: ServerId, ok: bool) -> None:
        """Report the end of a snapshot stream to `peer`. `ok` tells whether the snapshot was delivered."""
        if self._leader is not None:
            self._leader.report_snapshot(peer, ok=ok)

    def compact(self, meta: SnapshotMeta, trailing: int, max_trailing: int = 0) -> int:
        """Remove the entries covered by the durable snapshot `meta`, except for the last `trailing` ones.

        A leader keeps up to `max_trailing` entries if a follower would otherwise need a snapshot. To remove those extra entries,
        call this method again when the follower has caught up. Return the index up to which the stored log may be deleted. Raises
        `InvariantViolated` if the snapshot is beyond the applied index.
        """
        if meta.index > self._log.applied:
            raise InvariantViolated(f"snapshot at {meta.index} is beyond the applied index {self._log.applied}")
        self._update_snapshot(meta)
        positions = self._leader.find_follower_positions(self._now) if self._leader is not None else ()
        lowest = max(meta.index - max_trailing, self._log.base_index)
        self._log.compact(min([meta.index - trailing, *(index for index in positions if index >= lowest)]))
        self._log.membership.discard_before(meta.index)
        return self._log.base_index

    def check_snapshot(self, header: InstallSnapshot) -> None:
        """Raise `MalformedMessage` unless the leader of the current term offers a valid snapshot to this server."""
        if (header.target, header.term) != (self.server_id, self.term):
            raise MalformedMessage(
                f"snapshot for server {header.target} in term {header.term}, but this is {self.server_id} in term {self.term}"
            )
        if header.sender != self.leader_id:
            raise MalformedMessage(
                f"snapshot of server {header.sender}, but the leader of term {self.term} is {self.leader_id or 'unknown'}"
            )
        try:
            check_configuration(header.meta.configuration)
        except ConfigurationRefused as refusal:
            raise MalformedMessage(f"invalid configuration in a snapshot: {refusal}") from refusal

    def snapshot_installed(self, meta: SnapshotMeta) -> None:
        """Report that the state machine and the stored log now start from `meta`, as `Ready.install_snapshot` requested.

        Raises `InvariantViolated` for any other snapshot.
        """
        if meta != self._installing:
            expected = self._installing and self._installing.index
            raise InvariantViolated(f"snapshot {meta.index} was installed, but expected {expected}")
        self._installing = None
        self._update_snapshot(meta)
        self._log.restore(meta.index, meta.term, Membership(meta.configuration_index, meta.configuration))
        self._wait_for_leader()
        if self.leader_id is not None:
            self._acknowledge(self.leader_id, meta.index)

    def applied(self, index: int) -> None:
        """Report that all entries up to `index` have been applied to the state machine."""
        self._log.applied_to(index)

    def finish_log_read(self, read: LogRead, entries: Sequence[Entry]) -> None:
        """Pass in the entries that the caller has read from disk for one of `Ready.log_reads`.

        `entries` must contain at least the first requested entry, or be empty if that entry is no longer stored.
        """
        self._log.finish_read(read, entries)

    def persisted(self, write_id: int) -> None:
        """Report that the write with this ID and all earlier ones are durable."""
        self._persistence.finish(write_id)
        if self._leader is not None:
            self._leader.persisted(self._now)
            self._maybe_step_down()
        elif self.role is Role.CANDIDATE and self._persistence.durable == HardState(self.term, self.server_id):
            self._count_vote(self.server_id, granted=True)
        elif self._rebuild_id and self.vote != UNKNOWN_VOTE and self._persistence.durable == HardState(self.term, self.vote):
            self._rebuild_id = 0

    def tick(self, now: float) -> None:
        """Send heartbeats or start an election, if it is time to do so.

        If the call is late, for example because the process was suspended, missed heartbeats are not made up for. The server also
        does not conclude at once that the other servers were silent, because their messages may not have been read yet.
        """
        self._now = now
        if self._leader is not None:
            self._leader.tick(now)
            self._maybe_step_down()
        elif self._can_campaign() and self._timer.has_expired(now):
            self._start_pre_vote()

    def has_ready(self, *, write: bool = True, apply: bool = True) -> bool:
        """Return whether there may be pending actions. This is cheaper than calling `ready`.

        If the result is false, there are certainly none. If it is true, `ready` may still return None.
        """
        log = self._log
        return bool(
            self._messages
            or (apply and log.applying < min(log.committed, log.persisted))
            or log.new_reads
            or (write and self._persistence.has_pending(self.term, self.vote))
            or (self._leader is not None and self._leader.has_ready(self._now))
            or self._snapshots_to_send
            or self._reads_released
            or self._reads_failed
            or (self._installing is not None and not self._install_announced)
        )

    def ready(self, *, write: bool = True, apply: bool = True) -> Ready | None:
        """Return the pending actions, or None. With `write` false, hold back everything that needs the disk.

        To group commits, pass false while a write is in progress and true when it has finished. With `apply` false, hold
        back committed entries, so that they do not pile up in the caller's memory.
        """
        ready = Ready()
        if self._leader is not None:
            self._leader.start_reads(self._now)
            self._leader.replicate(self._now)
            self._reads_released += self._leader.take_released_reads()
        ready.messages = self._messages
        self._messages = []
        if write and self._persistence.has_pending(self.term, self.vote):
            self._persistence.start(ready, HardState(self.term, self.vote), with_entries=self._installing is None)
        ready.snapshots_to_send = self._snapshots_to_send
        self._snapshots_to_send = []
        ready.reads = self._reads_released
        self._reads_released = []
        ready.reads_failed = self._reads_failed
        self._reads_failed = []
        if self._installing is None:
            if apply and self._log.applying < self._log.committed:
                ready.committed = self._log.take_committed(self.options.max_apply_bytes)
        elif not self._install_announced:
            ready.install_snapshot = self._installing
            self._install_announced = True
        if self._log.new_reads:
            ready.log_reads = self._log.new_reads
            self._log.new_reads = []
        return None if ready.is_empty else ready

    def step(self, message: Message, now: float) -> None:
        """Process a message from a peer. Raise `MalformedMessage` if no correct server can have sent it.

        The state remains valid after that error.
        """
        if message.target != self.server_id or message.sender == self.server_id:
            return
        if isinstance(message, AppendEntries) and message.entries:
            _check_entries(message)
        elif isinstance(message, VoteReply) and self.leader_id is None:
            # A sender that has lost its log has lost its term too, so its reply usually counts as stale.
            (self.rebuilding_voters.add if message.is_rebuilding else self.rebuilding_voters.discard)(message.sender)
        self._now = now
        if message.term > self.term and not self._maybe_adopt_term(message):
            return
        if message.term < self.term:
            self._reply_to_stale(message)
            return
        match message:
            case AppendEntries():
                self._on_leader_contact(message.sender)
                self._on_append(message)
            case Heartbeat():
                self._on_leader_contact(message.sender)
                self._on_heartbeat(message)
            case InstallSnapshot():
                self._on_leader_contact(message.sender)
                self._on_install_snapshot(message)
            case SnapshotProgress():
                self._on_leader_contact(message.sender)
            case AppendReply() if self._leader is not None:
                self._leader.on_append_reply(message, now)
                self._maybe_step_down()
            case HeartbeatReply() if self._leader is not None:
                self._leader.on_heartbeat_reply(message, now)
            case RequestVote():
                self._on_request_vote(message)
            case VoteReply():
                self._on_vote_reply(message)
            case TimeoutNow():
                self._on_timeout_now(message)
            case _:
                pass

    # --- All servers: terms ---

    def _maybe_adopt_term(self, message: Message) -> bool:
        """Adopt the higher term of a message if the rules allow it. Return whether to process the message."""
        match message:
            case RequestVote() if not message.transfer and self._has_recent_leader():
                return False
            case RequestVote(pre_vote=True) | VoteReply(pre_vote=True, granted=True):
                return True
            case _:
                self._become_follower(min(message.term, self.term + MAX_TERM_STEP))
                return self.term == message.term

    def _reply_to_stale(self, message: Message) -> None:
        """Send the current term to a server of an earlier term that acts as leader or requests pre-votes. Ignore other messages.

        Without this reply, a deposed leader and a candidate with a higher term could ignore each other forever.
        """
        match message:
            case AppendEntries() | Heartbeat() | InstallSnapshot() | SnapshotProgress():
                self._reply_to_heartbeat(message.sender, 0)
            case RequestVote(pre_vote=True):
                self._reply_when_term_durable(
                    VoteReply(self.server_id, message.sender, self.term, False, pre_vote=True, is_rebuilding=self.is_rebuilding)
                )
            case _:
                pass

    def _has_recent_leader(self) -> bool:
        return self._leader is not None or self._timer.has_recent_leader(self._now)

    def _enter_term(self, term: int, vote: str = "") -> None:
        """Start a new term, and drop messages of earlier terms that still wait for the disk."""
        if term <= self.term:
            raise InvariantViolated(f"term {term} after {self.term}")
        self.term = term
        self.vote = UNKNOWN_VOTE if self._rebuild_id else vote
        self._persistence.discard_messages()

    def _become_follower(self, term: int) -> None:
        """Become a follower in `term`.

        A follower that only learns of a higher term keeps its election timeout: the sender may be unable to win (paper, 5.2).
        """
        if term > self.term:
            self._enter_term(term)
        if self.role is not Role.FOLLOWER:
            self._end_leadership()
            self.role = Role.FOLLOWER
            self._votes = {}
            self._persistence.discard_messages()
            self._wait_for_leader()
        self.leader_id = None

    def _end_leadership(self) -> None:
        if self._leader is not None:
            self._reads_released += self._leader.take_released_reads()
            self._reads_failed += self._leader.unconfirmed_reads()
            self._earlier_quorum_contact = self.quorum_contact
            self._leader = None

    def _maybe_step_down(self) -> None:
        if self._leader is not None and self._leader.must_step_down:
            self._become_follower(self.term)

    def _require_leader(self) -> Leader:
        if self._leader is None:
            raise NotLeader(self.leader_id)
        return self._leader

    def _on_leader_contact(self, sender: ServerId) -> None:
        if self.leader_id not in (None, sender):
            raise MalformedMessage(f"two leaders in term {self.term}: {self.leader_id} and {sender}")
        if self.role is not Role.FOLLOWER:
            self._become_follower(self.term)
        self.leader_id = sender
        self.rebuilding_voters.clear()
        self._timer.on_leader_contact(self._now)

    def _reply_when_term_durable(self, reply: Message) -> None:
        """Send a reply that depends on nothing but the current term: at once if the term is durable, else after the write."""
        if self._persistence.durable.term == self.term:
            self._messages.append(reply)
        else:
            self._persistence.send_when_durable(reply)

    def _send(self, message: Message) -> None:
        if isinstance(message, InstallSnapshot):
            self._snapshots_to_send.append(message)
        else:
            self._messages.append(message)

    # --- Candidates: elections ---

    def _initial_leader_contact(self) -> float:
        """Return the last time when this server may have acknowledged a leader before the restart.

        A leader may rely on that acknowledgement for its lease, so assume contact just now. Return minus infinity if this server
        was never part of a cluster with others.
        """
        is_only_voter = self._log.membership.known_voters() == {self.server_id}
        return -math.inf if is_only_voter or self.term == 0 else self._now

    def _wait_for_leader(self) -> None:
        self._timer.wait_for_leader(self._now, immediate=self._log.membership.voters == {self.server_id})

    def _can_campaign(self) -> bool:
        """Return whether this server may start an election: only voters may.

        A voter that was removed may still campaign until its removal is committed. Until then, the cluster may need this server's
        log to elect a leader (dissertation, 4.2.2).
        """
        if not self._electable or self._installing is not None or self._rebuild_id:
            return False
        membership = self._log.membership
        if self.server_id in membership.voters:
            return True
        return membership.index > self._log.committed and self.server_id in membership.previous_voters

    def _start_pre_vote(self) -> None:
        """Ask the other voters whether this server could win an election, without increasing any term (dissertation, 9.6)."""
        self.campaigns += 1
        self._become_candidate(Role.PRE_CANDIDATE)
        for request in self._vote_requests(self.term + 1, pre_vote=True):
            self._messages.append(request)
        self._count_vote(self.server_id, granted=True)

    def _start_election(self, *, transfer: bool) -> None:
        """Start an election: enter the next term, and vote for this server.

        The vote counts, and the vote requests are sent, only when the vote and this server's log are durable.
        """
        self._become_candidate(Role.CANDIDATE)
        self._enter_term(self.term + 1, vote=self.server_id)
        for request in self._vote_requests(self.term, transfer=transfer):
            self._persistence.send_when_durable(request)

    def _become_candidate(self, role: Role) -> None:
        if self.role is Role.LEADER:
            raise InvariantViolated(f"the leader of term {self.term} must not campaign")
        self.role = role
        self.leader_id = None
        self._votes = {}
        self._timer.wait_for_votes(self._now)

    def _vote_requests(self, term: int, *, pre_vote: bool = False, transfer: bool = False) -> list[RequestVote]:
        last_index = self._log.last_index
        last_term = self._log.last_term
        peers = sorted(self._log.membership.voters - {self.server_id})
        return [RequestVote(self.server_id, peer, term, last_index, last_term, pre_vote, transfer) for peer in peers]

    def _on_request_vote(self, message: RequestVote) -> None:
        """Reply to a request for a vote or a pre-vote.

        A server grants one vote per term, and only while it knows no leader in that term. The candidate's log must be at least as
        up to date as this server's log. A candidate outside this server's configuration needs a log that is strictly more up to
        date, because only such a log can have a newer configuration that includes the candidate.
        """
        candidate_log = (message.last_term, message.last_index)
        own_log = (self._log.last_term, self._log.last_index)
        can_vote = self.vote == message.sender or (not self.vote and self.leader_id is None)
        can_vote = can_vote or (message.pre_vote and message.term > self.term)
        is_member = not self.configuration.servers or self.configuration.get(message.sender) is not None
        granted = can_vote and (candidate_log > own_log or (candidate_log == own_log and is_member))
        granted = granted and not self._rebuild_id
        term = message.term if granted else self.term
        reply = VoteReply(self.server_id, message.sender, term, granted, message.pre_vote, self.is_rebuilding)
        if message.pre_vote:
            self._reply_when_term_durable(reply)
            return
        if granted:
            self.vote = message.sender
            self._timer.restart(self._now)
        self._persistence.send_when_durable(reply)

    def _on_vote_reply(self, message: VoteReply) -> None:
        if message.pre_vote:
            expected = self.role is Role.PRE_CANDIDATE and (not message.granted or message.term == self.term + 1)
        else:
            expected = self.role is Role.CANDIDATE
        if expected:
            self._count_vote(message.sender, granted=message.granted)

    def _count_vote(self, voter: ServerId, *, granted: bool) -> None:
        self._votes.setdefault(voter, granted)
        match tally(self._log.membership.voters, self._votes):
            case VoteResult.WON if self.role is Role.PRE_CANDIDATE:
                self._start_election(transfer=False)
            case VoteResult.WON:
                self._become_leader()
            case VoteResult.LOST:
                self._become_follower(self.term)
            case VoteResult.PENDING:
                pass

    def _on_timeout_now(self, message: TimeoutNow) -> None:
        if self.leader_id == message.sender and self._can_campaign():
            self.campaigns += 1
            self._start_election(transfer=True)

    def _become_leader(self) -> None:
        if self.role is not Role.CANDIDATE:
            raise InvariantViolated(f"a {self.role} cannot become leader of term {self.term}")
        self.role = Role.LEADER
        self.leader_id = self.server_id
        self._votes = {}
        self.rebuilding_voters.clear()
        self._leader = Leader(
            server_id=self.server_id,
            term=self.term,
            options=self.options,
            timings=self._timings,
            log=self._log,
            snapshot=self.snapshot,
            send=self._send,
            now=self._now,
        )

    # --- Followers: log ---

    def _on_append(self, message: AppendEntries) -> None:
        """Append the new entries and acknowledge those known to match the leader's log (paper, figure 2: AppendEntries)."""
        if self._installing is not None:
            return
        log = self._log
        entries = message.entries
        prev_index = message.prev_index
        prev_term = message.prev_term
        if prev_index < log.committed:
            # The leader has all committed entries, so the logs are equal up to the commit index.
            self._check_committed_entries(message)
            entries = entries[log.committed - prev_index :]
            prev_index = log.committed
            prev_term = log.term_at(log.committed) or 0
        if log.term_at(prev_index) != prev_term:
            self._refuse_append(message.sender, prev_index, prev_term)
            return
        if entries and (new_entries := entries[log.find_first_conflict(entries) :]):
            log.append(new_entries)
        match_index = prev_index + len(entries)
        log.commit_to(max(log.committed, min(message.commit, match_index)))
        if not message.is_notice:
            self._acknowledge(message.sender, match_index)

    def _check_committed_entries(self, message: AppendEntries) -> None:
        """Raise `MalformedMessage` if an append contradicts entries that are committed here."""
        log = self._log
        positions = [(message.prev_index, message.prev_term)]
        positions += [(entry.index, entry.term) for entry in message.entries[: log.committed - message.prev_index]]
        for index, term in positions:
            if log.term_at(index) not in (None, term):
                raise MalformedMessage(
                    f"{message.sender} has entry {index}@{term}, but {index}@{log.term_at(index)} is committed here: "
                    "one of the two logs was corrupted or written by a false leader"
                )

    def _on_heartbeat(self, message: Heartbeat) -> None:
        self.unanswered_since = self._now - message.unanswered_ms / 1000 if message.unanswered_ms else math.inf
        if self._installing is None:
            if message.commit > self._log.committed:
                self._commit_or_rebuild(message)
            if self.vote == UNKNOWN_VOTE and message.finished_rebuild_id == self._rebuild_id:
                self.vote = message.sender
        self._reply_to_heartbeat(message.sender, message.sequence)

    def _commit_or_rebuild(self, message: Heartbeat) -> None:
        """Advance the commit index as a heartbeat says, or start a rebuild if this log is missing the committed entry.

        A heartbeat names only an entry that this server has acknowledged, so a missing entry shows that data was lost.
        """
        own_term = self._log.term_at(message.commit)
        if own_term == message.commit_term:
            self._log.commit_to(message.commit)
        elif (own_term is None or message.commit_term) and self.vote != UNKNOWN_VOTE:
            self._begin_rebuild()

    def _reply_to_heartbeat(self, leader: ServerId, sequence: int) -> None:
        self._reply_when_term_durable(HeartbeatReply(self.server_id, leader, self.term, sequence, self._rebuild_id, self.disk))

    def _refuse_append(self, leader: ServerId, prev_index: int, prev_term: int) -> None:
        hint_index, hint_term = self._log.find_conflict_hint(prev_index, prev_term)
        self._persistence.send_when_durable(
            AppendReply(self.server_id, leader, self.term, False, prev_index, hint_index, hint_term, self._rebuild_id)
        )

    def _acknowledge(self, leader: ServerId, index: int) -> None:
        self._persistence.send_when_durable(AppendReply(self.server_id, leader, self.term, True, index, 0, 0, self._rebuild_id))

    # --- Followers: rebuild ---

    def _begin_rebuild(self) -> None:
        self._rebuild_id = self._rng.randrange(1, 1 << 62)
        if self.term:
            self.vote = UNKNOWN_VOTE

    # --- Followers: snapshots ---

    def _on_install_snapshot(self, message: InstallSnapshot) -> None:
        """Install a snapshot that is ahead of this log. If the log already contains it, only advance the commit index."""
        meta = message.meta
        if self._installing is not None:
            return
        if meta.index > self._log.committed and self._log.term_at(meta.index) != meta.term:
            # Entries that are not on disk yet will not be written, so their acknowledgements must not be sent.
            self._persistence.discard_messages()
            self._log.cancel_reads()
            self._installing = meta
            self._install_announced = False
            return
        if meta.index > self._log.applied:
            self._update_snapshot(meta)
        self._log.commit_to(max(meta.index, self._log.committed))
        self._acknowledge(message.sender, self._log.committed)

    def _update_snapshot(self, meta: SnapshotMeta) -> None:
        if self.snapshot is None or meta.index > self.snapshot.index:
            self.snapshot = meta
        if self._leader is not None:
            self._leader.snapshot = self.snapshot


def _check_entries(message: AppendEntries) -> None:
    """Raise `MalformedMessage` if the indexes of an append have gaps, or if terms or configurations are invalid."""
    term = message.prev_term
    for index, entry in enumerate(message.entries, message.prev_index + 1):
        if entry.index != index or not term <= entry.term <= message.term:
            raise MalformedMessage(
                f"entry {entry.index}@{entry.term} is invalid at index {index} of an append in term {message.term}"
            )
        term = entry.term
        if entry.kind is EntryKind.CONFIGURATION:
            try:
                check_configuration(decode_configuration(entry.data))
            except (msgspec.DecodeError, ConfigurationRefused) as error:
                raise MalformedMessage(f"invalid configuration at index {entry.index}: {error}") from error
