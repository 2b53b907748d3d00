"""Tracking of who has requested the write that a task executes on a server.

The dispatcher calls `track_author`, which records the agent that received the request. The access check later adds the token with
`set_token`.
"""

import asyncio
from collections.abc import Awaitable
from contextvars import ContextVar
from typing import Final

import msgspec

from discovery.model.authors import MAX_TEXT_LENGTH, Author, build_author


class _Write(msgspec.Struct):
    task: object
    received_by: str
    datacenter: str
    author: Author | None = None


_write: Final[ContextVar[_Write | None]] = ContextVar("write", default=None)


async def track_author[T](execution: Awaitable[T], request: object, datacenter: str) -> T:
    """Await `execution`, which executes the write `request` in `datacenter`, and track its author.

    Until it ends, `set_token`, `set_author` and `get_author` refer to this write when the same task calls them.
    """
    received_by = getattr(request, "received_by", "")[: 2 * MAX_TEXT_LENGTH]
    write = _Write(asyncio.current_task(), received_by, datacenter, build_author("", "", received_by, datacenter))
    previous = _write.get()
    _write.set(write)
    try:
        return await execution
    finally:
        write.task = None
        _write.set(previous)


def _find_write() -> _Write | None:
    # Tasks and callbacks that begin during a write inherit the variable, but do not work for its author.
    write = _write.get()
    return write if write is not None and write.task is asyncio.current_task() else None


def set_token(accessor: str, description: str) -> None:
    """Record the token of the write that the calling task executes, as a part of its author."""
    if write := _find_write():
        write.author = build_author(accessor, description[:MAX_TEXT_LENGTH], write.received_by, write.datacenter)


def set_author(author: Author | None) -> Author | None:
    """Replace the author of a write that an agent has sent on behalf of another caller. Return the previous author."""
    if (write := _find_write()) is None:
        return None
    previous = write.author
    write.author = author
    return previous


def get_author() -> Author | None:
    """Return the author of the write that the calling task executes, or None if it is unknown or there is no such write."""
    write = _find_write()
    return write.author if write else None
