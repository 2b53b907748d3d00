"""Execution of watches: one task for each repeats its blocking query and calls its handler."""

import asyncio
import logging
import os
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import ExitStack, asynccontextmanager, closing
from functools import partial
from random import Random
from typing import Final
from urllib.parse import urlencode
from zlib import crc32

from discovery.base.backoff import Backoff
from discovery.base.errors import DiscoveryError, RequestFailed
from discovery.daemon.features import AgentContext
from discovery.local.checks.http import HttpProbe
from discovery.local.checks.program import run_program
from discovery.local.checks.result import NotStarted
from discovery.local.checks.tls import TlsContexts
from discovery.model.acl import AuthorizationQuery, AuthorizeRequest
from discovery.model.definitions import CheckSpec
from discovery.model.records import PASSING
from discovery.model.rpc.methods import ACL_AUTHORIZE
from discovery.model.watches import (
    FIRST_RETRY_SECONDS,
    HIDDEN_HEADER,
    INDEX_VARIABLE,
    MAX_RETRY_SECONDS,
    ReadRule,
    WatchProgress,
    WatchQuery,
    replace_undelivered,
)
from discovery.tasks import BackgroundTasks, Pacing, cancel_task, follow, keep_running
from discovery.telemetry import fields
from discovery.telemetry.logs import describe_error

from .validation import HttpHandler, Watch, read_watches

_log = logging.getLogger(__name__)
_OUTPUT_BYTES: Final = 4096
_PACING: Final = Pacing(MAX_RETRY_SECONDS, FIRST_RETRY_SECONDS)
_FIRST_RESEND_SECONDS: Final = 1.0
_MAX_RESEND_SECONDS: Final = 30.0


class HandlerFailed(Exception):
    """Handler that has not accepted a result. The text includes the end of its output."""


async def run_script(args: Sequence[str], index: int, result: str) -> str:
    """Run a command with `result` on its stdin, and return its output. Raises `HandlerFailed`, `OSError` and `ValueError`."""
    environment = {**os.environ, INDEX_VARIABLE: str(index)}
    code, output = await run_program(args, None, _OUTPUT_BYTES, stdin=result.encode(), environment=environment)
    if code:
        raise HandlerFailed(f"{args[0]} ended with exit status {code}, output: {output.captured()}")
    return output.captured()


