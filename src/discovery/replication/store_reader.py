"""Access to the state store that never shows a half-applied state.

A large log entry or a snapshot is applied in steps, and other tasks run between them. A task that read the store then could see
a write that a failing transaction is about to undo, or a node without its services.

So endpoints, leader tasks and features do not get the store. They pass a function to a `StoreReader`, which calls it between two
entries. The function is synchronous, so no entry can begin while it runs:

    session = await server.reader.read(lambda store: store.sessions.get(session_id))

Return rows or values computed from them. Rows are immutable, but the store and its tables are not, so they must stay inside the
function.

`StoreReader.catalog` passes a `CatalogState` instead, which has no keys. It does not wait for an entry that changes only keys.

A read lock would let readers await, but one slow reader could then stop the log. Here, the log never waits for a reader.
"""

import asyncio
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial
from types import CoroutineType, GeneratorType
from typing import Final, Protocol

from discovery.model.query_results import Topic
from discovery.state.catalog_state import CatalogState
from discovery.state.containers.tables import Steps
from discovery.state.store import StateStore
from discovery.state.watches import Watch
from discovery.tasks import STEP_SECONDS, Pauses, runtime

_LIVE_RESULTS: Final = frozenset({CoroutineType, GeneratorType, StateStore, CatalogState})
"""Types of results through which the caller would read the store later."""


class ApplyProgress(Protocol):
    @property
    def is_applying(self) -> bool:
        """Whether the state that a reader gets is half applied."""

    async def finish_entry(self) -> None:
        """Wait until `is_applying` is false."""


class Reader[State: CatalogState]:
    """Reader of a store or a part of it. Methods that wait raise `DiscoveryError` if the replica stops during an entry."""

    def __init__(self, store: State, progress: ApplyProgress) -> None:
        self._store = store
        self._progress = progress
        self.watches = store.watches

    async def read[*Arguments, T](self, function: Callable[[State, *Arguments], T], *arguments: *Arguments) -> T:
        """Return `function(store, *arguments)`. The result is current until the caller's next `await`."""
        if self._progress.is_applying:
            await self._progress.finish_entry()
        result = function(self._store, *arguments)
        if type(result) in _LIVE_RESULTS:
            raise TypeError(f"a read must return data, not a {type(result).__name__}; use read_in_steps for a long read")
        return result

    def try_read[*Arguments, T](self, function: Callable[[State, *Arguments], T], *arguments: *Arguments) -> T | None:
        """Read without waiting, for code that cannot await. Return None if an entry is half applied.

        None means "unknown", so never treat it as an empty result.
        """
        return None if self._progress.is_applying else function(self._store, *arguments)

    async def wait_for_change(self, topics: Iterable[Topic], seconds: float | None = None) -> bool:
        """Wait until one of the topics changes, and return False if `seconds` pass first."""
        changed = asyncio.Event()
        watch = self.watches.watch(topics)
        watch.on_fire(changed.set)
        try:
            with suppress(TimeoutError):
                async with asyncio.timeout(seconds):
                    await changed.wait()
        finally:
            watch.cancel()
        return changed.is_set()

    def read_on_change(self, topics: Iterable[Topic], function: Callable[[State], None]) -> Watch:
        """Call `function` once when one of the topics changes: after the entry's commands, and before any waiting read.

        Unlike with `follow`, the replica pauses between such calls, so there can be thousands of them. All watches also fire when
        the replica freezes, even during an entry, so use this only to invalidate results.
        """
        watch = self.watches.watch(topics)
        watch.on_fire(partial(function, self._store))
        return watch

    async def read_in_steps[*Arguments, T](self, function: Callable[[State, *Arguments], Steps[T]], *arguments: *Arguments) -> T:
        """Run the generator `function(store, *arguments)` with pauses, and return its result.

        Whole entries may be applied at each `yield`, so iterate over a view or a copy of a table. The read starts again if a
        snapshot replaces the state.
        """
        store = self._store
        pauses = Pauses()
        steps = None
        restores = 0
        while True:
            await self._progress.finish_entry()
            if steps is None or restores != self.watches.restores:
                steps = function(store, *arguments)
                restores = self.watches.restores
            deadline = runtime.monotonic() + STEP_SECONDS
            try:
                next(steps)
                while runtime.monotonic() < deadline:
                    next(steps)
            except StopIteration as end:
                result: T = end.value
                return result
            await pauses.pause_if_due()


class StoreReader(Reader[StateStore]):
    """Reader of one replica's whole store. Without `catalog_progress`, `catalog` waits for every entry too."""

    def __init__(self, store: StateStore, progress: ApplyProgress, catalog_progress: ApplyProgress | None = None) -> None:
        super().__init__(store, progress)
        self.catalog = Reader(store.catalog_state, catalog_progress or progress)
        self.schema = store.schema
        self.on_applied: list[Callable[[StateStore], None]] = []
        """Functions that `follow` has added. The applier calls them."""

    @property
    def drops(self) -> int:
        """Counter that rises when a restore begins to free the state. Release any captured view then, to free its memory."""
        return self._store.drops

    def poll[T](self, function: Callable[[StateStore], T], initial: T) -> Callable[[], T]:
        """Return a function that reads without waiting, and repeats its last result during an entry. It suits gauges."""
        last = initial

        def read() -> T:
            nonlocal last
            if not self._progress.is_applying:
                last = function(self._store)
            return last

        return read

    def follow(self, function: Callable[[StateStore], None]) -> None:
        """Call `function` now, unless an entry is half applied, and after each entry and snapshot. It must be fast.

        No other task runs before these calls, so a value that `function` saves is never older than an acknowledged write.
        Functions run in reverse order of addition, so that the core sees the values that features have saved.
        """
        self.on_applied.insert(0, function)
        self.try_read(function)
