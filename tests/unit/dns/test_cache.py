"""Tests of the cache of encoded responses: when responses are cached, and for how long."""

import math
import random
import struct
from typing import Final

import dns.edns
import pytest

from discovery.dns.cache import (
    LONG_RESPONSE_BYTES,
    MAX_AGE_SECONDS,
    MAX_CURRENT_SECONDS,
    MAX_LONG_VARIANTS,
    MAX_VARIANTS,
    REFRESH_SECONDS,
    VARIANT_AGE_SECONDS,
    CachedResponse,
    ResponseCache,
)
from discovery.dns.options import DnsOptions
from tests.framework.waiting import wait_until
from tests.unit.dns.catalog import FakeCatalog, FakeWatch, reference_catalog
from tests.unit.dns.helpers import running_server

KEY: Final = b"query"


class NumberedResponses:
    """Response builder whose responses contain consecutive numbers."""

    def __init__(self) -> None:
        self.count = 0

    def __call__(self) -> bytes:
        self.count += 1
        return b"id" + struct.pack("!I", self.count)


def cached_response(
    build: NumberedResponses,
    watch: FakeWatch | None = None,
    *,
    has_variants: bool = True,
    leader_only: bool = False,
    example: bytes = b"abcd",
    valid_seconds: float = math.inf,
) -> CachedResponse:
    return CachedResponse(
        build,
        example,
        watch=watch or FakeWatch(),
        has_variants=has_variants,
        leader_only=leader_only,
        created_at=0.0,
        valid_seconds=valid_seconds,
    )


def make_cache(*, holds_lease: bool = True, max_entries: int = 4, max_bytes: int = 1 << 20) -> ResponseCache:
    return ResponseCache(lambda: holds_lease, random.Random(1), max_entries=max_entries, max_bytes=max_bytes)


def next_numbers(cache: ResponseCache, count: int, now: float) -> list[int]:
    return [int.from_bytes(cached.next_variant(now)) for _ in range(count) if (cached := cache.get(KEY, now))]


def test_cache_rotates_variants_and_renews_them() -> None:
    cache, build = make_cache(), NumberedResponses()
    cache.add(KEY, cached_response(build), 0.0)
    assert next_numbers(cache, MAX_VARIANTS, 0.5) == list(range(1, MAX_VARIANTS + 1))
    kept = next_numbers(cache, MAX_VARIANTS, 0.5)
    assert kept == list(range(MAX_VARIANTS + 1, 2 * MAX_VARIANTS + 1))
    assert sorted(next_numbers(cache, MAX_VARIANTS, 1.0)) == kept
    assert next_numbers(cache, 1, 0.5 + VARIANT_AGE_SECONDS) == [2 * MAX_VARIANTS + 1]


def test_long_responses_have_fewer_variants() -> None:
    cache, build = make_cache(), NumberedResponses()
    cache.add(KEY, cached_response(build, example=b"x" * (LONG_RESPONSE_BYTES + 1)), 0.0)
    next_numbers(cache, MAX_LONG_VARIANTS, 0.5)
    assert len(set(next_numbers(cache, 100, 0.5))) == MAX_LONG_VARIANTS


def test_only_frequent_names_take_space_for_variants() -> None:
    cache, example = make_cache(max_entries=100, max_bytes=100_000), b"x" * 1000
    for key in (*(b"%d" % number for number in range(18)), KEY):
        cache.add(key, cached_response(NumberedResponses(), example=example), 0.0)
    for second in range(4):
        next_numbers(cache, MAX_VARIANTS - 1, second)
    assert len(cache) == 19
    next_numbers(cache, MAX_VARIANTS + 1, 4.0)
    assert (len(cache), cache.get(b"0", 4.0), cache.get(KEY, 4.0) is not None) == (16, None, True)


