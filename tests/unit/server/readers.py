"""Store readers for tests without a replica."""

import asyncio

from discovery.replication.store_reader import StoreReader
from discovery.state.store import StateStore


class Progress:
    """Replica whose entry is half applied while `applied` is clear."""

    def __init__(self) -> None:
        self.applied = asyncio.Event()
        self.applied.set()

    @property
    def is_applying(self) -> bool:
        return not self.applied.is_set()

    async def finish_entry(self) -> None:
        await self.applied.wait()


def create_reader(store: StateStore) -> StoreReader:
    return StoreReader(store, Progress())
