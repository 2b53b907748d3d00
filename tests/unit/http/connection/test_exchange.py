"""State of a request in progress, without a connection."""

import asyncio
from contextlib import ExitStack
from unittest.mock import Mock, call

import pytest

from discovery.http.connection.exchange import Exchange, ResponseState
from discovery.http.fastpath.cached_queries import BlockingQuery, FastPath
from discovery.http.fastpath.response_cache import CachedResponse, ResponseCache, Subscribers
from discovery.http.request.parser import SizedBody, create_get_request
from discovery.http.response.cache_policy import CachePolicy
from discovery.tasks import BackgroundTasks
from tests.unit.http.fakes import FakeWatch


@pytest.mark.parametrize(
    ("state", "streams_body", "counted"),
    [
        (ResponseState.PENDING, False, 5),
        (ResponseState.SENDING, False, 5),
        (ResponseState.SENT, False, 0),
        (ResponseState.PENDING, True, 0),
    ],
)
def test_body_counts_only_while_it_accumulates(state: ResponseState, streams_body: bool, counted: int) -> None:
    exchange = Exchange(create_get_request("/"), state, SizedBody(5))
    exchange.request.streams_body = streams_body
    assert exchange.decode_body(b"abc") == (b"abc", 3)
    assert exchange.decode_body(b"deGET") == (b"de", 2)
    assert exchange.body is None
    assert exchange.body_bytes == counted


@pytest.mark.parametrize("is_current", [True, False])
@pytest.mark.parametrize("response", [b"response", None])
def test_subscribers_get_a_valid_response_or_repeat_once(is_current: bool, response: bytes | None) -> None:
    cache = ResponseCache(max_entries=10, max_bytes=10_000)
    fast_path = Mock(FastPath, cache=cache, is_current=lambda _: is_current, encode=lambda _: response)
    subscribers = Mock(Subscribers)
    exchange = Exchange(create_get_request("/"), subscribers=subscribers)
    exchange.request.cache_key = "key"
    cached = CachedResponse(b"", b"", CachePolicy(FakeWatch()))
    exchange.share_response(cached, fast_path)
    exchange.share_response(None, fast_path)
    assert (cache.get("key") is cached) == is_current
    assert subscribers.mock_calls == [call.publish(cached, response) if is_current and response else call.repeat_queries()]


async def test_abandoned_query_releases_its_wait_lookups_and_subscribers() -> None:
    query = Mock(BlockingQuery)
    holds = Mock(ExitStack)
    subscribers = Mock(Subscribers)
    exchange = Exchange(create_get_request("/"), blocking_query=query, holds=holds, subscribers=subscribers)
    exchange.abandon(BackgroundTasks())
    # The cancelled handler does this as it exits.
    exchange.share_response(None, Mock(FastPath))
    query.end.assert_called_once()
    holds.close.assert_called_once()
    assert subscribers.mock_calls == [call.refresh()]


@pytest.mark.parametrize(("method", "is_cancelled"), [("GET", True), ("PUT", False)])
async def test_only_writes_continue_without_their_client(method: str, is_cancelled: bool) -> None:
    task = asyncio.create_task(asyncio.sleep(0))
    exchange = Exchange(create_get_request("/"), task=task)
    exchange.request.method = method
    tasks = BackgroundTasks()
    exchange.abandon(tasks)
    assert len(tasks) == 1
    assert exchange.task is None
    await asyncio.wait([task])
    assert task.cancelled() == is_cancelled
