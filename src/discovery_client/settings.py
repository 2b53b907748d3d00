"""Settings that follow a directory of the KV store."""

import os
import threading
from collections.abc import ItemsView, Iterator, Mapping, ValuesView
from contextlib import aclosing, suppress
from typing import Final

from .clients import Client, require_synchronous
from .connection import log
from .errors import AgentError, ClientClosed
from .keys import AsyncKeys
from .runtime import ThreadJob

_RETRY_SECONDS: Final = 1.0


class LiveSettings(Mapping[str, str]):
    """Result of `kv.get_settings(folder)` that a thread keeps current. Threads, event loops and forked processes can share it.

    The first read happens here, and raises as `get_settings`. After a later error, the last values stay in use.
    """

    def __init__(self, folder: str, client: Client | None = None) -> None:
        self._client = client or Client()
        require_synchronous(self._client)
        self._folder = folder
        self._runtime = self._client._connection.runtime
        self._values = self._client.kv.get_settings(folder)
        self._problem = ""
        self._is_closed = False
        self._mutexes: dict[int, threading.Lock] = {}
        """Mutex by process, because a fork may copy a locked one."""
        self._start()

    def __getitem__(self, key: str) -> str:
        return self._read()[key]

    def __iter__(self) -> Iterator[str]:
        return iter(self._read())

    def __len__(self) -> int:
        return len(self._read())

    def items(self) -> ItemsView[str, str]:
        """Return the names and values of one moment."""
        return self._read().items()

    def values(self) -> ValuesView[str]:
        """Return the values of one moment."""
        return self._read().values()

    def close(self) -> None:
        """Stop following the directory. The last values stay."""
        self._is_closed = True
        if self._process_id == os.getpid():
            self._job.cancel()

    def _start(self) -> None:
        self._job = ThreadJob(self._follow(self._runtime.closings))
        self._process_id = os.getpid()

    def _read(self) -> dict[str, str]:
        # A forked process has no thread, and may have been idle since the fork.
        if self._process_id != os.getpid() and not self._is_closed:
            with self._mutexes.setdefault(os.getpid(), threading.Lock()):
                if self._process_id != os.getpid():
                    try:
                        self._values = self._client.kv.get_settings(self._folder)
                    except (AgentError, UnicodeError) as error:
                        self._report(error)
                    self._start()
        return self._values

    async def _follow(self, closings: int) -> None:
        with suppress(ClientClosed):
            async with self._runtime.limit(closings):
                while True:
                    try:
                        async with aclosing(AsyncKeys(self._client._connection).watch_settings(self._folder)) as versions:
                            async for self._values in versions:
                                if self._problem:
                                    log.warning("the settings in %s are current again", self._folder)
                                self._problem = ""
                    # No failure may end this thread: the application would never get another change.
                    except Exception as error:
                        self._report(error)
                    await self._runtime.sleep(_RETRY_SECONDS)

    def _report(self, error: Exception) -> None:
        if str(error) != self._problem:
            log.warning("cannot update the settings in %s, will keep the last values and retry: %s", self._folder, error)
        self._problem = str(error)
