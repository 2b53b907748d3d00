"""The clock for tests with short timeouts."""

import asyncio
import time

import pytest

pytestmark = pytest.mark.usefixtures("steady_clock")


async def test_stall_causes_no_timeout() -> None:
    async with asyncio.timeout(0.1):
        time.sleep(0.2)  # noqa: ASYNC251  simulates the stall
        await asyncio.sleep(0.01)


async def test_waiting_takes_real_time() -> None:
    started = time.perf_counter()
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(asyncio.Event().wait(), 0.1)
    assert time.perf_counter() - started >= 0.099
