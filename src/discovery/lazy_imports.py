"""Import of libraries that an agent does not need to start. A thread imports them, because Raft shares the event loop."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from importlib import import_module
from typing import Final

_THREAD: Final = ThreadPoolExecutor(1, "import")
"""Separate from the default threads, which many callers that wait for one library would all occupy."""
_loaded: Final[set[str]] = set()
"""Completely imported modules. `sys.modules` also contains those that a thread is still importing."""


def is_loaded(name: str) -> bool:
    """Return whether `load_module` has finished for this module."""
    return name in _loaded


async def load_module(name: str) -> None:
    """Import a module, so that a later import statement does not block. Raises `ImportError` and `OSError`."""
    if name not in _loaded:
        await asyncio.get_running_loop().run_in_executor(_THREAD, import_module, name)
        _loaded.add(name)
