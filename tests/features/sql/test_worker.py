"""Time limits of the SQL process, with short times and without a process."""

import asyncio
import socket
import threading
from contextlib import closing
from unittest.mock import Mock

import pytest

from discovery.acl.identity import EVERYONE, Identity, TokenUnknown
from discovery.daemon.children.channel import Channel
from discovery.features.sql.control import Login, LoginResult, Revoked, Settings, ToProcess
from discovery.features.sql.process import server, worker
from discovery.features.sql.token_watcher import TokenWatcher
from discovery.transport.tls import PortableTls, TlsOptions


async def test_call_that_ignores_its_timeout_ends_the_process(monkeypatch: pytest.MonkeyPatch) -> None:
    ended, session = threading.Event(), Mock()
    monkeypatch.setattr(worker, "end_process", ended.set)
    monkeypatch.setattr(worker, "_IGNORED_PROCESSOR_SECONDS", 0.05)

    def ignore() -> None:
        while not ended.is_set():
            pass

    try:
        await asyncio.wait_for(worker.Worker(worker.Threads(Mock()), session, "", 0.01, Mock()).run(ignore), 60)
    finally:
        ended.set()
    session.interrupt.assert_called_with(is_timeout=True)


async def test_call_that_waits_is_interrupted_again_and_ends_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    end_process, interruptions = Mock(), threading.Semaphore(0)
    monkeypatch.setattr(worker, "end_process", end_process)
    monkeypatch.setattr(worker, "_IGNORED_PROCESSOR_SECONDS", 0.2)
    session = Mock(interrupt=lambda **_: interruptions.release())
    running = worker.Worker(worker.Threads(Mock()), session, "", 0.01, Mock())
    assert await running.run(lambda: all(interruptions.acquire(timeout=60) for _ in range(3)))
    end_process.assert_not_called()


async def test_client_that_does_not_log_in_is_disconnected(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(server, "LOGIN_SECONDS", 0.05)
    monkeypatch.setattr(server, "MemoryLimit", Mock())
    monkeypatch.setattr(server, "Instances", Mock())
    settings = Settings(
        has_acls=True, tls=PortableTls(TlsOptions()), statement_timeout_seconds=1, max_memory_bytes=1, max_connections=1
    )
    running = server.Server(Mock(), settings, Mock())
    with socket.create_server(("127.0.0.1", 0)) as listener:
        running.start([listener])
        reader, writer = await asyncio.open_connection(*listener.getsockname())
        with closing(writer):
            assert await asyncio.wait_for(reader.read(), 60) == b""
        await running.stop()


async def test_token_that_expires_without_an_event_is_revoked() -> None:
    outcomes = [EVERYONE, EVERYONE]

    async def resolve(_secret: str) -> Identity:
        if not outcomes:
            raise TokenUnknown
        return outcomes.pop()

    agent_end, process_end = [await Channel.open(end) for end in socket.socketpair()]
    with closing(agent_end), closing(process_end):
        watcher = TokenWatcher(Mock(resolve=resolve), agent_end)
        watcher.check(Login(1, "secret"))
        messages = process_end.receive(ToProcess)
        assert [type(await asyncio.wait_for(anext(messages), 60)) for _ in range(2)] == [LoginResult, Revoked]
        await watcher.close()
