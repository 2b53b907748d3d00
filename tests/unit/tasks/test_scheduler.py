"""Rules by which `WorkScheduler` shares the event loop. Only the work of the tests moves the clock."""

import asyncio
import itertools
import random
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from typing import Any

import pytest

from discovery.tasks import MAX_WORK_SECONDS, BackgroundTasks, Pauses, Usage, charge, get_scheduler, runtime
from discovery.telemetry import Metrics
from tests.framework.virtual.event_loop import VirtualClock

SEEDS = range(5)
FLOODER = "10.0.0.1"
ITERATION_SECONDS = 0.00002


class Load:
    """Requests of clients, and the start of each iteration of the event loop."""

    def __init__(self) -> None:
        self.now = 1000.0
        self.iterations: list[float] = []
        self.used: dict[tuple[str, str], float] = {}
        self.tasks = BackgroundTasks()

    async def request(self, client: str, endpoint: str, steps: list[float]) -> float:
        """Execute a request whose steps take these seconds, and return its duration."""

        async def work() -> None:
            if not get_scheduler().has_time():
                await get_scheduler().wait()
            pauses = Pauses()
            for number, seconds in enumerate(steps):
                if number:
                    await pauses.pause_if_due()
                self.now += seconds
                self.used[client, endpoint] = self.used.get((client, endpoint), 0) + seconds

        started = self.now
        await self.tasks.spawn(charge(client, endpoint, work()))
        return self.now - started

    def flood(self, client: str, connections: int, steps: list[float]) -> None:
        async def repeat() -> None:
            while True:
                await self.request(client, "flood", steps)

        for _ in range(connections):
            self.tasks.spawn(repeat())

    async def run_for(self, seconds: float) -> None:
        end = self.now + seconds
        while self.now < end:  # noqa: ASYNC110
            await asyncio.sleep(0)

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        async def tick() -> None:
            while True:
                self.iterations.append(self.now)
                self.now += ITERATION_SECONDS
                await asyncio.sleep(0)

        self.tasks.spawn(tick())
        try:
            yield
        finally:
            await self.tasks.cancel_all()


@pytest.fixture
def load() -> Iterator[Load]:
    load = Load()
    with runtime.use_runtime(runtime.Runtime(clock=VirtualClock(lambda: load.now))):
        yield load


def generate_steps(rng: random.Random) -> list[float]:
    return [rng.uniform(0.0002, 0.001)] * rng.choice([1, 3, 40, 200])


@pytest.mark.parametrize("client", ["10.0.0.2", FLOODER])
@pytest.mark.parametrize("seed", SEEDS)
async def test_cheap_request_does_not_wait_behind_a_flood(load: Load, seed: int, client: str) -> None:
    rng = random.Random(seed)
    async with load.running():
        load.flood(FLOODER, rng.randrange(20, 190), generate_steps(rng))
        await load.run_for(0.3)
        await load.request(client, "lookup", [0.0001])
        await load.run_for(0.02)
        for _ in range(10):
            await load.run_for(rng.uniform(0, 0.1))
            assert await load.request(client, "lookup", [0.0001]) < MAX_WORK_SECONDS


@pytest.mark.parametrize("seed", SEEDS)
async def test_busy_clients_get_equal_time_whatever_their_connections(load: Load, seed: int) -> None:
    rng = random.Random(seed)
    async with load.running():
        for number in range(3):
            load.flood(f"10.0.0.{number}", rng.randrange(20, 190), generate_steps(rng))
        await load.run_for(3)
    assert all(0.8 < seconds < 1.2 for seconds in load.used.values()), load.used


@pytest.mark.parametrize("seed", SEEDS)
async def test_new_addresses_neither_starve_a_busy_client_nor_block_the_loop(load: Load, seed: int) -> None:
    rng, addresses = random.Random(seed), itertools.count()

    async def repeat() -> None:
        while True:
            await load.request(str(next(addresses)), "lookup", [rng.uniform(0.0005, 0.001)])

    async with load.running():
        await load.request(FLOODER, "flood", [0.001] * 500)
        for _ in range(rng.randrange(50, 500)):
            load.tasks.spawn(repeat())
        assert await load.request(FLOODER, "flood", [0.001]) < 1.5
    assert max(after - before for before, after in itertools.pairwise(load.iterations)) < 3 * (MAX_WORK_SECONDS + 0.001)


