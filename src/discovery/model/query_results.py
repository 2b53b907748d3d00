"""Results of queries on the state store."""

import msgspec

Topic = tuple[str, ...]
"""Part of the state that a watch can observe: a table, or an object in it, such as `("kv", key)`, `("kv-prefix", prefix)` or
`("service", name)`."""


class QueryResult[T](msgspec.Struct, frozen=True):
    """Result of a query.

    `index` is the state index of the last change to the result (Consul's X-Consul-Index). `topics` are the parts of the state
    whose changes can change the result.
    """

    index: int
    value: T
    topics: tuple[Topic, ...]
