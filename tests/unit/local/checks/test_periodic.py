"""Schedule of periodic checks, and filters of their results."""

import asyncio
import random
from itertools import pairwise
from typing import Any

import pytest
import uvloop

from discovery.base.errors import RequestFailed
from discovery.local.checks.damping import Damping, Thresholds
from discovery.local.checks.periodic import TICK_SECONDS, Periodic, Schedule
from discovery.local.checks.result import Probe, Publish, Result, Tail, truncate
from discovery.model.definitions import CheckSpec
from discovery.syntax.duration import Duration
from discovery.tasks.ticks import round_up_to_tick
from tests.unit.local.helpers import now, simulate

P, W, C = "passing", "warning", "critical"
PLAIN = CheckSpec()


@pytest.mark.parametrize(
    ("passing", "warning", "critical", "results", "published"),
    [
        (0, 0, 0, [C, P, C], [C, P, C]),
        (3, 0, 0, [P, P, P], [P, P, P]),
        (3, 0, 0, [C, P, P, P], [C, None, None, P]),
        (3, 0, 0, [C, P, W, P], [C, None, None, P]),
        (0, 0, 3, [C, C], [C, C]),
        (0, 0, 3, [P, C, C, C], [P, None, None, C]),
        (0, 0, 3, [P, C, C, P, C, C, C], [P, None, None, P, None, None, C]),
        (0, 2, 3, [P, C, C, C], [P, None, W, C]),
        (0, 1, 3, [P, C, P, C, C, C], [P, W, P, W, W, C]),
        (0, 5, 3, [P, C, C, C], [P, None, None, C]),
    ],
)
def test_thresholds_filter_results(
    passing: int, warning: int, critical: int, results: list[str], published: list[str | None]
) -> None:
    spec = CheckSpec(success_before_passing=passing, failures_before_warning=warning, failures_before_critical=critical)
    thresholds = Thresholds.of(spec)
    filtered = [thresholds.filter(Result(status, "")) for status in results]
    assert [result and result.status for result in filtered] == published


@pytest.mark.parametrize(
    ("status", "results", "published"),
    [
        (P, [C, C, C], [None, None, C]),
        (W, [C, C, C], [None, None, C]),
        (C, [C], [C]),
        (P, [P], [P]),
        (W, [P, P], [None, P]),
        (C, [P, P], [None, P]),
    ],
)
def test_known_status_changes_only_as_the_thresholds_say(status: str, results: list[str], published: list[str | None]) -> None:
    thresholds = Thresholds.of(CheckSpec(success_before_passing=2, failures_before_critical=3), status)
    filtered = [thresholds.filter(Result(each, "")) for each in results]
    assert [result and result.status for result in filtered] == published


class SlowProbe:
    """Probe that takes `duration` seconds and fails the test if two runs overlap."""

    def __init__(self, duration: float) -> None:
        self.duration = duration
        self.started: list[float] = []
        self.running = False

    async def run(self) -> Result:
        assert not self.running
        self.running = True
        self.started.append(now())
        await asyncio.sleep(self.duration)
        self.running = False
        return Result(P, "")


def periodic(
    probe: Probe, interval: float, seed: int, publish: Publish = lambda *_: None, *, delay: float = 0.0, spec: CheckSpec = PLAIN
) -> Periodic:
    damping, rng = Damping(spec, now), random.Random(seed)
    return Periodic(probe, Schedule(interval, delay), damping.filter, publish, rng, asyncio.create_task)


def predict_first_delay(seed: int, interval: float = 10.0) -> float:
    """Return the seconds until the first run of a check that starts now."""
    return round_up_to_tick(now() + random.Random(seed).random() * (interval - TICK_SECONDS), TICK_SECONDS) - now()


@pytest.mark.parametrize("seed", range(5))
def test_first_run_is_random_and_runs_never_overlap(seed: int) -> None:
    async def scenario() -> None:
        probe, published = SlowProbe(25.0), []
        check = periodic(probe, 10.0, seed, lambda *result: published.append(result))
        begin, delay = now(), predict_first_delay(seed)
        check.start()
        await asyncio.sleep(delay + 80)
        check.stop()
        assert probe.started == pytest.approx([begin + delay, begin + delay + 35, begin + delay + 70])
        await asyncio.sleep(100)
        assert len(published) == 2, "a stopped check publishes nothing"

    simulate(scenario())


