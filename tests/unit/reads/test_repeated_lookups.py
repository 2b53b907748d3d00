"""Repeated DNS lookups whose replies have no watch are refreshed with blocking queries."""

import asyncio
from collections.abc import Awaitable, Callable

import pytest

from discovery.base.errors import DiscoveryError, NoServers
from discovery.model.rpc import methods
from discovery.model.rpc.requests import ServiceSpecificRequest
from discovery.reads.dns_reads import IDLE_SECONDS, REPEAT_SECONDS, DnsReads
from discovery.reads.record import Holder
from discovery.reads.records import MAX_SILENCE_SECONDS, Records
from discovery.syntax.duration import Duration
from tests.unit.dns.catalog import FakeCatalog, reference_catalog
from tests.unit.http.identities import UNRESTRICTED
from tests.unit.local.helpers import run_ready_tasks, simulate

WEB = ServiceSpecificRequest(datacenter="dc1", service_name="web", allow_stale=True, max_age=Duration.from_seconds(1))


async def lookup(cache: DnsReads, request: ServiceSpecificRequest = WEB) -> int:
    """Return the number of instances."""
    return len((await cache.call_watched(methods.HEALTH_SERVICE_NODES, request)).reply.nodes)


def run(scenario: Callable[[FakeCatalog, DnsReads], Awaitable[None]]) -> None:
    async def run_scenario() -> None:
        catalog = reference_catalog()
        catalog.returns_watches = False
        cache = DnsReads(catalog, Records(UNRESTRICTED, "dc1"), down_policy="")
        await scenario(catalog, cache)
        await cache.close()

    simulate(run_scenario())


def count_refreshed(cache: DnsReads) -> int:
    return cache._records.counts[Holder.REPEATED]


def count_lookups(catalog: FakeCatalog) -> int:
    return sum(request.min_query_index == 0 for _, request in catalog.calls)


def test_repeated_lookup_is_cached() -> None:
    async def scenario(catalog: FakeCatalog, cache: DnsReads) -> None:
        for _ in range(5):
            assert await lookup(cache) == 2
        assert count_lookups(catalog) == 2
        for _ in range(20):
            await asyncio.sleep(REPEAT_SECONDS * 0.9)
            assert await lookup(cache) == 2
        assert count_lookups(catalog) == 2
        assert count_refreshed(cache) == 1

    run(scenario)


def test_rare_lookup_is_not_cached() -> None:
    async def scenario(catalog: FakeCatalog, cache: DnsReads) -> None:
        for _ in range(5):
            await lookup(cache)
            await asyncio.sleep(REPEAT_SECONDS * 1.1)
        assert (count_lookups(catalog), count_refreshed(cache)) == (5, 0)

    run(scenario)


def test_next_lookup_returns_change() -> None:
    async def scenario(catalog: FakeCatalog, cache: DnsReads) -> None:
        await lookup(cache)
        cached = await cache.call_watched(methods.HEALTH_SERVICE_NODES, WEB)
        await run_ready_tasks()
        assert cached.watch is not None
        assert not cached.watch.fired
        for added in range(1, 4):
            catalog.add_service(catalog.nodes[0], "web", 90 + added)
            await run_ready_tasks()
            assert cached.watch.fired
            assert await lookup(cache) == 2 + added
        assert count_lookups(catalog) == 2

    run(scenario)


def test_other_rows_at_the_same_index_end_the_cached_reply() -> None:
    """Another datacenter returns them when the token has lost permissions only there."""

    async def scenario(catalog: FakeCatalog, cache: DnsReads) -> None:
        await lookup(cache)
        cached = await cache.call_watched(methods.HEALTH_SERVICE_NODES, WEB)
        catalog.instances = []
        await asyncio.sleep(MAX_SILENCE_SECONDS)
        assert cached.watch is not None
        assert cached.watch.fired
        assert await lookup(cache) == 0

    run(scenario)


def test_unused_reply_is_dropped() -> None:
    async def scenario(catalog: FakeCatalog, cache: DnsReads) -> None:
        await lookup(cache)
        cached = await cache.call_watched(methods.HEALTH_SERVICE_NODES, WEB)
        await asyncio.sleep(IDLE_SECONDS + MAX_SILENCE_SECONDS)
        assert (count_refreshed(cache), catalog.blocked_queries) == (0, 0)
        assert cached.watch is not None
        assert cached.watch.fired

    run(scenario)


def test_reply_expires_if_server_does_not_respond() -> None:
    async def scenario(catalog: FakeCatalog, cache: DnsReads) -> None:
        await lookup(cache)
        cached = await cache.call_watched(methods.HEALTH_SERVICE_NODES, WEB)
        catalog.never_responds = True
        await asyncio.sleep(MAX_SILENCE_SECONDS + 0.01)
        assert cached.watch is not None
        assert cached.watch.fired
        assert count_refreshed(cache) == 0

    run(scenario)


def test_next_lookup_after_failure_raises_error() -> None:
    async def scenario(catalog: FakeCatalog, cache: DnsReads) -> None:
        await lookup(cache)
        cached = await cache.call_watched(methods.HEALTH_SERVICE_NODES, WEB)
        await run_ready_tasks()
        catalog.failure = NoServers()
        catalog.notify_change()
        await run_ready_tasks()
        assert cached.watch is not None
        assert cached.watch.fired
        with pytest.raises(DiscoveryError):
            await lookup(cache)
        catalog.failure = None
        assert await lookup(cache) == 2

    run(scenario)


def test_server_without_blocking_queries_is_not_called_in_loop() -> None:
    async def scenario(catalog: FakeCatalog, cache: DnsReads) -> None:
        catalog.index = 0
        for _ in range(10):
            await lookup(cache)
            await run_ready_tasks()
        assert len(catalog.calls) <= 20

    run(scenario)


def test_consistent_reads_are_not_cached() -> None:
    async def scenario(catalog: FakeCatalog, cache: DnsReads) -> None:
        for _ in range(5):
            await lookup(cache, ServiceSpecificRequest(datacenter="dc1", service_name="web"))
        assert (count_lookups(catalog), count_refreshed(cache)) == (5, 0)

    run(scenario)


def test_refresh_ends_when_a_view_answers() -> None:
    async def scenario(catalog: FakeCatalog, cache: DnsReads) -> None:
        await lookup(cache)
        await lookup(cache)
        catalog.returns_watches = True
        await asyncio.sleep(MAX_SILENCE_SECONDS)
        assert (count_refreshed(cache), catalog.blocked_queries) == (0, 0)

    run(scenario)


def test_replies_with_watch_are_not_cached() -> None:
    async def scenario(catalog: FakeCatalog, cache: DnsReads) -> None:
        catalog.returns_watches = True
        for _ in range(5):
            await lookup(cache)
        assert (count_lookups(catalog), count_refreshed(cache)) == (5, 0)

    run(scenario)
