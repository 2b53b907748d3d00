"""Level of memory use, and its measurement in this process."""

import asyncio
import logging
from types import SimpleNamespace

import pytest

from discovery.replication import memory
from discovery.replication.memory import Level, MemoryMonitor, MemoryUse
from discovery.telemetry.process_memory import measure_used_bytes, read_resident_bytes


def update(level: Level, used_percent: float, *, written_percent: float = 0, seconds: float = 0.1) -> int:
    level.update(used_percent, written_percent=written_percent, seconds=seconds, is_at_ceiling=False)
    return level.percent


def test_level_ignores_a_short_peak_but_follows_lasting_growth() -> None:
    level = Level()
    assert update(level, 50) == 50
    assert max(update(level, 90) for _ in range(100)) < 70
    assert update(level, 50) == 50
    assert update(level, 90, seconds=120) == 90


def test_level_follows_writes_at_once() -> None:
    level = Level()
    update(level, 50)
    assert update(level, 76, written_percent=2) == 76


def test_level_falls_with_hysteresis() -> None:
    level = Level()
    assert [update(level, percent) for percent in (75, 74, 73, 72)] == [75, 75, 75, 72]


def test_used_memory_falls_although_the_allocators_keep_their_pages() -> None:
    before = measure_used_bytes()
    blocks = [bytes(size) for _ in range(50_000) for size in (200, 1000)]
    assert measure_used_bytes() > before + (50 << 20)
    resident = read_resident_bytes()
    # The remaining blocks keep all pages in use.
    blocks = blocks[::51]
    assert read_resident_bytes() > resident - (10 << 20)
    assert measure_used_bytes() < before + (10 << 20)


@pytest.fixture
def process(monkeypatch: pytest.MonkeyPatch) -> SimpleNamespace:
    """Process with a limit of 100 bytes. Releasing its free pages leaves `pinned` bytes."""
    fake = SimpleNamespace(used=0, resident=0, pinned=0, read_memory_limit=lambda: 100)
    fake.read_resident_bytes = lambda: fake.resident
    fake.measure_used_bytes = lambda: fake.used
    fake.release_free_memory = lambda is_urgent: setattr(fake, "resident", fake.pinned)
    monkeypatch.setattr(memory, "process_memory", fake)
    return fake


async def measure(monitor: MemoryMonitor) -> int:
    measured = asyncio.Event()
    monitor.on_measured.append(measured.set)
    task = asyncio.create_task(monitor.run())
    await measured.wait()
    task.cancel()
    return monitor.pressure


@pytest.mark.parametrize(
    ("used", "resident", "pinned", "pressure"),
    [
        (69, 90, 90, 0),
        (70, 70, 70, 1),
        (75, 80, 80, 2),
        (85, 90, 90, 3),
        (65, 93, 70, 0),
        (65, 93, 93, 3),
        (30, 95, 95, 0),
        (30, 97, 97, 3),
    ],
)
async def test_pressure_follows_the_used_memory_below_the_ceiling(
    process: SimpleNamespace, caplog: pytest.LogCaptureFixture, used: int, resident: int, pinned: int, pressure: int
) -> None:
    vars(process).update(used=used, resident=resident, pinned=pinned)
    assert await measure(MemoryMonitor("", logging.getLogger("test"))) == pressure
    assert ("restart this server" in caplog.text) == (pressure == 3 and used < 70)


async def test_processes_of_a_server_share_its_limit(process: SimpleNamespace) -> None:
    vars(process).update(used=30, resident=30)
    monitor = MemoryMonitor("", logging.getLogger("test"))
    assert await measure(monitor) == 0
    monitor.exchange("a", MemoryUse(10, 10))
    assert monitor.exchange("b", MemoryUse(36, 40)) == MemoryUse(40, 40)
    assert await measure(monitor) == 2
    assert monitor.list_largest_consumers() == [("b", 36), ("other", 30), ("a", 10)]
