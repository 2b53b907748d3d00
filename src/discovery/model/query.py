"""Results of queries on the state store."""

import random
from typing import Final, Generic, TypeVar

import msgspec

T = TypeVar("T")

_JITTER_FRACTION: Final = 16

Topic = tuple[str, ...]
"""Part of the state that a watch can observe: a table, or an object in it, such as `("kv", key)`, `("kv-prefix", prefix)` or
`("service", name)`."""


class QueryResult(msgspec.Struct, Generic[T], frozen=True):
    """Result of a query.

    `index` is the state index of the last change to the result (Consul's X-Consul-Index). `topics` are the parts of the state
    whose changes can change the result.
    """

    index: int
    value: T
    topics: tuple[Topic, ...]


def draw_wait(requested: float, rng: random.Random, *, default: float, limit: float) -> float:
    """Return the seconds for which a blocking query waits, with Consul's random addition. A request for 0 gets `default`."""
    wait = min(requested, limit) if requested > 0 else default
    return wait + rng.uniform(0, wait / _JITTER_FRACTION)
