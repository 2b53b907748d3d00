"""Points at which the parser and the translation can be interrupted.

Both run in Python, where DuckDB's interruption has no effect. A short statement can keep them busy for hours: sqlglot tries
several readings at each level of `ARRAY[ARRAY[…]]`.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Final

_CHECK: Final[ContextVar[Callable[[], None]]] = ContextVar("check", default=lambda: None)


@contextmanager
def call_at_checkpoints(check: Callable[[], None]) -> Iterator[None]:
    """Call `check` at each checkpoint that this thread passes in the block. It may raise `SqlError`."""
    previous = _CHECK.set(check)
    try:
        yield
    finally:
        _CHECK.reset(previous)


def checkpoint() -> None:
    """Raise `SqlError` if the statement must stop."""
    _CHECK.get()()
