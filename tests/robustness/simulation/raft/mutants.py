"""Known Raft bugs, planted one at a time. A simulation that does not find them proves nothing.

A mutant replaces functions of the tested code during a run, or makes the simulated server or disk violate its contract. Some
mutants restrict the fault plan to clusters in which the bug has an effect.
"""

import itertools
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Any
from unittest.mock import patch

import msgspec

from discovery.base.identifiers import ServerId
from discovery.raft import leader as leader_module
from discovery.raft.configuration import ChangeKind, ConfigurationChange, change_configuration
from discovery.raft.core import Raft
from discovery.raft.election_timer import ElectionTimer
from discovery.raft.leader import Leader
from discovery.raft.log import RaftLog
from discovery.raft.membership import Membership
from discovery.raft.messages import (
    UNKNOWN_VOTE,
    AppendEntries,
    AppendReply,
    Configuration,
    Entry,
    EntryKind,
    HardState,
    Heartbeat,
    Message,
    RequestVote,
    Server,
    SnapshotMeta,
    VoteReply,
    decode_configuration,
)
from discovery.raft.progress import Progress
from discovery.raft.quorum import reached_by_majority
from tests.robustness.simulation.raft.machine import Machine

if TYPE_CHECKING:
    from .fault_plan import FaultPlan


@dataclass(frozen=True)
class Mutant:
    """Planted bug; without arguments there is none. `replaced` maps (owner, name) to the replacement."""

    name: str
    replaced: Mapping[tuple[Any, str], Any] = field(default_factory=dict)
    plan_overrides: Mapping[str, Any] = field(default_factory=dict)
    """Values that replace those of the fault plan."""
    sent_early: tuple[type, ...] = ()
    """Types of messages that are sent before the write they depend on has finished."""
    loses_vote: bool = False
    loses_term: bool = False
    loses_rebuild: bool = False
    compacts_before_saving: bool = False
    uses_snapshot_before_saving: bool = False
    ignores_checksums: bool = False

    def adapt_plan(self, plan: FaultPlan) -> FaultPlan:
        return replace(plan, **self.plan_overrides)

    def is_sent_early(self, message: Message) -> bool:
        return isinstance(message, self.sent_early)

    def stored_hard_state(self, hard_state: HardState | None) -> HardState | None:
        if hard_state is None or self.loses_term:
            return None
        is_unknown = hard_state.vote == UNKNOWN_VOTE
        return HardState(hard_state.term, "") if self.loses_vote or (self.loses_rebuild and is_unknown) else hard_state

    @contextmanager
    def patched(self) -> Iterator[None]:
        with ExitStack() as stack:
            for (owner, name), value in self.replaced.items():
                stack.enter_context(patch.object(owner, name, value))
            yield


# --- Leaders ---


def commit_older_terms(self: Leader, now: float) -> None:
    index = reached_by_majority(self._log.membership.voters, _match_index(self, self._log.persisted), 0)
    if index > self._log.committed:
        self._commit_to(index, now)


def count_unwritten_entries(self: Leader, now: float) -> None:
    index = reached_by_majority(self._log.membership.voters, _match_index(self, self._log.last_index), 0)
    if index >= self._noop_index and index > self._log.committed:
        self._commit_to(index, now)


def _match_index(leader: Leader, own: int) -> Callable[[ServerId], int]:
    return lambda voter: own if voter == leader._server_id else leader.progress[voter].match


def start_reads_without_round(self: Leader, now: float) -> None:
    if self._rounds.has_waiting_reads() and self.has_committed_in_term():
        self._rounds.attach_reads(self._log.committed)
        self._rounds.confirm(self._rounds.last)


def confirm_read_of_any_term(self: Raft, follower: ServerId, term: int) -> int | None:
    return self._leader.confirm_follower_read(follower) if self._leader else None


def start_reads_before_own_commit(self: Leader, now: float) -> None:
    if self._rounds.has_waiting_reads():
        self._begin_round(now)
        self._rounds.attach_reads(self._log.committed)
        self._confirm_rounds()


def has_long_lease(self: Leader, now: float) -> bool:
    if self._timeout_now_sent or self._log.applied < self._noop_index:
        return False
    return self._is_only_voter() or now < self._rounds.lease_start + 10 * self._timings.heartbeat_timeout


