"""Anti-entropy: copies the agent's services and checks to the catalog and repairs differences.

The syncer keeps a `CatalogView`: the content that the catalog should have after all reads and updates. After a local change, it
compares the local state with this view and pushes the differences at once. Several changes in one loop iteration are pushed
together. About once a minute, a full sync reads the catalog again, to find changes that others have made there. If a push
fails, the view keeps its old content or marks the record as unknown, so that the next push repeats it.

The catalog must never show an instance as healthier than the agent does. So a service is registered in one request with its
checks, and an instance whose failure the servers do not accept is withdrawn with the agent's own token.

Source: Consul documentation, "anti-entropy". The intervals are Consul's.
"""

import asyncio
import logging
import math
import random
from collections.abc import Awaitable, Callable, Container, Iterable, Sequence
from contextlib import suppress
from itertools import islice
from typing import Final, TypeVar

import msgspec

from discovery.acl.identity import is_refusal
from discovery.acl.settings import TokenSlots
from discovery.model import methods
from discovery.model.authors import name_receiver
from discovery.model.delegate import Delegate
from discovery.model.deregister_everywhere import MARKER_LIFETIME_SECONDS, applies_to, build_marker_prefix, parse_marker
from discovery.model.error_kinds import ErrorKind
from discovery.model.errors import DiscoveryError, get_kind
from discovery.model.identifiers import FoldedDict, fold
from discovery.model.rate_limit import TokenBucket
from discovery.model.records import (
    CONSUL_SERVICE,
    CRITICAL,
    NODE_MAINTENANCE,
    PASSING,
    SERF_CHECK_ID,
    DirEntry,
    HealthCheck,
    Node,
    NodeService,
)
from discovery.model.requests import (
    DeregisterRequest,
    KeyRequest,
    KVSRequest,
    NodeSpecificRequest,
    RegisterRequest,
)
from discovery.tasks import keep_running, report_failure, runtime, start_task
from discovery.telemetry import Counter, Metrics, fields

from .definitions import FILE
from .diff import (
    CatalogView,
    NodeIdentity,
    SyncPlan,
    as_uncertain,
    hides_failure,
    is_in_catalog,
    is_other_instance,
    is_recovery,
    may_fail,
    normalize_check,
    normalize_service,
    plan_sync,
)
from .entries import Change, CheckEntry, ServiceEntry
from .services import LocalState

_log = logging.getLogger(__name__)

_FULL_SYNC_SECONDS: Final = 60.0
"""Interval between full syncs. A random part is added to this interval and to the following ones."""
_MAX_RETRY_SECONDS: Final = 15.0
_FIRST_RETRY_SECONDS: Final = 0.5
"""Pause after the first failure. It is short because a cluster that is starting soon has a leader. It doubles each time."""
_LATE_UPDATE_SECONDS: Final = 300.0
"""Time after a failed update in which full syncs are as frequent as retries. A suspended server or a slow link may still
deliver the update, which then overwrites newer ones."""
_JOIN_STAGGER_SECONDS: Final = 3.0
"""Longest delay of the full sync after a server has joined."""
_CONFIRMATION_SECONDS: Final = 5.0
_CONFIRMATION_INTERVAL: Final = 0.5
"""Time for which the catalog is checked often after other agents had wrong information about this one."""
_FIRST_SYNC_SECONDS: Final = 3.0
_MAX_WAIT_SECONDS: Final = 1.0
"""Longest time that a request waits until its change is in the catalog."""
_WAITS_PER_SECOND: Final = 10.0
_WAIT_BURST: Final = 100
"""Limit for such waits. Thousands of registrations in a row take three times as long if each needs a sync of its own."""
_SCALE_FROM_NODES: Final = 128
_MAX_STALE_NS: Final = 2 * 10**9
_MAX_CONCURRENT_PUSHES: Final = 32
_MAX_REJECTED_SYNCS: Final = 5
"""Full syncs in a row that can read but not write, after which a failed registration no longer delays other updates."""


_Update = TypeVar("_Update", RegisterRequest, DeregisterRequest)


class PushFailed(Exception):
    """Failed update of the catalog, which the syncer will retry."""


def scale_factor(nodes: int) -> int:
    """Return the factor by which random delays grow with the cluster, so that the load on the servers does not."""
    return math.ceil(math.log2(nodes) - math.log2(_SCALE_FROM_NODES)) + 1 if nodes > _SCALE_FROM_NODES else 1


