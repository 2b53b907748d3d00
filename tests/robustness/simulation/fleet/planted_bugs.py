"""Bugs that earlier versions had, planted one at a time. Generated histories must find them without a step for the purpose."""

import asyncio
import contextlib
from collections.abc import Iterator
from typing import Any, Final
from unittest import mock

from msgspec.structs import replace

from discovery.base.errors import RequestFailed
from discovery.daemon.agent import Agent
from discovery.dns import cache as dns_cache
from discovery.dns.server import DnsServer
from discovery.features.etcd.rpc.backend import ServerBackend
from discovery.features.etcd.state.keyspace import Keyspace
from discovery.features.etcd.state.pairs import Pair
from discovery.features.peering.state import State as PeeringState
from discovery.features.peering.state.imports import Imports
from discovery.features.ranges.logic.freshness import Freshness
from discovery.http.fastpath.response_cache import ResponseCache
from discovery.local import services
from discovery.local.anti_entropy import Syncer
from discovery.local.checks.ttl import TtlCheck
from discovery.local.entries import Change
from discovery.local.tag_overrides import TagOverrides
from discovery.model.acl import TokenBatchReadRequest
from discovery.model.records import CRITICAL, SERF_CHECK_ID, CheckServiceNode
from discovery.model.rpc.methods import ACL_TOKEN_BATCH_READ
from discovery.model.server_members import Member
from discovery.raft.core import Raft
from discovery.reads import records
from discovery.reads.cluster_tracker import ClusterTracker, KnownCluster
from discovery.reads.last_known import LastKnown
from discovery.reads.reconnection import Recovery
from discovery.replication.leadership_transfer import Handover, WriteTimes
from discovery.replication.replica import Replica
from discovery.server.execution import lock_delays
from discovery.server.leader.access import AccessTask
from discovery.server.leader.acl_replication import AclReplicator
from discovery.server.leader.autopilot import Autopilot
from discovery.server.leader.liveness import LivenessReports
from discovery.server.leader.primary import Primary
from discovery.server.leader.reconcile_members import Reconciler
from discovery.server.leader.session_timers import SessionTimers
from discovery.server.subscriptions.publisher import Subscription
from discovery.state.containers.tables import Changes, KeyChange
from discovery.state.key_versions import KeyVersions
from discovery.state.kv_tombstones import Graveyard
from discovery.state.snapshot import Snapshot
from discovery.storage.files import LargeFile
from discovery.storage.log import LogStore
from discovery.syntax.filters import evaluation
from discovery.tasks import runtime

_CREATE_RAFT: Final = Raft.__init__
_ADD_SERVICE: Final = services.LocalState.add_service
_ITERATE_VERSIONS: Final = KeyVersions.iterate_after
_RENEW: Final = SessionTimers.renew
_STORE_POLICIES: Final = AclReplicator._store_policies
_STORE_TOKENS: Final = AclReplicator._store_tokens
_PASS_BARRIER: Final = ServerBackend.barrier
_ADD_PAIR: Final = Keyspace.add
_CONFIGURE_LOG: Final = LogStore._configure
_PERSIST: Final = Replica._persist
_READ_ROWS: Final = Snapshot.rows
_ON_CHANGE: Final = Syncer._on_change
_WAIT_FOR_UPDATE: Final = Subscription.wait
_MARK_FAILED: Final = Reconciler._mark_failed
_CREATE_TTL_CHECK: Final = TtlCheck.__init__
_LIST_EXPORTS: Final = PeeringState.list_exports


def _export_as_to_first_peer(state: PeeringState, peer_name: str) -> Any:
    return _LIST_EXPORTS(state, min((each.name for each in state.peerings.rows.values()), default=peer_name))


def _sync_only_at_checkpoints(log: LogStore) -> None:
    _CONFIGURE_LOG(log)
    log._database.execute("PRAGMA synchronous = NORMAL")


def _reply_before_write(replica: Replica, ready: Any) -> None:
    replica._send_all(ready.messages_after_persist)
    _PERSIST(replica, ready)


def _trust_empty_log(raft: Raft, *arguments: Any, **keywords: Any) -> None:
    _CREATE_RAFT(raft, *arguments, **keywords)
    raft._rebuild_id = 0