@pytest.mark.parametrize("seed", range(5))
def test_short_runs_keep_fixed_interval(seed: int) -> None:
    async def scenario() -> None:
        probe = SlowProbe(0.0)
        check = periodic(probe, 10.0, seed)
        durations = random.Random(seed)
        check.start()
        for _ in range(200):
            probe.duration = durations.uniform(0, 4.9)
            await asyncio.sleep(10)
        check.stop()
        assert probe.started == pytest.approx([probe.started[0] + 10 * number for number in range(200)])

    simulate(scenario())


def test_wait_for_a_tick_does_not_make_a_short_run_long() -> None:
    async def scenario() -> None:
        # After this long run, the check is due just after a tick, so each later run waits for the next tick.
        probe = SlowProbe(0.61)
        check = periodic(probe, 1.0, 0, lambda *_: setattr(probe, "duration", 0.45))
        check.start()
        await asyncio.sleep(10)
        check.stop()
        assert probe.started[1:6] == pytest.approx([probe.started[1] + number for number in range(5)])

    simulate(scenario())


def test_early_timers_do_not_cause_extra_runs() -> None:
    """Use uvloop like the agent, because only its timers can be early."""

    async def scenario() -> None:
        probes = [SlowProbe(0.0) for _ in range(300)]
        checks = [periodic(probe, 1.0, seed) for seed, probe in enumerate(probes)]
        for check in checks:
            check.start()
        await asyncio.sleep(2.5)
        for check in checks:
            check.stop()
        for probe in probes:
            assert all(later - earlier > 0.5 for earlier, later in pairwise(probe.started))

    uvloop.run(scenario())


def test_checks_registered_together_are_spread_over_interval() -> None:
    async def scenario() -> None:
        probes = [SlowProbe(0.0) for _ in range(50)]
        checks = [periodic(probe, 10.0, seed) for seed, probe in enumerate(probes)]
        begin = now()
        for check in checks:
            check.start()
        await asyncio.sleep(10.001)
        delays = sorted(probe.started[0] - begin for probe in probes)
        assert delays[0] < 2
        assert delays[-1] > 8
        for check in checks:
            check.stop()

    simulate(scenario())


def test_checks_of_an_agent_share_ten_wake_ups_a_second() -> None:
    async def scenario() -> None:
        probes = [SlowProbe(0.001) for _ in range(200)]
        checks = [periodic(probe, 1 + seed / 333, seed) for seed, probe in enumerate(probes)]
        for check in checks:
            check.start()
        await asyncio.sleep(10)
        for check in checks:
            check.stop()
        assert 90 <= len({round(time, 4) for probe in probes for time in probe.started}) <= 101

    simulate(scenario())


@pytest.mark.parametrize("seed", range(20))
def test_no_run_is_a_whole_tick_later_than_its_schedule(seed: int) -> None:
    async def scenario() -> None:
        rng, probe = random.Random(seed), SlowProbe(0.01)
        await asyncio.sleep(rng.random())
        interval = rng.uniform(1, 5)
        begin, check = now(), periodic(probe, interval, seed)
        check.start()
        await asyncio.sleep(100 * interval)
        check.stop()
        assert len(probe.started) >= 99
        assert probe.started[0] <= begin + interval
        for number, time in enumerate(probe.started):
            assert -0.003 < time - (probe.started[0] + number * interval) < TICK_SECONDS

    simulate(scenario())


def test_check_runs_at_most_once_a_second() -> None:
    async def scenario() -> None:
        probe = SlowProbe(0.0)
        check = periodic(probe, 0.1, 1)
        check.start()
        await asyncio.sleep(10)
        check.stop()
        assert 9 <= len(probe.started) <= 10

    simulate(scenario())


class ScriptedProbe:
    """Probe that returns one status after the other, and then repeats the last one."""

    def __init__(self, statuses: str) -> None:
        self._statuses = statuses
        self.started: list[float] = []

    async def run(self) -> Result:
        self.started.append(now())
        letter = self._statuses[min(len(self.started), len(self._statuses)) - 1]
        return Result({"p": P, "w": W, "c": C}[letter], "")


