"""Long names that a test can recognize, and a search of this process's heap for the objects that hold them."""

import gc
import itertools
import sys
from collections import Counter, deque
from collections.abc import Iterator, Mapping
from functools import _lru_cache_wrapper
from types import CodeType, FrameType, FunctionType, ModuleType
from typing import Final

import msgspec

from discovery.base.bounded_map import BoundedMap
from discovery.state.containers.recent_items import RecentItems

LENGTH: Final = 4000
"""Number of characters that nearly all fields accept."""

_FILLER: Final = "zq"
_SOUGHT: Final = _FILLER * 600
"""Part of a name that survives all encodings. A holder that cuts names to a shorter length is not found."""
_UNCOUNTED_FACTOR: Final = 4
"""The sizes that containers count are estimates, and the search counts a shared name once for each reference."""
_CONTAINERS: Final = ("discovery.base.bounded_map", "discovery.state.containers.", "discovery.tasks.ordered_set")
_CONTAINER_TYPES: Final = (msgspec.Struct, tuple, deque, Mapping, BaseException)
"""Modules and types whose objects are no holders, but belong to the holder that refers to them."""
_numbers: Final = itertools.count()


def create_name(*, is_ascii: bool = False) -> str:
    """Return a new long name. One character outside the BMP makes Python use four bytes for each of the others."""
    return f"{next(_numbers)}{'' if is_ascii else '😀'}{_FILLER * (LENGTH // 2 - 50)}"


def has_long_name(value: object) -> bool:
    return _SOUGHT in str(value)


def measure_holders() -> Counter[str]:
    """Return the bytes of the long names in memory, by their holder: an attribute, a module's variable or a function's cache.

    Omit a container with a limit in bytes if it has counted these bytes, so that the limit applies to them.
    """
    gc.collect()
    queue: deque[tuple[str, object]] = deque()
    seen: set[int] = set()
    for each in gc.get_objects():
        if roots := list(_list_attributes(each)):
            seen.add(id(each))
            queue += roots
    sought, sizes, counted = _SOUGHT.encode(), Counter[str](), Counter[str]()
    while queue:
        holder, value = queue.popleft()
        if isinstance(value, str | bytes | bytearray):
            # Several holders may share a name, and each of them keeps it alive.
            if len(value) >= len(_SOUGHT) and (_SOUGHT in value if isinstance(value, str) else sought in value):
                sizes[holder] += sys.getsizeof(value)
        elif id(value) not in seen and not _is_outside(value):
            seen.add(id(value))
            if isinstance(value, BoundedMap | RecentItems):
                counted[holder] += value.total_bytes
            # The garbage collector does not see the fields of most records.
            parts = msgspec.structs.astuple(value) if isinstance(value, msgspec.Struct) else gc.get_referents(value)
            queue += ((holder, part) for part in parts)
            if isinstance(value, dict):
                queue += ((holder, key) for key in value)
    return Counter({holder: size for holder, size in sizes.items() if size > _UNCOUNTED_FACTOR * counted[holder]})


def _is_outside(value: object) -> bool:
    """Return whether a value leads to the tests, which have their own copies of the names."""
    is_code = isinstance(value, type | ModuleType | CodeType | FrameType) or (type(value) is dict and "__builtins__" in value)
    return is_code or str(type(value).__module__).startswith(("tests.", "_pytest.", "logging"))


def _list_attributes(value: object) -> Iterator[tuple[str, object]]:
    kind = type(value)
    if kind is _lru_cache_wrapper:
        function = vars(value)["__wrapped__"]
        yield from ((getattr(function, "__qualname__", "lru_cache"), part) for part in gc.get_referents(value))
    elif kind is ModuleType and str(vars(value).get("__name__")).startswith("discovery."):
        yield from ((name, part) for name, part in vars(value).items() if not isinstance(part, FunctionType))
    elif kind.__name__ == "_SignalReference" and isinstance(topic := getattr(value, "name", None), tuple):
        yield f"Watch of {topic[0]}", topic
    elif str(kind.__module__).startswith("discovery."):
        if kind.__module__.startswith(_CONTAINERS) or isinstance(value, _CONTAINER_TYPES):
            return
        slots = (name for base in kind.__mro__ for name in getattr(base, "__slots__", ()) if not name.startswith("__"))
        for name in (*slots, *getattr(value, "__dict__", ())):
            yield f"{kind.__qualname__}.{name}", getattr(value, name, None)
