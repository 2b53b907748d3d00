"""Python frees young objects in reference cycles, and the agent frees old ones when its heap has grown."""

import asyncio
import gc
from collections.abc import Iterator

import pytest

from discovery.daemon.monitors.garbage_collection import CollectionSchedule, HeapSize, collect_when_grown, configure_collector
from discovery.telemetry import Metrics, process_memory
from discovery.telemetry.process_memory import read_resident_bytes
from tests.framework.waiting import wait_until

ALL_OBJECTS = 2
"""Oldest generation."""
MIB = 1 << 20
START = HeapSize(100 * MIB, 500_000)


@pytest.fixture(autouse=True)
def restore_settings() -> Iterator[None]:
    thresholds = gc.get_threshold()
    callbacks = list(gc.callbacks)
    yield
    gc.callbacks[:] = callbacks
    gc.set_threshold(*thresholds)
    gc.unfreeze()


class Circle:
    """Object that refers to itself. `count` is the number of those that exist."""

    count = 0

    def __init__(self, size: int = 0) -> None:
        self.data = b"x" * size
        self.itself = self
        Circle.count += 1

    def __del__(self) -> None:
        Circle.count -= 1


def test_only_young_objects_are_collected() -> None:
    configure_collector()
    collected: set[int] = set()

    def record(phase: str, details: dict[str, int]) -> None:
        collected.add(details["generation"])

    gc.callbacks.append(record)
    try:
        objects = [[number] for number in range(200_000)]
        for _ in objects:
            Circle()
    finally:
        gc.callbacks.remove(record)
    assert collected == {0, 1}
    assert Circle.count < len(objects) / 10


async def test_few_old_cycles_with_many_bytes_are_returned_to_the_system(monkeypatch: pytest.MonkeyPatch) -> None:
    # Earlier tests may have left this process larger than the limit.
    monkeypatch.setattr(process_memory, "_MAX_RELEASED_BYTES", 1 << 60)
    configure_collector()
    metrics = Metrics()
    collector = asyncio.create_task(collect_when_grown(metrics, interval_seconds=0.01))
    await asyncio.sleep(0)
    size = read_resident_bytes()
    # Every hundredth object remains in use, so the allocator cannot simply shorten its heap.
    circles = [Circle(50_000) for _ in range(2 * size // 50_000)]
    in_use = [circle.data for circle in circles[::-100]]
    count = len(circles)
    gc.collect(ALL_OBJECTS - 1)
    del circles
    await wait_until(lambda: metrics.full_gc_pause.count, "a full collection", 60)
    collector.cancel()
    assert in_use
    assert metrics.full_gc_freed_objects.total >= count
    assert metrics.full_gc_freed_bytes.total > size


def list_collections(seconds: int, *, data: HeapSize, garbage: HeapSize) -> list[HeapSize]:
    """Return the size before each collection, if data and garbage grow by these amounts every ten seconds."""
    schedule, live, size, sizes = CollectionSchedule(START, 0), START, START, []
    for now in range(10, seconds, 10):
        live = HeapSize(*map(sum, zip(live, data, strict=True)))
        size = HeapSize(*map(sum, zip(size, data, garbage, strict=True)))
        if schedule.is_due(size, now):
            sizes.append(size)
            schedule.record_collection(size, live, now)
            size = live
    return sizes


def test_constant_heap_is_never_collected() -> None:
    assert list_collections(86_400, data=HeapSize(0, 0), garbage=HeapSize(0, 0)) == []


def test_loading_eight_gigabytes_causes_few_collections() -> None:
    assert len(list_collections(1000, data=HeapSize(80 * MIB, 100_000), garbage=HeapSize(0, 0))) <= 6


@pytest.mark.parametrize("garbage", [HeapSize(MIB, 0), HeapSize(0, 5000), HeapSize(MIB // 50, 1)])
def test_garbage_remains_below_a_third_of_the_heap(garbage: HeapSize) -> None:
    _, *sizes = list_collections(86_400, data=HeapSize(0, 0), garbage=garbage)
    assert sizes
    assert all(size.resident_bytes < 1.3 * START.resident_bytes and size.blocks < 1.3 * START.blocks for size in sizes)


def test_growth_is_measured_from_the_smallest_size() -> None:
    schedule = CollectionSchedule(HeapSize(1000 * MIB, START.blocks), 0)
    assert not schedule.is_due(START, 10)
    assert schedule.is_due(HeapSize(300 * MIB, START.blocks), 20)


@pytest.mark.parametrize("now", [10.0, 4000.0])
def test_growth_by_new_client_agents_starts_no_collection(now: float) -> None:
    with_agents = HeapSize(500 * MIB, 2_000_000, tasks=7500)
    assert not CollectionSchedule(START, 0.0).is_due(with_agents, now)
    assert CollectionSchedule(START, 0.0).is_due(with_agents._replace(tasks=0), now)
    assert CollectionSchedule(START, 0.0).is_due(with_agents._replace(resident_bytes=1000 * MIB), now)
    assert CollectionSchedule(START, 0.0).is_due(with_agents._replace(blocks=4_000_000), now)