class Syncer:
    """Background task that syncs the local state with the catalog. Not thread-safe.

    `cluster_size` returns the number of agents. `check_update_interval` is the delay, in seconds, for the new output of a check
    whose status has not changed; 0 disables the delay. `wall_clock` returns the time in seconds since the epoch.
    `on_synced_while_failed` is called after a full sync that found `serfHealth` critical, with the index of that check.
    `find_removal_refusal` returns the setting that forbids other agents to deregister a service of this one, or None.
    """

    def __init__(
        self,
        local: LocalState,
        delegate: Delegate,
        identity: NodeIdentity,
        *,
        tokens: TokenSlots,
        cluster_size: Callable[[], int],
        check_update_interval: float,
        metrics: Metrics,
        rng: random.Random,
        wall_clock: Callable[[], float] = runtime.time,
        on_synced_while_failed: Callable[[int], None] = lambda index: None,
        find_removal_refusal: Callable[[str], str | None] = lambda service_id: None,
    ) -> None:
        self._local = local
        self._find_removal_refusal = find_removal_refusal
        self._delegate = delegate
        self._identity = identity
        self._tokens = tokens
        self._cluster_size = cluster_size
        self._update_interval = check_update_interval
        self._metrics = metrics
        self._rng = rng
        self._wall = wall_clock
        self._catalog = CatalogView()
        self._on_synced_while_failed = on_synced_while_failed
        self._tokens_of_services: FoldedDict[str] = FoldedDict()
        self._tokens_of_checks: FoldedDict[str] = FoldedDict()
        """Tokens with which this agent has registered the records, or may have done so."""
        self._refused: dict[tuple[str, ...], RegisterRequest | DeregisterRequest] = {}
        """Updates that ACLs have denied since the last full sync, by subject and token."""
        self._errors: list[DiscoveryError] = []
        """Other errors of the running push."""
        self._rejected_syncs = 0
        """Full syncs in a row that could read but not write. Without one, an error may be due to an election or an outage."""
        self._deferrals: FoldedDict[asyncio.TimerHandle] = FoldedDict()
        self._wake = asyncio.Event()
        self._dirty = False
        self._full_sync_at = 0.0
        self._confirm_until = 0.0
        self._late_updates_until = 0.0
        self._failed_at = 0
        """Index of the last failure of this node that a full sync has found."""
        self._pauses = 0
        self._failures = 0
        self._synced_once = asyncio.Event()
        self._first_sync_deadline = 0.0
        self._next_sync_ended = asyncio.Event()
        """Set at the end of the next sync that starts. A running one may have missed the latest changes."""
        self._wait_limit = TokenBucket(_WAITS_PER_SECOND, _WAIT_BURST, now=0.0)
        self._is_stalled = False
        """Whether a request has waited in vain since the last successful sync."""
        self._task: asyncio.Task[None] | None = None

    # --- Control -----------------------------------------------------------------------------------------------------

    def start(self) -> None:
        """Start with a full sync."""
        loop = asyncio.get_running_loop()
        self._full_sync_at, self._first_sync_deadline = loop.time(), loop.time() + _FIRST_SYNC_SECONDS
        # An earlier run of the agent may have registered them.
        for key, entry in self._local.service_entries.items():
            if not self._local.is_refused(key):
                self._tokens_of_services[key] = self._choose_token(entry)
        self._local.on_change(self._on_change)
        self._task = start_task(keep_running(self._run))
        _log.info("started state syncer", extra=fields(services=len(self._local.service_entries)))

    async def stop(self) -> None:
        """Stop all updates. A leaving agent calls this first, so that it does not register itself again."""
        self._local.on_change(lambda change: None)
        for timer in self._deferrals.values():
            timer.cancel()
        self._deferrals.clear()
        task, self._task = self._task, None
        if task is not None:
            task.cancel()
            await asyncio.wait([task])

    def request_full_sync(self, *, stagger: bool = True) -> None:
        """Run a full sync soon, or at once without `stagger`. The first sync of the agent is never delayed."""
        stagger = stagger and self._synced_once.is_set()
        delay = self._rng.random() * _JOIN_STAGGER_SECONDS * scale_factor(self._cluster_size()) if stagger else 0.0
        self._full_sync_at = min(self._full_sync_at, asyncio.get_running_loop().time() + delay)
        self._wake.set()

    def confirm_registration(self) -> None:
        """Run a full sync at once, and further ones within the next seconds.

        Call this when other agents may have wrong information about this one: the servers may be about to deregister it.
        """
        now = asyncio.get_running_loop().time()
        is_confirming, self._confirm_until = now < self._confirm_until, now + _CONFIRMATION_SECONDS
        if not is_confirming:
            self.request_full_sync(stagger=False)

    async def wait_for_sync(self) -> None:
        """Wait for the attempt to push the change that the caller has just made.

        The agent must remain usable without servers. So the wait is short, and after one timeout there is none until they reply.
        """
        if not self._dirty or self._is_stalled or not self._wait_limit.try_acquire(asyncio.get_running_loop().time()):
            return
        try:
            async with asyncio.timeout(_MAX_WAIT_SECONDS):
                await self._next_sync_ended.wait()
        except TimeoutError:
            self._is_stalled = True

    async def wait_for_first_sync(self) -> None:
        """Wait until the catalog has this node with its services, but only during the first seconds after the start."""
        if not self._synced_once.is_set() and asyncio.get_running_loop().time() < self._first_sync_deadline:
            with suppress(TimeoutError):
                async with asyncio.timeout_at(self._first_sync_deadline):
                    await self._synced_once.wait()

    def pause(self) -> None:
        """Suspend all syncs until `resume` has been called as often as `pause`."""
        self._pauses += 1

    def resume(self) -> None:
        self._pauses -= 1
        assert self._pauses >= 0, f"{-self._pauses} more calls of resume than of pause"
        self._wake.set()

    def set_identity(self, identity: NodeIdentity) -> None:
        """Replace the node entry. The next sync copies it to the catalog."""
        self._identity = identity

    # --- Schedule ----------------------------------------------------------------------------------------------------

    def _on_change(self, change: Change) -> None:
        if change.output_only and self._update_interval > 0:
            self._defer_output(change.check_id)
            return
        if change.check_id:
            self._cancel_deferral(change.check_id)
        self._dirty = True
        self._wake.set()

    def _defer_output(self, check_id: str) -> None:
        if check_id not in self._deferrals:
            delay = self._update_interval / 2 + self._rng.random() * self._update_interval
            self._deferrals[check_id] = asyncio.get_running_loop().call_later(delay, self._on_defer_timeout, check_id)

    def _on_defer_timeout(self, check_id: str) -> None:
        self._cancel_deferral(check_id)
        self._dirty = True
        self._wake.set()

    def _cancel_deferral(self, check_id: str) -> None:
        timer = self._deferrals.pop(check_id, None)
        if timer is not None:
            timer.cancel()

    async def _run(self) -> None:
        while True:
            is_full_sync = await self._wait_until_due()
            started = asyncio.get_running_loop().time()
            ended, self._next_sync_ended = self._next_sync_ended, asyncio.Event()
            try:
                await (self._full_sync() if is_full_sync else self._push())
            except (DiscoveryError, PushFailed) as error:
                # One failure is normal while the cluster starts or elects a leader.
                level = logging.WARNING if self._failures else logging.INFO
                _log.log(level, "failed to sync changes", extra=fields(error=error))
                self._schedule_retry()
                if self._has_waited_for_first_leader(error, started):
                    self.request_full_sync(stagger=False)
            except Exception as error:
                report_failure("failed to sync changes, will retry", error)
                self._schedule_retry()
            else:
                self._failures, self._is_stalled = 0, False
                if is_full_sync:
                    if not self._synced_once.is_set():
                        _log.info("first sync with the catalog finished")
                    self._synced_once.set()
                    if not (expects_late_updates := started < self._late_updates_until):
                        self._local.tag_overrides.forget_unconfirmed()
                    self._schedule_full_sync(_MAX_RETRY_SECONDS if expects_late_updates else _FULL_SYNC_SECONDS)
            ended.set()
            if not self._dirty:
                # A full sync also pushes the changes that were made while it read the catalog.
                self._next_sync_ended.set()
                self._next_sync_ended = asyncio.Event()

    def _has_waited_for_first_leader(self, error: Exception, started: float) -> bool:
        """Return whether a server held the first sync for lack of a leader. That wait replaces the pause before the retry."""
        waited_seconds = asyncio.get_running_loop().time() - started
        kind = get_kind(error.__cause__ if isinstance(error, PushFailed) else error)
        return not self._synced_once.is_set() and kind is ErrorKind.NO_LEADER and waited_seconds >= _FIRST_RETRY_SECONDS

    def _schedule_retry(self) -> None:
        self._schedule_full_sync(min(_MAX_RETRY_SECONDS, _FIRST_RETRY_SECONDS * 2 ** min(self._failures, 16)))
        self._failures += 1

    def _schedule_full_sync(self, interval: float) -> None:
        """Schedule a full sync in `interval` seconds plus a random part, unless one is scheduled earlier."""
        now = asyncio.get_running_loop().time()
        delay = interval + self._rng.random() * interval * scale_factor(self._cluster_size())
        if now < self._confirm_until:
            delay = min(delay, _CONFIRMATION_INTERVAL)
        self._full_sync_at = min(self._full_sync_at, now + delay)

    async def _wait_until_due(self) -> bool:
        """Wait until a sync is due. Return whether it is a full sync."""
        loop = asyncio.get_running_loop()
        while True:
            if not self._pauses:
                if loop.time() >= self._full_sync_at:
                    return True
                if self._dirty:
                    return False
            self._wake.clear()
            try:
                async with asyncio.timeout_at(None if self._pauses else self._full_sync_at):
                    await self._wake.wait()
            except TimeoutError:
                pass

    # --- Updates -----------------------------------------------------------------------------------------------------

    async def _full_sync(self) -> None:
        # Reset the time first: a full sync that is requested during this one has to read the catalog again.
        self._full_sync_at = math.inf
        self._refused.clear()
        try:
            # A server without a first leader refuses a stale read, but holds any other read until the election.
            view, failed_at = await self._read_catalog(allow_stale=self._synced_once.is_set())
            if self._synced_once.is_set() and self._plan(view) != self._plan():
                # A follower may lack this agent's last update. Its older status would then seem to need no correction.
                view, failed_at = await self._read_catalog(allow_stale=False)
                self._report_foreign_records(view)
            self._catalog = view
        except DiscoveryError as error:
            self._rejected_syncs = 0
            if is_refusal(error):
                # The tokens of the services may still be valid.
                self._add_unreadable()
                await self._push()
            raise
        if failed_at:
            self._local.discard_restored_results()
        if failed_at not in (0, self._failed_at):
            # A new leader that has not heard of this node's return deregisters it.
            self._failed_at, self._confirm_until = failed_at, asyncio.get_running_loop().time() + _CONFIRMATION_SECONDS
        missing = FoldedDict((key, None) for key in self._local.service_entries if key not in self._catalog.services)
        for key, entry in self._local.service_entries.items():
            if (remote := self._catalog.services.get(key)) is not None and fold(remote.service) == fold(entry.service.service):
                self._tokens_of_services.setdefault(key, "")
        self._add_unreadable()
        if missing:
            await self._remove_deregistered_everywhere(missing)
        try:
            await self._push()
        finally:
            self._rejected_syncs = self._rejected_syncs + 1 if self._errors else 0
        if failed_at:
            self._on_synced_while_failed(failed_at)

    def _report_foreign_records(self, view: CatalogView) -> None:
        """Warn about the services and checks in `view` that were written since the last sync, and that the next push removes."""
        plan = self._plan(view)
        for kind, keys, known in (
            ("service", plan.deregister_services, self._catalog.services),
            ("check", plan.deregister_checks, self._catalog.checks),
        ):
            if foreign := [key for key in keys if key not in known]:
                _log.warning(
                    f"removing a {kind} of this node from the catalog, because this agent does not have it; "
                    f"register it at this agent with /v1/agent/{kind}/register, or give it a node without an agent",
                    extra=fields(**{kind: foreign[0]}, count=len(foreign)),
                )

    def _add_unreadable(self) -> None:
        """Mark this agent's records as unknown if the view lacks them: its token may not be allowed to read them."""
        for service_id in self._tokens_of_services:
            self._catalog.services.setdefault(service_id, None)
        for check_id in self._tokens_of_checks:
            self._catalog.checks.setdefault(check_id, None)

    async def _remove_deregistered_everywhere(self, missing: Container[str]) -> None:
        """Remove services that were deregistered everywhere after their registration here, instead of registering them again.

        `missing` are the IDs of the services that the catalog lacks.
        """
        node = self._identity.name
        for entry in await self._read_markers():
            service_id, deregistered_at = parse_marker(entry, node)
            if service_id not in missing:
                continue
            local = self._local.registration(service_id)
            if setting := self._find_removal_refusal(service_id):
                _log.warning(
                    "service was deregistered everywhere, but stays: deregister it at this agent",
                    extra=fields(service=service_id, setting=setting),
                )
            elif (
                local is not None
                and applies_to(entry, local.service)
                and self._local.registered_at(service_id) <= deregistered_at
                and self._wall() - deregistered_at < MARKER_LIFETIME_SECONDS
            ):
                _log.warning("service was deregistered everywhere, removing it from this agent", extra=fields(service=service_id))
                self._local.remove_service(service_id)
            scope = {"datacenter": self._identity.datacenter, "token": self._tokens.node_token}
            await self._delegate.call(methods.KVS_APPLY, KVSRequest(op="delete", dir_ent=DirEntry(key=entry.key), **scope))

    async def _read_markers(self) -> Sequence[DirEntry]:
        """Return the markers of services that were deregistered everywhere.

        Read them from the leader: a follower may lag behind the server that reported the services as missing.
        """
        identity = self._identity
        request = KeyRequest(
            datacenter=identity.datacenter, token=self._tokens.node_token, key=build_marker_prefix(identity.name)
        )
        try:
            reply = await self._delegate.call(methods.KVS_LIST, request)
        except DiscoveryError as error:
            if is_refusal(error):
                _log.debug(
                    "markers of services deregistered everywhere are not readable with this token", extra=fields(error=error)
                )
                return ()
            raise
        return reply.entries or ()

    async def _read_catalog(self, *, allow_stale: bool) -> tuple[CatalogView, int]:
        """Return the records of this node, and the index at which it was marked as failed, or 0 if it is not."""
        request = self._create_read(allow_stale=allow_stale)
        services = await self._delegate.call(methods.CATALOG_NODE_SERVICE_LIST, request)
        checks = await self._delegate.call(methods.HEALTH_NODE_CHECKS, request)
        view = CatalogView(
            services.node_services.node,
            FoldedDict((service.id, normalize_service(service)) for service in services.node_services.services or ()),
            FoldedDict((check.check_id, normalize_check(check)) for check in checks.health_checks),
        )
        failed = (check for check in checks.health_checks if check.check_id == SERF_CHECK_ID and check.status == CRITICAL)
        return view, next((check.modify_index for check in failed), 0)

    def _create_read(self, *, allow_stale: bool) -> NodeSpecificRequest:
        return NodeSpecificRequest(
            datacenter=self._identity.datacenter,
            token=self._tokens.node_token,
            node=self._identity.name,
            allow_stale=allow_stale,
            max_stale_duration=_MAX_STALE_NS,
        )

    async def _adopt_tags(self, service_ids: Iterable[str]) -> bool:
        """Adopt the tags that other programs have set, before these services are registered. Return whether the plan is outdated.

        Read them from the leader: the view may lack an override, and a follower may lack the owner's last change.
        """
        entries, overrides = self._local.service_entries, self._local.tag_overrides
        if not any(entries[key].service.enable_tag_override and not overrides.is_pending(key) for key in service_ids):
            return False
        try:
            reply = await self._delegate.call(methods.CATALOG_NODE_SERVICE_LIST, self._create_read(allow_stale=False))
        except DiscoveryError as error:
            if not is_refusal(error):
                raise
            # The tokens of the services may still be valid.
            return True
        for remote in map(normalize_service, reply.node_services.services or ()):
            if remote.id in entries and entries[remote.id].service.enable_tag_override and overrides.may_adopt(remote):
                self._local.adopt_tags(remote.id, remote.tags)
                if self._catalog.services.get(remote.id) is not None:
                    self._catalog.services[remote.id] = remote
        return True

    def _record_synced_tags(self) -> None:
        for key, entry in self._local.service_entries.items():
            if entry.service.enable_tag_override and self._catalog.services.get(key) == entry.service:
                self._local.tag_overrides.record_synced(entry.service, entry.service.tags)

    async def _push(self) -> None:
        """Push all differences to the catalog. Raises `PushFailed`."""
        self._dirty = False
        self._errors.clear()
        plan = self._plan()
        if await self._adopt_tags(plan.register_services):
            plan = self._plan()
        if moved := [check_id for check_id in plan.register_checks if self._has_moved(check_id)]:
            await self._run_all(self._release_moved_check(check_id) for check_id in moved)
            if any(map(self._has_moved, moved)):
                # The next registration would take the check from an instance that still needs it.
                self._raise_first_error()
            plan = self._plan()
        try:
            if plan:
                await self._execute(plan)
        finally:
            self._record_synced_tags()
        self._raise_first_error()
        if not self._dirty:
            self._local.switches.clear()

    def _plan(self, view: CatalogView | None = None) -> SyncPlan:
        services, checks = self._local.service_entries, self._local.check_entries
        return plan_sync(self._identity, services, checks, view or self._catalog, self._deferrals)

    def _raise_first_error(self) -> None:
        if self._errors:
            raise PushFailed(self._errors[0].text) from self._errors[0]

    async def _execute(self, plan: SyncPlan) -> None:
        """Execute `plan` in an order in which no instance is healthier than before or after.

        One error does not stop the updates of other instances. But no check disappears, and no check of the node recovers, as
        long as the catalog may need it to keep an outdated instance out of lookups.
        """
        entries = self._local.check_entries
        owners = {check_id: entries[check_id].check.service_id for check_id in plan.register_checks}
        node_checks = [check_id for check_id, service_id in owners.items() if not service_id]
        if plan.register_services:
            # A service creates its node again if that was deleted from the catalog, which the view shows only later.
            failing = (key for key in self._local.check_ids_of("") if entries[key].check.status != PASSING)
            node_checks = list(dict.fromkeys((*node_checks, *failing)))
        recovering = [key for key in node_checks if is_recovery(entries[key].check, self._catalog.checks.get(key))]
        early = [
            key
            for key in node_checks
            if key not in recovering or (plan.register_services and entries[key].check.status != PASSING)
        ]
        changed = dict.fromkeys((*plan.register_services, *filter(None, owners.values())))
        with_node = "" if node_checks else self._choose_service_with_node(plan)
        if with_node:
            await self._update_instance(with_node, with_node=True)
        if plan.register_node and self._plan().register_node:
            # An error ends the push: the name of the node may belong to another agent.
            await self._register_node()
        if all(await self._run_all(self._update_node_check(key, as_critical=key in recovering) for key in early)):
            await self._run_all(self._update_instance(key) for key in changed if key != with_node)
        else:
            await self._run_all(self._withdraw(key, may_return=False) for key in list(self._local.service_entries))
        await self._run_all(self._deregister_service(key) for key in plan.deregister_services if not self._local.has_service(key))
        # Only until the next push: an update that ACLs refuse must not keep the other instances out of lookups.
        is_incomplete = bool(self._errors) or self._dirty
        if not (recovering or plan.deregister_checks) or (
            is_incomplete and any(map(self._is_misleading, self._catalog.services))
        ):
            return
        await self._run_all(self._update_node_check(check_id) for check_id in recovering)
        await self._run_all(self._deregister_check(key) for key in plan.deregister_checks if self._may_remove_check(key))

    def _is_misleading(self, service_id: str) -> bool:
        """Return whether the catalog may have an instance that the agent no longer has, or that fails."""
        entry, remote = self._local.service_entries.get(service_id), self._catalog.services.get(service_id)
        if entry is None:
            return fold(service_id) != CONSUL_SERVICE
        # A registration that the servers always reject must not keep the other instances out of lookups for ever.
        is_unknown = remote is None and self._rejected_syncs < _MAX_REJECTED_SYNCS
        return is_unknown or is_other_instance(entry.service, remote) or self._hides_failure(service_id)

    async def _run_all(self, pushes: Iterable[Awaitable[bool | None]]) -> list[bool | None]:
        """Run `pushes`, several at a time, and return their results. Raises `PushFailed` if a whole batch fails."""
        remaining = iter(pushes)
        results: list[bool | None] = []
        while batch := list(islice(remaining, _MAX_CONCURRENT_PUSHES)):
            known_errors = len(self._errors)
            for result in await asyncio.gather(*batch, return_exceptions=True):
                if isinstance(result, BaseException):
                    raise result
                results.append(result)
            if len(self._errors) - known_errors >= _MAX_CONCURRENT_PUSHES:
                self._raise_first_error()
        return results

    def _choose_service_with_node(self, plan: SyncPlan) -> str:
        """Return the ID of the service whose registration includes the node entry, or an empty string.

        It uses the token of the agent, because other tokens may lack the permission for the node.
        """
        entries, token = self._local.service_entries, self._tokens.node_token
        own = (key for key in plan.register_services if self._choose_token(entries[key]) == token)
        return next(own, "") if plan.register_node else ""

    def _has_moved(self, check_id: str) -> bool:
        """Return whether the catalog has a check for another service than the agent."""
        entry, remote = self._local.check_entries.get(check_id), self._catalog.checks.get(check_id)
        return entry is not None and remote is not None and fold(remote.service_id) != fold(entry.check.service_id)

    async def _release_moved_check(self, check_id: str) -> None:
        """Remove a check from its previous service or from the node, for which the new token may lack the permission.

        First withdraw the instances that would wrongly become healthy. Those that still exist are then registered again.
        """
        remote = self._catalog.checks.get(check_id)
        if remote is None:
            return
        covered = [remote.service_id] if remote.service_id else list(filter(self._may_deregister, self._catalog.services))
        revealed = [key for key in covered if may_fail(remote) and (self._is_misleading(key) or self._hides_failure(""))]
        if all(await self._run_all(map(self._deregister_service, revealed))) and check_id in self._catalog.checks:
            await self._deregister_check(check_id)

    def _may_deregister(self, service_id: str) -> bool:
        """Return whether a service of the catalog is obsolete, or was registered by this agent."""
        is_ours = service_id in self._tokens_of_services
        return (is_ours or not self._local.has_service(service_id)) and fold(service_id) != CONSUL_SERVICE

    def _may_remove_check(self, check_id: str) -> bool:
        """Return whether a check is still obsolete, and is not needed until its failing replacement is in the catalog."""
        if check_id in self._local.check_entries or check_id not in self._catalog.checks:
            return False
        remote = self._catalog.checks[check_id]
        return remote is None or not self._hides_failure(remote.service_id)

    def _list_checks(self, service_id: str) -> list[CheckEntry]:
        return [self._local.check_entries[check_id] for check_id in sorted(self._local.check_ids_of(service_id))]

    def _hides_failure(self, service_id: str) -> bool:
        """Return whether the catalog may show a check of the service with a better status than the agent."""
        checks = self._catalog.checks
        return any(hides_failure(entry.check, checks.get(entry.check.check_id)) for entry in self._list_checks(service_id))

    def _is_outdated(self, check: HealthCheck) -> bool:
        return not is_in_catalog(check, self._catalog.checks.get(check.check_id), ignore_output=check.check_id in self._deferrals)

    async def _update_instance(self, service_id: str, *, with_node: bool = False) -> None:
        """Push a service and its checks. Withdraw the instance if it stays in the catalog as wrongly healthy."""
        entry = self._local.service_entries.get(service_id)
        if entry is None:
            return
        known_errors = len(self._errors)
        service, token = entry.service, self._choose_token(entry)
        entries = self._list_checks(service_id)
        by_token: dict[str, list[HealthCheck]] = {}
        for each in entries:
            if self._is_outdated(each.check):
                by_token.setdefault(self._choose_token(each), []).append(each.check)
        if (previous := self._catalog.services.get(service_id)) != service:
            # Send all checks, because the view may be out of date. A token that may write the service may write them too.
            if await self._register(token, service, [each.check for each in entries], with_node=with_node):
                return
            by_token.pop(token, None)
        if service_id not in self._catalog.services or (with_node and len(self._errors) > known_errors):
            return
        accepted = [await self._register(own_token, None, checks) for own_token, checks in by_token.items()]
        remote = self._catalog.services.get(service_id)
        if remote == service and all(accepted):
            return
        if len(self._errors) > known_errors and not self._rejected_syncs:
            return
        if self._hides_failure(service_id) or is_other_instance(service, remote or previous):
            await self._withdraw(service_id, may_return=remote == service)

    async def _withdraw(self, service_id: str, *, may_return: bool) -> None:
        """Deregister an instance if this agent has registered it. `may_return`: the token of the service may still work."""
        is_ours = service_id in self._tokens_of_services and fold(service_id) != CONSUL_SERVICE
        if is_ours and service_id in self._catalog.services and await self._deregister_service(service_id):
            _log.warning(
                "service was withdrawn from the catalog, because the servers do not accept its update; "
                "see the previous error, and register it again with a valid token",
                extra=fields(service=service_id),
            )
            self._dirty = self._dirty or (may_return and not self._errors)

    async def _update_node_check(self, check_id: str, *, as_critical: bool = False) -> bool:
        """Push a check of the node. Return False if it fails, and the servers accept that with no token."""
        entry = self._local.check_entries.get(check_id)
        if entry is None or entry.check.service_id:
            return True
        check = msgspec.structs.replace(entry.check, status=CRITICAL) if as_critical else entry.check
        known_errors = len(self._errors)
        for token in dict.fromkeys((self._choose_token(entry), self._tokens.node_token)):
            if await self._register(token, None, [check]) or not hides_failure(check, self._catalog.checks.get(check_id)):
                return True
            if len(self._errors) > known_errors and not self._rejected_syncs:
                self._raise_first_error()
        return False

    async def _register(
        self, token: str, service: NodeService | None, checks: list[HealthCheck], *, with_node: bool = False
    ) -> bool:
        """Register a service with checks, or checks alone, and update the view. Return whether the servers have accepted it."""
        request = msgspec.structs.replace(
            self._create_registration(token, with_node=with_node),
            service=service,
            check=checks[0] if len(checks) == 1 else None,
            checks=checks if len(checks) > 1 else None,
        )
        if service is not None:
            defined = self._local.tag_overrides.get_defined(service.id)
            is_accepted = await self._try(request, "Service", service.id, self._metrics.acl_blocked_service_registration)
            if is_accepted is None:
                self._local.tag_overrides.record_unconfirmed(service, defined)
            self._local.set_refused(service.id, is_accepted is False and service.id not in self._tokens_of_services)
        else:
            is_accepted = await self._try(request, "Check", checks[0].check_id, self._metrics.acl_blocked_check_registration)
        if is_accepted is False:
            return False
        if service is not None:
            self._catalog.services[service.id] = service if is_accepted else None
            self._tokens_of_services[service.id] = token
        for check in checks:
            self._catalog.checks[check.check_id] = check if is_accepted else as_uncertain(check)
            self._tokens_of_checks[check.check_id] = token
            self._cancel_deferral(check.check_id)
        if with_node and is_accepted:
            self._record_node()
        return bool(is_accepted)

    async def _register_node(self) -> None:
        """Register the node entry. Raises `PushFailed`."""
        request = self._create_registration(self._tokens.node_token, with_node=True)
        is_accepted = await self._try(request, "Node", self._identity.name, self._metrics.acl_blocked_node_registration)
        if is_accepted is None:
            self._raise_first_error()
        if is_accepted:
            self._record_node()

    def _choose_token(self, entry: ServiceEntry | CheckEntry) -> str:
        """Return the token for the registration of a service or check."""
        if isinstance(entry, CheckEntry) and entry.check.check_id == NODE_MAINTENANCE and not entry.check.service_id:
            # The caller has shown node:write, which the default token usually lacks.
            return entry.token or self._tokens.node_token
        return entry.token or (self._tokens.file_token if entry.source == FILE else self._tokens.default)

    def _create_registration(self, token: str, *, with_node: bool) -> RegisterRequest:
        node = self._identity
        return RegisterRequest(
            datacenter=node.datacenter,
            token=token,
            id=node.id,
            node=node.name,
            address=node.address,
            tagged_addresses=node.tagged_addresses,
            node_meta=node.meta,
            locality=node.locality,
            skip_node_update=not with_node,
        )

    async def _deregister_service(self, service_id: str) -> bool:
        token = self._tokens_of_services.get(service_id, "")
        request = self._create_deregistration(token, service_id=service_id)
        if not await self._deregister(request, "Service", service_id, self._metrics.acl_blocked_service_deregistration, token):
            return False
        self._catalog.services.pop(service_id, None)
        self._tokens_of_services.pop(service_id, None)
        folded = fold(service_id)
        for check_id in [key for key, check in self._catalog.checks.items() if check and fold(check.service_id) == folded]:
            self._remove_check(check_id)
        return True

    async def _deregister_check(self, check_id: str) -> None:
        token = self._tokens_of_checks.get(check_id, "")
        request = self._create_deregistration(token, check_id=check_id)
        if await self._deregister(request, "Check", check_id, self._metrics.acl_blocked_check_deregistration, token):
            self._remove_check(check_id)

    async def _deregister(self, request: DeregisterRequest, subject: str, key: str, denied: Counter, other_token: str) -> bool:
        """Send `request`, and again with `other_token` if ACLs deny it. Return whether the servers have accepted it."""
        is_accepted = await self._try(request, subject, key, denied)
        if is_accepted is False and other_token not in ("", request.token):
            is_accepted = await self._try(msgspec.structs.replace(request, token=other_token), subject, key, denied)
        return bool(is_accepted)

    def _create_deregistration(self, token: str, *, service_id: str = "", check_id: str = "") -> DeregisterRequest:
        """Return a request with the agent's own token: `token`, that of the registration, may be deleted by now."""
        return DeregisterRequest(
            datacenter=self._identity.datacenter,
            token=self._tokens.node_token or token,
            node=self._identity.name,
            service_id=service_id,
            check_id=check_id,
        )

    def _record_node(self) -> None:
        node = self._identity
        self._catalog.node = Node(
            node.id, node.name, node.address, node.datacenter, node.tagged_addresses, node.meta, locality=node.locality
        )

    def _remove_check(self, check_id: str) -> None:
        self._catalog.checks.pop(check_id, None)
        self._tokens_of_checks.pop(check_id, None)
        self._cancel_deferral(check_id)

    def _add_author(self, request: _Update) -> _Update:
        """Add who has switched maintenance mode to the update that begins or ends it."""
        if isinstance(request, RegisterRequest):
            begins, check_ids = True, [check.check_id for check in (request.check, *(request.checks or ())) if check]
        else:
            begins, check_ids = False, [request.check_id]
        for check_id in check_ids:
            has_begun, switched_by = self._local.switches.get(check_id, (begins, ""))
            if switched_by and has_begun == begins:
                receiver = name_receiver(self._identity.name, self._identity.datacenter)
                return msgspec.structs.replace(request, received_by=receiver, switched_by=switched_by)
        return request

    async def _try(self, request: RegisterRequest | DeregisterRequest, subject: str, key: str, denied: Counter) -> bool | None:
        """Send an update of the record with the ID `key`. Return whether ACLs allow it, or None if the outcome is unknown.

        An update that they deny is not sent again until it changes, or until the next full sync.
        """
        is_registration, values = isinstance(request, RegisterRequest), {subject.lower(): key}
        action = "registration" if is_registration else "deregistration"
        if self._refused.get((action, subject, key, request.token)) == request:
            return False
        try:
            if isinstance(request, RegisterRequest):
                await self._delegate.call(methods.CATALOG_REGISTER, self._add_author(request))
            else:
                await self._delegate.call(methods.CATALOG_DEREGISTER, self._add_author(request))
        except DiscoveryError as error:
            if is_refusal(error):
                denied.inc()
                self._refused[action, subject, key, request.token] = request
                _log.warning(f"{subject} {action} blocked by ACLs", extra=fields(**values, error=error.text))
                return False
            if is_registration or error.kind is not ErrorKind.NOT_REGISTERED:
                self._errors.append(error)
                self._late_updates_until = asyncio.get_running_loop().time() + _LATE_UPDATE_SECONDS
                return None
        _log.info(f"{'Synced' if is_registration else 'Deregistered'} {subject.lower()}", extra=fields(**values))
        return True
