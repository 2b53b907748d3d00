"""Blocking queries that proxies share."""

import asyncio

from discovery.features.mesh.xds.queries import QuerySet, SharedQueries


async def test_pitfall_read_without_an_index_causes_no_busy_loop() -> None:
    calls: asyncio.Queue[tuple[int, float]] = asyncio.Queue()

    async def read(index: int) -> tuple[int, str]:
        calls.put_nowait((index, asyncio.get_running_loop().time()))
        return 0, "same"

    shared: SharedQueries = {}
    first, second = QuerySet(shared), QuerySet(shared)
    assert first.watch(read) is second.watch(read)
    second.close()
    await first.changed.wait()
    first.changed.clear()
    indexes, times = zip(*[await calls.get() for _ in range(4)], strict=True)
    assert indexes == (0, 1, 1, 1)
    assert times[3] - times[0] > 0.9
    assert not first.changed.is_set()
    first.close()
    assert not shared
