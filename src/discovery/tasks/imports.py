"""Import of large modules in a thread."""

from importlib import import_module
from types import ModuleType
from typing import Final

from . import runtime
from .threads import ThreadPool

_IMPORT_THREAD: Final = ThreadPool("import", 1)
"""Thread that runs all imports.

The default thread pool is not used, because many callers that wait for the same library would occupy all its threads.
"""
_loaded: Final = runtime.PerRuntime[set[str]](set)
"""Names of the modules whose import has finished. `sys.modules` cannot tell, because it also has unfinished imports."""


def is_loaded(name: str) -> bool:
    """Return whether `load_module` has finished for this module."""
    return name in _loaded.get()


async def load_module(name: str) -> ModuleType:
    """Import a module in a thread, so that the event loop and Raft are not blocked. Raises `ImportError` and `OSError`.

    Follow the call with an ordinary import, which mypy can check. Use the result only for the parts of a feature.
    """
    if name not in _loaded.get():
        await _IMPORT_THREAD.run(import_module, name)
        _loaded.get().add(name)
    return import_module(name)
