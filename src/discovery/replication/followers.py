"""What the leader knows about its followers: how far behind they are, and how long they take to reply."""

import math
from collections import deque
from collections.abc import Mapping, Sequence
from typing import Final

from discovery.base.identifiers import RaftIndex, ServerId
from discovery.raft.core import Raft
from discovery.raft.messages import (
    AppendEntries,
    AppendReply,
    Heartbeat,
    HeartbeatReply,
    Message,
)
from discovery.tasks import runtime
from discovery.telemetry import Metrics

_MAX_PENDING: Final = 64
"""Maximum number of unanswered messages of each kind to one follower whose response time is being measured."""
_MIN_PENDING_SECONDS: Final = 5.0
"""Minimum age at which an unanswered message stops being measured to make space for a newer one.

Without it, a busy leader would drop every measurement before a distant follower replies.
"""

_Pending = deque[tuple[int, float, int]]
"""Messages without a reply, oldest first: (index or sequence number, time sent in seconds, last index of the leader then)."""


class _PendingMessages:
    """Messages without a reply from one follower."""

    __slots__ = ("announced_index", "appends", "heartbeats", "round_trip")

    def __init__(self) -> None:
        self.appends: _Pending = deque(maxlen=_MAX_PENDING)
        self.heartbeats: _Pending = deque(maxlen=_MAX_PENDING)
        self.announced_index = 0
        self.round_trip = 0.0


def _record(pending: _Pending, number: int, now: float, last_index: int) -> None:
    if len(pending) < _MAX_PENDING or now - pending[0][1] > _MIN_PENDING_SECONDS:
        pending.append((number, now, last_index))


class Followers:
    """Progress and response times of all followers."""

    def __init__(self, metrics: Metrics, raft: Raft, heartbeat_interval: float) -> None:
        self._raft = raft
        self._overdue_seconds = 2 * heartbeat_interval
        self._appends = metrics.raft_replication_append_entries_rpc
        self._heartbeats = metrics.raft_replication_heartbeat
        self._contact = metrics.raft_leader_contact
        self._entries = metrics.raft_replication_append_entries_logs
        self._metrics = metrics
        self._followers: dict[str, _PendingMessages] = {}

    def find_progress(self, server_id: ServerId) -> tuple[RaftIndex, float]:
        """Return the last index that a server has replicated, and the seconds since its last message. Only for the leader.

        The index is 0 while the server is being rebuilt, because it counts towards no quorum then.
        """
        progress = self._raft.progress.get(server_id)
        if progress is None:
            return (RaftIndex(self._raft.last_index), 0.0) if server_id == self._raft.server_id else (RaftIndex(0), math.inf)
        return RaftIndex(progress.counted_match), max(0.0, runtime.monotonic() - progress.last_contact)

    def find_rebuilding_servers(self) -> Mapping[ServerId, int]:
        """Return the servers known to be waiting for the leader to resend their log, each with its last received index."""
        raft = self._raft
        if raft.is_rebuilding:
            return {self._raft.server_id: raft.last_index}
        followers = {peer: progress.match for peer, progress in raft.progress.items() if progress.is_rebuilding}
        return followers or dict.fromkeys(raft.rebuilding_voters, 0)

    def count_trailing_entries(self, server_id: ServerId) -> int:
        """Return how many entries a follower is behind, not counting entries that may still be in transit.

        Only for the leader.
        """
        expected = self._find_expected_index(server_id)
        return max(0, (expected or self._raft.last_index) - self.find_progress(server_id)[0])

    def _find_expected_index(self, follower: str) -> int:
        """Return the log index that a follower should have reached by now, allowing for its round trip. 0 if that is unknown.

        Take the newest heartbeat that the follower has answered, or has had time to answer. The result is the index of the last
        entry that the leader had when it sent that heartbeat.
        """
        pending = self._followers.get(follower)
        if pending is None:
            return 0
        due = runtime.monotonic() - 2 * pending.round_trip
        return max([pending.announced_index, *(index for _, sent_at, index in pending.heartbeats if sent_at < due)])

    def sent(self, messages: Sequence[Message], last_index: int) -> None:
        now = runtime.monotonic()
        for message in messages:
            if type(message) is AppendEntries and message.entries:
                _record(self._pending_for(message.target).appends, message.entries[-1].index, now, last_index)
                self._entries.inc(len(message.entries))
            elif type(message) is Heartbeat:
                heartbeats = self._pending_for(message.target).heartbeats
                if heartbeats:
                    self._record_silence(message.target, now)
                _record(heartbeats, message.sequence, now, last_index)
                self._metrics.raft_observer.record_heartbeat(message.target, message.term, now)

    def _record_silence(self, follower: ServerId, now: float) -> None:
        """Record the time since the last reply of an overdue voter. Replies alone would never show a voter that is down."""
        progress = self._raft.progress.get(follower)
        silent_seconds = now - progress.last_contact if progress is not None else 0.0
        if silent_seconds > self._overdue_seconds and follower in self._raft.configuration.voters():
            self._contact.observe(silent_seconds)

    def received(self, messages: Sequence[Message], now: float) -> None:
        for message in messages:
            if type(message) is AppendReply:
                appends = self._pending_for(message.sender).appends
                if not message.success:
                    appends.clear()
                while appends and appends[0][0] <= message.index:
                    self._appends.observe(now - appends.popleft()[1])
            elif type(message) is HeartbeatReply:
                pending = self._pending_for(message.sender)
                heartbeats = pending.heartbeats
                while heartbeats and heartbeats[0][0] <= message.sequence:
                    sequence, sent_at, pending.announced_index = heartbeats.popleft()
                    duration = pending.round_trip = now - sent_at
                    if sequence == message.sequence:
                        self._metrics.raft_observer.record_round_trip(message.sender, duration)
                    self._heartbeats.observe(duration)
                    # A lease begins when its heartbeat is sent, not when the reply arrives. So does the last contact.
                    self._contact.observe(duration)

    def _pending_for(self, follower: str) -> _PendingMessages:
        pending = self._followers.get(follower)
        if pending is None:
            pending = self._followers[follower] = _PendingMessages()
        return pending