@pytest.mark.parametrize(("valid_seconds", "seconds"), [(math.inf, MAX_CURRENT_SECONDS), (9.0, 9.0)])
def test_response_stays_while_the_server_follows_its_leader(valid_seconds: float, seconds: float) -> None:
    has_leader = True
    cache = ResponseCache(bool, random.Random(1), max_entries=4, max_bytes=1 << 20, sees_changes=lambda: has_leader)
    for key in (b"kept", b"cut off"):
        cache.add(key, cached_response(NumberedResponses(), valid_seconds=valid_seconds), 0.0)
    assert cache.get(b"kept", seconds - 0.1) is not None
    assert cache.get(b"kept", seconds) is None
    has_leader = False
    assert cache.get(b"cut off", REFRESH_SECONDS) is None


def test_response_without_variants_is_encoded_once() -> None:
    cache, build = make_cache(), NumberedResponses()
    cache.add(KEY, cached_response(build, has_variants=False, example=build()), 0.0)
    assert next_numbers(cache, 5, 0.5) + next_numbers(cache, 5, 0.5 + VARIANT_AGE_SECONDS) == [1] * 10


def test_fired_watch_invalidates_response() -> None:
    cache, watch = make_cache(), FakeWatch()
    cache.add(KEY, cached_response(NumberedResponses(), watch), 0.0)
    assert cache.get(KEY, 0.0) is not None
    watch.fired = True
    assert cache.get(KEY, 0.0) is None
    assert len(cache) == 0
    cache.add(KEY, cached_response(NumberedResponses(), watch), 0.0)
    assert len(cache) == 0


@pytest.mark.parametrize(
    ("is_busy", "valid_seconds", "expected_seconds"),
    [
        (False, math.inf, REFRESH_SECONDS),
        (True, math.inf, MAX_AGE_SECONDS),
        (False, 1.0, 1.0),
        (True, 1.0, 1.0),
        (True, 9.0, 9.0),
    ],
)
def test_response_expires_after_maximum_age(is_busy: bool, valid_seconds: float, expected_seconds: float) -> None:
    cache = make_cache()
    cache.add(KEY, cached_response(NumberedResponses(), valid_seconds=valid_seconds), 0.0)
    assert cache.get(KEY, expected_seconds - 0.1, is_busy=is_busy) is not None
    assert cache.get(KEY, expected_seconds, is_busy=is_busy) is None


def test_busy_agent_serves_no_changed_response_and_needs_the_lease() -> None:
    cache, watch = make_cache(holds_lease=False), FakeWatch()
    cache.add(b"changed", cached_response(NumberedResponses(), watch), 0.0)
    cache.add(b"leader", cached_response(NumberedResponses(), leader_only=True), 0.0)
    watch.fired = True
    assert [cache.get(key, 0.0, is_busy=True) for key in (b"changed", b"leader")] == [None, None]


@pytest.mark.parametrize("holds_lease", [False, True])
def test_leader_only_response_requires_lease(holds_lease: bool) -> None:
    cache = make_cache(holds_lease=holds_lease)
    cache.add(KEY, cached_response(NumberedResponses(), leader_only=True), 0.0)
    assert (cache.get(KEY, 0.0) is not None) == holds_lease


def test_cache_evicts_least_recently_used_response() -> None:
    cache = make_cache(max_entries=2)
    for key in (b"a", b"b"):
        cache.add(key, cached_response(NumberedResponses()), 0.0)
    assert cache.get(b"a", 0.0)
    cache.add(b"c", cached_response(NumberedResponses()), MAX_AGE_SECONDS)
    assert cache.get(b"b", 0.0) is None
    assert cache.get(b"a", 0.0)
    assert cache.get(b"c", 0.0)


def look_up(cache: ResponseCache, key: bytes) -> bool:
    """Return whether the response was cached, and offer it to the cache if not."""
    if cache.get(key, 0.0) is not None:
        return True
    cache.add(key, cached_response(NumberedResponses()), 0.0)
    return False


