"""Cache of encoded DNS responses.

Clients repeat their queries byte for byte, except for the id. For each query the cache stores several *variants* of the response,
each with the instances in a different random order, and returns them in rotation. It encodes new variants every second, because
one set of variants may not contain all instances, and the load should reach all of them.

Most variants are assembled from records that are already encoded (`shuffled_response.py`). So a name is served fast even if it is
queried so seldom that each query needs a new variant. Such a name stores no variants, so that many of them fit.

A miss costs about twenty times as much as a hit, so a cache that stops hitting under load may never recover. Two rules prevent
that. Both matter if clients ask for many names in turn:

- A response is looked up again after 5 s, except on a server that follows its leader. If one pass over all names takes longer,
  each response would expire before its next use, and every later pass would be as slow. So while lookups wait for CPU time, an
  older response is still served, provided that its watch has not fired.
- If the names do not all fit, each new response would evict the one that is needed next. So a full cache admits only a few new
  responses, at random. A frequently queried name soon gets in. Source: Qureshi et al., "Adaptive Insertion Policies for High
  Performance Caching" (ISCA 2007).
"""

import math
import random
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
REFRESH_SECONDS: Final = 5.0
"""Age at which a response is looked up again, even if no change is seen. A server without a leader would never see one."""
MAX_AGE_SECONDS: Final = 30.0
"""Maximum age of a response while the agent has no CPU time to look it up again."""
MAX_CURRENT_SECONDS: Final = 240.0
"""Maximum age of a response on a server that follows its leader. The lookup also renews the last known answer."""
_ADMITTED_SHARE: Final = 1 / 16
"""Fraction of new responses that may evict one that is still in use."""
_ENTRY_OVERHEAD_BYTES: Final = 1024
"""Approximate size of an entry without its responses."""


class CachedResponse:
    """Cached response to one query, in several variants that differ in the order of their records.

    `build` encodes a new variant. `example` is an encoded response, including its id. The entry is valid until `watch` fires, and
    for at most `valid_seconds`. With `leader_only`, it is valid only while this server holds the leader's lease.
    `uses` is `Uses.found` of the lookup, or None if lookups were not counted at that time.
    """

    __slots__ = (
        "_build",
        "_builds",
        "_max_variants",
        "_position",
        "_size",
        "_variants",
        "_variants_valid_until",
        "expires_at",
        "is_frequent",
        "keeps_variants",
        "leader_only",
        "refresh_at",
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
        created_at: float,
        valid_seconds: float,
        uses: dict[Use, bool] | None = None,
    ) -> None:
        self._build = build
        max_variants = MAX_VARIANTS if len(example) <= LONG_RESPONSE_BYTES else MAX_LONG_VARIANTS
        self._max_variants = max_variants if has_variants else 1
        self._variants: list[bytes] = [] if has_variants else [example[2:]]
        self._size = len(example)
        self._position = self._builds = 0
        self.keeps_variants = self.is_frequent = False
        """`is_frequent` asks the cache for the space to keep variants, because they would have been used again."""
        self._variants_valid_until = 0.0 if has_variants else math.inf
        self.watch = watch
        self.leader_only = leader_only
        self.expires_at = created_at + min(MAX_CURRENT_SECONDS, valid_seconds)
        self.uses = uses
        self.confirm(created_at)

    def confirm(self, now: float) -> None:
        """Record that the response is current."""
        self.refresh_at = min(now + REFRESH_SECONDS, self.expires_at)
        self.valid_until = min(now + MAX_AGE_SECONDS, self.expires_at)

    def next_variant(self, now: float) -> bytes:
        """Return the next variant of the response, without the two bytes of the query id."""
        if now >= self._variants_valid_until:
            self._variants.clear()
            self._builds = 0
            self._variants_valid_until = now + VARIANT_AGE_SECONDS
        if len(self._variants) < self._max_variants:
            variant = self._build()[2:]
            if self.keeps_variants:
                self._variants.append(variant)
            else:
                self._builds += 1
                self.is_frequent = self._builds >= self._max_variants
            return variant
        self._position = (self._position + 1) % self._max_variants
        return self._variants[self._position]

    @property
    def memory_bytes(self) -> int:
        """Approximate size. The records from which variants are built need about four times the size of a response."""
        return _ENTRY_OVERHEAD_BYTES + (4 + self.keeps_variants * self._max_variants) * self._size


class ResponseCache:
    """Cache of responses. The key is the bytes of the query without its id. The least recently used are evicted first.

    `holds_lease` returns whether this server holds the leader's lease, without which `leader_only` responses are not served.
    `sees_changes` returns whether this is a server that follows its leader, so that each change fires a watch.
    """

    def __init__(
        self,
        holds_lease: Callable[[], bool],
        rng: random.Random,
        *,
        max_entries: int,
        max_bytes: int,
        sees_changes: Callable[[], bool] = bool,
    ) -> None:
        self._sees_changes = sees_changes
        self._holds_lease = holds_lease
        self._rng = rng
        self._entries: BoundedMap[bytes, CachedResponse] = BoundedMap(max_entries, max_bytes)

    def __len__(self) -> int:
        return len(self._entries)

    def get(self, key: bytes, now: float, *, is_busy: bool = False) -> CachedResponse | None:
        """Return the response, or None if it must be looked up. `is_busy` means that other lookups are waiting for CPU time."""
        cached = self._entries.get(key)
        if cached is None:
            return None
        if now >= cached.refresh_at and self._sees_changes():
            cached.confirm(now)
        expires_at = cached.valid_until if is_busy else cached.refresh_at
        if cached.watch.fired or now >= expires_at or (cached.leader_only and not self._holds_lease()):
            self._entries.pop(key)
            return None
        if cached.is_frequent:
            cached.is_frequent = False
            cached.keeps_variants = True
            self._entries.put(key, cached, len(key) + cached.memory_bytes)
        else:
            self._entries.touch(key)
        return cached

    def add(self, key: bytes, cached: CachedResponse, now: float) -> None:
        size = len(key) + cached.memory_bytes
        if size <= self._entries.max_bytes // 8 and not cached.watch.fired and self._admits(size, now):
            self._entries.put(key, cached, size)

    def _admits(self, size: int, now: float) -> bool:
        entries = self._entries
        if len(entries) < entries.max_entries and entries.total_bytes + size <= entries.max_bytes:
            return True
        oldest = next(iter(entries.values()), None)
        return oldest is None or oldest.watch.fired or now >= oldest.valid_until or self._rng.random() < _ADMITTED_SHARE
