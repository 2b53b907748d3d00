"""Lock-delays, without a server. Source: Consul's documentation of sessions."""

from typing import Any
from unittest.mock import Mock

import pytest

from discovery.server.execution.lock_delays import LockDelays
from tests.state.store_helpers import StoreHarness

SECOND = 10**9


@pytest.mark.parametrize(
    ("delay", "is_replaying", "seconds"),
    [(1, False, 0), (50 * SECOND, False, 50), (3600 * SECOND, False, 60), (50 * SECOND, True, 0)],
)
@pytest.mark.parametrize("is_listed_first", [False, True])
def test_each_released_lock_is_delayed_for_at_most_a_minute(
    delay: int, is_replaying: bool, seconds: int, is_listed_first: bool
) -> None:
    harness = StoreHarness()
    delays = LockDelays(Mock(applied_index=5 if is_replaying else 6, recovered_index=5), harness.store)
    harness.register()
    session = harness.create_session(lock_delay=delay)
    for key in "ab":
        harness.lock(key, session)
    harness.destroy_session(session)
    if is_listed_first:
        expected: Any = pytest.approx(seconds * SECOND - 15 * SECOND, abs=15 * SECOND)
        assert delays.list_remaining() == dict.fromkeys("ab" if seconds else "", expected)
    assert [delays.is_delayed(key) for key in "abc"] == [bool(seconds), bool(seconds), False]
