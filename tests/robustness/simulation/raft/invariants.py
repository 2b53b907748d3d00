"""Invariants of Raft, checked after every event. They are stored outside the servers, so that no crash affects them."""

import zlib
from collections.abc import Iterable
from typing import TYPE_CHECKING

from discovery.base.identifiers import ServerId
from discovery.raft.core import Role
from discovery.raft.messages import (
    AppendReply,
    Configuration,
    Entry,
    HardState,
    Message,
    RequestVote,
    SnapshotMeta,
    VoteReply,
)
from discovery.raft.quorum import majority

if TYPE_CHECKING:
    from tests.robustness.simulation.raft.node import Node


class Violation(AssertionError):
    """Violated safety property of Raft."""


def require(condition: bool, text: str) -> None:
    if not condition:
        raise Violation(text)


class Invariants:
    def __init__(self) -> None:
        self.leaders: dict[int, str] = {}
        self.votes: dict[tuple[str, int], str] = {}
        self.committed_terms: list[int] = [0]
        """Term of each committed entry, as first committed."""
        self._committed_in_term: list[int] = [0]
        """Term in which the commit of each entry was first observed."""
        self._last_commit: tuple[int, frozenset[ServerId]] = (0, frozenset())
        """Newest index that a leader has committed, and its voters. A majority of them must have the entries up to there."""
        self._prefix: dict[tuple[int, int], int] = {(0, 0): 0}
        self._states: dict[int, int] = {}
        self._images: dict[int, int] = {}
        self._last_state: dict[str, tuple[int, int]] = {}
        self._configuration_index: dict[str, int] = {}
        self._leader_last: dict[int, int] = {}
        self._leader_configuration: dict[int, int] = {}
        self._terms_with_commits = {0}
        self._configurations: dict[int, Configuration] = {}
        self._lost_entries: dict[str, set[tuple[int, int]]] = {}
        """Index and term of the entries that each server had when it lost a complete log."""
        self._rebuilds: dict[str, int] = {}
        """First index that was not committed when a server started without a complete log."""
        self._forgotten_votes: dict[tuple[str, int], str] = {}
        """Votes that servers gave before they lost their log."""
        self._ended_campaigns: set[tuple[str, int]] = set()
        """Candidates and terms with a vote that was forgotten and given again. They must never win."""

    def get_newest_configuration(self) -> tuple[int, Configuration]:
        """Return the newest configuration that a server has applied, and its index."""
        return max(self._configurations.items(), key=lambda item: item[0], default=(0, Configuration()))

    def on_log_lost(self, node: Node) -> None:
        """Record what a server is about to lose."""
        disk = node.disk
        if disk.is_complete:
            lost = self._lost_entries.setdefault(node.name, set())
            lost |= {(index, term) for index, term in enumerate(self.committed_terms) if disk.has_entry(index, term)}
            lost |= {(entry.index, entry.term) for entry in disk.entries}
        for key in [key for key in self.votes if key[0] == node.name]:
            self._forgotten_votes[key] = self.votes.pop(key)

    def on_start(self, node: Node) -> None:
        """Check that a restarted server still has its term, its vote and all committed entries. It may lose the commit index."""
        require(node.raft.term >= node.disk.hard_state.term, f"{node.name} starts in term {node.raft.term}")
        self._last_state[node.name] = (node.raft.term, 0)
        self._configuration_index[node.name] = 0
        self._check_majority_has_commit(node)
        if node.raft.is_rebuilding:
            self._rebuilds[node.name] = len(self.committed_terms)
        else:
            self._rebuilds.pop(node.name, None)

    def on_event(self, node: Node) -> None:
        """Check the invariants after any event on `node`."""
        raft = node.raft
        term, commit = self._last_state[node.name]
        commit_index = raft.commit_index
        if raft.term < term or commit_index < commit:
            raise Violation(f"{raft!r} went back from term {term} or commit {commit}")
        if not raft.applied_index <= commit_index <= raft.last_index:
            raise Violation(f"invalid order of the indexes of {raft!r}")
        self._last_state[node.name] = (raft.term, commit_index)
        if raft.configuration_index != self._configuration_index[node.name]:
            node.cluster.counters["configurations undone"] += raft.configuration_index < self._configuration_index[node.name]
            self._configuration_index[node.name] = raft.configuration_index
        if raft.role is Role.LEADER:
            self._check_leader(node)
        if commit_index > commit:
            self._check_commits(node, commit)
        if raft.role is Role.LEADER:
            self._check_member_change(node)
        if node.name in self._rebuilds and not raft.is_rebuilding:
            self._check_rebuilt(node, self._rebuilds.pop(node.name))

    def _check_rebuilt(self, node: Node, index: int) -> None:
        """Check that a server that is not a founder votes only when it has an entry that was committed after its start."""
        has_entry = index < len(self.committed_terms) and node.disk.has_entry(index, self.committed_terms[index])
        require(has_entry or node.raft.term == 1, f"{node.raft!r} votes again, but does not have a committed entry {index}")

    def on_read(self, node: Node) -> None:
        """Check that no leader, also no deposed one, would confirm an index to `node` that some server has already passed."""
        cores = [other.raft for other in node.cluster.nodes.values() if other.up]
        applied = max(core.applied_index for core in cores)
        for core in cores:
            index = core.confirm_follower_read(node.name, node.raft.proven_term)
            if index is not None and index < applied:
                raise Violation(f"{core!r} lets {node.name} read at {index}, but {applied} is applied")

    def _check_leader(self, node: Node) -> None:
        """Check that there is one leader per term, that its log only grows, and that its progress data is possible."""
        raft = node.raft
        known = self.leaders.setdefault(raft.term, node.name)
        if known != node.name:
            raise Violation(f"term {raft.term} has two leaders: {known} and {node.name}")
        last = self._leader_last.get(raft.term, 0)
        if raft.last_index < last:
            raise Violation(f"the leader's log shrank from {last}: {raft!r}")
        self._leader_last[raft.term] = raft.last_index
        for peer, progress in raft.progress.items():
            node.cluster.counters["full windows"] += progress.window.is_full()
            if not 0 <= progress.match < progress.next <= raft.last_index + 1:
                raise Violation(f"{peer} at {node.name}: {progress!r}")

    def on_elected(self, node: Node) -> None:
        """Check that a new leader has all entries committed in earlier terms."""
        raft = node.raft
        last = max(index for index, term in enumerate(self._committed_in_term) if term < raft.term)
        own_term = raft.term_at(last)
        is_complete = own_term == self.committed_terms[last] or last < raft.first_index - 1
        require(is_complete, f"leader {node.name} of term {raft.term} lacks {last}@{self.committed_terms[last]}, has {raft!r}")
        require((node.name, raft.term) not in self._ended_campaigns, f"{raft!r} has won with a vote that was given again")
        self._check_leases(node)

    def _check_leases(self, elected: Node) -> None:
        """Check that no earlier leader has a valid lease by its own clock when a new one is elected."""
        if not elected.cluster.plan.has_exact_clocks:
            return
        for node in elected.cluster.nodes.values():
            if node.up and node.raft.term < elected.raft.term and node.raft.has_valid_lease(node.now()):
                raise Violation(f"{elected.name} leads term {elected.raft.term} while the lease of {node.raft!r} is valid")

    def _check_commits(self, node: Node, before: int) -> None:
        """Check that all servers commit the same entries, and that a majority has the entries committed by a leader."""
        raft = node.raft
        for index in range(max(before + 1, raft.first_index), raft.commit_index + 1):
            term = raft.term_at(index)
            assert term is not None
            if index == len(self.committed_terms):
                self.committed_terms.append(term)
                self._committed_in_term.append(raft.term)
            require(index < len(self.committed_terms), f"{node.name} commits {index} after {len(self.committed_terms) - 1}")
            require(
                self.committed_terms[index] == term,
                f"{node.name} commits {index}@{term}, but the committed term is {self.committed_terms[index]}",
            )
        if raft.role is Role.LEADER:
            self._terms_with_commits.add(raft.term)
            self._last_commit = (raft.commit_index, raft.configuration.voters())
            is_current_term = raft.term_at(raft.commit_index) == raft.term
            require(is_current_term, f"{node.name} commits {raft.commit_index} of an earlier term by counting replicas: {raft!r}")
            self._check_majority_has_commit(node)

    def _check_member_change(self, node: Node) -> None:
        """Check that a leader changes the membership only after committing the previous change and an entry of its term."""
        term, index = node.raft.term, node.raft.configuration_index
        before = self._leader_configuration.setdefault(term, index)
        if index != before:
            self._leader_configuration[term] = index
            settled = before < len(self.committed_terms) and term in self._terms_with_commits
            require(settled, f"{node.name} changes the members at {index}, but {before} or term {term} has no commit")

    def _check_majority_has_commit(self, node: Node) -> None:
        """Check that a majority has the newest committed entry, and therefore all earlier ones."""
        index, voters = self._last_commit
        term = self.committed_terms[index]
        disks = {name: node.cluster.nodes[name].disk for name in sorted(voters)}
        # A server that has lost the entry does not vote until it has it again. What it stores meanwhile must not count.
        copies = [
            name
            for name, disk in disks.items()
            if (disk.has_entry(index, term) if disk.is_complete else (index, term) in self._lost_entries.get(name, ()))
        ]
        has_majority = not index or len(copies) >= majority(len(voters))
        require(has_majority, f"{index}@{term} is committed but durable only at {copies} of {sorted(voters)}")

    def on_write(self, node: Node, prev_term: int, entries: Iterable[Entry]) -> None:
        """Check that entries with equal index and term have equal prefixes on all servers."""
        for entry in entries:
            previous = self._prefix[entry.index - 1, prev_term]
            digest = zlib.crc32(entry.data, zlib.crc32(b"%d@%d" % (entry.index, entry.term), previous))
            known = self._prefix.setdefault((entry.index, entry.term), digest)
            require(known == digest, f"{node.name} has a different history up to {entry.index}@{entry.term}")
            prev_term = entry.term

    def on_send_after_persist(self, node: Node, message: Message) -> None:
        """Check that a message only refers to durable data, and that no server votes twice in a term."""
        durable = node.disk.hard_state
        match message:
            case VoteReply(granted=True, pre_vote=False):
                self._check_vote(node, message.term, message.target)
                is_durable = durable.term > message.term or durable == HardState(message.term, message.target)
                require(is_durable, f"{node.name} sends {message}, but only {durable} is on disk")
            case RequestVote(pre_vote=False):
                self._check_vote(node, message.term, node.name)
                is_durable = durable.term > message.term or durable == HardState(message.term, node.name)
                require(is_durable, f"{node.name} sends {message}, but only {durable} is on disk")
                self._check_durable(node, message.last_index, message.last_term)
            case AppendReply(success=True):
                require(
                    durable.term >= message.term,
                    f"{node.name} acknowledges in term {message.term}, but only {durable} is on disk",
                )
                if node.raft.term == message.term:
                    self._check_durable(node, message.index, node.raft.term_at(message.index))
            case _:
                pass

    def _check_vote(self, node: Node, term: int, candidate: str) -> None:
        """Check that a server has one vote in a term, even if it has lost its log in between.

        With more than three servers, a rebuild does not reach all others. One of them may have had this server's vote in a term
        that no other has heard of. That campaign must have no effect.
        """
        voter = node.name
        known = self.votes.setdefault((voter, term), candidate)
        require(known == candidate, f"{voter} votes for {known} and {candidate} in term {term}")
        forgotten = self._forgotten_votes.get((voter, term), candidate)
        if forgotten != candidate:
            is_void = forgotten == voter or len(node.cluster.nodes) > 3
            require(is_void and self.leaders.get(term) != forgotten, f"{voter} had voted for {forgotten} in term {term}")
            self._ended_campaigns.add((forgotten, term))

    def _check_durable(self, node: Node, index: int, term: int | None) -> None:
        is_durable = term is None or index == 0 or node.disk.has_entry(index, term)
        require(
            is_durable, f"{node.name} refers to {index}@{term}, but the disk has {node.disk.base_index}..{node.disk.last_index}"
        )

    def on_applied(self, node: Node) -> None:
        """Check that servers with equal applied indexes have equal states, and that applied entries are durable."""
        index, digest = node.machine.applied, node.machine.digest
        self._check_durable(node, index, self.committed_terms[index])
        known = self._states.setdefault(index, digest)
        require(known == digest, f"{node.name} has a different state at {index}")

    def on_snapshot(self, node: Node, meta: SnapshotMeta, image: bytes) -> None:
        """Check that a snapshot has the state and the configuration at its index."""
        digest = zlib.crc32(image)
        known = self._images.setdefault(meta.index, digest)
        require(known == digest, f"{node.name} has a different snapshot at {meta.index}")
        require(self.committed_terms[meta.index] == meta.term, f"snapshot {meta} contains uncommitted entries")
        applied = max((index for index in self._configurations if index <= meta.index), default=0)
        configuration = self._configurations.get(applied, Configuration())
        same = (meta.configuration_index, meta.configuration) == (applied, configuration)
        require(same, f"snapshot {meta} of {node.name}, but the configuration is {configuration} from {applied}")

    def on_configuration_applied(self, index: int, configuration: Configuration) -> None:
        """Check that successive committed configurations differ by at most one voter."""
        known = self._configurations.setdefault(index, configuration)
        require(known == configuration, f"there are two configurations at {index}")
        earlier = max((other for other in self._configurations if other < index), default=None)
        later = min((other for other in self._configurations if other > index), default=None)
        if earlier is not None and later is None:
            changed = configuration.voters() ^ self._configurations[earlier].voters()
            require(len(changed) <= 1, f"the configuration at {index} changes {sorted(changed)} at once")