def has_lease_during_transfer(self: Leader, now: float) -> bool:
    if self._log.applied < self._noop_index:
        return False
    return self._is_only_voter() or now < self._rounds.lease_start + self._timings.lease_timeout


def send_commit_beyond_match(self: Leader, now: float) -> int:
    number, commit = self._rounds.begin(now), self._log.committed
    for peer in self.progress:
        self._send(Heartbeat(self._server_id, ServerId(peer), self._term, commit, number, self._log.term_at(commit) or 0))
    return number


def allow_early_change(*, own_commit: bool, one_at_a_time: bool) -> Callable[..., int]:
    """Return `Leader.propose_configuration` without one of its two checks."""
    original = Leader.propose_configuration

    def propose_configuration(self: Leader, change: ConfigurationChange, prev_index: int | None, now: float) -> int:
        with ExitStack() as stack:
            if not own_commit:
                stack.enter_context(patch.object(Leader, "has_committed_in_term", lambda self: True))
            if not one_at_a_time:
                stack.enter_context(patch.object(Membership, "index", 0))
            return original(self, change, prev_index, now)

    return propose_configuration


def add_voter_twice(current: Configuration, change: ConfigurationChange) -> Configuration:
    """Add a voter a second time if it is already a member."""
    if change.kind is ChangeKind.ADD_VOTER and change.server_id in current.voters():
        return Configuration((*current.servers, Server(change.server_id, change.address)))
    return change_configuration(current, change)


def count_voters_twice(self: Membership, entries: Sequence[Entry]) -> None:
    _append_configurations(self, entries)
    self.voters = DuplicateVoters([server.id for server in self.configuration.servers if server.voter])


class DuplicateVoters(frozenset[ServerId]):
    """Set of voters that contains and counts duplicates."""

    def __new__(cls, voters: Sequence[ServerId]) -> DuplicateVoters:
        return super().__new__(cls, voters)

    def __init__(self, voters: Sequence[ServerId]) -> None:
        self._listed = voters

    def __len__(self) -> int:
        return len(self._listed)

    def __iter__(self) -> Iterator[ServerId]:
        return iter(self._listed)


_append_configurations = Membership.append


# --- Followers ---


def commit_unmatched_entries(self: Raft, message: AppendEntries) -> None:
    """Commit up to the end of the own log, although the append has only confirmed a part of it."""
    matches = self._installing is None and self._log.term_at(message.prev_index) == message.prev_term
    _on_append(self, message)
    if matches:
        self._log.commit_to(max(self._log.committed, min(message.commit, self._log.last_index)))


def vote_for_any_log(self: Raft, message: RequestVote) -> None:
    _on_request_vote(self, msgspec.structs.replace(message, last_index=1 << 40, last_term=1 << 40))


def vote_for_longer_log(self: Raft, message: RequestVote) -> None:
    """Compare the lengths of the logs first, and their terms only if the lengths are equal."""
    if message.last_index != self.last_index:
        message = msgspec.structs.replace(message, last_term=self.last_term)
    _on_request_vote(self, message)


def vote_for_everyone(self: Raft, message: RequestVote) -> None:
    if not message.pre_vote:
        self.vote, self.leader_id = "", None
    _on_request_vote(self, message)


_on_append = Raft._on_append
_on_request_vote = Raft._on_request_vote


def describe_without_members(self: Raft, index: int) -> SnapshotMeta:
    return msgspec.structs.replace(_describe_snapshot(self, index), configuration=Configuration(), configuration_index=0)


def describe_newest_members(self: Raft, index: int) -> SnapshotMeta:
    meta = _describe_snapshot(self, index)
    return msgspec.structs.replace(meta, configuration=self.configuration, configuration_index=self.configuration_index)


_describe_snapshot = Raft.describe_snapshot


def end_leader_support(self: ElectionTimer, now: float, rank: int) -> None:
    self._support_timeout, self.deadline = 0, now


def vote_during_rebuild(self: Raft, message: RequestVote) -> None:
    rebuild_id, self._rebuild_id = self._rebuild_id, 0
    if rebuild_id and self.leader_id is None:
        self.vote = ""
    _on_request_vote(self, message)
    self._rebuild_id = rebuild_id


