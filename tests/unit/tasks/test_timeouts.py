"""`finish_by` behaves like `asyncio.timeout_at`, in virtual time."""

import asyncio
import contextlib
import gc
from unittest.mock import patch

import pytest

from discovery.tasks import finish_by
from tests.unit.local.helpers import now, simulate


async def work(*pauses: float, error: Exception | None = None) -> str:
    for seconds in pauses:
        await asyncio.sleep(seconds)
    if error is not None:
        raise error
    return "result"


def test_work_that_does_not_wait_starts_no_timer() -> None:
    async def scenario() -> str:
        with patch.object(asyncio.get_running_loop(), "call_at", side_effect=AssertionError):
            return await finish_by(now() + 1, work())

    assert simulate(scenario()) == "result"


@pytest.mark.parametrize("pauses", [(), (0,), (0.5,), (0, 0.4, 0, 0.4)])
def test_result_or_error_before_the_deadline_is_passed_on(pauses: tuple[float, ...]) -> None:
    async def scenario() -> None:
        assert await finish_by(now() + 1, work(*pauses)) == "result"
        with pytest.raises(KeyError):
            await finish_by(now() + 1, work(*pauses, error=KeyError()))
        await asyncio.sleep(2)

    simulate(scenario())


@pytest.mark.parametrize("pauses", [(2,), (0, 2), (0.6, 0.6)])
def test_work_is_cancelled_at_the_deadline(pauses: tuple[float, ...]) -> None:
    async def scenario() -> float:
        started = now()
        with pytest.raises(TimeoutError):
            await finish_by(started + 1, work(*pauses))
        return now() - started

    assert simulate(scenario()) == pytest.approx(1)


@pytest.mark.parametrize(("inner_seconds", "expected"), [(1, "inner"), (3, "outer")])
def test_timeout_that_the_work_has_started_first_is_told_apart(inner_seconds: float, expected: str) -> None:
    async def wait_with_timeout() -> str:
        try:
            async with asyncio.timeout(inner_seconds):
                return await work(10)
        except TimeoutError:
            await asyncio.sleep(0.1)
            return "inner"

    async def scenario() -> str:
        try:
            return await finish_by(now() + 2, wait_with_timeout())
        except TimeoutError:
            return "outer"

    assert simulate(scenario()) == expected


def test_failure_leaves_no_reference_cycle() -> None:
    async def wait_for_failure() -> None:
        futures = [asyncio.get_running_loop().create_future()]
        asyncio.get_running_loop().call_soon(futures[0].set_exception, KeyError)
        await futures.pop()

    async def scenario() -> int:
        gc.collect()
        with contextlib.suppress(KeyError):
            await finish_by(now() + 1, wait_for_failure())
        await asyncio.sleep(0)
        return gc.collect()

    assert simulate(scenario()) == 0


def test_cancellation_reaches_the_work() -> None:
    async def scenario() -> None:
        awaited = asyncio.get_running_loop().create_future()
        task = asyncio.ensure_future(finish_by(now() + 5, asyncio.wait_for(awaited, None)))
        await asyncio.sleep(1)
        task.cancel()
        await asyncio.wait([task])
        assert task.cancelled()
        assert awaited.cancelled()

    simulate(scenario())