def _replace_maintenance(*arguments: Any, **keywords: Any) -> list[str]:
    with mock.patch.object(services, "SERVICE_MAINTENANCE_PREFIX", "no such prefix"):
        return _ADD_SERVICE(*arguments, **keywords)


def _list_last_versions(versions: KeyVersions, index: int, prefixes: tuple[str, ...]) -> Iterator[KeyChange]:
    last = {change.key: change for change in _ITERATE_VERSIONS(versions, index, prefixes)}
    return iter(sorted(last.values(), key=lambda change: change.index))


async def _pass_barrier_once(backend: ServerBackend) -> None:
    if not backend.has_caught_up:
        await _PASS_BARRIER(backend)


def _keep_key_at_old_lease(keyspace: Keyspace, pair: Pair) -> None:
    holders = [lease for lease in keyspace.leases.values() if pair.version and pair.key in lease.keys]
    _ADD_PAIR(keyspace, pair)
    for lease in holders:
        lease.keys[pair.key] = None


def _start_timer_once(timers: SessionTimers, session: Any) -> None:
    if session.id not in timers._timers:
        _RENEW(timers, session)


async def _agree(*arguments: object) -> bool:
    return True


async def _disagree(*arguments: object) -> bool:
    return False


async def _skip_restored_policies(replicator: AclReplicator, listed: Any) -> None:
    """Take a policy for copied if it was once listed with the same index, although it was deleted since."""
    seen, copies = vars(replicator).setdefault("seen", set()), replicator._reader._store.acl.policies.rows
    policies = [each for each in listed.policies or () if each.id in copies or (each.id, each.modify_index) not in seen]
    await _STORE_POLICIES(replicator, replace(listed, policies=policies))
    seen.update((each.id, each.modify_index) for each in policies)


async def _write_tokens_first(replicator: AclReplicator, listed: Any) -> None:
    """Store new tokens before old ones are deleted, which fails if a secret has passed from one to another."""
    acl = replicator._reader._store.acl
    new = [stub.accessor_id for stub in listed.tokens if stub.accessor_id not in acl.tokens.rows]
    request = TokenBatchReadRequest(accessor_ids=new, **replicator._request())
    for token in (await replicator._primary.call(ACL_TOKEN_BATCH_READ, request)).tokens or ():
        if (holder := acl.find_token(token.secret_id)) and not holder.local and holder.accessor != token.accessor_id:
            raise RequestFailed("Provided SecretID is already in use")
    await _STORE_TOKENS(replicator, listed)


def _report_failure_late(syncer: Syncer, change: Change) -> None:
    entry = syncer._local.check_entries.get(change.check_id)
    if entry is not None and entry.check.status == CRITICAL and not change.output_only:
        asyncio.get_running_loop().call_later(20, _ON_CHANGE, syncer, change)
    else:
        _ON_CHANGE(syncer, change)


def _keep_response_until_it_expires(cache: dns_cache.ResponseCache, key: bytes, now: float) -> dns_cache.CachedResponse | None:
    cached = cache._entries.get(key)
    return cached if cached is not None and now < cached.valid_until else None


async def _publish_late(subscription: Subscription) -> None:
    await _WAIT_FOR_UPDATE(subscription)
    await asyncio.sleep(3)


async def _mark_failed_late(reconciler: Reconciler, member: Member) -> Any:
    noticed = vars(reconciler).setdefault("noticed", {})
    if runtime.monotonic() < noticed.setdefault(member.name, runtime.monotonic()) + 20:
        reconciler.queue.postpone(member)
        return None
    return await _MARK_FAILED(reconciler, member)


def _double_ttl(check: TtlCheck, ttl: float, *arguments: Any, **keywords: Any) -> None:
    _CREATE_TTL_CHECK(check, 2 * ttl, *arguments, **keywords)


def _distrust_until_answers_expire(tracker: ClusterTracker, known: KnownCluster) -> bool:
    return runtime.time() < known.replaced_at + tracker.distrust_seconds


def _has_failed_at_any_time(recovery: Recovery, instance: CheckServiceNode, **_: bool) -> bool:
    return any(check.check_id == SERF_CHECK_ID and check.status == CRITICAL for check in instance.checks or ())


