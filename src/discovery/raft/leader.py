"""State and rules of a server while it is the leader (paper, figure 2: volatile state on leaders, rules for leaders).

The problem: the leader must decide when an entry is *committed*, which means that no later leader can replace it. Followers may
be slow or unreachable, and another leader may already have been elected without this one knowing.

A `Leader` exists for one term. For each follower, it tracks the *match index*, up to which the follower's log is durable and
equal to the leader's (see `progress`). The rule: an index is committed when a majority of the voters has stored it, and its entry
is of the leader's own term (5.3, 5.4.2). That also commits all earlier entries. So each leader starts by appending an empty
*no-op entry*, and need not wait for a client's write.

1. Of three servers, A is elected in term 4 with B's vote. A's log ends with the uncommitted entry 7 of term 2, and C has a
   different entry 7 of term 3. A appends the no-op entry 8.
2. B acknowledges entry 7. A majority now stores it, but A does not commit it, because it is of an earlier term.
3. A's own write of entry 8 finishes, and B acknowledges entry 8. A commits 8, and with it 7.
4. A sends the new commit index with its next append or heartbeat, and the followers apply the entries.

It would be simpler to commit every entry that a majority stores. But if A failed after step 2, C could win the election with B's
vote, because C's last entry has the higher term. C would then replace entry 7 (paper, figure 8).

The leader also has these tasks:

- It confirms its leadership with *heartbeat rounds*: one numbered heartbeat to every follower (dissertation, 6.4; see `rounds`).
  It steps down if a majority stops replying (6.2), or if its own disk finishes no write.
- It changes the membership (4.1) and transfers leadership (3.10).
- It rebuilds followers that have lost their log (see `core`).
"""

import math
from collections import deque
from collections.abc import Callable, Iterator
from typing import NamedTuple

from discovery.base.identifiers import ServerId

from .configuration import ConfigurationChange, change_configuration
from .errors import ConfigurationRefused, InvariantViolated, MalformedMessage, ProposalRefused, TransferRefused
from .log import RaftLog, entry_size
from .messages import (
    AppendEntries,
    AppendReply,
    Entry,
    EntryKind,
    Heartbeat,
    HeartbeatReply,
    InstallSnapshot,
    Message,
    SnapshotMeta,
    TimeoutNow,
    encode_configuration,
)
from .options import Options, Timings
from .progress import Progress, ProgressState, Window
from .quorum import majority, reached_by_majority
from .rounds import HeartbeatRounds

Send = Callable[[Message], None]

SNAPSHOT_GRACE_TIMEOUTS = 60
"""Number of election timeouts for which the leader keeps log entries for a silent follower that was sent a snapshot.

The follower may be silent only because it is loading the snapshot.
"""


class _Rebuild(NamedTuple):
    """Leader's record of a follower's rebuild, which restores a log that the follower has lost (see `core`).

    `noop_index` is the index of the no-op entry that the leader appended for the rebuild. `last_round` is the leader's newest
    heartbeat round at that time.
    """

    noop_index: int
    last_round: int


