"""Recovery of a pool from forged Lamport times and floods, once their sender is gone."""

import random

import pytest

from discovery.gossip import keys, serf_messages
from discovery.gossip.events import MemberStatus, UserEvent
from discovery.gossip.keys import KeyResult
from discovery.gossip.messages import Dead, Kind
from discovery.gossip.serf_messages import (
    EventsAt,
    JoinIntent,
    LeaveIntent,
    RecentEvent,
    SerfMessage,
    SerfState,
    UserEventMessage,
)
from discovery.gossip.snapshot import Snapshot
from discovery.gossip.streams import PushPull, encode_push_pull

from .rig import alive, create_rig, query
from .simulated_pool import EVIL_ADDRESS, Peer, SimulatedPool, deliver, have_converged, start_pool

HIGHEST = (1 << 64) - 1
TIMES = [1 << 32, 1 << 33, 1 << 53, 1 << 62, (1 << 63) - 2, (1 << 63) - 1, 1 << 63, HIGHEST - 1, HIGHEST]


def send(pool: SimulatedPool, target: Peer, message: SerfMessage) -> None:
    if isinstance(message, SerfState):
        data = encode_push_pull(PushPull(False, [], serf_messages.encode(message)))
        target.core.accept_stream(EVIL_ADDRESS).receive(data, pool.now)
    else:
        target.core.receive_packet(bytes((Kind.USER,)) + serf_messages.encode(message), EVIL_ADDRESS, pool.now)
    pool.process_output(target)


def list_messages(time: int) -> list[SerfMessage]:
    """Return a message for each field that has a Lamport time."""
    return [
        JoinIntent(time, "n1"),
        LeaveIntent(time, "n1"),
        JoinIntent(time, "new"),
        UserEventMessage(time, "forged"),
        query("forged", l_time=time, flags=2),
        SerfState(l_time=time, event_l_time=time, query_l_time=time),
        SerfState(status_l_times={"n1": time}),
        SerfState(status_l_times={"gone": time}, left_members=["gone"]),
        SerfState(pruned_members={"gone": time}),
        SerfState(events=[EventsAt(time, [RecentEvent("forged")])]),
    ]


def check_pool_works(pool: SimulatedPool, peers: list[Peer]) -> None:
    """Check that a new member joins, and that events, key queries and leaves of old and new members take effect."""
    pool.run(100)
    new = pool.add("new")
    pool.join(new, peers[0])
    everyone = [*peers, new]
    assert pool.run_until(lambda: have_converged(everyone, everyone), 5)
    assert new.core.clocks()[1:] == peers[0].core.clocks()[1:]
    for sender in (new, peers[1]):
        results: list[KeyResult] = []
        sender.core.send_user_event(sender.name, b"", False, pool.now)
        sender.core.run_key_operation(keys.LIST, b"", results.append, pool.now)
        pool.process_output(sender)
        pool.run(5)
        assert [result.responses for result in results] == [len(everyone)]
        for peer in everyone:
            assert sender.name in [event.name for _, event in peer.events if isinstance(event, UserEvent)]
    for leaver in (new, peers[1]):
        leaver.core.leave(pool.now)
        pool.process_output(leaver)
        pool.run(10)
        assert peers[0].statuses()[leaver.name] is MemberStatus.LEFT
    assert [peer.core.swim.counters["bad streams"] for peer in everyone] == [0] * len(everyone)


@pytest.mark.parametrize("seed", [0, 2, 7])
def test_pool_recovers_from_forged_times(seed: int) -> None:
    rng = random.Random(seed)
    pool, peers = start_pool(3, seed)
    deliver(pool, peers[0], alive("gone", at=EVIL_ADDRESS), LeaveIntent(9, "gone"), Dead(1, "gone", "gone"))
    for time in TIMES[: seed + 2]:
        for message in rng.sample(list_messages(time), 7):
            send(pool, rng.choice(peers), message)
    check_pool_works(pool, peers)


def test_pool_recovers_from_the_highest_times_that_it_accepts() -> None:
    pool, peers = start_pool(3)
    for bit in reversed(range(64)):
        members, events, queries = (min(time + (1 << bit), HIGHEST) for time in peers[0].core.clocks())
        for message in (JoinIntent(members, "n1"), UserEventMessage(events, "forged"), query("forged", l_time=queries)):
            send(pool, peers[0], message)
    assert min(peers[0].core.clocks()) > 1 << 32
    check_pool_works(pool, peers)


@pytest.mark.parametrize("time", [1 << 33, 1 << 62, (1 << 63) - 1, HIGHEST])
def test_pool_works_with_any_stored_times(time: int) -> None:
    pool, peers = start_pool(3)
    snapshot = Snapshot()
    snapshot.read(f"{kind}: {time}\n" for kind in snapshot.clocks)
    pool.crash(peers[1])
    peers[1] = pool.restart(peers[1], incarnation=9)
    peers[1].core.restore(snapshot)
    pool.join(peers[1], peers[0])
    check_pool_works(pool, peers)


def test_push_pull_with_exhausted_clocks_is_merged_and_reported() -> None:
    """Consul's agents accept any time, and must still be able to join."""
    rig = create_rig("n2", "n3")
    state = SerfState(HIGHEST, {"n2": HIGHEST, "n3": 5}, ["n2", "n3"], HIGHEST, [EventsAt(HIGHEST, [RecentEvent("x")])], HIGHEST)
    rig.core.merge_state(serf_messages.encode(state), rig.now, skip_events=True)
    assert (rig.status("n2"), rig.status("n3")) == (MemberStatus.ALIVE, MemberStatus.LEAVING)
    rig.receive_serf(UserEventMessage(1, "next"))
    assert rig.take_events() == [UserEvent("next", b"", 1, False)]
    assert rig.core.stats()["refused_time"] == str(HIGHEST)
    rig.run(700)
    assert "refused_time" not in rig.core.stats()


@pytest.mark.parametrize(("count", "size"), [(1000, 0), (1, 60_000)])
def test_flood_of_events_does_not_prevent_push_pulls(count: int, size: int) -> None:
    rig, other = create_rig(), create_rig()
    for time in range(1, 18):
        rig.push_pull(state=serf_messages.encode(SerfState(events=[EventsAt(time, list_events(count, size))])))
    rig.core.send_user_event("latest", b"", False, rig.now)
    other.push_pull(state=rig.core.local_state([]))
    assert UserEvent("latest", b"", 18, False) in other.take_events()


def list_events(count: int, size: int) -> list[RecentEvent]:
    return [RecentEvent(str(number), bytes(size)) for number in range(count)]


def test_many_members_that_left_do_not_prevent_push_pulls() -> None:
    rig = create_rig()
    for number in range(1500):
        name = f"{number:0256}"
        rig.receive(alive(name, at=EVIL_ADDRESS))
        rig.receive_serf(LeaveIntent(5, name))
        rig.receive(Dead(1, name, name))
    other = create_rig()
    other.push_pull(state=rig.core.local_state([]))
    assert other.core.clocks()[0] >= 5
