"""The recorder batches sustained changes, and still records occasional ones at once."""

import asyncio

import pytest

from discovery.features.history.recording.followers import _Pacing
from discovery.tasks import runtime
from tests.framework.virtual.event_loop import in_virtual_time


async def measure_pause(pacing, *, has_rows=True):
    started = runtime.monotonic()
    await pacing.pause(has_rows=has_rows)
    return runtime.monotonic() - started


@in_virtual_time
async def test_pause_grows_up_to_a_limit_while_changes_keep_coming():
    pacing = _Pacing()
    assert [await measure_pause(pacing) for _ in range(5)] == pytest.approx([0.05, 0.1, 0.2, 0.4, 0.4], abs=0.01)


@pytest.mark.parametrize(("waited_seconds", "has_rows"), [(0.1, True), (0, False)])
@in_virtual_time
async def test_pause_is_short_again_after_a_query_that_waited_or_found_nothing(waited_seconds, has_rows):
    pacing = _Pacing()
    for _ in range(5):
        await measure_pause(pacing)
    await asyncio.sleep(waited_seconds)
    assert await measure_pause(pacing, has_rows=has_rows) == pytest.approx(0.05, abs=0.01)
