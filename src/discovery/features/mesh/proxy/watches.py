"""Blocking queries of a proxy. Requests run in threads, because the HTTP client of the commands blocks."""

import asyncio
import logging
import threading
from collections.abc import Callable
from concurrent.futures import Future
from typing import Any, Final

from discovery.api_client.client import Client, Params, RequestError
from discovery.telemetry import fields

_log = logging.getLogger("discovery.cli")

RETRY_SECONDS: Final = 0.5
"""Pause after an error, and minimum time between two requests if the agent returns unchanged data without blocking.

The growing, random pauses of `tasks.follow` protect the servers from many agents that retry at once. A proxy queries only its own
agent, and its intentions and certificates age while it waits, so a short fixed pause suits it better. `follow` also cannot block
on a hash.
"""
_WAIT_SECONDS: Final = 300
_TIMEOUT_SECONDS: Final = _WAIT_SECONDS + 30
"""The agent adds up to a sixteenth to the wait time."""


async def run_in_thread[T](function: Callable[..., T], *arguments: object) -> T:
    """Call `function` in a new daemon thread, which does not delay the exit of the process as `asyncio.to_thread` would."""
    result: Future[T] = Future()

    def run() -> None:
        try:
            result.set_result(function(*arguments))
        except Exception as error:
            result.set_exception(error)

    result.set_running_or_notify_cancel()
    threading.Thread(target=run, daemon=True).start()
    return await asyncio.wrap_future(result)


class Watch:
    """Repeated blocking query for one path.

    With `by_hash`, it waits for a new `ContentHash` instead of a new index. With `is_optional`, the status 404 counts as an empty
    object.
    """

    def __init__(
        self, client: Client, path: str, params: Params | None = None, *, by_hash: bool = False, is_optional: bool = False
    ) -> None:
        self._statuses = (200, 404) if is_optional else (200,)
        self._client = client._replace(timeout_seconds=_TIMEOUT_SECONDS)
        self._path = path
        self._params = params or {}
        self._by_hash = by_hash
        self._version: str | int | None = None
        self._not_before = 0.0
        self._last_error = ""
        self.index = 0
        """Index of the last response, or 0 if it had none."""

    async def read(self) -> Any:
        """Return the next body, which may be unchanged. Raises `RequestError`; pass it to `record_failure`."""
        loop = asyncio.get_running_loop()
        await asyncio.sleep(self._not_before - loop.time())
        started = loop.time()
        params = {**self._params, "hash" if self._by_hash else "index": self._version, "wait": f"{_WAIT_SECONDS}s"}
        response = await run_in_thread(lambda: self._client.get(self._path, params, accept=self._statuses))
        body = response.json() if response.status == 200 else {}
        version = (body.get("ContentHash") if self._by_hash else response.index) or None
        if version == self._version:
            self._not_before = started + RETRY_SECONDS
        self._version = version
        self.index = response.index
        if self._last_error:
            _log.info("request to the agent succeeded again", extra=fields(path=self._path))
            self._last_error = ""
        return body

    def record_failure(self, error: RequestError) -> None:
        """Log a failure, and delay the next read.

        That read does not block, because a restarted agent may have different data for the same index.
        """
        self._version = None
        self._not_before = asyncio.get_running_loop().time() + RETRY_SECONDS
        if str(error) != self._last_error:
            self._last_error = str(error)
            values = fields(path=self._path, error=error, retry_seconds=RETRY_SECONDS)
            _log.warning("request to the agent failed, will retry", extra=values)

    async def read_with_retries(self) -> Any:
        while True:
            try:
                return await self.read()
            except RequestError as error:
                self.record_failure(error)
