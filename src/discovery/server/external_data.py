"""Replicated data of a feature that is not in the state of the server, but belongs in its backups.

In an archive, further snapshots with that data follow the snapshot of the state (`state.snapshot.split_snapshots`).
Such a feature sets `Feature.has_external_data`. The object that its `install` returns then has the attribute `external_data`.
"""

from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Iterator
from contextlib import AbstractAsyncContextManager
from typing import NamedTuple, Protocol, TypeAlias

from discovery.state.snapshot import Snapshot


class Attachment(NamedTuple):
    """Encoded snapshots that have `size` bytes in all. `chunks` raises `DiscoveryError` if it cannot deliver all of them."""

    size: int
    chunks: AsyncIterator[bytes]


class ExternalData(Protocol):
    """What a feature adds to saves and restores. All methods raise `DiscoveryError`, which fails the whole operation."""

    async def wait_until_stable(self) -> None:
        """Return when a snapshot of the state would tell where all the data is."""

    def attach(self, state: Snapshot) -> AbstractAsyncContextManager[Attachment]:
        """Hold views of the data that belongs to `state`."""

    def restore(self, snapshots: Iterator[Iterator[bytes]]) -> AbstractAsyncContextManager[None]:
        """Store the data of an archive aside. The block replaces the state, and the exit waits until the data is in use.

        `snapshots` are all verified snapshots of the archive, with that of the state first. Read them in a thread.
        """


FindExternalData: TypeAlias = Callable[[Collection[str]], Awaitable[ExternalData | None]]
"""Returns the external data of a state that uses the capabilities with these names."""
