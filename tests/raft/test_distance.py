"""Progress on slow networks: no step may depend on a reply that arrives before the next timer."""

from __future__ import annotations

from collections import deque
from typing import Any

import pytest

from discovery.raft.messages import AppendEntries, Message

from .rig import S1, S2, S3, Cluster

TIMINGS: dict[str, dict[str, Any]] = {
    "multiplier 1": {},
    "multiplier 5": {"raft_multiplier": 5},
    "multiplier 10": {"raft_multiplier": 10},
    "5 heartbeats": {"heartbeats_per_timeout": 5},
    "100 heartbeats": {"heartbeats_per_timeout": 100},
}


class DistantCluster(Cluster):
    """Cluster led by s1, in which a round trip takes `share` of the election timeout. Links keep the order of messages."""

    def __init__(self, voters: int, share: float, **changed: Any) -> None:
        super().__init__(voters, **changed)
        self.timings = self[S1].options.timings()
        self.round_trip = 0.0
        self._in_transit: deque[tuple[float, Message]] = deque()
        self.elect(S1)
        self.round_trip = share * self.timings.election_timeout

    def deliver(self) -> None:
        self._in_transit += [(self.now + self.round_trip / 2, message) for message in self.queue]
        self.queue = []
        while self._in_transit and self._in_transit[0][0] <= self.now + 1e-9:
            self.queue.append(self._in_transit.popleft()[1])
        super().deliver()

    def stabilize(self) -> None:
        self.deliver()
        super().stabilize()

    def wait(self, round_trips: float, heartbeats: int = 0) -> None:
        seconds = round_trips * self.round_trip + heartbeats * self.timings.heartbeat_interval
        self.advance_time(seconds, self.timings.election_timeout / 300)


@pytest.fixture(
    params=[(share, name) for share in (0.12, 1 / 3) for name in TIMINGS], ids=lambda each: f"{each[0]:.2f}, {each[1]}"
)
def cluster(request: pytest.FixtureRequest) -> DistantCluster:
    share, name = request.param
    return DistantCluster(3, share, **TIMINGS[name])


def test_distant_followers_catch_up_after_a_rolling_restart(cluster: DistantCluster) -> None:
    for name in (S2, S3):
        cluster.crash(name)
        cluster[S1].report_unreachable(name)
        cluster.propose(S1)
        cluster.wait(1)
        cluster.restart(name)
        cluster.wait(4, heartbeats=2)
        cluster.assert_equal()
    assert (cluster.leaders, cluster[S1].term) == ([S1], 1)


def test_distant_followers_receive_lost_appends(cluster: DistantCluster) -> None:
    cluster.message_filter = lambda message: not isinstance(message, AppendEntries)
    cluster.propose(S1)
    cluster.wait(2)
    cluster.message_filter = lambda message: True
    cluster.wait(5, heartbeats=2)
    cluster.assert_equal()


def test_distant_follower_catches_up_after_a_failed_snapshot(cluster: DistantCluster) -> None:
    cluster.crash(S3)
    cluster.propose(S1)
    cluster.wait(2)
    cluster.servers[S1].take_snapshot()
    cluster.restart(S3)
    cluster.streaming = False
    cluster.wait(3, heartbeats=2)
    cluster.stream(cluster.streams.pop(), ok=False)
    cluster.streaming = True
    cluster.propose(S1)
    cluster.wait(5, heartbeats=2)
    cluster.assert_equal()


def test_probe_is_repeated_at_most_once_per_round_trip(cluster: DistantCluster) -> None:
    probes = []

    def drop_appends(message: Message) -> bool:
        if is_append := isinstance(message, AppendEntries) and message.target == S2:
            probes.append(message)
        return not is_append

    cluster.wait(1)
    cluster.message_filter = drop_appends
    cluster[S1].report_unreachable(S2)
    cluster.propose(S1)
    cluster.wait(10)
    assert 3 <= len(probes) <= 11
