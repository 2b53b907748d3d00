"""Replicated data of a feature that is not in the state of the server, but belongs in its backups.

In an archive, further snapshots with that data follow the snapshot of the state (`state.snapshot.split_snapshots`).
Such a feature sets `Feature.has_external_data`. The object that its `install` returns then has the attribute `external_data`.
"""

from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Iterator
from contextlib import AbstractAsyncContextManager
from typing import NamedTuple

from discovery.state.snapshot import Snapshot


class Attachment(NamedTuple):
    """Encoded snapshots of a feature's data that are appended to a backup. They have `size` bytes in total.

    `chunks` raises `DiscoveryError` if it cannot deliver all of the bytes.
    """

    size: int
    chunks: AsyncIterator[bytes]


class ExternalData(NamedTuple):
    """What a feature adds to saves and restores. All functions raise `DiscoveryError`, which fails the whole operation."""

    attach: Callable[[Snapshot], AbstractAsyncContextManager[Attachment]]
    """Captures the feature's data that matches a snapshot of the state, and holds it while the `with` block runs.

    Raises `Moved` if the data has moved since that snapshot, so that the caller must take a new one.
    """
    restore: Callable[[Iterator[Iterator[bytes]]], AbstractAsyncContextManager[None]]
    """Restores the feature's data from an archive, as a context manager.

    Entering it stores the data without using it yet. The `with` block then replaces the server's state, and the exit waits until
    the data is in use. The function gets all verified snapshots of the archive, the state's first, and must read them in a
    thread.
    """


type FindExternalData = Callable[[Collection[str]], Awaitable[ExternalData | None]]
"""Returns the backup functions of the feature that stores data outside a state with these capabilities, or None."""
