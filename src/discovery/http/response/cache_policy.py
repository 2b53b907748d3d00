"""Freshness of query responses: the conditions for serving them from the cache, and the headers that state their age."""

import functools
from typing import Final

import msgspec

from discovery.model.rpc.delegate import NotifyingWatch
from discovery.model.rpc.requests import QueryMeta, QueryOptions
from discovery.telemetry import Counter

RESULTS_FILTERED: Final = b"X-Consul-Results-Filtered-By-ACLs: true\r\n"
"""Header that tells that the token of a request may not see all results."""
PANIC: Final = b"X-Discovery-Panic: true\r\n"
"""Header of a response that contains unhealthy instances because of the panic threshold."""
_BACKEND_FORMAT: Final = b"X-Consul-Query-Backend: %b\r\n"
INDEX_FORMAT: Final = b"X-Consul-Index: %d\r\n" + _BACKEND_FORMAT % QueryMeta.backend
"""Headers of every read that the servers answer with query metadata."""
_NANOSECONDS_PER_MILLISECOND: Final = 10**6


class CachePolicy(msgspec.Struct, frozen=True, gc=False):
    """Conditions for serving a cached response. It is valid until `watch` fires. In addition, by consistency mode:

    - `consistent`: a quorum must confirm, for each request, that the store of this server is current.
    - `stale`: the last contact to the leader must be at most `max_stale` nanoseconds ago (0: no limit).
    - default: this server must hold the leader's lease.
    """

    watch: NotifyingWatch
    consistent: bool = False
    stale: bool = False
    max_stale: int = 0
    counters: tuple[Counter, ...] = ()
    """Metrics to increment each time that the cache serves the response."""


def is_too_old(request: QueryOptions, meta: QueryMeta) -> bool:
    """Return whether a stale reply is older than the request allows."""
    return request.allow_stale and 0 < request.max_stale_duration < meta.last_contact


def leader_headers(known_leader: bool, last_contact: int) -> bytes:
    """Return the headers about the leader. `last_contact` is the time since its last message, in nanoseconds."""
    return _leader_headers(known_leader, last_contact // _NANOSECONDS_PER_MILLISECOND)


@functools.lru_cache(maxsize=1024)
def _leader_headers(known_leader: bool, milliseconds: int) -> bytes:
    known = b"true" if known_leader else b"false"
    return b"X-Consul-Knownleader: %s\r\nX-Consul-Lastcontact: %d\r\n" % (known, milliseconds)


def index_headers(meta: QueryMeta, *, consistency: bool = False) -> bytes:
    """Return the headers about the data. The index is never 0, because clients take 0 for an error."""
    lines = b"X-Consul-Index: %d\r\n" % (meta.index or 1) + _BACKEND_FORMAT % meta.backend
    if consistency:
        lines += b"X-Consul-Effective-Consistency: %s\r\n" % meta.consistency_level.encode()
    if meta.results_filtered_by_acls:
        lines += RESULTS_FILTERED
    if meta.peer_last_contact:
        lines += b"X-Discovery-Peer-Last-Contact: %s\r\n" % meta.peer_last_contact.encode()
    return lines


def meta_headers(meta: QueryMeta, *, consistency: bool = False) -> bytes:
    """Return all headers of a query, for a response that is not cached."""
    return index_headers(meta, consistency=consistency) + leader_headers(meta.known_leader, meta.last_contact)


EMPTY_META_HEADERS: Final = meta_headers(QueryMeta())