async def test_cheap_requests_through_a_follower_wait_no_longer_than_direct_ones(load: Load) -> None:
    async with load.running():
        for number in range(500):
            load.flood(f"10.1.{number}", 1, [0.002])
        await load.run_for(2)
        direct = await asyncio.gather(*(load.request(f"10.2.{number}", "renew", [0.0001]) for number in range(100)))
        forwarded = await asyncio.gather(*(load.request("follower", "renew", [0.0001]) for _ in range(100)))
    assert max(forwarded) < 3 * max(direct)


async def test_new_request_does_not_queue_behind_the_long_ones_of_its_account(load: Load) -> None:
    async with load.running():
        load.flood(FLOODER, 100, [0.001] * 1000)
        await load.run_for(1.5)
        assert await load.request(FLOODER, "flood", [0.0001]) < 0.05


async def test_abandoned_requests_do_not_use_up_the_turns_of_their_account(load: Load) -> None:
    async with load.running():
        for number in range(200):
            load.flood(f"10.0.1.{number}", 2, [0.001])
        await load.run_for(0.5)
        abandoned = [load.tasks.spawn(charge(FLOODER, "lookup", get_scheduler().wait())) for _ in range(50)]
        await asyncio.sleep(0)
        for task in abandoned:
            task.cancel()
        assert await load.request(FLOODER, "lookup", [0.0001]) < 0.5


async def test_suspension_of_the_process_is_not_held_against_the_request_that_it_interrupts(load: Load) -> None:
    async with load.running():
        await load.request("10.0.0.2", "lookup", [30.0])
        load.flood(FLOODER, 190, [0.001])
        await load.run_for(0.01)
        assert await load.request("10.0.0.2", "lookup", [0.0001]) < 2


async def test_only_client_keeps_long_iterations(load: Load) -> None:
    async with load.running():
        load.flood(FLOODER, 64, [0.0005])
        await load.run_for(0.5)
        load.iterations.clear()
        await load.run_for(0.5)
    assert len(load.iterations) < 0.5 / MAX_WORK_SECONDS * 1.5


async def test_metrics_name_the_client_and_the_endpoint_while_they_saturate_the_agent(load: Load) -> None:
    metrics = Metrics()
    metrics.usage = get_scheduler().usage
    async with load.running():
        load.flood(FLOODER, 10, [0.005] * 10)
        await load.request("10.0.0.2", "lookup", [0.001])
        await load.run_for(11)
    report: Any = metrics.as_json(sees_service=None)
    gauges = {each["Name"]: each for each in report["Gauges"]}
    assert gauges["consul.runtime.saturation"]["Value"] > 0.95
    assert gauges["consul.runtime.busy_client"]["Labels"] == {"client": FLOODER, "endpoint": "flood"}
    assert gauges["consul.runtime.busy_client"]["Value"] > 0.95
    await asyncio.sleep(0)
    load.now += 11
    assert (metrics.usage.measure_saturation(), metrics.usage.list_busiest()) == (0, [])


def test_accounts_are_bounded_and_forgotten(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("discovery.tasks.scheduler._MAX_ACCOUNTS", 100)
    usage = Usage()
    for number in range(1000):
        usage.add((str(number), ""), 0.001, 5.0)
        assert len(usage) <= 200
    assert usage.get(("999", ""), 6.5) == 0.001
    assert (usage.get(("999", ""), 7.0), len(usage)) == (0, 0)


async def test_charged_work_fails_and_is_cancelled_like_any_other() -> None:
    async def fail() -> None:
        await asyncio.sleep(0)
        raise LookupError

    with pytest.raises(LookupError):
        await charge("", "", fail())
    task = asyncio.create_task(charge("", "", asyncio.Event().wait()))
    await asyncio.sleep(0)
    assert [frame.f_code.co_name for frame in task.get_stack()] == ["wait"]
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task


@pytest.mark.parametrize(("clients", "connections", "is_overloaded"), [(3, 1000, False), (3000, 1, True)])
async def test_only_many_clients_count_as_an_overload(load: Load, clients: int, connections: int, is_overloaded: bool) -> None:
    async with load.running():
        for number in range(clients):
            load.flood(f"client {number}", connections, [0.001])
        await load.run_for(5)
        assert (get_scheduler().overloaded_at > 0) == is_overloaded