class Leader:
    def __init__(
        self,
        *,
        server_id: ServerId,
        term: int,
        options: Options,
        timings: Timings,
        log: RaftLog,
        snapshot: SnapshotMeta | None,
        send: Send,
        now: float,
    ) -> None:
        """Start the leader's term with a no-op entry.

        Entries of earlier terms are committed only together with an entry of this term (paper, 5.4.2).
        """
        self.must_step_down = False
        """Whether this server must give up leadership."""
        self.progress: dict[ServerId, Progress] = {}
        """Replication state of every other server that receives the log, by server ID."""
        self.snapshot = snapshot
        """Newest durable snapshot. It is sent to followers that need compacted entries."""
        self.transfer_target: ServerId | None = None
        """Server that leadership is being transferred to. None if there is no transfer, or if it timed out."""
        self._server_id = server_id
        self._term = term
        self._options = options
        self._timings = timings
        self._log = log
        self._send = send
        self._noop_index = log.last_index + 1
        self.announced_commit = log.committed
        """Commit index that the leader sends to its followers.

        It normally includes only entries that the leader has written to its own disk, so that followers seldom apply an entry
        before the leader does.
        """
        self._uncommitted_bytes = 0
        self._uncommitted: deque[tuple[int, int]] = deque()
        """(index, size) of the uncommitted proposals."""
        self._snapshot_receivers: set[ServerId] = set()
        """Followers that have been sent a snapshot, and have not caught up since."""
        self._rebuilds: dict[ServerId, _Rebuild] = {}
        """Latest rebuild of each follower that had one in this term."""
        self._rounds = HeartbeatRounds()
        self._elected_at = now
        self._heartbeat_due = now
        self._commit_notice_due = math.inf
        self._assumed_contact = -math.inf
        self._last_disk_progress = now
        self._transfer_deadline = math.inf
        self._timeout_now_sent = False
        self._track_members(now)
        self._log.append((Entry(self._noop_index, term, EntryKind.NOOP, b""),))
        self._send_heartbeats(now)

    # --- State ---

    def has_committed_in_term(self) -> bool:
        """Return whether an entry of this term is committed, and with it all entries that earlier leaders committed."""
        return self._log.committed >= self._noop_index

    def has_valid_lease(self, now: float) -> bool:
        """Return whether the leader may serve a read without asking its followers.

        This requires that no other server can have been elected yet, and that all entries committed in earlier terms are applied.
        There is no lease for the rest of the term after `TimeoutNow` was sent, because its receiver may be elected at once.
        """
        if self._timeout_now_sent or self._log.applied < self._noop_index:
            return False
        return now < self._rounds.lease_start + self._timings.lease_timeout or self._is_only_voter()

    @property
    def quorum_contact(self) -> float:
        """Send time of the newest heartbeat round that a majority has confirmed, or minus infinity."""
        return self._rounds.lease_start

    def measure_isolation(self, now: float) -> float:
        """Return the seconds since a majority last confirmed this leader, or 0 while it can't have been replaced."""
        seconds = now - max(self._rounds.lease_start, self._elected_at)
        return 0.0 if seconds < self._timings.lease_timeout or self._is_only_voter() else seconds

    def deadline(self) -> float:
        return min(self._heartbeat_due, self._transfer_deadline, self._commit_notice_due)

    # --- Requests ---

    def propose(self, data: bytes) -> int:
        """Append a command and return its index. Raise `ProposalRefused`."""
        self._require_no_transfer()
        entry = Entry(self._log.last_index + 1, self._term, EntryKind.COMMAND, data)
        size = entry_size(entry)
        if self._uncommitted_bytes and self._uncommitted_bytes + size > self._options.max_uncommitted_bytes:
            raise ProposalRefused(f"too many uncommitted proposals ({self._uncommitted_bytes} bytes), retry later")
        self._uncommitted_bytes += size
        self._uncommitted.append((entry.index, size))
        self._log.append((entry,))
        return entry.index

    def propose_configuration(self, change: ConfigurationChange, prev_index: int | None, now: float) -> int:
        """Append the changed configuration and return its index, or the index of the current one if `change` has no effect.

        Reject a change while another one is not committed, or before an entry of this term is committed. A change left by an
        earlier leader could otherwise lead to two majorities that do not overlap (correction of 2015 to the dissertation, 4.1).
        Raises `ProposalRefused` then, and `ConfigurationRefused` if the configuration is not the one at `prev_index`.
        """
        self._require_no_transfer()
        membership = self._log.membership
        if not self.has_committed_in_term():
            raise ProposalRefused("nothing is committed in this term yet")
        if membership.index > self._log.committed:
            raise ProposalRefused(f"the membership change at {membership.index} is not committed yet")
        if prev_index is not None and prev_index != membership.index:
            raise ConfigurationRefused(f"the configuration has changed: expected index {prev_index}, found {membership.index}")
        changed = change_configuration(membership.configuration, change)
        if changed == membership.configuration:
            return membership.index
        if any(map(self._is_rebuilding, changed.voters() - membership.voters)):
            raise ProposalRefused(f"{change.server_id} cannot vote before it has received the log")
        index = self._log.last_index + 1
        self._log.append((Entry(index, self._term, EntryKind.CONFIGURATION, encode_configuration(changed)),))
        self._track_members(now)
        self._maybe_commit(now)
        self._confirm_rounds()
        return index

    def add_read(self, token: int) -> None:
        """Add a linearizable read. `take_released_reads` returns it once it is confirmed."""
        self._rounds.add_read(token)

    def confirm_follower_read(self, follower: ServerId) -> int | None:
        """Return the index that `follower` must apply before a linearizable read, or None if the read needs a heartbeat round.

        An index is returned only if the leader and this follower together are a majority, and `announced_commit` has reached an
        entry of the leader's own term.
        """
        voters = self._log.membership.voters
        is_confirmed = len(voters & {self._server_id, follower}) >= majority(len(voters))
        # No server applies an entry before it is announced.
        return self.announced_commit if is_confirmed and self.announced_commit >= self._noop_index else None

    def take_released_reads(self) -> list[tuple[int, int]]:
        return self._rounds.take_released()

    def unconfirmed_reads(self) -> Iterator[int]:
        return self._rounds.unconfirmed_reads()

    def transfer(self, target: ServerId | None, now: float) -> None:
        """Transfer leadership to `target`, or to the most advanced other voter. A new target replaces the previous one.

        Raise `TransferRefused`.
        """
        target = target or self._choose_successor()
        if target is None or target == self._server_id or target not in self._log.membership.voters:
            raise TransferRefused(f"{target} is not another voter" if target else "there is no other voter")
        if self._is_rebuilding(target):
            raise TransferRefused(f"{target} has lost its log, and is still receiving it")
        if target == self.transfer_target:
            return
        self.transfer_target = target
        self._transfer_deadline = now + self._timings.election_timeout
        self._maybe_send_timeout_now(target)

    # --- Heartbeats and checks ---

    def tick(self, now: float) -> None:
        if now >= self._transfer_deadline:
            self.transfer_target = None
            self._transfer_deadline = math.inf
        if now < self._heartbeat_due:
            return
        late = now - self._heartbeat_due > self._timings.heartbeat_interval
        if self._has_lost_quorum(now, late=late):
            self.must_step_down = True
        elif self._is_disk_stuck(now, late=late):
            # The followers' election timeout can be longer than the time for which requests wait for a leader.
            self._step_down_for_successor()
        else:
            self._send_heartbeats(now)

    def persisted(self, now: float) -> None:
        """Update the commit index after a write of this server's own log."""
        self._last_disk_progress = now
        self._maybe_commit(now)
        self._announce_commit(now)

    def _is_disk_stuck(self, now: float, *, late: bool) -> bool:
        """Return whether another voter should take over, because this server's disk finished no write in `write_timeout`."""
        if self._log.membership.voters == {self._server_id}:
            return False
        if late or self._log.persisted == self._log.last_index:
            self._last_disk_progress = now
        return now - self._last_disk_progress >= self._timings.write_timeout

    def _has_lost_quorum(self, now: float, *, late: bool) -> bool:
        """Return whether the leader has had no contact with a majority for the lease timeout.

        `late` means that this server itself was suspended, so replies may have arrived that it has not read yet. It then assumes
        that it had contact one heartbeat interval ago. It does not assume that again until a majority has really replied.
        """

        def contact_time(voter: ServerId) -> float:
            if voter == self._server_id:
                return now
            return -math.inf if self.progress[voter].is_rebuilding else self.progress[voter].last_contact

        last_contact = reached_by_majority(self._log.membership.voters, contact_time, -math.inf)
        if late and last_contact > self._assumed_contact:
            self._assumed_contact = now - self._timings.heartbeat_interval
        return now - max(last_contact, self._assumed_contact) >= self._timings.lease_timeout

    def has_ready(self, now: float) -> bool:
        """Return whether there may be messages to send or reads to return."""
        if now >= self._commit_notice_due or self._rounds.has_reads_to_process():
            return True
        for progress in self.progress.values():  # noqa: SIM110 (a generator is several times slower)
            if progress.next <= self._log.last_index or progress.append_due:
                return True
        return False

    # --- Heartbeat rounds ---

    def start_reads(self, now: float) -> None:
        """Start one heartbeat round that confirms the leadership for all waiting reads.

        Do nothing if no entry of this term is committed yet. The reads then continue to wait.
        """
        if self._rounds.has_waiting_reads() and self.has_committed_in_term():
            self._begin_round(now)
            self._rounds.attach_reads(self._log.committed)
            self._confirm_rounds()

    def _send_heartbeats(self, now: float) -> None:
        self._heartbeat_due = now + self._timings.heartbeat_interval
        number = self._begin_round(now)
        for progress in self.progress.values():
            progress.await_round(number, now)
        self._confirm_rounds()

    def _begin_round(self, now: float) -> int:
        number = self._rounds.begin(now)
        for peer, progress in self.progress.items():
            commit = min(progress.match, self.announced_commit)
            finished = progress.rebuild_id if self._is_rebuilt(peer) else 0
            seconds = now - progress.last_contact
            unanswered_ms = int(seconds * 1000) if seconds > self._timings.election_timeout else 0
            commit_term = self._log.term_at(commit) or 0
            self._send(Heartbeat(self._server_id, peer, self._term, commit, number, commit_term, finished, unanswered_ms))
        return number

    def _confirm_rounds(self) -> None:
        def acked(voter: ServerId) -> int:
            return self._rounds.last if voter == self._server_id else self.progress[voter].acked_round

        self._rounds.confirm(reached_by_majority(self._log.membership.voters, acked, 0))

    def on_heartbeat_reply(self, message: HeartbeatReply, now: float) -> None:
        """Record a follower's reply to a round. Raises `MalformedMessage` if that round has not begun."""
        progress = self.progress.get(message.sender)
        if progress is None:
            return
        if message.sequence > self._rounds.last:
            raise MalformedMessage(
                f"{message.sender} replied to round {message.sequence}, but the last one is {self._rounds.last}"
            )
        if message.rebuild_id not in (0, progress.rebuild_id):
            progress = self._begin_rebuild(message.sender, message.rebuild_id, now)
        elif progress.is_rebuilding and not message.rebuild_id:
            if message.sequence <= self._rebuilds[message.sender].last_round:
                # The follower may have sent this before it lost its log.
                return
            progress.is_rebuilding = False
            self._maybe_commit(now)
        progress.last_contact = now
        progress.disk = message.disk
        if not progress.is_rebuilding:
            progress.acked_round = max(progress.acked_round, message.sequence)
        if progress.finish_round(message.sequence, now):
            progress.resume(self._log.last_index)
            self._maybe_send_timeout_now(message.sender)
        self._confirm_rounds()

    # --- Replication ---

    def replicate(self, now: float) -> None:
        """Send every follower the entries that it may receive now.

        A new commit index is sent with the next entries. If there are none within `commit_notice_delay`, it is sent in an empty
        append.
        """
        notify_commit = now >= self._commit_notice_due
        last = self._log.last_index
        # A follower that has been sent a lower commit index than this gets an append, even an empty one.
        commit = self.announced_commit if notify_commit else 0
        for peer, progress in self.progress.items():
            while (progress.next <= last or progress.append_due or progress.sent_commit < commit) and not progress.is_paused():
                if not self._send_append(peer, progress, now):
                    break
        if notify_commit:
            self._commit_notice_due = math.inf

    def _send_append(self, peer: ServerId, progress: Progress, now: float) -> bool:
        """Send the next entries, or an empty append if there are none.

        Return false if the follower needs a snapshot instead, or if the entries must be read first.
        """
        log = self._log
        next_index = progress.next
        prev_term = log.term_at(next_index - 1)
        if prev_term is None:
            self._send_snapshot(peer, progress, now)
            return False
        entries: tuple[Entry, ...] = ()
        if next_index <= log.last_index and not progress.window.is_full():
            entries = log.slice(next_index, log.last_index, self._options.max_message_bytes, peer)
            if not entries:
                return False
        is_notice = progress.state is ProgressState.REPLICATE and progress.match == log.last_index
        commit = self.announced_commit
        self._send(AppendEntries(self._server_id, peer, self._term, next_index - 1, prev_term, commit, entries, is_notice))
        progress.sent(next_index - 1 + len(entries), sum(map(entry_size, entries)), commit, now)
        return True

    def _send_snapshot(self, peer: ServerId, progress: Progress, now: float) -> None:
        """Send a snapshot if the follower was in contact recently. Otherwise wait for its reply to a heartbeat."""
        if now - progress.last_contact > self._timings.election_timeout:
            return
        if self.snapshot is None:
            raise InvariantViolated(f"no snapshot covers the entries before {self._log!r}")
        progress.become_snapshot(self.snapshot.index)
        self._snapshot_receivers.add(peer)
        self._send(InstallSnapshot(self._server_id, peer, self._term, self.snapshot))

    def on_append_reply(self, message: AppendReply, now: float) -> None:
        """Record how far a follower's log matches. Raises `MalformedMessage` for an index beyond the leader's log."""
        progress = self.progress.get(message.sender)
        if progress is None:
            return
        if message.index > self._log.last_index:
            raise MalformedMessage(
                f"{message.sender} replied for index {message.index}, but the log ends at {self._log.last_index}"
            )
        if message.rebuild_id not in (0, progress.rebuild_id):
            self._begin_rebuild(message.sender, message.rebuild_id, now)
            return
        if progress.is_rebuilding and not message.rebuild_id:
            # The follower may have sent this before it lost its log.
            return
        progress.last_contact = now
        if message.success:
            self._on_append_success(message.sender, progress, message.index, now)
        else:
            progress.refused(message.index, self._find_next_probe(message))

    def _find_next_probe(self, refusal: AppendReply) -> int:
        """Return the index from which to send entries after a follower has rejected an append.

        It follows the last entry of the leader's log that can match the follower's log, according to the hint in the rejection.
        """
        if not refusal.hint_term:
            return refusal.hint_index + 1
        return self._log.find_conflict_hint(refusal.hint_index, refusal.hint_term)[0] + 1

    def _on_append_success(self, peer: ServerId, progress: Progress, index: int, now: float) -> None:
        """Update the state of a follower after a successful append or snapshot.

        The SNAPSHOT state ends as soon as the follower can continue from the leader's log. The follower may have got there
        through a different snapshot than the one that was sent last.
        """
        awaited_noop = progress.is_rebuilding and not self._is_rebuilt(peer)
        advanced = progress.succeeded(index, now)
        if awaited_noop and self._is_rebuilt(peer):
            self._begin_round(now)
        has_snapshot = progress.state is ProgressState.SNAPSHOT and progress.match >= self._log.base_index
        if has_snapshot or (progress.state is ProgressState.PROBE and index == progress.match):
            progress.become_replicate()
        if self._snapshot_receivers and index >= self._log.committed:
            self._snapshot_receivers.discard(peer)
        if advanced:
            if self.transfer_target is not None and self._maybe_send_timeout_now(peer):
                # The election gets its own time. An entry that is accepted during it would make the target lose.
                self._transfer_deadline = now + self._timings.election_timeout
            if index > self._log.committed:
                self._maybe_commit(now)

    def report_unreachable(self, peer: ServerId) -> None:
        progress = self.progress.get(peer)
        if progress is not None and progress.state is ProgressState.REPLICATE:
            progress.become_probe(progress.match + 1)

    def report_snapshot(self, peer: ServerId, *, ok: bool) -> None:
        progress = self.progress.get(peer)
        if progress is not None and progress.state is ProgressState.SNAPSHOT:
            match = max(progress.match, progress.pending_snapshot if ok else 0)
            progress.become_probe(match + 1, wait=True)

    def find_follower_positions(self, now: float) -> Iterator[int]:
        """Yield, for each responsive follower, the index after which it still needs the leader's log entries.

        For a follower that is receiving a snapshot, this is the snapshot's index.
        """
        for peer, progress in self.progress.items():
            timeouts = SNAPSHOT_GRACE_TIMEOUTS if peer in self._snapshot_receivers else 1
            if now - progress.last_contact <= timeouts * self._timings.election_timeout:
                is_replicating = progress.state is ProgressState.REPLICATE
                yield progress.pending_snapshot or (progress.match if is_replicating else progress.next - 1)

    # --- Rebuilds ---

    def _begin_rebuild(self, peer: ServerId, rebuild_id: int, now: float) -> Progress:
        """Start to rebuild a follower that has lost its log: reset its progress, and append a no-op entry.

        The follower may vote again when the other voters have committed this entry and the follower has stored it.
        """
        progress = self._track(peer, now)
        progress.rebuild_id = rebuild_id
        progress.is_rebuilding = True
        rebuild = self._rebuilds[peer] = _Rebuild(self._log.last_index + 1, self._rounds.last)
        self._log.append((Entry(rebuild.noop_index, self._term, EntryKind.NOOP, b""),))
        return progress

    def _is_rebuilding(self, peer: ServerId) -> bool:
        return peer in self.progress and self.progress[peer].is_rebuilding

    def _is_rebuilt(self, peer: ServerId) -> bool:
        """Return whether the leader may tell a follower that its rebuild is finished.

        This is true once the rebuild's no-op entry is committed and the follower has stored it. It becomes false again when the
        follower reports that it has ended the rebuild.
        """
        progress = self.progress[peer]
        return progress.is_rebuilding and min(progress.match, self._log.committed) >= self._rebuilds[peer].noop_index

    # --- Commits ---

    def _maybe_commit(self, now: float) -> None:
        """Commit the entries that a majority has stored. The last one must be of this term (paper, 5.4.2)."""

        def match_index(voter: ServerId) -> int:
            return self._log.persisted if voter == self._server_id else self.progress[voter].counted_match

        index = reached_by_majority(self._log.membership.voters, match_index, 0)
        if index >= self._noop_index and index > self._log.committed:
            self._commit_to(index, now)

    def _commit_to(self, index: int, now: float) -> None:
        log = self._log
        before = self._log.committed
        log.commit_to(index)
        while self._uncommitted and self._uncommitted[0][0] <= index:
            self._uncommitted_bytes -= self._uncommitted.popleft()[1]
        self._announce_commit(now)
        if self._rebuilds and any(before < each.noop_index <= index for each in self._rebuilds.values()):
            self._begin_round(now)
        if before < log.membership.index <= index:
            self._on_configuration_committed(now)

    def _announce_commit(self, now: float) -> None:
        index = min(self._log.committed, self._log.persisted)
        if index > self.announced_commit:
            self.announced_commit = index
            self._commit_notice_due = now + self._timings.commit_notice_delay

    # --- Membership changes ---

    def _is_only_voter(self) -> bool:
        return self._log.membership.voters == {self._server_id}

    def _track_members(self, now: float) -> None:
        """Start replicating to new members.

        Removed members stay tracked until the removal is committed, so that they receive it.
        """
        for server in self._log.membership.configuration.servers:
            if server.id != self._server_id and server.id not in self.progress:
                self._track(server.id, now)

    def _track(self, peer: ServerId, now: float) -> Progress:
        options = self._options
        window = Window(options.max_inflight_messages, options.min_inflight_bytes, options.max_inflight_bytes)
        progress = self.progress[peer] = Progress(next_index=self._log.last_index + 1, now=now, window=window)
        return progress

    def _on_configuration_committed(self, now: float) -> None:
        """Tell removed members that their removal is committed, and stop replicating to them.

        Step down if this server is no longer a voter.
        """
        self.announced_commit = self._log.committed
        self._commit_notice_due = now
        self.replicate(now)
        members = self._log.membership.configuration.ids()
        self.progress = {peer: progress for peer, progress in self.progress.items() if peer in members}
        self._rebuilds = {peer: rebuild for peer, rebuild in self._rebuilds.items() if peer in members}
        if self._server_id not in self._log.membership.voters:
            self._step_down_for_successor()

    def _step_down_for_successor(self) -> None:
        """Step down, and let the most advanced voter campaign at once."""
        successor = self._choose_successor()
        if successor is not None:
            self._send(TimeoutNow(self._server_id, successor, self._term))
        self.must_step_down = True

    # --- Leadership transfer ---

    def _require_no_transfer(self) -> None:
        if self.transfer_target is not None:
            raise ProposalRefused(f"leadership is being transferred to {self.transfer_target}")

    def _choose_successor(self) -> ServerId | None:
        """Return the other voter with the longest log, and among equals the one with the latest contact.

        None if there is no other.
        """
        others = sorted(self._log.membership.voters - {self._server_id})
        return max(others, key=lambda peer: (self.progress[peer].counted_match, self.progress[peer].last_contact), default=None)

    def _maybe_send_timeout_now(self, peer: ServerId) -> bool:
        """Let `peer` campaign if it is the target of a transfer and has all entries. Return whether it was asked to."""
        if peer != self.transfer_target or self.progress[peer].counted_match != self._log.last_index:
            return False
        self._timeout_now_sent = True
        self._send(TimeoutNow(self._server_id, peer, self._term))
        return True
