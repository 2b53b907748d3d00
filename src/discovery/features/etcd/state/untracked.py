"""Lists that the garbage collector does not visit, like a Struct with `gc=False`.

A full collection reads every element of every list. With a million keys it would stop the server for half a second, which is as
long as the leader's lease. Tuples are not visited, but each write would have to copy them.

Source: Python/C API, "Supporting Cyclic Garbage Collection".
"""

from collections.abc import Callable
from functools import cache
from importlib.util import find_spec
from typing import TypeVar

T = TypeVar("T")


def untrack(items: list[T]) -> list[T]:
    """Hide a list from the garbage collector, and return it. A reference cycle through the list would never be freed."""
    _load_untrack()(items)
    return items


@cache
def _load_untrack() -> Callable[[object], None]:
    # Python can be built without ctypes. The collections then only take longer.
    if find_spec("_ctypes") is None:
        return lambda _: None
    # Imported here, because an agent starts without ctypes.
    import ctypes

    return ctypes.PYFUNCTYPE(None, ctypes.py_object)(("PyObject_GC_UnTrack", ctypes.pythonapi))