def finish_rebuild_without_commit(self: Leader, peer: ServerId) -> bool:
    return self.progress[peer].is_rebuilding and self.progress[peer].match >= self._rebuilds[peer].noop_index


def keep_progress_of_lost_log(self: Leader, peer: ServerId, now: float) -> Progress:
    return self.progress.get(peer) or _track(self, peer, now)


_track = Leader._track


# --- Log ---


def persist_replaced_entries(self: RaftLog, first: int) -> None:
    self._remove_from(first)
    self.writing = min(self.writing, first - 1)
    self.persisted = min(self.persisted, first - 1)


def keep_removed_configurations(self: Membership, entries: Sequence[Entry]) -> None:
    for entry in entries:
        if entry.kind is EntryKind.CONFIGURATION:
            self._history.append((entry.index, decode_configuration(entry.data)))
            self.voters = self.configuration.voters()


# --- Progress and state machine ---


def accept_outdated_refusals(self: Progress, prev_index: int, probe_next: int) -> None:
    self.next = max(1, min(prev_index, probe_next))


def await_newest_round(self: Progress, number: int, now: float) -> None:
    self._awaited = None
    _await_round(self, number, now)


_await_round = Progress.await_round


def apply_in_reverse_order(self: Machine, entry: Entry) -> Any:
    """Apply the commands of an entry in reverse order on every second state machine."""
    if entry.kind is EntryKind.COMMAND and self.__dict__.setdefault("_number", next(_machines)) % 2:
        commands = msgspec.msgpack.decode(entry.data)
        entry = msgspec.structs.replace(entry, data=msgspec.msgpack.encode(commands[::-1]))
    return _apply(self, entry)


_apply = Machine.apply
_machines = itertools.count()

COMMIT, READS, LEASE = (Leader, "_maybe_commit"), (Leader, "start_reads"), (Leader, "has_valid_lease")
CHANGE, VOTE, DESCRIBE = (Leader, "propose_configuration"), (Raft, "_on_request_vote"), (Raft, "describe_snapshot")
MEMBERSHIP = (Membership, "append")

TWO_CHANGES = allow_early_change(own_commit=True, one_at_a_time=False)
EARLY_CHANGE = allow_early_change(own_commit=False, one_at_a_time=True)
DUPLICATE_VOTERS = {(leader_module, "change_configuration"): add_voter_twice, MEMBERSHIP: count_voters_twice}

PAUSES: dict[str, Any] = {"servers": 3, "clients": 5, "keys": 1, "think_time": 0.1, "loss": 0, "delay": 0.005}
PAUSES |= {"faults": ("pause",), "fault_interval": 2.0, "slow_network": 0, "slow_disk": 0}
IDLE = {"servers": 3, "spares": 0, "clients": 2, "think_time": 4.0, "faults": ("one-way",), "fault_interval": 2.0}
CRASHES = {"faults": ("crash",), "fault_interval": 0.3, "fsync": 0.03, "snapshot_threshold": 5}
MEMBERS = {"servers": 3, "spares": 2, "faults": ("members", "isolate", "crash"), "fault_interval": 0.3}
REWRITES = {"servers": 3, "faults": ("isolate", "stall"), "fsync": 0.03, "overlapping_writes": True, "think_time": 0.1}
REWRITES |= {"slow_disk": 0}
FALSE_REPORTS = PAUSES | {"faults": ("false-report",), "fault_interval": 0.3, "lease_reads": True, "clock_skew": 0}
TRANSFERS = PAUSES | {"faults": ("transfer", "one-way"), "fault_interval": 0.8}
DISTANT = {"servers": 5, "faults": ("crash",), "slow_network": 0.22, "varying_delays": False}
ELECTIONS = {"servers": 3, "faults": ("crash", "isolate"), "fault_interval": 0.3, "lease_reads": False, "keys": 1}
LOST_LOGS = {"servers": 3, "spares": 0, "faults": ("lost-log", "crash", "isolate", "pause"), "fault_interval": 0.8}

