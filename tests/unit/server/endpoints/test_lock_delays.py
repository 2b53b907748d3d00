"""Lock-delays, without a server. Source: Consul's documentation of sessions."""

from typing import Any

import pytest

from discovery.server.execution.lock_delays import LockDelays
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
        assert delays.list_remaining() == dict.fromkeys("ab" if seconds else "", expected)
    assert [delays.is_delayed(harness.store, key) for key in "abc"] == [bool(seconds), bool(seconds), False]
