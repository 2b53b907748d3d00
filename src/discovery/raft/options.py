"""Timeouts and size limits of a Raft server."""

from typing import Final

import msgspec

DEAD_LEADER_GRACE_LEASES: Final = 1.25
"""Time for which followers refuse to elect a new leader after the old leader's process was reported dead.

It is given in lease timeouts, and counts from the leader's last message. If the report is wrong, the leader's lease remains safe
as long as clock rates differ by less than this factor.
"""
RECENT_BYTES: Final = 8 << 20


class Options(msgspec.Struct, frozen=True, kw_only=True):
    """Timeouts in seconds with Consul's meaning, and sizes in bytes. `raft_multiplier` scales the timeouts."""

    heartbeat_timeout: float = 1.0
    """Minimum time without a leader after which a follower starts an election; the maximum is twice as long."""
    heartbeats_per_timeout: float = 10
    """Number of heartbeats that the leader sends in one `heartbeat_timeout`."""
    election_timeout: float = 1.0
    """Minimum time that a candidate waits for votes; the maximum is twice as long.

    A leadership transfer has this time to bring its target up to date, and the same time again for the election.
    """
    lease_timeout: float = 0.5
    """Time after which a leader without contact to a majority steps down.

    It is also the duration of the lease, during which the leader may serve reads without a new heartbeat round. The lease begins
    when a heartbeat round is sent, and applies once a majority has replied. A server that replied does not vote for another
    leader for one `heartbeat_timeout`. The lease is therefore safe while no server's clock runs faster than the leader's by a
    factor of heartbeat_timeout / lease_timeout (2 by default).

    The leader's clock must not stop either: do not suspend and resume a machine whose monotonic clock excludes that time. Only
    lease reads depend on clocks, no other part of Raft does.
    """
    write_timeout: float = 2.0
    """Time after which a leader steps down if its disk finishes no write. About as long as an election takes.

    Otherwise a leader with a failed disk would keep its leadership by sending heartbeats.
    """
    commit_notice_delay: float = 0.005
    """Maximum time for which the leader waits for new entries before it sends a new commit index in an empty append.

    It is not scaled by `raft_multiplier`.
    """
    raft_multiplier: int = 1
    max_inflight_messages: int = 64
    min_inflight_bytes: int = 512 << 10
    """Initial limit for the bytes of entries that were sent to a follower and are not acknowledged yet.

    The limit is small because both sides may have to process all these entries at once. For a follower with a long round trip,
    the limit grows up to `max_inflight_bytes`.
    """
    max_inflight_bytes: int = 8 << 20
    """Maximum size of the unacknowledged entries of a follower with a long round trip.

    Together with the largest entry, this size must fit into a peer's send queue.
    """
    max_message_bytes: int = 128 << 10
    """Maximum size of the entries in one append. A larger entry is sent alone."""
    max_uncommitted_bytes: int = 64 << 20
    """Maximum size of all uncommitted proposals. Further proposals are rejected."""
    max_apply_bytes: int = 4 << 20
    """Maximum size of the committed entries returned at once. A larger entry is returned alone."""
    recent_bytes: int = RECENT_BYTES
    """Maximum size of the durable entries in memory. Older ones are read from the disk."""

    def __post_init__(self) -> None:
        if not 0.005 <= self.lease_timeout <= self.heartbeat_timeout <= self.election_timeout:
            raise ValueError("invalid Raft timeouts: expected 5 ms <= lease_timeout <= heartbeat_timeout <= election_timeout")
        if not 1 <= self.raft_multiplier <= 10:
            raise ValueError(f"invalid raft_multiplier {self.raft_multiplier}: expected a value from 1 to 10")

    def timings(self) -> Timings:
        """Return the timeouts multiplied by `raft_multiplier`."""
        multiplier = self.raft_multiplier
        return Timings(
            heartbeat_timeout=self.heartbeat_timeout * multiplier,
            heartbeat_interval=self.heartbeat_timeout * multiplier / self.heartbeats_per_timeout,
            election_timeout=self.election_timeout * multiplier,
            lease_timeout=self.lease_timeout * multiplier,
            dead_leader_grace=min(DEAD_LEADER_GRACE_LEASES * self.lease_timeout, self.heartbeat_timeout) * multiplier,
            write_timeout=self.write_timeout * multiplier,
            commit_notice_delay=self.commit_notice_delay,
        )


class Timings(msgspec.Struct, frozen=True, kw_only=True):
    """Timeouts of `Options` after scaling, in seconds."""

    heartbeat_timeout: float
    heartbeat_interval: float
    election_timeout: float
    lease_timeout: float
    dead_leader_grace: float
    """Time for which followers refuse to elect a new leader after the old leader's process was reported dead.

    It counts from the old leader's last message.
    """
    write_timeout: float
    commit_notice_delay: float
