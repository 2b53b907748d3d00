"""Measurement of retained memory that does not depend on earlier tests."""

import gc
import tracemalloc
from collections.abc import Iterator
from contextlib import contextmanager


@contextmanager
def freeze_heap() -> Iterator[None]:
    """Keep each measurement from visiting the objects of all collected tests."""
    gc.freeze()
    try:
        yield
    finally:
        gc.unfreeze()


def read_traced_bytes() -> int:
    """Return the size of the live objects that `tracemalloc` has traced."""
    # A full collection also empties the interpreter's free lists, whose unused objects count as allocated.
    gc.collect()
    return tracemalloc.get_traced_memory()[0]
