"""The queue of file changes on a disk that hangs and fails at generated moments."""

import asyncio
import errno
import random
from collections.abc import Sequence
from pathlib import Path

import pytest

from discovery.storage.pending_files import FLUSH_SECONDS, RETRY_SECONDS, FileChange, PendingFiles
from discovery.tasks import DATA_THREADS
from tests.unit.local.helpers import now, simulate


class FakeDisk:
    def __init__(self) -> None:
        self.files: dict[Path, bytes] = {}
        self.batch_sizes: list[int] = []
        self.delay_seconds = 0.0
        self.is_failing = False

    async def run(self, _function: object, changes: Sequence[FileChange]) -> None:
        self.batch_sizes.append(len(changes))
        await asyncio.sleep(self.delay_seconds)
        for change in changes:
            if self.is_failing:
                change.error = OSError(errno.EIO, "injected")
            elif change.data is None:
                self.files.pop(change.path, None)
            else:
                self.files[change.path] = change.data


@pytest.fixture
def disk(monkeypatch: pytest.MonkeyPatch) -> FakeDisk:
    fake = FakeDisk()
    monkeypatch.setattr(DATA_THREADS, "run", fake.run)
    return fake


@pytest.mark.parametrize("seed", range(30))
def test_flush_is_truthful_and_the_disk_catches_up(disk: FakeDisk, seed: int) -> None:
    rng = random.Random(seed)
    pending = PendingFiles("files")
    wanted: dict[Path, bytes] = {}

    async def change(name: str) -> None:
        path = Path(name)
        owners = [("file", name)]
        for _ in range(40):
            disk.delay_seconds = rng.choice([0, 0.1, 0.1, 3, 9, 40])
            disk.is_failing = rng.random() < 0.2
            if rng.random() < 0.6:
                wanted[path] = rng.randbytes(8)
                pending.write(path, wanted[path], owners, is_lazy=rng.random() < 0.3)
            else:
                wanted.pop(path, None)
                pending.remove(path, owners)
            started = now()
            if rng.random() < 0.5 and await pending.flush(owners) is None:
                assert disk.files.get(path) == wanted.get(path)
            assert now() - started <= 2 * FLUSH_SECONDS
            await asyncio.sleep(rng.choice([0, 0.05, 5]))

    async def scenario() -> None:
        await asyncio.gather(*map(change, "abcd"))
        disk.delay_seconds = 0
        disk.is_failing = False
        await asyncio.sleep(41 + RETRY_SECONDS)
        assert disk.files == wanted

    simulate(scenario())


def test_changes_and_waiters_do_not_pile_up_during_a_hang(disk: FakeDisk) -> None:
    async def scenario() -> None:
        pending = PendingFiles("files")
        disk.delay_seconds = 100
        started = now()
        for number in range(1000):
            pending.write(Path("same"), b"%d" % number)
            assert isinstance(await pending.flush(), TimeoutError)
            pending.write(Path(f"short-lived-{number}"), b"")
            pending.remove(Path(f"short-lived-{number}"))
        assert now() - started == pytest.approx(FLUSH_SECONDS, abs=1)
        await asyncio.sleep(200)
        assert (disk.files, disk.batch_sizes) == ({Path("same"): b"999"}, [1, 1])

    simulate(scenario())
