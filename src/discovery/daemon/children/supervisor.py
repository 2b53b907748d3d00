"""Code with which the agent starts a child process, logs its output, restarts it and ends it."""

import asyncio
import logging
import os
import signal
import socket
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import closing, suppress
from typing import Final

import msgspec

from discovery.base.backoff import Backoff
from discovery.tasks import runtime, start_task
from discovery.telemetry import Counter, fields

from .channel import Channel, LogLine

_log = logging.getLogger(__name__)

_STABLE_SECONDS: Final = 10.0
"""Run time after which a child counts as stable. If a stable child ends, it is restarted after the shortest pause."""
_EXIT_SECONDS: Final = 10.0
"""Time that a child has to end after its channel has closed."""
_VARIABLES: Final = ("PATH", "HOME", "TMPDIR", "TZ", "LANG", "LC_", "LD_", "DYLD_", "PYTHON", "OPENSSL_")
"""Name prefixes of the environment variables that a child inherits.

All other variables are withheld, because they may contain tokens or cloud credentials.
"""


class Supervisor:
    """Supervisor of one child process. The child runs `module`, which must call `child.run_child`, and inherits `sockets`.

    `serve` is called for each start of the child. It sends the settings, and handles messages until the channel closes.
    `variables` are added to the child's environment, and must not be secret.
    """

    def __init__(
        self,
        name: str,
        module: str,
        sockets: Sequence[socket.socket],
        serve: Callable[[Channel], Awaitable[None]],
        variables: Mapping[str, str] | None = None,
    ) -> None:
        self._name = name
        self._module = module
        self._sockets = sockets
        self._serve = serve
        self._environment = {name: value for name, value in os.environ.items() if name.startswith(_VARIABLES)}
        self._environment.update(variables or {})

    async def run(self, restarts: Counter) -> None:
        """Run the child process, and restart it whenever it ends. On cancellation, stop the child and wait for its exit."""
        backoff = Backoff(first_seconds=0.1, max_seconds=10.0)
        while True:
            started = runtime.monotonic()
            try:
                status = await self._run_once()
                reason = f"exit status {status}" if status >= 0 else f"signal {-status} ({signal.strsignal(-status)})"
            except OSError as error:
                reason = f"it cannot be started: {error}"
            if runtime.monotonic() - started > _STABLE_SECONDS:
                backoff.reset()
            pause = backoff.advance()
            restarts.inc()
            _log.error("child process ended, will restart", extra=fields(process=self._name, reason=reason, retry_seconds=pause))
            await asyncio.sleep(pause)

    async def _run_once(self) -> int:
        own_end, child_end = socket.socketpair()
        with child_end, closing(await Channel.open(own_end)) as channel:
            process = await runtime.current().start_child(self._module, [child_end, *self._sockets], self._environment)
            child_end.close()
            _log.info("child process started", extra=fields(process=self._name, pid=process.pid))
            assert process.stderr is not None
            logging_task = start_task(self._copy_log(process.stderr))
            try:
                await self._serve(channel)
            finally:
                channel.close()
                status = await _wait_or_kill(process)
                await logging_task
        return status

    async def _copy_log(self, stderr: asyncio.StreamReader) -> None:
        while not stderr.at_eof():
            # A line above the reader's limit is dropped.
            with suppress(ValueError):
                if text := (await stderr.readline()).strip():
                    self._log_line(text)

    def _log_line(self, text: bytes) -> None:
        try:
            line = msgspec.json.decode(text, type=LogLine)
        except ValueError:
            _log.warning("output of a child process", extra=fields(process=self._name, text=text.decode(errors="replace")))
        else:
            logging.getLogger(line.logger).log(line.level, "%s", line.event, extra=fields(**line.fields))


async def _wait_or_kill(process: runtime.Child) -> int:
    try:
        with suppress(TimeoutError):
            await asyncio.wait_for(process.wait(), _EXIT_SECONDS)
    finally:
        if process.returncode is None:
            process.kill()
    return await process.wait()
