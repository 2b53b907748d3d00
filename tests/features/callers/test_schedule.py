"""The time of an agent's next report."""

import random

import pytest

from discovery.features.callers.agent import Attempt, compute_report_time
from discovery.features.callers.record import IDLE_SECONDS

USUAL = Attempt(time=1000, size_bytes=100, failures=0, paid_until=1020, jitter=1)


def list_delays(last: Attempt) -> list[float]:
    """Return the delay with news, with only repeated lookups, and without lookups."""
    cases = (True, True), (True, False), (False, False)
    return [compute_report_time(last, has_lookups=lookups, has_news=news) - last.time for lookups, news in cases]


@pytest.mark.parametrize(
    ("last", "delays"),
    [
        (USUAL, [3, 60, 180]),
        (USUAL._replace(jitter=0.9), [3, 60, 162]),
        (USUAL._replace(paid_until=1320), [20, 60, 180]),
        (USUAL._replace(size_bytes=400_000), [100, 100, 180]),
        (USUAL._replace(failures=1), [1, 1, 1]),
        (USUAL._replace(failures=2), [1.6, 1.6, 1.6]),
        (USUAL._replace(failures=10**6), [20, 60, 180]),
    ],
)
def test_delay_depends_on_news_rate_size_and_failures(last: Attempt, delays: list[float]) -> None:
    assert list_delays(last) == pytest.approx(delays)


def test_report_is_never_later_than_the_servers_expect() -> None:
    rng = random.Random(0)
    for _ in range(1000):
        last = Attempt(0, 2 ** rng.randrange(24), rng.randrange(20), rng.uniform(0, 1000), rng.uniform(0.9, 1))
        news, busy, idle = list_delays(last)
        assert 1 <= news <= busy <= idle <= IDLE_SECONDS
