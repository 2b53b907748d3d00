"""Counts of the work of all agents in virtual time. They depend neither on the machine nor on the version of Python.

Libraries and built-in functions are not counted. Neither are comprehensions, which Python inlines, nor the resumptions of
generators and coroutines, which depend on how asyncio is written. So a loop that calls none of our functions costs nothing here.
"""

import asyncio
import contextlib
import dis
import inspect
import os
import sys
from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from functools import cache
from pathlib import Path
from types import CodeType, FrameType
from typing import Any, Final, NamedTuple
from unittest import mock

import discovery
from discovery.storage.log import LogStore
from tests.framework.virtual.links import Links

_SOURCE: Final = f"{Path(discovery.__file__).parent}/"
_IGNORED: Final = ("<listcomp>", "<dictcomp>", "<setcomp>", "__annotate__", "use_runtime", "use_disk")
"""Functions that only some versions of Python have, and those that the virtual event loop calls."""


class Figures(NamedTuple):
    calls: int
    """Calls of the functions of the package `discovery`."""
    messages: int
    """Writes to sockets, including the responses to the test."""
    bytes: int
    """Size of these writes, after compression and encryption."""
    syncs: int
    """Calls of fsync, and transactions of the Raft log, for each of which SQLite syncs once."""


@dataclass
class Work:
    calls: Counter[str] = field(default_factory=Counter)
    """Calls by file and function."""
    messages: int = 0
    bytes: int = 0
    syncs: int = 0

    @property
    def figures(self) -> Figures:
        return Figures(self.calls.total(), self.messages, self.bytes, self.syncs)


@cache
def _find_start(code: CodeType) -> int:
    """Return the offset at which a call begins. A generator or coroutine that is resumed has a higher one."""
    # A generator expression has an earlier RESUME with another argument, which is not traced.
    return next(each.offset for each in dis.get_instructions(code) if each.opname == "RESUME" and each.arg == 0)


@contextlib.contextmanager
def count_work(test_loop: asyncio.AbstractEventLoop) -> Iterator[Work]:
    """Count the work of a block. The result is complete at its end. What the test sends on `test_loop` does not count."""
    work = Work()
    entries = Counter[tuple[int, int]]()
    # Code objects compare by content, which is slow, and equal for some functions of different files.
    codes: dict[int, CodeType] = {}

    def trace(frame: FrameType, _event: str, _argument: object) -> None:
        code = frame.f_code
        codes[id(code)] = code
        entries[id(code), frame.f_lasti] += 1

    def count_messages(send: Callable[..., int]) -> Callable[..., int]:
        def call(*arguments: Any) -> int:
            size = send(*arguments)
            if asyncio._get_running_loop() not in (None, test_loop):
                work.messages += 1
                work.bytes += size
            return size

        return call

    def count_syncs(sync: Callable[..., object]) -> Callable[..., object]:
        def call(*arguments: Any, **options: Any) -> object:
            work.syncs += 1
            return sync(*arguments, **options)

        return call

    with contextlib.ExitStack() as stack:
        for name in ("_send", "_send_datagram"):
            stack.enter_context(mock.patch.object(Links, name, count_messages(getattr(Links, name))))
        for owner, name in ((os, "fsync"), (LogStore, "_transaction")):
            stack.enter_context(mock.patch.object(owner, name, count_syncs(getattr(owner, name))))
        stack.callback(sys.settrace, sys.gettrace())
        sys.settrace(trace)
        yield work
    for (identity, offset), number in entries.items():
        code = codes[identity]
        is_function = code.co_flags & inspect.CO_OPTIMIZED and code.co_name not in _IGNORED
        if is_function and code.co_filename.startswith(_SOURCE) and offset == _find_start(code):
            work.calls[f"{code.co_filename.removeprefix(_SOURCE)}:{code.co_qualname}"] += number
