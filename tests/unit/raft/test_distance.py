"""Progress on slow networks: no step may depend on a reply that arrives before the next timer."""

import math
from collections import defaultdict, deque
from typing import Any

import pytest

from discovery.raft.errors import ProposalRefused
from discovery.raft.messages import AppendEntries, Message, TimeoutNow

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
        # The rig does not read entries from its disks, so all of them stay in memory.
        super().__init__(voters, recent_bytes=1 << 40, **changed)
        self.timings = self[S1].options.timings()
        self.round_trip = 0.0
        self.bytes_per_second = math.inf
        self._links: defaultdict[tuple[str, str], deque[tuple[float, Message]]] = defaultdict(deque)
        self.elect(S1)
        self.round_trip = share * self.timings.election_timeout

    def deliver(self) -> None:
        for message in self.queue:
            link = self._links[message.sender, message.target]
            size = sum(len(entry.data) for entry in message.entries) if isinstance(message, AppendEntries) else 0
            first_byte = max(self.now + self.round_trip / 2, link[-1][0] if link else 0.0)
            link.append((first_byte + size / self.bytes_per_second, message))
        self.queue = []
        for link in self._links.values():
            while link and link[0][0] <= self.now + 1e-9:
                self.queue.append(link.popleft()[1])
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


# --- Reads, elections and leadership transfer ---


def test_distant_leader_confirms_overlapping_reads_in_one_round_trip(cluster: DistantCluster) -> None:
    tokens = []
    for _ in range(12):
        tokens.append(cluster[S1].read_index(cluster.now))
        cluster.wait(0.25)
    assert [token for token, _ in cluster.servers[S1].reads][:8] == tokens[:8]


def test_distant_servers_replace_a_dead_leader_without_a_split_vote(cluster: DistantCluster) -> None:
    cluster.wait(2, heartbeats=1)
    cluster.crash(S1)
    cluster.wait(0.6)
    for name in (S2, S3):
        cluster[name].report_dead(S1, cluster.now)
    cluster.advance_time(0.7 * cluster.timings.election_timeout, cluster.timings.election_timeout / 300)
    cluster.wait(2.1)
    assert (cluster.leaders, cluster[S2].term) == ([S2], 2)


def test_transfer_repeats_a_lost_request_to_campaign(cluster: DistantCluster) -> None:
    cluster.message_filter = lambda message: not isinstance(message, TimeoutNow)
    cluster[S1].transfer_leadership(S2, cluster.now)
    cluster.wait(0.6)
    cluster.message_filter = lambda message: True
    cluster.wait(3, heartbeats=1)
    assert cluster.leaders == [S2]


def test_transfer_refuses_proposals_until_a_late_election_ends() -> None:
    """The target catches up just before the timeout. With one more entry on the other servers, it would lose."""
    cluster = DistantCluster(3, 1 / 3)
    cluster.stall_disk(S2)
    cluster.propose(S1)
    cluster[S1].transfer_leadership(S2, cluster.now)
    cluster.wait(2.4)
    cluster.resume_disk(S2)
    cluster.wait(1)
    with pytest.raises(ProposalRefused):
        cluster.propose(S1)
    cluster.wait(1.5)
    assert cluster.leaders == [S2]


# --- Window ---

MIB = 1 << 20
BLOCK = bytes(128 << 10)


def load(cluster: DistantCluster, round_trips: int) -> tuple[float, int]:
    """Give the leader more entries than it can send. Return the bytes committed per round trip, and the most bytes in flight."""
    leader, most = cluster[S1], 0
    before = leader.commit_index
    for _ in range(round_trips * 4):
        while leader.last_index - leader.commit_index < 200:
            leader.propose(BLOCK)
        cluster.wait(0.25)
        most = max(most, leader.progress[S2].window.bytes)
    return (leader.commit_index - before) * len(BLOCK) / round_trips, most


@pytest.mark.parametrize("share", [0.04, 1 / 3])
def test_window_grows_to_its_maximum_on_a_long_fast_link(share: float) -> None:
    cluster = DistantCluster(2, share, max_inflight_bytes=4 * MIB)
    load(cluster, 8)
    committed, most = load(cluster, 8)
    assert committed > 3 * MIB
    assert most < 4 * MIB + 2 * len(BLOCK)


@pytest.mark.parametrize("share", [0.02, 0.12, 1 / 3])
def test_window_fills_a_narrow_link_without_starving_heartbeats(share: float) -> None:
    cluster = DistantCluster(2, share)
    cluster.bytes_per_second = 4 * MIB
    capacity = cluster.bytes_per_second * cluster.round_trip
    cluster.wait(2, heartbeats=2)
    load(cluster, 20)
    committed, most = load(cluster, 20)
    assert committed > 0.85 * capacity
    assert most < MIB + 2 * capacity
    assert (cluster.leaders, cluster[S1].term) == ([S1], 1)


def test_window_shrinks_when_the_link_becomes_narrow() -> None:
    cluster = DistantCluster(2, 0.12)
    load(cluster, 10)
    cluster.bytes_per_second = 2 * MIB
    load(cluster, 50)
    assert load(cluster, 10)[1] < 1.5 * MIB
    assert (cluster.leaders, cluster[S1].term) == ([S1], 1)
