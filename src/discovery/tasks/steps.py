"""Long work on the event loop, divided into short steps with pauses between them."""

import asyncio
from collections.abc import AsyncIterator, Callable, Generator, Iterable, Iterator, Sequence
from typing import Any, Final

from msgspec import Struct
from msgspec.structs import astuple

from .scheduler import Pauses
from .threads import ThreadPool

_ITEMS_PER_BATCH: Final = 64
_LONG_LIST: Final = 1000


async def run_in_steps[T](steps: Generator[object, None, T]) -> T:
    """Run a generator with pauses between its steps, and return its result."""
    pauses = Pauses()
    while True:
        try:
            next(steps)
        except StopIteration as end:
            result: T = end.value
            return result
        await pauses.pause_if_due()


class ReadAhead:
    """Reader that lets steps on the event loop consume a file without blocking.

    A step cannot await, so it gets an empty chunk if the next one is not ready. The code that runs the steps must then wait for
    `pending`, or it would spin for as long as the disk hangs.
    """

    def __init__(self, threads: ThreadPool) -> None:
        self._threads = threads
        self.pending: asyncio.Future[bytes | None] | None = None
        """Read that the next step needs, or None if the steps can continue."""

    def read(self, chunks: Iterator[bytes]) -> Iterator[bytes]:
        """Yield the items of `chunks`, while a thread reads the next one."""
        loop = asyncio.get_running_loop()
        reading = loop.run_in_executor(self._threads, next, chunks, None)
        while True:
            while not reading.done():
                self.pending = reading
                yield b""
            self.pending = None
            if (chunk := reading.result()) is None:
                return
            reading = loop.run_in_executor(self._threads, next, chunks, None)
            yield chunk

    async def run(self, steps: Iterable[object]) -> None:
        """Run steps that consume `read`, with pauses between them."""
        pauses = Pauses()
        for _ in steps:
            if self.pending is not None:
                await asyncio.wait([self.pending])
            await pauses.pause_if_due()


async def join_in_steps[T](chunks: Iterable[Iterable[T]]) -> list[T]:
    """Concatenate the chunks into one list, and let other tasks run between the chunks."""
    pauses = Pauses()
    items: list[T] = []
    for chunk in chunks:
        items += chunk
        await pauses.pause_if_due()
    return items


async def in_batches[T](items: Sequence[T]) -> AsyncIterator[Sequence[T]]:
    """Yield `items` in batches, with pauses between them."""
    pauses = Pauses()
    for start in range(0, len(items), _ITEMS_PER_BATCH):
        yield items[start : start + _ITEMS_PER_BATCH]
        await pauses.pause_if_due()


async def map_in_batches[T, U](convert: Callable[[Sequence[T]], list[U]], items: Sequence[T]) -> list[U]:
    """Call `convert` for each batch of `items`, with pauses between the batches, and concatenate the results."""
    if len(items) <= _ITEMS_PER_BATCH:
        return convert(items)
    return [item async for batch in in_batches(items) for item in convert(batch)]


async def sort_in_steps[T](items: Sequence[T], key: Callable[[T], float]) -> list[T]:
    """Return the items sorted by `key`, and let other tasks run during the sort. The sort is stable."""
    by_key: dict[float, list[T]] = {}
    async for batch in in_batches(items):
        for item in batch:
            by_key.setdefault(key(item), []).append(item)
    return await join_in_steps(by_key[each] for each in sorted(by_key))


async def release_in_steps(reply: object, *, keep: object = None) -> None:
    """Empty the long lists in the fields of the Struct `reply` in small steps, except for lists that `keep` also has.

    Freeing a million objects at once would block the event loop.
    """
    pauses = Pauses()
    shared = set(map(id, find_long_lists(keep)))
    for items in find_long_lists(reply):
        while items and id(items) not in shared:
            del items[-_ITEMS_PER_BATCH:]
            await pauses.pause_if_due()


def find_long_lists(reply: object) -> list[list[Any]]:
    """Return the long lists in the fields of a Struct."""
    values = astuple(reply) if isinstance(reply, Struct) else ()
    return [value for value in values if type(value) is list and len(value) > _LONG_LIST]
