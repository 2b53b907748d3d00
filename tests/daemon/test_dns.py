"""The DNS server is created with the first query, and a failure then does not go unnoticed."""

import asyncio
import errno
from collections.abc import AsyncIterator

import dns.asyncquery
import dns.message
import dns.rcode
import pytest

from discovery.daemon import dns as deferred
from discovery.dns.options import DnsOptions
from tests.dns.catalog import reference_catalog
from tests.dns.helpers import HOST, TIMEOUT_SECONDS, make_server


class Listener:
    """Deferred server on a free port. `failed` is set when it reports a failure."""

    def __init__(self) -> None:
        self.failed = asyncio.Event()
        self.server = deferred.DeferredDnsServer(
            lambda options: make_server(reference_catalog(), options), DnsOptions(), self.failed.set
        )
        self.server.start([(HOST, 0)])
        self.port: int = self.server._sockets[0][0].getsockname()[1]

    async def query(self, name: str) -> int:
        response = await dns.asyncquery.udp(dns.message.make_query(name, "A"), HOST, TIMEOUT_SECONDS, self.port)
        return response.rcode()


@pytest.fixture
async def listener() -> AsyncIterator[Listener]:
    created = Listener()
    yield created
    await created.server.stop()


async def test_reload_before_the_first_query_applies(listener: Listener) -> None:
    listener.server.reconfigure(DnsOptions(domain="example."))
    assert await listener.query("web.service.example") == dns.rcode.NOERROR


async def test_query_is_answered_after_a_failed_import(listener: Listener, monkeypatch: pytest.MonkeyPatch) -> None:
    failures = [OSError(errno.EMFILE, "Too many open files")]

    async def load_module(name: str) -> None:
        if failures:
            raise failures.pop()

    monkeypatch.setattr(deferred, "load_module", load_module)
    monkeypatch.setattr(deferred, "_RETRY_SECONDS", 0.0)
    assert await listener.query("web.service.consul") == dns.rcode.NOERROR
    assert not failures


async def test_server_that_cannot_be_created_is_reported(listener: Listener, caplog: pytest.LogCaptureFixture) -> None:
    listener.server.reconfigure(DnsOptions(domain="a..b"))
    query = asyncio.create_task(listener.query("web.service.consul"))
    await asyncio.wait_for(listener.failed.wait(), TIMEOUT_SECONDS)
    query.cancel()
    assert "failed to start the DNS server" in caplog.text
