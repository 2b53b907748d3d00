"""Execution of watches: one task for each repeats its blocking query and calls its handler."""

import asyncio
import logging
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from urllib.parse import urlencode

from discovery.daemon.features import AgentContext
from discovery.model.errors import DiscoveryError, RequestFailed
from discovery.model.watches import WatchProgress, WatchQuery
from discovery.tasks import BackgroundTasks, keep_running
from discovery.telemetry import fields

from .handlers import HandlerFailed, HttpSender, run_script
from .validation import HttpHandler, Watch, read_watches

_log = logging.getLogger(__name__)


@asynccontextmanager
async def run(agent: AgentContext) -> AsyncIterator[None]:
    runner = WatchRunner(agent)
    agent.on_reload(runner.reloaded.set)
    agent.start_task(runner.run)
    yield


class WatchRunner:
    """All watches of an agent."""

    def __init__(self, agent: AgentContext) -> None:
        self._agent = agent
        self._http = HttpSender()
        self._watches = BackgroundTasks()
        self._handlers = BackgroundTasks()
        self._handled: dict[asyncio.Task[None], Watch] = {}
        """Watch of each running handler."""
        self.reloaded = asyncio.Event()

    async def run(self) -> None:
        """Run the configured watches. A reload replaces all of them, and their handlers continue. Cancellation kills those."""
        try:
            while True:
                self.reloaded.clear()
                for watch in read_watches(self._agent.options):
                    self._watches.spawn(keep_running(self._run, watch))
                await self.reloaded.wait()
                await self._watches.cancel_all()
        finally:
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
        status, index, body = await self._agent.http.read(query.path, urlencode(progress.params, doseq=True))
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
