"""Lock-delays, without a server. Source: Consul's documentation of sessions."""

import tracemalloc
from collections.abc import Iterable
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from discovery.model import commands as c
from discovery.server.execution.lock_delays import REPLAYED_DELAYS, LockDelays
from discovery.tasks.runtime import Runtime, use_runtime
from tests.framework.virtual.event_loop import ManualClock
from tests.unit.state.store_helpers import StoreHarness

SECOND = 10**9


@pytest.mark.parametrize(("delay", "seconds"), [(1, 0), (50 * SECOND, 50), (3600 * SECOND, 60)])
@pytest.mark.parametrize("is_listed_first", [False, True])
def test_each_released_lock_is_delayed_for_at_most_a_minute(delay: int, seconds: int, is_listed_first: bool) -> None:
    harness = StoreHarness()
    delays = LockDelays()
    harness.register()
    session = harness.create_session(lock_delay=delay)
    for key in "ab":
        harness.lock(key, session)
    harness.destroy_session(session)
    delays.update(harness.store)
    if is_listed_first:
        expected: Any = pytest.approx(seconds * SECOND - 15 * SECOND, abs=15 * SECOND)
        assert delays.list_remaining("", "z") == dict.fromkeys("ab" if seconds else "", expected)
    assert [delays.is_delayed(harness.store, key) for key in "abc"] == [bool(seconds), bool(seconds), False]


def release(harness: StoreHarness, delays: LockDelays, keys: Iterable[str], seconds: int = 30, behavior: str = "delete") -> None:
    session = harness.create_session(lock_delay=seconds * SECOND, behavior=behavior)
    harness.store.apply([c.KV("lock", key, session=session) for key in keys])
    harness.destroy_session(session)
    delays.update(harness.store)


def create_harness() -> StoreHarness:
    harness = StoreHarness()
    harness.register()
    return harness


@given(st.lists(st.tuples(st.sampled_from(["a", "b", "b" * 200]), st.integers(0, 60), st.integers(0, 40)), max_size=12))
def test_each_delay_lasts_exactly_its_time(steps: list[tuple[str, int, int]]) -> None:
    harness, delays, ends = create_harness(), LockDelays(), dict[str, float]()
    with use_runtime(Runtime(clock=(clock := ManualClock()))):
        for key, seconds, pause in steps:
            if not delays.is_delayed(harness.store, key):
                release(harness, delays, [key], seconds)
                ends[key] = clock.monotonic() + seconds
            clock.seconds += pause
            delays.update(harness.store)
            assert all(delays.is_delayed(harness.store, each) == (end > clock.monotonic()) for each, end in ends.items())


@pytest.mark.parametrize("length", [1, 95, 96, 97, 127, 128, 129, 5000])
@pytest.mark.parametrize("behavior", ["delete", "release"])
@pytest.mark.parametrize("is_reaped", [False, True])
def test_delays_move_with_their_range(length: int, behavior: str, is_reaped: bool) -> None:
    source, delays, target, moved = create_harness(), LockDelays(), create_harness(), LockDelays()
    first, second, third = ("k" * (length - 1) + last for last in "abc")
    release(source, delays, [first, second], behavior=behavior)
    if is_reaped:
        source.apply(c.ReapTombstones(source.store.index))
    remaining = delays.list_remaining(second, "l")
    target.store._changes.released_locks += remaining.items()
    moved.update(target.store)
    assert [moved.is_delayed(target.store, key) for key in (second, third)] == [True, False]


@pytest.mark.parametrize("is_replaying", [False, True])
def test_only_a_replay_drops_the_oldest_delays(manual_clock: ManualClock, is_replaying: bool) -> None:
    harness, delays = create_harness(), LockDelays(lambda: is_replaying)
    for start in range(0, 4 * REPLAYED_DELAYS, 1024):
        harness.store._changes.released_locks += [(str(number), SECOND) for number in range(start, start + 1024)]
        delays.update(harness.store)
    kept = delays.list_remaining("", "z")
    assert all(str(number) in kept for number in range(3 * REPLAYED_DELAYS, 4 * REPLAYED_DELAYS))
    assert len(kept) <= 2 * REPLAYED_DELAYS + 2048 if is_replaying else len(kept) == 4 * REPLAYED_DELAYS


@pytest.mark.parametrize("is_one_key", [False, True])
def test_deleted_long_keys_leave_only_their_tombstones(manual_clock: ManualClock, is_one_key: bool) -> None:
    harness, delays, key_bytes = create_harness(), LockDelays(), 2_000_000
    tracemalloc.start()
    try:
        for number in range(40):
            release(harness, delays, [f"😀{0 if is_one_key else number}".ljust(key_bytes // 5, "a")])
        # The change feed has the latest few keys too.
        assert tracemalloc.get_traced_memory()[0] < (10 if is_one_key else 41) * key_bytes
        harness.apply(c.ReapTombstones(harness.store.index))
        assert tracemalloc.get_traced_memory()[0] < key_bytes / 2
    finally:
        tracemalloc.stop()
