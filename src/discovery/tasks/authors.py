"""Author of the write that a task executes on a server. The dispatcher begins it, and the check of the token completes it."""

import asyncio
from collections.abc import Awaitable
from contextvars import ContextVar
from typing import Final, TypeVar

import msgspec

from discovery.model.authors import MAX_TEXT_LENGTH, Author, build_author

T = TypeVar("T")


class _Write(msgspec.Struct):
    task: object
    received_by: str
    datacenter: str
    author: Author | None = None


_write: Final[ContextVar[_Write | None]] = ContextVar("write", default=None)


async def track_author(execution: Awaitable[T], request: object, datacenter: str) -> T:
    """Await the execution of a write in `datacenter`. Meanwhile the other functions of this module refer to it."""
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
    """Name the token of the present write."""
    if write := _find_write():
        write.author = build_author(accessor, description, write.received_by, write.datacenter)


def set_author(author: Author | None) -> None:
    """Replace the author of the present write, which an agent has sent for someone else."""
    if write := _find_write():
        write.author = author


def get_author() -> Author | None:
    """Return the author of the present write. None: it is not known, or this task executes no request."""
    write = _find_write()
    return write.author if write else None
