"""Definitions and TCP servers for the tests of health checks."""

import asyncio
import functools
import socket
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine
from contextlib import asynccontextmanager
from typing import Any

import pytest
import uvloop

from discovery.local.checks.http import HttpProbe
from discovery.local.checks.result import Result
from discovery.model.definitions import CheckSpec
from discovery.tasks.event_loop import EventLoop

TIMEOUT = 30.0


def on_both_loops(test: Callable[..., Coroutine[Any, Any, None]]) -> Callable[..., None]:
    """Run a test on the event loop of agents and on that of simulations, whose transports differ."""

    @functools.wraps(test)
    def run(**fixtures: object) -> None:
        uvloop.run(asyncio.wait_for(test(**fixtures), 2 * TIMEOUT), loop_factory=EventLoop)
        asyncio.run(asyncio.wait_for(test(**fixtures), 2 * TIMEOUT))

    return run


def closed_port(kind: socket.SocketKind = socket.SOCK_STREAM) -> int:
    with socket.socket(socket.AF_INET, kind) as sock:
        sock.bind(("127.0.0.1", 0))
        port: int = sock.getsockname()[1]
        return port


async def http_check(spec: CheckSpec, *, timeout: float = TIMEOUT, limit: int = 4096) -> Result:
    return await HttpProbe(spec, timeout, limit).run()


@asynccontextmanager
async def tcp_server(
    handle: Callable[[asyncio.StreamReader, asyncio.StreamWriter], Awaitable[None]],
) -> AsyncIterator[str]:
    server = await asyncio.start_server(handle, "127.0.0.1", 0)
    host, port = server.sockets[0].getsockname()
    try:
        yield f"{host}:{port}"
    finally:
        server.close()


@pytest.fixture(autouse=True)
def remove_proxies(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("http_proxy", "https_proxy", "no_proxy"):
        monkeypatch.delenv(name, raising=False)
        monkeypatch.delenv(name.upper(), raising=False)
