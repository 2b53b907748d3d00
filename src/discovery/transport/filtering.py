"""Filter expressions on the event loop, for the HTTP API and for RPC. `model.filters` parses and evaluates them."""

import asyncio
from collections.abc import Sequence
from typing import TypeVar

from discovery.model.filters.evaluation import compile_filter
from discovery.model.filters.syntax import get_parser
from discovery.tasks import in_batches

T = TypeVar("T")


async def load_parser() -> None:
    """Create the parser in a thread, unless this has been done. Call it before `compile_filter` on the event loop."""
    if not get_parser.cache_info().currsize:
        await asyncio.to_thread(get_parser)


async def apply_filter(expression: str, record_type: type, items: Sequence[T]) -> list[T]:
    """Return the items that match `expression`, or all items if it is empty. Pauses if there are many."""
    if not expression:
        return list(items)
    await load_parser()
    matches = compile_filter(expression, record_type)
    return [item async for batch in in_batches(items) for item in batch if matches(item)]
