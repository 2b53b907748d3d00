"""Execution of watches: one task for each repeats its blocking query and calls its handler."""

import asyncio
import logging
from collections.abc import Awaitable, Callable
from urllib.parse import urlencode

from discovery.config.options import Options
from discovery.config.watches import HttpHandler, Watch, read_watches
from discovery.model.errors import DiscoveryError, RequestFailed
from discovery.model.watches import WatchProgress, WatchQuery
from discovery.tasks import BackgroundTasks, keep_running
from discovery.telemetry import fields

from .handlers import HandlerFailed, HttpSender, run_script

_log = logging.getLogger(__name__)

ReadApi = Callable[[str, str], Awaitable[tuple[int, int, bytes]]]
"""Function that returns status, index and body of the response to a path and a query string."""


class WatchRunner:
    """All watches of an agent."""

    def __init__(self, read_api: ReadApi) -> None:
        self._read_api = read_api
        self._http = HttpSender()
        self._watches = BackgroundTasks()
        self._handlers = BackgroundTasks()
        self._handled: dict[asyncio.Task[None], Watch] = {}
        """Watch of each running handler."""

    async def configure(self, options: Options) -> None:
        """Replace all watches by those in the validated `options`. Running handlers continue."""
        await self._watches.cancel_all()
        for watch in read_watches(options):
            self._watches.spawn(keep_running(self._run, watch))

    async def stop(self) -> None:
        """End all watches, and kill the running handlers."""
        await self._watches.cancel_all()
        await self._handlers.cancel_all()
        await self._http.close()

    async def _run(self, watch: Watch) -> None:
        # A handler from before a reload must not overwrite the work of a later one.
        if earlier := [task for task, handled in self._handled.items() if handled == watch]:
            await asyncio.wait(earlier)
        progress = WatchProgress(watch.query)
        while True:
            try:
                index, result = await self._query(watch.query, progress)
            except (DiscoveryError, OSError, ValueError) as error:
                pause = progress.record_failure()
                _log.warning("watch failed, will retry", extra=fields(watch=watch.query.path, retry_seconds=pause, error=error))
                await asyncio.sleep(pause)
                continue
            if result is not None:
                handler = self._handlers.spawn(self._handle(watch, index, result))
                self._handled[handler] = watch
                handler.add_done_callback(self._handled.pop)
                await asyncio.wait([handler])

    async def _query(self, query: WatchQuery, progress: WatchProgress) -> tuple[int, str | None]:
        """Wait for the next response. Return its index, and its result if that has changed."""
        status, index, body = await self._read_api(query.path, urlencode(progress.params, doseq=True))
        if status not in query.statuses:
            raise RequestFailed(f"status {status}: {body.decode(errors='replace')}")
        return index, await asyncio.to_thread(progress.record_response, status, index, body)

    async def _handle(self, watch: Watch, index: int, result: str) -> None:
        try:
            if isinstance(watch.handler, HttpHandler):
                output = await self._http.send(watch.handler, index, result)
            else:
                output = await run_script(watch.handler, index, result)
        except (HandlerFailed, OSError, ValueError) as error:
            _log.error("watch handler failed, the next change runs it again", extra=fields(watch=watch.query.path, error=error))
        else:
            _log.debug("watch handler finished", extra=fields(watch=watch.query.path, output=output))
