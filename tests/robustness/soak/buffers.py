"""Buffers with a fixed size that the paced activity would fill for hours, and the warm-up that fills them at once.

Their growth would otherwise look like a leak, or hide one. These buffers need no warm-up:

- The response caches of DNS and HTTP, because each reload empties them, and the activity reloads each agent twice a minute.
- DNS's last known answers and the records of `?cached`, because the names that have instances are always the same.
- Unused views and tombstones, which expire in 5 and 15 minutes, and the web UI's metrics and uses of deleted tokens, in an hour.

The change feed's times of keys cannot be filled faster. They grow by one entry a second, or 0.5 MiB an hour, for 4.5 hours.
"""

import sys
import urllib.error
from collections.abc import Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from typing import Any, Final

from benchmarks.parts.loop_callbacks import registration

from tests.framework.agents import Agent
from tests.framework.waiting import until

from .bounds import HISTORY, measure_history
from .fleet import Fleet

_COMMON: Final = {"http.request.owners.AcquiredLocks._hashes": 4096}
_SERVER: Final = _COMMON | {
    "state.containers.recent_items.RecentItems.items": 16_384 + 2 * 8192,
    "state.change_feed.ChangeFeed.health": 2048,
    "acl.decision_log.DecisionLog._refusals": 1000,
}
_CLIENT: Final = _COMMON | {
    "reads.subscriptions.Subscriptions._services": 4096,
    "reads.dns_reads.DnsReads._recent": 2048,
    "reads.new_cluster.LostReads._deletions": 4096,
}
"""Capacities, by the names in `HeapReport.entries`. It lacks the caches of names and headers, which the same rounds fill."""
_ROUNDS: Final = 4096
_THREADS: Final = 16
_BATCH: Final = 256
_FEED_BATCHES: Final = 16
"""Batches that fill the change feed. Each instance and its check make at least four changes."""
_FULL: Final = 0.95


def fill(fleet: Fleet, fraction: float) -> None:
    """Run `fraction` of the warm-up. After a whole one, exit if a buffer is not full, rather than fail two hours later."""
    _fill_history(fleet, fraction)
    for agent in fleet.steady:
        session = _call(fleet, agent, "PUT", "session/create", {"Checks": [], "NodeChecks": []})["ID"]
        with ThreadPoolExecutor(_THREADS) as threads:
            list(threads.map(partial(_run_round, fleet, agent, session), range(int(_ROUNDS * fraction))))
        _call(fleet, agent, "PUT", f"session/destroy/{session}")
    for agent in fleet.steady if fraction == 1 else ():
        lines = describe(agent.name, fleet.collect_garbage(agent).entries, is_server=agent in fleet.servers)
        if unfilled := [line for line in lines if line.endswith("not full")]:
            sys.exit("\n".join(["FAILED: the warm-up in buffers.py has not filled", *unfilled]))


def _call(fleet: Fleet, agent: Agent, method: str, path: str, body: object = None) -> Any:
    """Repeat a request until it succeeds, because the load can cause an election."""
    return until(lambda: [fleet.manage(agent, method, f"/v1/{path}", body)], f"{method} {path} at {agent.name}")[0]


def _fill_history(fleet: Fleet, fraction: float) -> None:
    """Fill the change feed, and then go on until the history is full too."""
    assert HISTORY.reached_at is not None
    server = fleet.servers[0]
    for batch in range(8 * _FEED_BATCHES):
        if batch >= _FEED_BATCHES and measure_history(server) >= fraction * HISTORY.reached_at:
            return
        rows: list[Any] = [registration("temporary", batch * _BATCH + number, "temporary") for number in range(_BATCH)]
        for status in ("passing", "critical"):
            changed = [row | {"Check": row["Check"] | {"Status": status}} for row in rows]
            _call(fleet, server, "PUT", "catalog/register/bulk", changed)
        _call(fleet, server, "PUT", "catalog/deregister", {"Node": "temporary"})


def _run_round(fleet: Fleet, agent: Agent, session: str, number: int) -> None:
    """Use a new key and a new service name, and in every second round a new token."""
    call, name = partial(_call, fleet, agent), f"warm-up-{agent.name}-{number}"
    if agent in fleet.clients:
        # A client remembers the reads of keys, but not those of locks.
        call("PUT", f"kv/{name}")
        call("GET", f"kv/{name}")
    call("PUT", f"kv/{name}?acquire={session}")
    call("DELETE", f"kv/{name}")
    until(lambda: agent.dns(f"{name}.service.consul"), "a response from DNS")
    if number % 2:
        # Servers have metrics for each of the first 1,024 names in each kind of read.
        call("GET", f"catalog/service/{name}")
        token = call("PUT", "acl/token", {})
        # The server that denies a read records it. Without `stale`, that would be the leader.
        with suppress(urllib.error.HTTPError):
            fleet.manage(agent, "GET", f"/v1/kv/{name}?stale", token=token["SecretID"])
        path = f"/v1/acl/token/{token['AccessorID']}?token={fleet.token}"
        until(lambda: agent.status_of("DELETE", path)[0] in (200, 404), "the deletion of a token")


def describe(agent: str, entries: Mapping[str, int], *, is_server: bool) -> Iterator[str]:
    for name, capacity in (_SERVER if is_server else _CLIENT).items():
        used = entries.get(f"discovery.{name}", 0)
        yield f"  {agent}: {used} of {capacity} in {name}; {'full' if used >= _FULL * capacity else 'not full'}"
