"""Replicated data of a feature that is not in the state of the server, but belongs in its backups.

In an archive, further snapshots with that data follow the snapshot of the state (`state.snapshot.split_snapshots`).
Such a feature sets `Feature.has_external_data`. The object that its `install` returns then has the attribute `external_data`.
"""

from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Iterator
from contextlib import AbstractAsyncContextManager
from typing import NamedTuple, TypeAlias

from discovery.state.snapshot import Snapshot


class Attachment(NamedTuple):
    """Encoded snapshots that have `size` bytes in all. `chunks` raises `DiscoveryError` if it cannot deliver all of them."""

    size: int
    chunks: AsyncIterator[bytes]


class ExternalData(NamedTuple):
    """What a feature adds to saves and restores. All functions raise `DiscoveryError`, which fails the whole operation."""

    attach: Callable[[Snapshot], AbstractAsyncContextManager[Attachment]]
    """Holds views of the data that belongs to a snapshot of the state. Raises `Moved` if a later snapshot is needed."""
    restore: Callable[[Iterator[Iterator[bytes]]], AbstractAsyncContextManager[None]]
    """Stores the data of an archive aside. The block replaces the state, and the exit waits until the data is in use.

    It gets all verified snapshots of the archive, with that of the state first, and must read them in a thread.
    """


FindExternalData: TypeAlias = Callable[[Collection[str]], Awaitable[ExternalData | None]]
"""Returns the external data of a state that uses the capabilities with these names."""
