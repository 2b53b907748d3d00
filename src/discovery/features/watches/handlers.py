"""Handlers of watches: programs and HTTP requests."""

import asyncio
import os
from collections.abc import Sequence
from typing import Final

from discovery.local.checks.http import HttpClient, HttpProbe
from discovery.local.checks.program import run_program
from discovery.local.checks.tls import TlsContexts
from discovery.model.definitions import CheckSpec
from discovery.model.records import PASSING
from discovery.model.watches import INDEX_VARIABLE

from .validation import HttpHandler

_OUTPUT_BYTES: Final = 4096


class HandlerFailed(Exception):
    """Handler that has not accepted a result. The text includes the end of its output."""


async def run_script(args: Sequence[str], index: int, result: str) -> str:
    """Run a program with `result` on its stdin, and return its output. Raises `HandlerFailed`, `OSError` and `ValueError`."""
    # The event loop would give the program a socket, which cannot be opened as /dev/stdin.
    reader, writer = os.pipe()
    with os.fdopen(reader, "rb"):
        pipe, _ = await asyncio.get_running_loop().connect_write_pipe(asyncio.Protocol, os.fdopen(writer, "wb"))
        try:
            pipe.write(result.encode())
            pipe.close()
            environment = {**os.environ, INDEX_VARIABLE: str(index)}
            code, output = await run_program(args, None, _OUTPUT_BYTES, stdin=reader, environment=environment)
        finally:
            if pipe.get_write_buffer_size():
                pipe.abort()
    if code:
        raise HandlerFailed(f"{args[0]} ended with exit status {code}, output: {output.captured()}")
    return output.captured()


class HttpSender:
    """Client for all HTTP handlers. It trusts the certificate authorities of the system."""

    def __init__(self) -> None:
        self._client = HttpClient()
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
        context = await asyncio.to_thread(self._tls.context, request)
        outcome = await HttpProbe(request, self._client, handler.timeout_seconds, _OUTPUT_BYTES, context).run()
        if outcome.status != PASSING:
            raise HandlerFailed(outcome.output)
        return outcome.output

    async def close(self) -> None:
        await self._client.close()
