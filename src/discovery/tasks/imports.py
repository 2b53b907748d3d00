"""Import of large modules in a thread."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from importlib import import_module
from types import ModuleType
from typing import Final

from . import runtime

_IMPORT_THREAD: Final = ThreadPoolExecutor(1, "import")
"""Thread for imports. In the default pool, many callers that wait for the same library would occupy all threads."""
_loaded: Final = runtime.PerRuntime[set[str]](set)
"""Completely imported modules. `sys.modules` also contains those that a thread is still importing."""


def is_loaded(name: str) -> bool:
    """Return whether `load_module` has finished for this module."""
    return name in _loaded.get()


async def load_module(name: str) -> ModuleType:
    """Import a module in a thread, because Raft shares the event loop. Raises `ImportError` and `OSError`."""
    if name not in _loaded.get():
        await asyncio.get_running_loop().run_in_executor(_IMPORT_THREAD, import_module, name)
        _loaded.get().add(name)
    return import_module(name)
