"""Extra first run of checks that start as critical and have a long interval."""

import asyncio
from collections import Counter
from typing import Any

import pytest

from discovery.local.checks import factory
from discovery.local.checks.result import Result
from discovery.model.definitions import CheckSpec
from discovery.syntax.duration import Duration
from tests.unit.local.helpers import create_local_state, now, simulate

INTERVAL = 1800


def record_runs(monkeypatch: pytest.MonkeyPatch, count: int, seconds: float, **fields: Any) -> list[list[float]]:
    """Start `count` checks, and return the times of each check's runs within `seconds`."""
    runs: dict[str, list[float]] = {str(number): [] for number in range(count)}

    class Probe:
        def __init__(self, spec: CheckSpec, _environment: object) -> None:
            self.times, self.created_at = runs[spec.check_id], now()

        async def run(self) -> Result:
            self.times.append(now() - self.created_at)
            return Result("passing", "")

    async def scenario() -> None:
        local = create_local_state()
        local.start([], [CheckSpec(name=name, tcp=":1", interval=Duration.from_seconds(INTERVAL), **fields) for name in runs])
        await asyncio.sleep(seconds)
        await local.close()

    monkeypatch.setattr(factory, "create_probe", Probe)
    simulate(scenario())
    return list(runs.values())


@pytest.mark.parametrize("delay", [0, 60])
@pytest.mark.parametrize("status", ["", "critical"])
def test_critical_check_runs_within_seconds_after_its_delay(monkeypatch: pytest.MonkeyPatch, delay: int, status: str) -> None:
    runs = record_runs(monkeypatch, 20, delay + 11, initial_delay=Duration.from_seconds(delay), status=status)
    assert all(len(times) == 1 and times[0] >= delay for times in runs)


def test_first_runs_have_a_limited_rate_and_later_runs_are_spread(monkeypatch: pytest.MonkeyPatch) -> None:
    runs = record_runs(monkeypatch, 400, INTERVAL)
    assert max(times[0] for times in runs) < 25
    assert max(Counter(int(times[0]) for times in runs).values()) <= 25
    assert len({times[-1] // 60 for times in runs}) >= 25


def test_check_that_starts_as_passing_keeps_its_random_first_run(monkeypatch: pytest.MonkeyPatch) -> None:
    assert sum(map(len, record_runs(monkeypatch, 20, 11, status="passing"))) < 5