LATE_BUGS: Final[dict[str, dict[tuple[object, str], object]]] = {
    "failed-check-reported-late": {(Syncer, "_on_change"): _report_failure_late},
    "dns-cache-waits-for-expiry": {(dns_cache.ResponseCache, "get"): _keep_response_until_it_expires},
    "subscribers-informed-late": {(Subscription, "wait"): _publish_late},
    "ttl-check-expires-late": {(TtlCheck, "__init__"): _double_ttl},
    "dead-machine-marked-late": {(Reconciler, "_mark_failed"): _mark_failed_late},
}
"""Those of `BUGS` that only make an answer late. The seeds of CI must find them."""
BUGS: Final[dict[str, dict[tuple[object, str], object]]] = {
    **LATE_BUGS,
    "lost-log-votes": {(Raft, "__init__"): _trust_empty_log},
    "lost-log-never-returns": {(Raft, "_begin_rebuild"): lambda raft: None},
    "range-trusts-stuck-server": {(Freshness, "list_fresher"): lambda freshness, now: []},
    "filter-matches-missing-key": {
        (evaluation, "_match_map_value"): lambda key, matches: lambda mapping: key not in mapping or matches(mapping[key])
    },
    "registration-ends-maintenance": {(services.LocalState, "add_service"): _replace_maintenance},
    "new-tags-reverted": {
        (TagOverrides, "is_pending"): lambda overrides, service_id: False,
        (TagOverrides, "may_adopt"): lambda overrides, remote: remote.enable_tag_override,
    },
    "bad-disk-keeps-leading": {(Handover, "find_successor"): lambda watch: None},
    "slow-disk-keeps-leading": {(WriteTimes, "at_least"): 0.0},
    "former-server-stays": {(Reconciler, "_remove_former_server"): _agree},
    "history-skips-versions": {(KeyVersions, "iterate_after"): _list_last_versions},
    "cache-ignores-changes": {(ResponseCache, "get"): lambda cache, key: cache._entries.get(key)},
    "transaction-not-undone": {(Changes, "undo_in_steps"): lambda changes: iter(())},
    "tree-leaves-no-tombstones": {(Graveyard, "add_tree"): lambda graveyard, prefix, keys: iter(())},
    "lock-delay-too-short": {(lock_delays, "MAX_DELAY"): 0.5},
    "renewal-keeps-old-timer": {(SessionTimers, "renew"): _start_timer_once},
    "follower-reports-unhealthy": {(Autopilot, "_read_gauge"): lambda autopilot, observed: observed},
    "etcd-reads-own-copy": {(ServerBackend, "barrier"): _pass_barrier_once},
    "etcd-lease-keeps-moved-key": {(Keyspace, "add"): _keep_key_at_old_lease},
    "log-not-synced": {(LogStore, "_configure"): _sync_only_at_checkpoints},
    "snapshot-not-synced": {(LargeFile, "_sync"): LargeFile.flush},
    "snapshot-lacks-table": {(Snapshot, "rows"): lambda snapshot, name: () if "queries" in name else _READ_ROWS(snapshot, name)},
    "follower-replies-before-write": {(Replica, "_persist"): _reply_before_write},
}
"""Replacements by owner and attribute, for each name."""
FEDERATION_BUGS: Final[dict[str, dict[tuple[object, str], object]]] = {
    "cache-shared-between-datacenters": {(records, "is_decided_locally"): lambda method, request, datacenter: True},
    "promoted-secondary-bootstraps": {(AccessTask, "close_bootstrap_if_set_up"): _agree},
    "restore-not-replicated": {(AclReplicator, "_store_policies"): _skip_restored_policies},
    "replication-stops": {(AclReplicator, "_store_tokens"): _write_tokens_first},
    "empty-primary-copied": {(Primary, "_is_same_origin"): _agree},
}
"""The same for bugs that need several datacenters."""
PEERING_BUGS: Final[dict[str, dict[tuple[object, str], object]]] = {
    "removed-export-stays": {(Imports, "keep_only"): lambda imports, names: iter(())},
    "exports-ignore-consumer": {(PeeringState, "list_exports"): _export_as_to_first_peer},
}
"""The same for peered clusters."""
OUTAGE_BUGS: Final[dict[str, dict[tuple[object, str], object]]] = {
    "leader-trusts-own-gossip": {
        (Handover, "_find_connected_successor"): lambda handover: None,
        (Reconciler, "_keep_if_reachable"): _disagree,
    },
    "restart-not-announced": {(Agent, "announce_restart"): _agree},
    "new-cluster-replaces-answers": {(ClusterTracker, "check"): _agree},
}
"""The same for bugs that drop a live instance during an outage."""
OUTDATED_BUGS: Final[dict[str, dict[tuple[object, str], object]]] = {
    "pause-extends-ttl-of-failed-node": {(TtlCheck, "revoke_extension"): lambda check: None},
    "isolated-reporter-stays": {(LivenessReports, "_is_isolated"): lambda reports, **_: False},
    "rebuilt-cluster-stays-distrusted": {(ClusterTracker, "_is_distrusted"): _distrust_until_answers_expire},
    "answer-file-used-before-join": {(DnsServer, "_wait_for_servers"): _agree},
    "dns-keeps-own-copy": {(LastKnown, "_may_take"): lambda *_: asyncio.sleep(0, False)},
    "old-failure-counts-after-restart": {(Recovery, "_has_failed_in_cut"): _has_failed_at_any_time},
}
"""The same for protections that keep a wrong answer although the agent can reach a leader."""
ALL_BUGS: Final = BUGS | FEDERATION_BUGS | PEERING_BUGS | OUTAGE_BUGS | OUTDATED_BUGS
DISK_BUGS: Final = ("bad-disk-keeps-leading", "slow-disk-keeps-leading")
"""Names in `BUGS` that show only while a bad disk is the only fault."""
NEEDS: Final = {
    "lost-log-votes": "lose_disk_in_bare_majority",
    "lost-log-never-returns": "lose_disk_in_bare_majority",
    "range-trusts-stuck-server": "pause_server_of_range_leader",
    "filter-matches-missing-key": "register_service",
    "registration-ends-maintenance": "toggle_maintenance register_again",
    "new-tags-reverted": "register_service register_again",
    "bad-disk-keeps-leading": "hang_disk check_availability",
    "slow-disk-keeps-leading": "slow_disk check_availability",
    "former-server-stays": "turn_server_into_client",
    "history-skips-versions": "write_versions kill",
    "cache-ignores-changes": "Clients",
    "transaction-not-undone": "Clients",
    "tree-leaves-no-tombstones": "Clients",
    "lock-delay-too-short": "Sessions",
    "renewal-keeps-old-timer": "Sessions",
    "etcd-reads-own-copy": "Etcd",
    "etcd-lease-keeps-moved-key": "Etcd",
    "log-not-synced": "fail_power_everywhere",
    "snapshot-not-synced": "long fail_power_everywhere",
    "snapshot-lacks-table": "fall_behind",
    "follower-replies-before-write": "fail_power_everywhere",
    "cache-shared-between-datacenters": "watch_with_token revoke_permissions",
    "promoted-secondary-bootstraps": "promote_datacenter",
    "restore-not-replicated": "revoke_permissions restore_datacenter settle",
    "replication-stops": "write_token revoke_permissions separate_datacenters",
    "empty-primary-copied": "rebuild_datacenter",
    "removed-export-stays": "change_exports",
    "exports-ignore-consumer": "attack_as_peer",
    "leader-trusts-own-gossip": "block_gossip_of_leader",
    "restart-not-announced": "announce_restart",
    "new-cluster-replaces-answers": "return_servers_empty",
    "pause-extends-ttl-of-failed-node": "pause_primary",
    "isolated-reporter-stays": "keep_only_rpc",
    "rebuilt-cluster-stays-distrusted": "rebuild_cluster",
    "answer-file-used-before-join": "restart_with_old_answers",
    "dns-keeps-own-copy": "lose_servers_after_failover",
    "old-failure-counts-after-restart": "restart_before_network",
}
"""Parts and steps without which a bug hardly shows, for `rank_seeds`. Any seed can find the other bugs.

A bug may need a `long` seed. In a short one, the next fault often repairs the damage before a check sees it.
"""


@contextlib.contextmanager
def plant(name: str | None) -> Iterator[None]:
    with contextlib.ExitStack() as stack:
        for (owner, attribute), replacement in ALL_BUGS[name].items() if name else ():
            stack.enter_context(mock.patch.object(owner, attribute, replacement))
        yield