@pytest.mark.parametrize("names", [101, 150, 400])
def test_names_that_do_not_fit_still_hit_in_proportion(names: int) -> None:
    cache = make_cache(max_entries=100)
    for _ in range(10):
        hits = sum(look_up(cache, b"%d" % number) for number in range(names))
    assert hits >= 70


def test_frequent_name_enters_a_full_cache_and_stays() -> None:
    cache = make_cache(max_entries=100)
    hits = 0
    for number in range(5000):
        look_up(cache, b"%d" % number)
        hits += number >= 100 and look_up(cache, b"frequent")
    assert hits > 4800


def test_cache_size_in_bytes_is_limited() -> None:
    example = b"x" * 100
    entry_bytes = cached_response(NumberedResponses(), example=example).memory_bytes
    cache = make_cache(max_entries=1000, max_bytes=10 * entry_bytes)
    for index in range(100):
        cache.add(b"%d" % index, cached_response(NumberedResponses(), example=example), 0.0)
    assert len(cache) == 9
    cache.add(b"large", cached_response(NumberedResponses(), example=b"x" * 200), 0.0)
    assert cache.get(b"large", 0.0) is None
    assert len(cache) == 9


# --- Cache in the server ---------------------------------------------------------------------------------------------


async def test_repeated_query_reads_catalog_only_after_change() -> None:
    catalog = reference_catalog()
    async with running_server(catalog) as client:
        for _ in range(5):
            assert len((await client.query("web.service.consul")).answer) == 2
        assert len(catalog.calls) == 1
        assert client.server.hits == 4
        catalog.add_service(catalog.nodes[0], "web", 82, address="10.1.2.4")
        assert len((await client.query("web.service.consul")).answer) == 3
        catalog.remove("web")
        assert (await client.query("web.service.consul")).rcode == "NXDOMAIN"
        catalog.add_service(catalog.nodes[0], "web", 83)
        assert (await client.query("web.service.consul")).rcode == "NOERROR"


@pytest.mark.parametrize(
    ("name", "record_type"),
    [("web.service.consul", "SRV"), ("node1.node.consul", "A"), ("nope.service.consul", "A"), ("consul", "SOA")],
)
async def test_responses_are_cached(name: str, record_type: str) -> None:
    async with running_server() as client:
        first = await client.query(name, record_type)
        again = await client.query(name, record_type)
        assert client.server.hits == 1
        assert (first.rcode, first.answer, first.authority) == (again.rcode, again.answer, again.authority)
        assert first.message.id != again.message.id


async def test_different_queries_have_separate_cache_entries() -> None:
    async with running_server() as client:
        assert (await client.query("web.service.consul")).edns is None
        assert (await client.query("web.service.consul", edns=1232)).edns == 1232
        assert (await client.query("web.service.consul", edns=600)).edns == 600
        assert len((await client.query("big.service.consul", tcp=True)).answer) == 12
        assert len((await client.query("big.service.consul")).answer) == 3
        assert client.server.hits == 0


@pytest.mark.parametrize("tcp", [False, True])
async def test_spellings_of_name_share_cached_response(tcp: bool) -> None:
    async with running_server() as client:
        for index, name in enumerate(("WeB.seRVice.CONSUL", "web.service.consul", "WEB.SERVICE.CONSUL")):
            response = await client.query(name, "SRV", tcp=tcp)
            assert all(line.startswith(f"{name}. ") for line in response.answer)
            assert any(line.endswith(" 80 node1.node.dc1.consul.") for line in response.answer)
            assert any(line.startswith("node1.node.dc1.consul. ") for line in response.additional)
            assert client.server.hits == index


async def test_owner_names_without_compression_match_query_spelling() -> None:
    async with running_server(options=DnsOptions(disable_compression=True)) as client:
        for name in ("WeB.service.consul", "web.service.consul", "WeB.service.consul"):
            assert all(line.startswith(f"{name}. ") for line in (await client.query(name)).answer)
        assert client.server.hits == 1


