"""Clean-up at the normal exit of a process.

Forked workers end with `os._exit`, which skips `atexit`. So this also uses the hooks of `multiprocessing` and of Celery's pool.
"""

import atexit
import multiprocessing.util
import os
import sys
import threading
from collections.abc import Callable
from functools import cache
from typing import Final

from .connection import log

_callbacks: Final[dict[Callable[[], object], int]] = {}
"""Process ID by callback. A forked process must not clean up for its parent."""


def call_at_exit(callback: Callable[[], object]) -> None:
    """Call `callback` when this process exits, after the callbacks that were added earlier."""
    _callbacks[callback] = os.getpid()
    _install_hooks(os.getpid())


def cancel_at_exit(callback: Callable[[], object]) -> None:
    """Undo `call_at_exit`, if it was called."""
    _callbacks.pop(callback, None)


@cache
def _install_hooks(_process_id: int) -> None:
    atexit.register(_clean_up)
    if multiprocessing.parent_process():
        multiprocessing.util.Finalize(None, _start_last_thread, exitpriority=0)
    if signals := sys.modules.get("celery.signals"):
        signals.worker_process_shutdown.connect(_clean_up)


def _list_callbacks() -> list[Callable[[], object]]:
    return [callback for callback, process_id in _callbacks.copy().items() if process_id == os.getpid()]


def _clean_up(**_: object) -> None:
    for callback in _list_callbacks():
        try:
            if _callbacks.pop(callback, None):
                callback()
        except Exception:
            log.exception("a clean-up at the exit of the process failed")


def _start_last_thread() -> None:
    # `multiprocessing` calls its hooks before it waits for the threads of the application, which may still need their locks.
    def clean_up_last() -> None:
        ignored = (threading.current_thread(), threading.main_thread())
        while others := [one for one in threading.enumerate() if one.is_alive() and not one.daemon and one not in ignored]:
            others[0].join()
        _clean_up()

    if _list_callbacks():
        threading.Thread(target=clean_up_last, name="discovery-exit", daemon=False).start()
