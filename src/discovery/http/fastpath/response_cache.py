"""Cache of encoded responses, and the blocking queries that wait for one of them to change."""

import asyncio
from collections.abc import Callable
from itertools import islice
from typing import Final, Protocol

import msgspec

from discovery.base.bounded_map import BoundedMap
from discovery.http.response.cache_policy import CachePolicy
from discovery.model.lookups import Use
from discovery.model.rpc.delegate import NotifyingWatch
from discovery.telemetry import Sample

_NOTIFIED_AT_ONCE: Final = 64
_MAX_CANDIDATES: Final = 4096
_MAX_KEY_LENGTH: Final = 2048
_USUAL_KEY_LENGTH: Final = 512
_KEY_COPIES: Final = 6
"""Memory of a long key as a multiple of its length. Its watch holds the decoded names, with up to five bytes per character."""
_USE_BYTES: Final = 256
CacheKey = bytes | str
"""Complete bytes of a request, or the parts of it that affect the response."""


class CachedResponse(msgspec.Struct, gc=False):
    """Encoded response, as of `index`.

    The headers that change with time (`Date`, contact to the leader) are missing. They belong between `start` and `rest`.
    """

    start: bytes
    rest: bytes
    policy: CachePolicy
    index: int = 0
    sample: Sample | None = None
    uses: dict[Use, bool] | None = None
    """Services that each request for this response looks up, if lookups are counted (`http/lookups.py`)."""
    subscribers: Subscribers | None = None

    def subscribe(self, subscriber: Subscriber) -> Subscribers:
        """Notify `subscriber` when the response has changed."""
        if self.subscribers is None:
            self.subscribers = Subscribers(self.policy.watch)
        self.subscribers.add(subscriber)
        return self.subscribers


class ResponseCache:
    """Cache of encoded responses. The key is a query's cache key, or the complete bytes of a request.

    The least recently used responses are evicted first. While the cache is full, it stores a response only if its request is
    repeated (`admits`). So reads that are spread over many keys do not evict the responses that clients ask for again and again.
    """

    def __init__(self, *, max_entries: int, max_bytes: int) -> None:
        self._entries: BoundedMap[CacheKey, CachedResponse] = BoundedMap(max_entries, max_bytes)
        self._full_bytes = max_bytes * 7 // 8
        self._candidates: set[CacheKey] = set()
        """Keys of recent requests whose responses were not stored."""

    def __len__(self) -> int:
        return len(self._entries)

    def get(self, key: CacheKey) -> CachedResponse | None:
        """Return the response if its data has not changed."""
        cached = self._entries.get(key)
        if cached is None:
            return None
        if cached.policy.watch.fired:
            self._entries.pop(key)
            return None
        self._entries.touch(key)
        return cached

    def admits(self, key: CacheKey) -> bool:
        """Return whether to store the response after a cache miss for `key`.

        A full cache stores it only if `key` has already missed recently.
        """
        if len(key) > _MAX_KEY_LENGTH:
            return False
        entries = self._entries
        if len(entries) < entries.max_entries and entries.total_bytes < self._full_bytes:
            return True
        candidates = self._candidates
        if key in candidates:
            return True
        if len(candidates) >= _MAX_CANDIDATES:
            candidates.clear()
        if entries.max_entries:
            candidates.add(key)
        return False

    def add(self, key: CacheKey, cached: CachedResponse) -> None:
        """Store a response.

        An existing valid response for `key` is not replaced, because blocking queries may be waiting on it.
        """
        size = len(key) * (1 if len(key) <= _USUAL_KEY_LENGTH else _KEY_COPIES)
        size += len(cached.start) + len(cached.rest) + _USE_BYTES * len(cached.uses or ())
        is_small = len(key) <= _MAX_KEY_LENGTH and size <= self._entries.max_bytes // 8
        if is_small and not cached.policy.watch.fired and self.get(key) is None:
            self._entries.put(key, cached, size)


class Subscriber(Protocol):
    """Blocking query of a client."""

    def repeat_query_for(self, subscribers: Subscribers) -> None:
        """Run the query again on behalf of all `subscribers`, and pass the response to `subscribers.publish`.

        If the response cannot be cached, call `subscribers.repeat_queries` instead, so that each subscriber runs its own query.
        """

    def receive_response(self, cached: CachedResponse, response: bytes) -> None:
        """Send `response`, which was encoded from `cached`, to the client."""

    def repeat_query(self) -> None:
        """Repeat the query for this client only."""


class Subscribers:
    """Blocking queries that wait for the same response to change.

    After a change one of them repeats its query, and all receive its response. So the data is read and encoded only once.
    """

    __slots__ = ("_subscribers", "_watch")

    def __init__(self, watch: NotifyingWatch) -> None:
        self._watch = watch
        self._subscribers: dict[Subscriber, None] = {}

    @property
    def are_waiting(self) -> bool:
        return bool(self._subscribers)

    def add(self, subscriber: Subscriber) -> None:
        self._subscribers[subscriber] = None
        if len(self._subscribers) == 1:
            self._watch.on_fire(self._on_change)

    def remove(self, subscriber: Subscriber) -> None:
        self._subscribers.pop(subscriber, None)
        if not self._subscribers:
            self._watch.cancel()

    def _on_change(self) -> None:
        """Repeat the query in the next loop iteration, when the change is complete."""
        asyncio.get_running_loop().call_soon(self.refresh)

    def refresh(self) -> None:
        """Let one subscriber repeat the query for all."""
        subscriber = next(iter(self._subscribers), None)
        if subscriber is not None:
            del self._subscribers[subscriber]
            subscriber.repeat_query_for(self)

    def publish(self, cached: CachedResponse, response: bytes) -> None:
        """Send the new response to all subscribers."""
        self._notify(lambda subscriber: subscriber.receive_response(cached, response))

    def repeat_queries(self) -> None:
        """Let each subscriber repeat its own query, because there is no response that all can share."""
        self._notify(lambda subscriber: subscriber.repeat_query())

    def _notify(self, notify: Callable[[Subscriber], None]) -> None:
        """Notify all subscribers. There may be thousands, so each iteration of the event loop handles only some of them."""
        # Each new iterator of a dictionary first passes over all deleted entries, so one for each subscriber would be quadratic.
        for subscriber in list(islice(self._subscribers, _NOTIFIED_AT_ONCE)):
            if subscriber in self._subscribers:
                del self._subscribers[subscriber]
                notify(subscriber)
        if self._subscribers:
            asyncio.get_running_loop().call_soon(self._notify, notify)
