"""The running time excludes pauses, and a probe that fails during a pause is repeated."""

import asyncio
import random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from discovery.local.checks.periodic import Periodic, Schedule
from discovery.local.checks.result import Result
from discovery.tasks import running_time
from tests.unit.local.helpers import simulate


@given(st.lists(st.integers(0, 100_000)))
def test_clock_advances_by_a_bounded_amount_during_each_pause(pauses_ms: list[int]) -> None:
    async def run() -> None:
        clock = running_time.get_clock()
        for pause_ms in pauses_ms:
            before = clock.now()
            clock.expect_wake_up(0.1)
            await asyncio.sleep(0.1 + pause_ms / 1000)
            assert clock.now() - before == pytest.approx(0.1 + min(pause_ms / 1000, 0.25), abs=0.002)

    simulate(run())


@pytest.mark.parametrize(
    ("is_paused", "failures", "status"), [(True, 1, "passing"), (True, 2, "critical"), (False, 1, "critical")]
)
def test_probe_that_fails_during_a_pause_is_repeated_once(is_paused: bool, failures: int, status: str) -> None:
    statuses = iter(["critical"] * failures)

    class Probe:
        async def run(self) -> Result:
            running_time.get_clock().expect_wake_up(1 if is_paused else 70)
            await asyncio.sleep(70)
            return Result(next(statuses, "passing"), "")

    async def run() -> None:
        check = Periodic(Probe(), Schedule(10), lambda result: result, lambda *_: None, random.Random(0), asyncio.create_task)
        check.start()
        assert (await check.run_now()).status == status

    simulate(run())