MUTANTS = [
    Mutant("vote not persisted", loses_vote=True),
    Mutant("term not persisted", loses_term=True),
    Mutant("vote granted before it is durable", sent_early=(VoteReply,)),
    Mutant("votes requested before the log is durable", sent_early=(RequestVote,)),
    Mutant("append acknowledged before it is durable", sent_early=(AppendReply,)),
    Mutant("leader counts itself before its own write", {COMMIT: count_unwritten_entries}),
    Mutant("entry of an earlier term committed by counting", {COMMIT: commit_older_terms}),
    Mutant("heartbeat with commit index beyond match", {(Leader, "_begin_round"): send_commit_beyond_match}),
    Mutant("follower commits beyond the append", {(Raft, "_on_append"): commit_unmatched_entries}),
    Mutant("every append truncates", {(RaftLog, "find_first_conflict"): lambda self, entries: 0}),
    Mutant("replaced entry counted as persisted", {(RaftLog, "_truncate"): persist_replaced_entries}, REWRITES),
    Mutant("vote for a shorter log", {VOTE: vote_for_any_log}),
    Mutant("vote compares lengths before terms", {VOTE: vote_for_longer_log}),
    Mutant("second vote in a term", {VOTE: vote_for_everyone}),
    Mutant("vote of a server that has lost its log", {VOTE: vote_during_rebuild}, LOST_LOGS),
    Mutant("rebuild forgotten in a restart", plan_overrides=LOST_LOGS, loses_rebuild=True),
    Mutant("rebuild finished before a commit of the others", {(Leader, "_is_rebuilt"): finish_rebuild_without_commit}, LOST_LOGS),
    Mutant(
        "server without its log counts for a commit", {(Progress, "counted_match"): property(lambda self: self.match)}, LOST_LOGS
    ),
    Mutant("leader relies on a log that was lost", {(Leader, "_track"): keep_progress_of_lost_log}, LOST_LOGS),
    Mutant("read without a heartbeat round", {READS: start_reads_without_round}, {**PAUSES, "lease_reads": False}),
    Mutant("follower read of a later term", {(Raft, "confirm_follower_read"): confirm_read_of_any_term}, PAUSES),
    Mutant("read before a commit in the current term", {READS: start_reads_before_own_commit}, ELECTIONS),
    Mutant("lease too long", {LEASE: has_long_lease}, PAUSES),
    Mutant("lease valid after a transfer", {LEASE: has_lease_during_transfer}, TRANSFERS),
    Mutant(
        "dead leader loses support before its lease ends", {(ElectionTimer, "on_leader_dead"): end_leader_support}, FALSE_REPORTS
    ),
    Mutant("votes granted despite a live leader", {(Raft, "_has_recent_leader"): lambda self: False}, IDLE),
    Mutant("removed configuration stays in effect", {MEMBERSHIP: keep_removed_configurations}, MEMBERS),
    Mutant("two membership changes at once", {CHANGE: TWO_CHANGES}),
    Mutant("membership change before a commit in the current term", {CHANGE: EARLY_CHANGE}, MEMBERS),
    Mutant("voter added twice counts twice", DUPLICATE_VOTERS, MEMBERS),
    Mutant("snapshot without configuration", {DESCRIBE: describe_without_members}),
    Mutant("snapshot with a later configuration", {DESCRIBE: describe_newest_members}, {**MEMBERS, "snapshot_threshold": 5}),
    Mutant("snapshot acknowledged before it is durable", uses_snapshot_before_saving=True),
    Mutant("log compacted before the snapshot is durable", plan_overrides=CRASHES, compacts_before_saving=True),
    Mutant("torn write accepted", plan_overrides=CRASHES, ignores_checksums=True),
    Mutant("outdated refusal lowers next below match", {(Progress, "refused"): accept_outdated_refusals}),
    Mutant("full window never checked", {(Progress, "resume"): lambda self, last_index: None}),
    Mutant("only a reply to the newest heartbeat resumes a probe", {(Progress, "await_round"): await_newest_round}, DISTANT),
    Mutant("failed snapshot never reported", {(Leader, "report_snapshot"): lambda self, peer, ok: None}),
    Mutant("apply is not deterministic", {(Machine, "apply"): apply_in_reverse_order}),
]
