"""Waiting for the next change of some keys, as locks and elections need it."""

from .dispatcher import Dispatcher, Subscriber, Watcher
from .events import Selection


class _FirstChange(Subscriber):
    revision = 0

    @property
    def is_writable(self) -> bool:
        return True

    async def drain(self) -> None:
        """Return at once, because only a revision is kept."""

    def deliver(self, watcher: Watcher, selection: Selection, revision: int) -> None:
        self._finish(watcher, selection.first_revision)

    def report_compaction(self, watcher: Watcher, compact_revision: int) -> None:
        self._finish(watcher, compact_revision)

    def _finish(self, watcher: Watcher, revision: int) -> None:
        self.discard(watcher)
        self.revision = self.revision or revision
        self.has_lagging.set()  # Wakes `wait_for_change`.


async def wait_for_change(dispatcher: Dispatcher, after: int, *ranges: tuple[bytes, bytes]) -> int:
    """Wait until one of the ranges changes after a revision, and return the revision of its first change.

    If the history no longer tells, return the oldest revision that can be read.
    """
    subscriber = _FirstChange(dispatcher)
    watchers = [Watcher(subscriber, key, range_end, after + 1) for key, range_end in ranges]
    try:
        for watcher in watchers:
            subscriber.add(watcher)
        while not subscriber.revision:
            await subscriber.has_lagging.wait()
            await subscriber.catch_up()
        return subscriber.revision
    finally:
        for watcher in watchers:
            subscriber.discard(watcher)
