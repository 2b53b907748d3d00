"""Limits for the rate of requests."""

import pytest

from discovery.base.rate_limit import ClientRateLimit, TokenBucket


def test_token_bucket_allows_burst_then_limits_rate() -> None:
    bucket = TokenBucket(10.0, 3, 0.0)
    assert [bucket.try_acquire(0.0) for _ in range(5)] == [True, True, True, False, False]
    assert [bucket.try_acquire(0.15) for _ in range(3)] == [True, False, False]
    assert [bucket.try_acquire(100.0) for _ in range(5)] == [True, True, True, False, False]


def test_negative_rate_disables_limit_until_reconfigured() -> None:
    bucket = TokenBucket(-1.0, 1, 0.0)
    assert all(bucket.try_acquire(0.0) for _ in range(1000))
    bucket.configure(0.0, 1)
    assert [bucket.try_acquire(0.0), bucket.try_acquire(9.0)] == [True, False]


def test_requests_above_the_client_limit_wait_longer_and_longer() -> None:
    limit = ClientRateLimit(10.0)
    waits = [limit.reserve("a", 100.0) for _ in range(13)]
    assert waits[:11] == [0.0] * 11
    assert waits[11:] == [pytest.approx(0.1), pytest.approx(0.2)]
    assert limit.reserve("b", 100.0) == 0.0, "each address has its own limit"
    assert limit.reserve("a", 200.0) == 0.0


def test_client_with_too_many_waiting_requests_is_refused() -> None:
    limit = ClientRateLimit(10.0)
    waits = [limit.reserve("a", 100.0) for _ in range(100)]
    assert waits.count(None) == 100 - 61
    assert limit.reserve("a", 101.0) is not None


def test_addresses_without_requests_are_forgotten(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("discovery.base.rate_limit._MAX_ADDRESSES", 3)
    limit = ClientRateLimit(1.0)
    for number in range(1000):
        limit.reserve(str(number), float(number))
    assert len(limit._due_times) <= 3
