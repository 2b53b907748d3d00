"""Waiting for changes of a group's state."""

import asyncio
import contextlib
from collections.abc import Iterable

from discovery.model.query import Topic
from discovery.state.store import StateStore


async def wait_for_topics(store: StateStore, topics: Iterable[Topic], timeout: float | None = None) -> bool:
    """Wait for the next change of one of the topics. Return False if `timeout` seconds pass first."""
    changed = asyncio.Event()
    watch = store.watches.watch(topics)
    watch.on_fire(changed.set)
    try:
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(timeout):
                await changed.wait()
    finally:
        watch.cancel()
    return changed.is_set()
