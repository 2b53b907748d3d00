"""Exponential backoff."""

import random

from discovery.base.backoff import Backoff


def test_pause_doubles_up_to_the_maximum_after_each_reset() -> None:
    backoff = Backoff(first_seconds=0.5, max_seconds=3)
    for _ in range(2):
        assert (backoff.seconds, backoff.count) == (0.5, 0)
        assert [backoff.advance() for _ in range(2000)] == [0.5, 1, 2] + [3] * 1997
        assert backoff.count == 2000
        backoff.reset()


def test_maximum_also_limits_the_first_pause() -> None:
    assert Backoff(first_seconds=2, max_seconds=1).advance() == 1


def test_jitter_shortens_each_pause_by_up_to_half() -> None:
    backoff = Backoff(first_seconds=1, max_seconds=8)
    rng = random.Random(0)
    shares = [backoff.advance(jitter=rng) / min(2**count, 8) for count in range(200)]
    assert 0.5 <= min(shares) < 0.55
    assert 0.95 < max(shares) <= 1