class HttpSender:
    """Client for all HTTP handlers. It trusts the CAs of the system."""

    def __init__(self) -> None:
        self._tls = TlsContexts()

    async def send(self, handler: HttpHandler, index: int, result: str) -> str:
        """Send `result`, and return a description of the response. Raises `HandlerFailed` unless its status is 2xx."""
        headers = {"Content-Type": ["application/json"], "User-Agent": ["discovery"], "X-Consul-Index": [str(index)]}
        request = CheckSpec(
            http=handler.path,
            method=handler.method or "POST",
            header=headers | {name.title(): values for name, values in handler.header.items()},
            body=result,
            tls_skip_verify=handler.tls_skip_verify,
        )
        try:
            outcome = await HttpProbe(request, handler.timeout_seconds, _OUTPUT_BYTES, lambda: self._tls.load(request)).run()
        except NotStarted as error:
            raise HandlerFailed(str(error)) from None
        if outcome.status != PASSING:
            raise HandlerFailed(outcome.output)
        return outcome.output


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
        self._handled: dict[asyncio.Task[bool], Watch] = {}
        """Watch of each running handler."""
        self.reloaded = asyncio.Event()

    async def run(self) -> None:
        """Run the configured watches. A reload replaces the changed ones, whose handlers continue. Cancellation kills those."""
        running: list[tuple[tuple[Watch, object], asyncio.Task[None]]] = []
        try:
            while True:
                self.reloaded.clear()
                # With another default token, a watch may have another result at the same index.
                default_token = self._agent.access.tokens.default
                added = [(each, each.query.params.get("token", default_token)) for each in read_watches(self._agent.options)]
                earlier = running
                running = []
                for settings, task in earlier:
                    if settings in added:
                        added.remove(settings)
                        running.append((settings, task))
                    else:
                        cancel_task(task)
                running += [(settings, self._watches.spawn(keep_running(self._run, settings[0]))) for settings in added]
                await self.reloaded.wait()
        finally:
            await self._watches.cancel_all()
            await self._handlers.cancel_all()

    async def _run(self, watch: Watch) -> None:
        # A handler from before a reload must not overwrite the work of a later one.
        if earlier := [task for task, handled in self._handled.items() if handled == watch]:
            await asyncio.wait(earlier)
        token = watch.query.params.get("token") or self._agent.access.tokens.default
        progress = WatchProgress(watch.query, is_anonymous=self._agent.options.acl.enabled and token in ("", "anonymous"))
        delivery = _Delivery(watch, partial(self._start_handler, watch), self._watches, self._agent.rng)
        # The watch also uses its service between two requests, while its handler runs or it waits after a failure.
        holds = ExitStack()

        async def read(_version: int) -> int:
            holds.close()
            try:
                index, result = await self._query(watch.query, progress, holds)
            except (OSError, ValueError) as error:
                raise RequestFailed(describe_error(error)) from None
            if result is not None:
                await delivery.submit(index, result)
            # Some types wait for a hash instead of an index, so the next request identifies the version.
            return crc32(urlencode(progress.params, doseq=True).encode())

        def on_error(error: DiscoveryError, seconds: float) -> None:
            progress.record_failure()
            _log.warning("watch failed, will retry", extra=fields(watch=watch.query.path, retry_seconds=seconds, error=error))

        with holds, closing(delivery):
            await follow(read, _PACING, on_error)

    async def _query(self, query: WatchQuery, progress: WatchProgress, holds: ExitStack) -> tuple[int, str | None]:
        """Wait for the next response. Return its index, and its result if that has changed."""
        status, index, headers, body = await self._agent.http.read(query.path, urlencode(progress.params, doseq=True), holds)
        if status not in query.statuses:
            raise RequestFailed(f"status {status}: {body.decode(errors='replace')}")
        was_hidden = progress.is_hidden
        result = await asyncio.to_thread(
            progress.record_response, status, index, body, is_marked=HIDDEN_HEADER.encode() in headers
        )
        if progress.rules_to_check:
            await asyncio.sleep(progress.record_permission(await self._may_read(query, progress.rules_to_check)))
        if progress.is_hidden and not was_hidden:
            self._warn_hidden(query)
        return index, result

    async def _may_read(self, query: WatchQuery, rules: list[ReadRule]) -> bool:
        """Ask the servers whether the token of a watch has all `rules`. This agent's copy of the token may be out of date."""
        request = AuthorizeRequest(
            requests=[AuthorizationQuery(rule.resource, rule.name, "read") for rule in rules],
            datacenter=str(query.params.get("dc") or self._agent.options.datacenter),
            token=str(query.params.get("token") or self._agent.access.tokens.default),
            allow_stale="stale" in query.params,
        )
        return all(result.allow for result in await self._agent.delegate.call(ACL_AUTHORIZE, request))

    def _warn_hidden(self, query: WatchQuery) -> None:
        fallback = "acl.tokens.default" if self._agent.access.tokens.default else "anonymous"
        _log.warning(
            "watch result is empty and may be filtered by ACLs, give the watch a token with the needed permissions",
            extra=fields(
                watch=query.path,
                token_source="the watch's token" if "token" in query.params else fallback,
                needs_read=query.describe_needed_rules(),
            ),
        )

    def _start_handler(self, watch: Watch, index: int, result: str) -> asyncio.Task[bool]:
        handler = self._handlers.spawn(self._handle(watch, index, result))
        self._handled[handler] = watch
        handler.add_done_callback(self._handled.pop)
        return handler

    async def _handle(self, watch: Watch, index: int, result: str) -> bool:
        """Run the handler once, and return whether it must run again. A script never does, because it may be unsafe to repeat."""
        try:
            if isinstance(watch.handler, HttpHandler):
                output = await self._http.send(watch.handler, index, result)
            else:
                output = await run_script(watch.handler, index, result)
        except (HandlerFailed, OSError, ValueError) as error:
            if isinstance(watch.handler, HttpHandler):
                _log.warning("watch handler failed, will retry", extra=fields(watch=watch.query.path, error=error))
                return True
            _log.error("watch handler failed, the next change runs it again", extra=fields(watch=watch.query.path, error=error))
        else:
            _log.debug("watch handler finished", extra=fields(watch=watch.query.path, output=output))
        return False


class _Delivery:
    """Delivery of one watch's results to its handler, with retries until a newer result replaces the failed one.

    `start_handler` returns a task whose result says whether the handler must run again. Two such tasks never overlap.
    """

    def __init__(
        self, watch: Watch, start_handler: Callable[[int, str], asyncio.Task[bool]], tasks: BackgroundTasks, rng: Random
    ) -> None:
        self._type = watch.query.type
        self._start_handler = start_handler
        self._tasks = tasks
        self._rng = rng
        self._result = ""
        self._attempt: asyncio.Task[bool] | None = None
        self._retries: asyncio.Task[None] | None = None

    async def submit(self, index: int, result: str) -> None:
        """Return after the first attempt, so that the watch reads only the latest result for a slow handler."""
        self.close()
        is_undelivered = self._attempt is not None and await asyncio.shield(self._attempt)
        self._result = replace_undelivered(self._type, self._result, result) if is_undelivered else result
        if await self._try(index):
            self._retries = self._tasks.spawn(self._retry(index))

    def close(self) -> None:
        """Stop the retries. A running handler continues."""
        cancel_task(self._retries)
        self._retries = None

    async def _try(self, index: int) -> bool:
        self._attempt = self._start_handler(index, self._result)
        return await asyncio.shield(self._attempt)

    async def _retry(self, index: int) -> None:
        backoff = Backoff(first_seconds=_FIRST_RESEND_SECONDS, max_seconds=_MAX_RESEND_SECONDS)
        while True:
            await asyncio.sleep(backoff.advance(self._rng))
            if not await self._try(index):
                return
