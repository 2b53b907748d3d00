"""Sharing and isolation of lookups, with real threads and a fake `getaddrinfo`."""

import asyncio
import errno
import socket
import threading
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import aiohttp
import pytest
import uvloop

from discovery.tasks import resolver
from discovery.tasks.event_loop import EventLoop
from discovery.tasks.resolver import resolve_host
from tests.framework.waiting import wait_until

TIMEOUT_SECONDS = 60
ADDRESSES = ["127.0.0.1"]


class FakeResolver:
    """Resolver in which the names that start with `silent` wait for `recovered`."""

    def __init__(self) -> None:
        self.calls: list[str] = []
        self.recovered = threading.Event()
        self.tasks: list[asyncio.Task[list[str]]] = []

    def getaddrinfo(self, host: str, *_: object, **__: object) -> Any:
        self.calls.append(host)
        if host.startswith("silent"):
            self.recovered.wait()
        return [(socket.AF_INET, socket.SOCK_STREAM, 0, "", (ADDRESSES[0], 0))]

    async def flood(self, pattern: str) -> None:
        self.recovered.clear()
        self.calls.clear()
        self.tasks = [asyncio.create_task(resolve_host(pattern.format(number))) for number in range(500)]
        await wait_until(lambda: len(self.calls) > 64, "more than 64 lookups", TIMEOUT_SECONDS)

    async def recover(self) -> None:
        self.recovered.set()
        await asyncio.gather(*self.tasks, return_exceptions=True)


@pytest.fixture
async def system(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> AsyncIterator[FakeResolver]:
    fake = FakeResolver()
    (tmp_path / "hosts").write_text("127.0.0.1 first Listed.test # silent1.test\n")
    monkeypatch.setattr(resolver, "_HOSTS_FILE", tmp_path / "hosts")
    monkeypatch.setattr(resolver, "_SLOW_SECONDS", TIMEOUT_SECONDS)
    monkeypatch.setattr(socket, "getaddrinfo", fake.getaddrinfo)
    yield fake
    await fake.recover()


@pytest.mark.parametrize("ip", ["192.0.2.1", "::1", "fe80::1%lo", "::ffff:192.0.2.1"])
def test_ip_address_never_waits(ip: str) -> None:
    with pytest.raises(StopIteration) as finished:
        resolve_host(ip).send(None)
    assert finished.value.value == [ip]


async def test_callers_share_a_lookup_even_after_timeouts(system: FakeResolver) -> None:
    first = asyncio.create_task(resolve_host("silent.test"))
    await wait_until(lambda: bool(system.calls), "the lookup", TIMEOUT_SECONDS)
    first.cancel()
    for _ in range(5):
        with pytest.raises(TimeoutError):
            await resolve_host("SILENT.test", 0.001)
    system.recovered.set()
    assert await resolve_host("silent.test") == ADDRESSES
    assert system.calls == ["silent.test"]


async def test_abandoned_lookups_never_start(system: FakeResolver) -> None:
    await system.flood("silent{}.test")
    with pytest.raises(OSError, match="all lookup threads") as failure:
        await resolve_host("queued.test", 0.01)
    assert failure.value.errno == errno.EAGAIN
    for task in system.tasks:
        task.cancel()
    await wait_until(lambda: len(asyncio.all_tasks()) <= len(system.calls) + 1, "the other tasks to finish", TIMEOUT_SECONDS)
    await system.recover()
    await resolve_host("last.test")
    assert len(system.calls) == 66


@pytest.mark.parametrize("pattern", ["silent{}.test", "silent.{}.test", "silent{}"])
async def test_new_silent_names_do_not_delay_local_or_known_names(system: FakeResolver, pattern: str) -> None:
    await resolve_host("known.test")
    await system.flood(pattern)
    for name in ("localhost", "listed.test", "first", "known.test"):
        assert await resolve_host(name, TIMEOUT_SECONDS) == ADDRESSES


async def test_sudden_outage_of_a_domain_does_not_delay_others(system: FakeResolver) -> None:
    await resolve_host("web.service.consul")
    await system.flood("silent{}.test")
    await system.recover()
    await system.flood("silent{}.test")
    for name in ("localhost", "listed.test", "web.service.consul", "new.test"):
        assert await resolve_host(name, TIMEOUT_SECONDS) == ADDRESSES


async def test_names_known_to_be_slow_delay_no_other_name(system: FakeResolver, monkeypatch: pytest.MonkeyPatch) -> None:
    await resolve_host("known.test")
    monkeypatch.setattr(resolver, "_SLOW_SECONDS", 0)
    await system.flood("silent{}.test")
    await system.recover()
    await system.flood("silent{}.test")
    for name in ("known.test", "new.test"):
        assert await resolve_host(name, TIMEOUT_SECONDS) == ADDRESSES


def test_libraries_reach_the_resolver_through_the_event_loop(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(socket, "getaddrinfo", FakeResolver().getaddrinfo)

    async def look_up() -> None:
        assert [found["host"] for found in await aiohttp.ThreadedResolver().resolve("a.test", 80)] == ADDRESSES
        loop = asyncio.get_running_loop()
        assert (await loop.getaddrinfo("fe80::1%1", "80"))[0][4] == ("fe80::1", 80, 0, 1)
        for port in ("x", "-1", "65536"):
            with pytest.raises(socket.gaierror, match="invalid port"):
                await loop.getaddrinfo("a.test", port)

    uvloop.run(look_up(), loop_factory=EventLoop)
