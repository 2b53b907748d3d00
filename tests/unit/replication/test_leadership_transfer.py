"""The rule by which a leader judges its disk and chooses a successor, with generated disks."""

from hypothesis import given
from hypothesis import strategies as st

from discovery.base.identifiers import ServerId
from discovery.raft.messages import DiskReport
from discovery.replication.leadership_transfer import Follower, WriteTimes, choose_connected_successor, choose_successor

SECONDS = st.sampled_from([0.001, 0.02, 0.09, 0.11, 0.5, 3.0]) | st.floats(0.0001, 5)
SPACES = st.sampled_from(["low", "sufficient", "ample"])


def choose(leader: int, disks: list[tuple[str, float]], round_trip: float = 0.001) -> int | None:
    """Apply the rule to servers with these spaces and times of a write."""
    followers = [
        Follower(ServerId(str(number)), DiskReport(can_lead=space == "ample", max_write_seconds=seconds), round_trip)
        for number, (space, seconds) in enumerate(disks)
        if number != leader
    ]
    chosen = choose_successor(followers, voters=len(disks), is_low=disks[leader][0] == "low", write_seconds=disks[leader][1])
    return None if chosen is None else int(chosen)


def measure(writes: list[float], *, size: int = 100, lag: float = 0.0) -> WriteTimes:
    """Record writes that take these times, each in a period of its own."""
    times = WriteTimes()
    for number, seconds in enumerate(writes):
        started = 100.0 * number
        times.record(size, started=started, written=started + seconds, now=started + seconds + lag)
    return times


@given(st.lists(st.tuples(SPACES, SECONDS), min_size=1, max_size=7), st.floats(0, 0.3))
def test_leadership_moves_once_at_most_while_disks_stay_the_same(disks: list[tuple[str, float]], round_trip: float) -> None:
    successor = choose(0, disks, round_trip)
    if successor is not None:
        assert disks[successor][0] == "ample"
        assert choose(successor, disks, round_trip) is None
    elif disks[0][0] == "low":
        assert all(space != "ample" for space, _ in disks)


@given(st.lists(st.floats(0.0001, 0.05), min_size=2, max_size=6), st.floats(0.3, 5))
def test_leadership_leaves_the_only_slow_disk(fast: list[float], slow: float) -> None:
    assert choose(0, [("ample", seconds) for seconds in (slow, *fast)]) is not None


def test_slow_leader_stays_if_each_majority_has_a_slow_disk() -> None:
    assert choose(0, [("ample", 0.5), ("ample", 0.5), ("ample", 0.001)]) is None


@given(st.permutations([0.001] * 3 + [5.0] * 7))
def test_disk_that_is_fast_at_times_is_neither_slow_nor_fast(writes: list[float]) -> None:
    times = measure(writes)
    assert times.at_least < 0.01
    assert times.at_most == 5


def test_large_writes_and_a_busy_processor_are_no_slow_disk() -> None:
    assert measure([0.5] * 10).at_least == 0.5
    assert measure([0.5] * 10, size=8 << 20).at_least < 0.1
    assert measure([0.5] * 10, lag=0.1).at_least == 0


def test_slow_writes_are_forgotten_after_a_long_pause() -> None:
    times = measure([0.5] * 10)
    times.expire(1000)
    assert times.at_least == 0.5
    times.expire(2000)
    assert times.at_least == 0


def test_follower_without_a_network_report_causes_no_transfer() -> None:
    followers = [Follower(ServerId("unknown"), DiskReport(can_lead=True), 0.0)]
    assert choose_connected_successor(followers, has_lost_gossip=True) is None
    assert choose_connected_successor(followers, has_lost_gossip=False) is None
