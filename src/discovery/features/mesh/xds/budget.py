"""Limit for the number of targets in all upstreams of one proxy, or in all names that one gRPC client resolves.

A *discovery chain* is the compiled router, splitter and resolver of a service. A *target* is a set of instances to which a chain
can send requests, such as a subset or a failover datacenter. Each target costs a query and an Envoy cluster.

Each chain has a limit of its own. But a proxy can use thousands of chains, or one chain with thousands of different overrides,
and a chain's size is known only after the servers have compiled it. So the agent reads only some chains at a time. If several
upstreams use the same service, it reads one chain first, and assumes that the others have the same size.
"""

from typing import Final

from discovery.base.identifiers import fold

from . import reads
from .queries import Query, QuerySet

MAX_TARGETS: Final = 10_000
"""Maximum total number of targets. The first target of each upstream is free, so large chains do not displace plain services."""
_MAX_LOADING: Final = 64
_CHAIN_KINDS: Final = ("service-router", "service-splitter", "service-resolver")
"""Kinds of entries without which the chain of a service has a single target."""


class TooManyTargets(ValueError):
    """Error for an upstream whose targets do not fit in the budget."""

    def __init__(self) -> None:
        super().__init__(
            f"all upstreams together have more than {MAX_TARGETS} further targets (subsets, routes, splits and failover);"
            " use fewer upstreams, or shrink their service-resolver, service-router and service-splitter entries"
        )


class TargetBudget:
    """Count of the targets during one pass over a proxy's upstreams.

    Earlier upstreams take precedence, so each pass must visit them in the same order.
    """

    def __init__(self, queries: QuerySet, caller: reads.Caller) -> None:
        self._queries = queries
        self._caller = caller
        self._used = 0
        self._refused = 0
        """Number of targets in the chains that were read and did not fit. Their queries continue, in case the chains shrink."""
        self._loading = 0
        self.has_waiting = False
        """Whether a chain waits for others, so that its query has not started."""
        self._first: dict[str, Query[reads.SizedChain]] = {}

    def take(self, targets: int) -> None:
        """Add the targets of one upstream to the count.

        If they do not fit, raise `TooManyTargets` and leave the count unchanged.
        """
        if self._used + targets - 1 > MAX_TARGETS:
            raise TooManyTargets
        self._used += targets - 1

    def watch_chain(self, service: str, overrides: reads.Overrides) -> Query[reads.SizedChain] | None:
        """Return the query for a service's chain, and count its targets. Raises `TooManyTargets`.

        If the read must wait for other chains, return the pending query for the same service, or None if there is none.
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
        """Raise `TooManyTargets` if a service has a router, splitter or resolver. Return False while that is unknown, else True.

        This check applies once many targets have been rejected. It stops further costly reads of chains that may be large, and
        still admits the plain services.
        """
        lists = [self._queries.watch(reads.read_entries, self._caller, kind) for kind in _CHAIN_KINDS]
        if any(each.error if each.value is None else fold(service) in each.value for each in lists):
            raise TooManyTargets
        return all(each.value is not None for each in lists)
