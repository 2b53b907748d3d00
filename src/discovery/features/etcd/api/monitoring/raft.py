"""Measurements of Raft that only etcd's metrics need. Durations are in seconds, with the buckets of etcd."""

from collections import defaultdict
from collections.abc import Sequence
from typing import Final

from discovery.telemetry.instruments import Histogram
from discovery.telemetry.metrics import RaftObserver

_DISK_BUCKETS: Final = tuple(0.001 * 2**power for power in range(14))
_NETWORK_BUCKETS: Final = tuple(0.0001 * 2**power for power in range(16))
_SLOW_APPLY_SECONDS: Final = 0.1


class PeerMeasurements:
    """Raft messages between this server and another one."""

    def __init__(self) -> None:
        self.round_trips = Histogram(_NETWORK_BUCKETS)
        self.sent_bytes = self.received_bytes = self.send_failures = 0
        self.heartbeat_term = -1
        self.heartbeat_sent_at = 0.0


class RaftMeasurements(RaftObserver):
    """Value of `Metrics.raft_observer`. `peers` has the ids of servers as keys."""

    def __init__(self, heartbeat_interval: float) -> None:
        self.log_writes = Histogram(_DISK_BUCKETS)
        self.applies = Histogram(_DISK_BUCKETS)
        self.peers: defaultdict[str, PeerMeasurements] = defaultdict(PeerMeasurements)
        self.leader_changes = self.slow_applies = self.late_heartbeats = 0
        self._heartbeat_interval = heartbeat_interval
        self._apply_seconds = 0.0

    def record_log_write(self, seconds: float) -> None:
        self.log_writes.observe(seconds)

    def record_new_leader(self) -> None:
        self.leader_changes += 1

    def record_round_trip(self, server_id: str, seconds: float) -> None:
        self.peers[server_id].round_trips.observe(seconds)

    def record_sent(self, server_id: str, frame: bytes) -> None:
        self.peers[server_id].sent_bytes += len(frame)

    def record_received(self, server_id: str, frames: Sequence[bytes]) -> None:
        if server_id in self.peers:
            self.peers[server_id].received_bytes += sum(map(len, frames))

    def record_unreachable(self, server_id: str) -> None:
        self.peers[server_id].send_failures += 1

    def record_apply(self, seconds: float, *, has_completed_entry: bool) -> None:
        """Record a pass of apply. The passes of a long entry count as one."""
        self._apply_seconds += seconds
        if has_completed_entry:
            self.applies.observe(self._apply_seconds)
            self.slow_applies += self._apply_seconds > _SLOW_APPLY_SECONDS
            self._apply_seconds = 0.0

    def record_heartbeat(self, server_id: str, term: int, now: float) -> None:
        """Record a sent heartbeat. As in etcd, it is late if the previous one is more than two intervals old."""
        peer = self.peers[server_id]
        self.late_heartbeats += term == peer.heartbeat_term and now - peer.heartbeat_sent_at > 2 * self._heartbeat_interval
        peer.heartbeat_term = term
        peer.heartbeat_sent_at = now
