"""Limit for the targets of all upstreams of one proxy, or of all names of one gRPC client.

Each discovery chain has a limit of its own, but a proxy can use thousands of chains, or one chain with thousands of different
overrides. The size of a chain is known only after the servers have compiled it. So only some chains are read at a time, and a
service's further chains wait for its first one, whose size then stands for theirs.
"""

from typing import Final

from discovery.model.identifiers import fold

from . import reads
from .queries import Query, QuerySet

MAX_TARGETS: Final = 10_000
"""Limit for the targets beyond the first of each upstream. So large chains do not displace those with a single target."""
_MAX_LOADING: Final = 64
_CHAIN_KINDS: Final = ("service-router", "service-splitter", "service-resolver")
"""Kinds of entries without which the chain of a service has a single target."""


class TooManyTargets(ValueError):
    """Refusal of an upstream that does not fit in the budget."""

    def __init__(self) -> None:
        super().__init__(
            f"all upstreams together have more than {MAX_TARGETS} further targets (subsets, routes, splits and failover);"
            " use fewer upstreams, or shrink their service-resolver, service-router and service-splitter entries"
        )


class TargetBudget:
    """Budget for one pass over the upstreams. Earlier ones take precedence, so each pass needs the same order."""

    def __init__(self, queries: QuerySet, caller: reads.Caller) -> None:
        self._queries = queries
        self._caller = caller
        self._used = 0
        self._refused = 0
        """Targets of the chains that were read and did not fit. Their queries continue, to notice when they shrink."""
        self._loading = 0
        self.has_waiting = False
        """Whether a chain waits for others, so that its query has not started."""
        self._first: dict[str, Query[reads.SizedChain]] = {}

    def take(self, targets: int) -> None:
        """Count the targets of one upstream. Raises `TooManyTargets`, and then counts nothing."""
        if self._used + targets - 1 > MAX_TARGETS:
            raise TooManyTargets
        self._used += targets - 1

    def watch_chain(self, service: str, overrides: reads.Overrides) -> Query[reads.SizedChain] | None:
        """Return the query of a chain. Raises `TooManyTargets`.

        While the chain must wait for others, return None or the query for which it waits, which has no value.
        """
        may_read = self._refused <= MAX_TARGETS or self._require_no_entries(service)
        first = self._first.get(fold(service))
        expected = first.value.size if first and first.value else 1
        if self._used + expected - 1 > MAX_TARGETS:
            raise TooManyTargets
        # A query that runs already must continue, or a new upstream would interrupt those after it.
        must_wait = not may_read or self._loading >= _MAX_LOADING or (first is not None and first.value is None)
        if must_wait and not self._queries.is_running(reads.read_chain, self._caller, service, overrides):
            self.has_waiting = True
            return first if first and first.value is None else None
        query = self._queries.watch(reads.read_chain, self._caller, service, overrides)
        if query.is_invalid or query.is_refused:
            return query
        self._first.setdefault(fold(service), query)
        self._loading += query.value is None
        size = query.value.size if query.value else expected
        try:
            self.take(size)
        except TooManyTargets:
            self._refused += size
            raise
        return query

    def _require_no_entries(self, service: str) -> bool:
        """Raise `TooManyTargets` if the chain of a service may be large. Return False while that is unknown.

        So the large chains of one owner stop further costly reads, but do not close the plain services of others.
        """
        lists = [self._queries.watch(reads.read_entries, self._caller, kind) for kind in _CHAIN_KINDS]
        if any(each.error if each.value is None else fold(service) in each.value for each in lists):
            raise TooManyTargets
        return all(each.value is not None for each in lists)