def published_by(statuses: str, seconds: float, *, delay: float = 0.0, **settings: Any) -> list[tuple[float, str]]:
    """Run a check every second. Return each published status with its time in seconds since the first run."""

    async def scenario() -> list[tuple[float, str]]:
        probe, published = ScriptedProbe(statuses), []
        spec = CheckSpec(**settings)
        publish: Publish = lambda status, _: published.append((now(), status))  # noqa: E731
        check = periodic(probe, 1.0, 3, publish, delay=delay, spec=spec)
        check.start()
        await asyncio.sleep(seconds)
        check.stop()
        return [(round(at - probe.started[0], 3), status) for at, status in published]

    return simulate(scenario())


def test_initial_delay_postpones_first_run() -> None:
    async def scenario() -> None:
        probe = ScriptedProbe("p")
        begin = now()
        check = periodic(probe, 10.0, 1, delay=60.0)
        check.start()
        await asyncio.sleep(100)
        check.stop()
        assert 60 <= probe.started[0] - begin < 70
        assert probe.started[1] - probe.started[0] == pytest.approx(10)

    simulate(scenario())


def test_failures_are_ignored_during_startup_grace() -> None:
    ten = Duration.from_seconds(10)
    assert published_by("cccpcp", 6, startup_grace=ten) == [(3, P), (4, C), (5, P)]
    late = published_by("c", 14, startup_grace=ten)
    assert late[0][1] == C
    assert 9 <= late[0][0] <= 10
    assert published_by("wc", 3, startup_grace=ten) == [(0, W), (1, C), (2, C)]


def test_flapping_check_stays_critical_during_hold_down() -> None:
    hold = Duration.from_seconds(5)
    flapping = published_by("p" + "cp" * 50, 60, hold_down=hold)
    assert flapping[0] == (0, P)
    assert {status for _, status in flapping[1:]} == {C}, "the status changes only once"
    assert published_by("pcppppppp", 8.5, hold_down=hold) == [(0, P), (1, C), (6, P), (7, P), (8, P)]
    assert published_by("pcpppcppppppp", 12.5, hold_down=hold) == [(0, P), (1, C), (5, C), (10, P), (11, P), (12, P)]
    assert published_by("ppp", 3, hold_down=hold) == [(0, P), (1, P), (2, P)], "successes are published until the first failure"


def test_hold_down_includes_failures_hidden_by_thresholds() -> None:
    hold = Duration.from_seconds(3)
    hidden = published_by("pccpcpppppp", 10.5, hold_down=hold, failures_before_critical=2)
    assert hidden == [(0, P), (2, C), (7, P), (8, P), (9, P), (10, P)]


def test_run_on_demand_does_not_change_schedule() -> None:
    async def scenario() -> None:
        probe, published = ScriptedProbe("ppcp"), []
        check = periodic(probe, 10.0, 3, lambda *result: published.append(result[0]))
        begin, delay = now(), predict_first_delay(3)
        check.start()
        await asyncio.sleep(delay + 12)
        requested_at = now()
        both = await asyncio.gather(check.run_now(), check.run_now())
        assert [each.status for each in both] == [C, C]
        assert now() == requested_at
        await asyncio.sleep(10)
        check.stop()
        assert probe.started == pytest.approx([begin + delay, begin + delay + 10, requested_at, begin + delay + 20])
        assert published == [P, P, C, P]

    simulate(scenario())


def test_run_on_demand_starts_after_its_request() -> None:
    async def scenario() -> None:
        probe = SlowProbe(3.0)
        check = periodic(probe, 10.0, 1)
        check.start()
        await asyncio.sleep(predict_first_delay(1) + 0.1)
        assert probe.running
        requested_at = now()
        await check.run_now()
        assert probe.started[1] > requested_at
        check.stop()

    simulate(scenario())


def test_stopped_check_fails_pending_run_on_demand() -> None:
    async def scenario() -> None:
        check = periodic(SlowProbe(100.0), 10.0, 1)
        check.start()
        waiting = asyncio.ensure_future(check.run_now())
        await asyncio.sleep(5)
        check.stop()
        with pytest.raises(RequestFailed, match="removed or changed"):
            await waiting

    simulate(scenario())


def test_long_output_is_truncated() -> None:
    tail = Tail(10)
    for part in (b"0123", b"456789", b"abc"):
        tail.add(part)
    assert (tail.text, tail.captured()) == ("3456789abc", "Captured 10 of 13 bytes\n...\n3456789abc")
    short = Tail(10)
    short.add(b"0123456789")
    assert short.captured() == "0123456789"
    assert truncate("0123456789", 10) == "0123456789"
    assert truncate("0123456789a", 10) == "0123456789 ... (captured 10 of 11 bytes)"
