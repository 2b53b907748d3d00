"""Processing of large compressed streams outside of the event loop.

Decompression in Python takes about half a second per megabyte. A thread does it in short steps with pauses, so that it uses at
most a third of the interpreter's time. The thread processes one stream at a time. Each remote host may have only one stream that
is waiting or being processed.
"""

import asyncio
from collections.abc import Callable
from typing import Final

from discovery.gossip.streams import StreamParser
from discovery.tasks import BackgroundTasks, ThreadPool, runtime

_MAX_WAITING: Final = 16
_MAX_STEP_SECONDS: Final = 0.002
_PAUSE_FACTOR: Final = 2.0
"""Length of the thread's pause after a step of work, as a multiple of that step's duration."""


class StreamWorker:
    """Runs the work of stream parsers in a thread."""

    def __init__(self) -> None:
        self._tasks = BackgroundTasks()
        self._lock = asyncio.Lock()
        # In the default pool, gossip would wait behind the computations for large HTTP requests.
        self._thread = ThreadPool("gossip-streams", 1)
        self._hosts: set[str] = set()

    def submit(self, parser: StreamParser, host: str, done: Callable[[], None]) -> bool:
        """Run the work of `parser`, then call `done` on the event loop.

        Return False if another stream of this host is being processed, or if too many are waiting.
        """
        if host in self._hosts or len(self._hosts) >= _MAX_WAITING:
            return False
        self._hosts.add(host)
        self._tasks.spawn(self._run(parser, host, done))
        return True

    async def close(self) -> None:
        await self._tasks.cancel_all()

    async def _run(self, parser: StreamParser, host: str, done: Callable[[], None]) -> None:
        try:
            async with self._lock:
                await self._thread.run(_work, parser)
        finally:
            self._hosts.discard(host)
        done()


def _work(parser: StreamParser) -> None:
    started = runtime.thread_time()
    for _ in parser.work():
        elapsed = runtime.thread_time() - started
        if elapsed >= _MAX_STEP_SECONDS:
            runtime.sleep(elapsed * _PAUSE_FACTOR)
            started = runtime.thread_time()
