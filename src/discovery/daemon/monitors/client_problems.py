"""Announcement of an agent's lasting problems in a gossip tag, which the servers count for Prometheus.

Prometheus cannot scrape clients, because they listen only on loopback. A report over RPC would fail together with the lookups,
and would need a valid token. A tag needs neither, and a healthy client sends nothing. Servers export their own counters, so
they announce only `SERVER_PROBLEMS`.

Each change of a tag travels to all members, so changes must stay rare even if the whole fleet has a problem:

1. A client checks once a minute. It announces or withdraws a problem only if two consecutive checks agree.
2. It first waits for a random time that grows with the pool, so that it hears of the clients that were faster.
3. It stays silent about a problem that `MAX_ANNOUNCERS` members already announce, because the alert fires anyway.

Any member can forge a tag, so only metrics and warnings may depend on this one.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Sequence
from typing import Final

from discovery.model.server_members import ALIVE, PROBLEMS_TAG, SYNC_REJECTED, Member
from discovery.tasks import runtime
from discovery.telemetry import Metrics

MAX_ANNOUNCERS: Final = 10
_CHECK_SECONDS: Final = 60.0
_SPREAD_SECONDS_PER_MEMBER: Final = 0.1
_COUNTERS: Final[dict[str, Callable[[Metrics], float]]] = {
    "stale": lambda metrics: metrics.dns_stale_queries.total,
    "dns": lambda metrics: metrics.dns_failed_queries.total,
    "denied": lambda metrics: metrics.dns_denied_queries.total,
    "rpc": lambda metrics: metrics.client_rpc_unavailable.total,
    "logs": lambda metrics: metrics.count_dropped_log_lines() + metrics.count_lost_audit_records(),
}
"""Problems that a check finds if their counter has risen."""
NEW_CLUSTER: Final = "lost"
"""Problem of a client that distrusts the servers, because they have lost their data."""
PROBLEMS: Final = (*_COUNTERS, "disk", NEW_CLUSTER, SYNC_REJECTED)
SERVER_PROBLEMS: Final = (SYNC_REJECTED,)


def count_announcers(list_members: Callable[[], Iterable[Member]], problem: str) -> int:
    return sum(each.status == ALIVE and problem in each.tags.get(PROBLEMS_TAG, "").split() for each in list_members())


async def announce_problems(
    metrics: Metrics,
    find_others: Callable[[], Awaitable[set[str]]],
    list_members: Callable[[], Sequence[Member]],
    set_tag: Callable[[str], None],
    allowed: Sequence[str] = PROBLEMS,
) -> None:
    """Keep the value of `PROBLEMS_TAG` up to date until cancelled. `find_others` returns the problems without a counter."""
    announced: set[str] = set()
    previous: set[str] = set()
    while True:
        totals = {problem: read(metrics) for problem, read in _COUNTERS.items()}
        await asyncio.sleep(_CHECK_SECONDS)
        current = {problem for problem, read in _COUNTERS.items() if read(metrics) > totals[problem]}
        current = (current | await find_others()) & set(allowed)
        announced &= current | previous
        # Lost data does not come back by itself, so it needs no second check.
        if new := (current & (previous | {NEW_CLUSTER})) - announced:
            await asyncio.sleep(runtime.current().rng.uniform(0, len(list_members()) * _SPREAD_SECONDS_PER_MEMBER))
            announced |= {problem for problem in new if count_announcers(list_members, problem) < MAX_ANNOUNCERS}
        set_tag(" ".join(sorted(announced)))
        previous = current
