"""Agent that records the long pauses of its event loop, in CPU time, which other programs do not lengthen.

    python -m benchmarks.support.timed_agent agent ... -data-dir=DIRECTORY

A timer is due every `_INTERVAL_SECONDS`. If the process has worked for more than two intervals between two runs of the timer,
`DIRECTORY.pauses` gets a line with the seconds of all its threads, and with the part of them that garbage collection took. The
first includes up to one interval of work before the timer was due.

Unlike `traced_agent`, this measures whole iterations of the usual event loop. The signal SIGRTMIN starts a full
garbage collection.
"""

import asyncio
import gc
import signal
import sys
import time
from collections.abc import Coroutine
from pathlib import Path
from typing import Any, Final

import uvloop

from discovery.__main__ import main

_INTERVAL_SECONDS: Final = 0.01


class _Recorder:
    def __init__(self, path: Path) -> None:
        self._path = path
        self._started = time.process_time()
        self._collection_started = self._collection_seconds = 0.0
        gc.callbacks.append(self._on_collection)

    def _on_collection(self, phase: str, _details: object) -> None:
        if phase == "start":
            self._collection_started = time.thread_time()
        else:
            self._collection_seconds += time.thread_time() - self._collection_started

    def record(self) -> None:
        if (seconds := time.process_time() - self._started) > 2 * _INTERVAL_SECONDS:
            with self._path.open("a") as file:
                print(seconds, self._collection_seconds, file=file)
        self._started, self._collection_seconds = time.process_time(), 0.0
        asyncio.get_running_loop().call_later(_INTERVAL_SECONDS, self.record)


async def _run_timed[T](work: Coroutine[Any, Any, T]) -> T:
    directory = next(word for word in sys.argv if word.startswith("-data-dir=")).partition("=")[2]
    _Recorder(Path(f"{directory}.pauses")).record()
    asyncio.get_running_loop().add_signal_handler(signal.SIGRTMIN, gc.collect)
    return await work


if __name__ == "__main__":
    loop_module: Any = uvloop
    run = uvloop.run
    loop_module.run = lambda work, **options: run(_run_timed(work), **options)
    sys.exit(main())