async def test_queries_with_different_cookies_share_cached_response() -> None:
    async with running_server() as client:
        for index in range(3):
            cookie = dns.edns.GenericOption(dns.edns.OptionType.COOKIE, bytes((index,)) * 8)
            response = await client.query("web.service.consul", edns=1232, options=[cookie])
            assert (len(response.answer), response.edns, response.message.options) == (2, 1232, ())
        assert client.server.hits == 2
        for _ in range(2):
            subnet = dns.edns.ECSOption("192.0.2.0", 24)
            response = await client.query("web.service.consul", edns=1232, options=[subnet])
            assert [option.to_text() for option in response.message.options] == ["ECS 192.0.2.0/24 scope/0"]
        assert client.server.hits == 2


async def test_prepared_queries_and_aliases_are_not_cached() -> None:
    async with running_server() as client:
        for name in ("webq.query.consul", "cnamesvc.service.consul"):
            await client.query(name)
            await client.query(name)
        assert client.server.hits == 0


async def test_alias_response_reflects_change_of_target() -> None:
    catalog = reference_catalog()
    async with running_server(catalog) as client:
        assert len((await client.query("cnamesvc.service.consul")).answer) == 3
        catalog.add_service(catalog.nodes[0], "web", 82, address="10.1.2.4")
        assert len((await client.query("cnamesvc.service.consul", edns=1232)).answer) == 4


async def test_replies_without_watch_are_not_cached() -> None:
    catalog = reference_catalog()
    catalog.returns_watches = False
    async with running_server(catalog, DnsOptions(allow_stale=False)) as client:
        for _ in range(3):
            await client.query("web.service.consul")
        assert len(catalog.calls) == 3
        assert client.server.hits == 0


async def test_repeated_lookups_on_remote_server_are_cached() -> None:
    catalog = reference_catalog()
    catalog.returns_watches = False
    async with running_server(catalog) as client:
        for _ in range(10):
            assert len((await client.query("web.service.consul", edns=1232)).answer) == 2
        assert client.server.hits == 8
        await wait_until(lambda: catalog.blocked_queries == 1, "the blocking query", pause_seconds=0)
        catalog.add_service(catalog.nodes[0], "web", 82, address="10.1.2.4")
        await wait_until(lambda: catalog.blocked_queries == 1, "the blocking query", pause_seconds=0)
        for _ in range(2):
            assert len((await client.query("web.service.consul", edns=1232)).answer) == 3
        assert client.server.hits == 9
        catalog.remove("web")
        await wait_until(lambda: catalog.blocked_queries == 1, "the blocking query", pause_seconds=0)
        assert (await client.query("web.service.consul")).rcode == "NXDOMAIN"


async def test_reconfiguration_clears_cache() -> None:
    async with running_server() as client:
        assert (await client.query("web.service.consul")).message.answer[0].ttl == 0
        client.server.reconfigure(DnsOptions(service_ttl={"*": 3}))
        assert (await client.query("web.service.consul")).message.answer[0].ttl == 3


async def test_consistent_responses_are_cached_only_on_leader() -> None:
    catalog = reference_catalog()
    async with running_server(catalog, DnsOptions(allow_stale=False)) as client:
        await client.query("web.service.consul")
        await client.query("web.service.consul")
        assert (len(catalog.calls), catalog.calls[0][1].allow_stale) == (1, False)
        catalog.is_leader = False
        await client.query("web.service.consul")
        assert len(catalog.calls) == 2


async def test_reply_older_than_max_stale_is_read_from_leader() -> None:
    catalog = reference_catalog()
    catalog.last_contact = 11 * 10**9
    async with running_server(catalog, DnsOptions(max_stale=10)) as client:
        await client.query("web.service.consul")
        assert [request.allow_stale for _, request in catalog.calls] == [True, False]


async def test_stale_queries_are_counted() -> None:
    catalog = FakeCatalog()
    catalog.last_contact = 6 * 10**9
    async with running_server(catalog) as client:
        await client.query("web.service.consul")
        assert client.server._metrics.dns_stale_queries.count == 1
