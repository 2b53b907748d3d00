"""Catalog reads for DNS, which fail soon if no server responds.

HTTP clients prefer to wait for the end of an outage (`performance.rpc_hold_timeout`). DNS clients try another agent after
SERVFAIL, but most wait only 5 s for it.
"""

import asyncio
from collections.abc import Callable, Coroutine
from functools import partial
from pathlib import Path
from typing import Any, Final

from msgspec.structs import replace

from discovery.base.error_kinds import ErrorKind
from discovery.base.errors import RequestFailed
from discovery.base.identifiers import fold
from discovery.config.options import Options
from discovery.dns.cluster_tracker import ClusterTracker
from discovery.dns.interfaces import QueryT
from discovery.dns.refresh_cache import MAX_SILENCE_SECONDS
from discovery.dns.stale_cache import LocalAgent
from discovery.local.services import LocalState
from discovery.model.records import CONSUL_SERVICE, CheckServiceNode
from discovery.model.rpc import methods
from discovery.model.rpc.delegate import LatestContact, NotifyingWatch, WatchedReply
from discovery.model.rpc.methods import Method, Reply
from discovery.model.rpc.requests import Empty, RaftStatsReply
from discovery.tasks import finish_by, runtime
from discovery.telemetry.delays import SLOW_SECONDS, ReportSlowRequest, SlowRequest

from .mode import AgentMode

TIMEOUT_SECONDS: Final = 1.2
"""Basic timeout of a read for DNS.

It allows a first TLS connection to a distant datacenter, but is shorter than any DNS client waits.
"""
_MAX_TIMEOUT_SECONDS: Final = 4.5
_MIN_CACHE_SECONDS: Final = 0.5
_CONNECTIONS_PER_LOOKUP: Final = 3
"""Factor for the part of the timeout that depends on the distance to the servers.

The timeout grows by this factor times `AgentMode.connect_seconds`. That covers three steps: this agent connects to a follower,
the follower connects to the leader, and the reply travels back.
"""


def _find_timeout(mode: AgentMode) -> float:
    return min(TIMEOUT_SECONDS + _CONNECTIONS_PER_LOOKUP * mode.connect_seconds, _MAX_TIMEOUT_SECONDS)


async def limit_wait(mode: AgentMode, call: Coroutine[Any, Any, Reply]) -> Reply:
    """Await a server call with the short timeout of lookups. Raises `RequestFailed` when it expires."""
    seconds = _find_timeout(mode)
    try:
        return await finish_by(asyncio.get_running_loop().time() + seconds, call)
    except TimeoutError:
        raise RequestFailed(f"no server responded within {seconds:.1f} s", kind=ErrorKind.SERVER_UNREACHABLE) from None


class _ExpiringWatch:
    """Watch that also counts as fired once `contact` is too old. That calls no callback, because DNS polls its watches."""

    def __init__(self, watch: NotifyingWatch, contact: LatestContact) -> None:
        self._watch = watch
        self._contact = contact
        self._earliest = runtime.monotonic() + _MIN_CACHE_SECONDS

    @property
    def fired(self) -> bool:
        return self._watch.fired or runtime.monotonic() >= max(self._contact.at + MAX_SILENCE_SECONDS, self._earliest)

    def on_fire(self, callback: Callable[[], object]) -> None:
        self._watch.on_fire(callback)

    def cancel(self) -> None:
        self._watch.cancel()


def limit_silence(watched: WatchedReply[Any]) -> WatchedReply[Any]:
    """Return the reply with a watch that also fires `MAX_SILENCE_SECONDS` after the last contact with the leader.

    A view cannot tell cached responses when it may no longer answer, because that depends on the contact with all servers.
    """
    if watched.watch is None or watched.contact is None:
        return watched
    return WatchedReply(watched.reply, _ExpiringWatch(watched.watch, watched.contact))


class LookupDelegate:
    """Implementation of `dns.catalog.DnsDelegate`."""

    def __init__(self, mode: AgentMode, report_slow: ReportSlowRequest) -> None:
        self._mode = mode
        self._report_slow = report_slow

    async def call_watched(self, method: Method[QueryT, Reply], request: QueryT) -> WatchedReply[Reply]:
        if request.min_query_index:
            return await self._mode.delegate.call_watched(method, request)
        reply = self._mode.delegate.read_now(method, request, watched=True)
        if reply is not None:
            return reply
        started = runtime.monotonic()
        try:
            return await limit_wait(self._mode, self._mode.look_up(method, request))
        finally:
            if (seconds := runtime.monotonic() - started) > SLOW_SECONDS:
                self._report_slow(SlowRequest({"method": "DNS", "lookup": str(method)}, "other", seconds, seconds))

    def holds_lease(self) -> bool:
        return self._mode.delegate.holds_lease()


def track_cluster(
    mode: AgentMode, count_connections: Callable[[], int], count_members: Callable[[], int] = int
) -> ClusterTracker:
    async def fetch_stats() -> RaftStatsReply:
        return (await mode.look_up(methods.STATUS_RAFT_STATS, Empty())).reply

    return ClusterTracker(fetch_stats, count_connections, count_members, partial(_find_timeout, mode))


def describe_agent(options: Options, mode: AgentMode, local: LocalState, data_dir: Path | None) -> LocalAgent:
    return LocalAgent(
        datacenter=options.datacenter,
        data_dir=data_dir,
        cluster=mode.cluster,
        correct=partial(_correct_instance, local, fold(options.node_name)),
        is_catching_up=lambda: options.server and mode.delegate.leader_contact() is None,
        has_found_servers=mode.has_found_servers,
        has_acls=options.acl.enabled,
        denies_unchecked_tokens=options.acl.down_policy == "deny",
    )


def _correct_instance(local: LocalState, node: str, instance: CheckServiceNode) -> CheckServiceNode | None:
    """Return an instance with its current definition and checks if it is on `node`, or None if it was deregistered there."""
    if fold(instance.node.node) != node or instance.service.service == CONSUL_SERVICE:
        return instance
    registered = local.service_entries.get(instance.service.id)
    if registered is None or fold(registered.service.service) != fold(instance.service.service):
        return None
    service = registered.service
    if service.enable_tag_override:
        service = replace(service, tags=instance.service.tags)
    stored = {check.check_id: check for check in instance.checks}
    checks = []
    for check_id in (*local.check_ids_of(""), *local.check_ids_of(service.id)):
        entry = local.check_entries[check_id]
        # After a restart, a check can be critical only because it has not run yet.
        checks.append(entry.check if entry.has_result or entry.is_result_restored else stored.get(check_id, entry.check))
    return CheckServiceNode(instance.node, service, checks)
