"""Cache of encoded DNS responses.

Clients repeat their queries byte for byte, except for the id. For each query the cache stores several *variants* of the response,
each with the instances in a different random order, and returns them in rotation. It encodes new variants every second, because
one set of variants may not contain all instances, and the load should reach all of them.

Most variants are assembled from records that are already encoded (`shuffled_response.py`). So a name is served fast even if it is
queried so seldom that each query needs a new variant.
"""

import math
from collections.abc import Callable
from typing import Final

from discovery.base.bounded_map import BoundedMap
from discovery.model.lookups import Use
from discovery.model.rpc.delegate import Watch

MAX_VARIANTS: Final = 16
MAX_LONG_VARIANTS: Final = 4
"""Maximum number of cached variants (record orders) of a response that is longer than `LONG_RESPONSE_BYTES`.

Such responses are slow to encode, and each one contains most instances anyway.
"""
LONG_RESPONSE_BYTES: Final = 4096
VARIANT_AGE_SECONDS: Final = 1.0
"""Time after which the cached variants of a response are replaced by variants with new random record orders."""
MAX_AGE_SECONDS: Final = 5.0
"""Maximum age of a cached response, even if no change is seen. A server without a leader would otherwise cache it forever."""
_ENTRY_OVERHEAD_BYTES: Final = 512
"""Approximate size of an entry without its responses."""


class CachedResponse:
    """Cached response to one query, in several variants that differ in the order of their records.

    `build` encodes a new variant. `example` is an encoded response, including its id. The entry is valid until `watch` fires or
    the time `valid_until` is reached. With `leader_only`, it is valid only while this server holds the leader's lease.
    `uses` is `Uses.found` of the lookup, or None if lookups were not counted at that time.
    """

    __slots__ = (
        "_build",
        "_max_variants",
        "_position",
        "_size",
        "_variants",
        "_variants_valid_until",
        "leader_only",
        "uses",
        "valid_until",
        "watch",
    )

    def __init__(
        self,
        build: Callable[[], bytes],
        example: bytes,
        *,
        watch: Watch,
        has_variants: bool,
        leader_only: bool,
        valid_until: float,
        uses: dict[Use, bool] | None = None,
    ) -> None:
        self._build = build
        max_variants = MAX_VARIANTS if len(example) <= LONG_RESPONSE_BYTES else MAX_LONG_VARIANTS
        self._max_variants = max_variants if has_variants else 1
        self._variants: list[bytes] = [] if has_variants else [example[2:]]
        self._size = len(example)
        self._position = 0
        self._variants_valid_until = 0.0 if has_variants else math.inf
        self.watch = watch
        self.leader_only = leader_only
        self.valid_until = valid_until
        self.uses = uses

    def next_variant(self, now: float) -> bytes:
        """Return the next variant of the response, without the two bytes of the query id."""
        if now >= self._variants_valid_until:
            self._variants.clear()
            self._variants_valid_until = now + VARIANT_AGE_SECONDS
        if len(self._variants) < self._max_variants:
            self._variants.append(self._build()[2:])
            return self._variants[-1]
        self._position = (self._position + 1) % self._max_variants
        return self._variants[self._position]

    @property
    def memory_bytes(self) -> int:
        """Approximate size when all variants are encoded."""
        return _ENTRY_OVERHEAD_BYTES + self._max_variants * self._size


class ResponseCache:
    """Cache of responses. The key is the bytes of the query without its id. The least recently used are evicted first.

    `holds_lease` returns whether this server holds the leader's lease, without which `leader_only` responses are not served.
    """

    def __init__(self, holds_lease: Callable[[], bool], *, max_entries: int, max_bytes: int) -> None:
        self._holds_lease = holds_lease
        self._entries: BoundedMap[bytes, CachedResponse] = BoundedMap(max_entries, max_bytes)

    def __len__(self) -> int:
        return len(self._entries)

    def get(self, key: bytes, now: float) -> CachedResponse | None:
        """Return the response, or None if there is no valid one."""
        cached = self._entries.get(key)
        if cached is None:
            return None
        if cached.watch.fired or now >= cached.valid_until or (cached.leader_only and not self._holds_lease()):
            self._entries.pop(key)
            return None
        self._entries.touch(key)
        return cached

    def add(self, key: bytes, cached: CachedResponse) -> None:
        size = len(key) + cached.memory_bytes
        if size <= self._entries.max_bytes // 8 and not cached.watch.fired:
            self._entries.put(key, cached, size)
