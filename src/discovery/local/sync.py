"""Anti-entropy: copies the agent's services and checks to the catalog and repairs differences.

The syncer keeps a `CatalogView`: the content that the catalog should have after all reads and updates. After a local change, it
compares the local state with this view and pushes the differences at once. Several changes in one loop iteration are pushed
together. About once a minute, a full sync reads the catalog again, to find changes that others have made there. If a push
fails, the view keeps its old content or marks the record as unknown, so that the next push repeats it.

Source: Consul documentation, "anti-entropy". The intervals are Consul's.
"""

import asyncio
import logging
import math
import random
import time
from collections.abc import Awaitable, Callable, Iterable, Sequence, Set
from itertools import islice
from typing import Final

import msgspec

from discovery.acl.identity import is_refusal
from discovery.acl.settings import TokenSlots
from discovery.model import methods
from discovery.model.delegate import Delegate
from discovery.model.deregister_everywhere import MARKER_LIFETIME_SECONDS, build_marker_prefix, parse_marker
from discovery.model.errors import DiscoveryError, NoLeader
from discovery.model.rate_limit import TokenBucket
from discovery.model.records import NODE_MAINTENANCE, DirEntry, HealthCheck, Node
from discovery.model.requests import (
    DeregisterRequest,
    KeyRequest,
    KVSRequest,
    NodeSpecificRequest,
    RegisterRequest,
)
from discovery.tasks import keep_running, report_failure, start_task
from discovery.telemetry import Counter, Metrics, fields

from .definitions import FILE
from .diff import CatalogView, NodeIdentity, SyncPlan, find_overridden_tags, normalize_check, normalize_service, plan_sync
from .entries import Change, CheckEntry, ServiceEntry
from .services import LocalState

_log = logging.getLogger(__name__)

_FULL_SYNC_SECONDS: Final = 60.0
"""Interval between full syncs. A random part is added to this interval and to the following ones."""
_MAX_RETRY_SECONDS: Final = 15.0
_FIRST_RETRY_SECONDS: Final = 0.5
"""Pause after the first failure. It is short because a cluster that is starting soon has a leader. It doubles each time."""
_JOIN_STAGGER_SECONDS: Final = 3.0
"""Longest delay of the full sync after a server has joined."""
_CONFIRMATION_SECONDS: Final = 5.0
_CONFIRMATION_INTERVAL: Final = 0.5
"""Time for which the catalog is checked often after other agents had wrong information about this one."""
_MAX_WAIT_SECONDS: Final = 1.0
"""Longest time that a request waits until its change is in the catalog."""
_WAITS_PER_SECOND: Final = 10.0
_WAIT_BURST: Final = 100
"""Limit for such waits. Thousands of registrations in a row take three times as long if each needs a sync of its own."""
_SCALE_FROM_NODES: Final = 128
_MAX_STALE_NS: Final = 2 * 10**9
_MAX_CONCURRENT_PUSHES: Final = 32
_NOT_REGISTERED_ERRORS: Final = ("Unknown service", "Unknown check")


class PushFailed(Exception):
    """Failed update of the catalog, which the syncer will retry."""


def scale_factor(nodes: int) -> int:
    """Return the factor by which random delays grow with the cluster, so that the load on the servers does not."""
    return math.ceil(math.log2(nodes) - math.log2(_SCALE_FROM_NODES)) + 1 if nodes > _SCALE_FROM_NODES else 1


class Syncer:
    """Background task that syncs the local state with the catalog. Not thread-safe.

    `cluster_size` returns the number of agents. `check_update_interval` is the delay, in seconds, for the new output of a check
    whose status has not changed; 0 disables the delay. `wall_clock` returns the time in seconds since the epoch.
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
        wall_clock: Callable[[], float] = time.time,
    ) -> None:
        self._local = local
        self._delegate = delegate
        self._identity = identity
        self._tokens = tokens
        self._cluster_size = cluster_size
        self._update_interval = check_update_interval
        self._metrics = metrics
        self._rng = rng
        self._wall = wall_clock
        self._catalog = CatalogView()
        self._tokens_of_services: dict[str, str] = {}
        self._tokens_of_checks: dict[str, str] = {}
        self._deferrals: dict[str, asyncio.TimerHandle] = {}
        self._wake = asyncio.Event()
        self._dirty = False
        self._full_sync_at = 0.0
        self._confirm_until = 0.0
        self._pauses = 0
        self._failures = 0
        self._has_synced = False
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
        self._full_sync_at = loop.time()
        self._local.on_change(self._on_change)
        self._task = start_task(keep_running(self._run))
        _log.info("started state syncer")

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
        stagger = stagger and self._has_synced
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
                    self._has_synced = True
                    self._schedule_full_sync(_FULL_SYNC_SECONDS)
            ended.set()
            if not self._dirty:
                # A full sync also pushes the changes that were made while it read the catalog.
                self._next_sync_ended.set()
                self._next_sync_ended = asyncio.Event()

    def _has_waited_for_first_leader(self, error: Exception, started: float) -> bool:
        """Return whether a server held the first sync for lack of a leader. That wait replaces the pause before the retry."""
        waited_seconds = asyncio.get_running_loop().time() - started
        return not self._has_synced and NoLeader().text in str(error) and waited_seconds >= _FIRST_RETRY_SECONDS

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
        self._catalog = await self._read_catalog()
        for service_id, tags in find_overridden_tags(self._local.service_entries, self._catalog).items():
            self._local.adopt_tags(service_id, tags)
        missing = self._local.service_entries.keys() - self._catalog.services.keys()
        if missing:
            await self._remove_deregistered_everywhere(missing)
        await self._push()

    async def _remove_deregistered_everywhere(self, missing: Set[str]) -> None:
        """Remove services that were deregistered everywhere after their registration here, instead of registering them again.

        `missing` are the IDs of the services that the catalog lacks.
        """
        node = self._identity.name
        for entry in await self._read_markers():
            service_id, deregistered_at = parse_marker(entry, node)
            if service_id not in missing:
                continue
            if (
                self._local.registered_at(service_id) <= deregistered_at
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

    async def _read_catalog(self) -> CatalogView:
        request = NodeSpecificRequest(
            datacenter=self._identity.datacenter,
            token=self._tokens.node_token,
            node=self._identity.name,
            # A server without a first leader refuses a stale read, but holds any other read until the election.
            allow_stale=self._has_synced,
            max_stale_duration=_MAX_STALE_NS,
        )
        services = await self._delegate.call(methods.CATALOG_NODE_SERVICE_LIST, request)
        checks = await self._delegate.call(methods.HEALTH_NODE_CHECKS, request)
        return CatalogView(
            services.node_services.node,
            {service.id: normalize_service(service) for service in services.node_services.services or ()},
            {check.check_id: normalize_check(check) for check in checks.health_checks},
        )

    async def _push(self) -> None:
        """Push all differences to the catalog. Raises `PushFailed`."""
        self._dirty = False
        plan = plan_sync(self._identity, self._local.service_entries, self._local.check_entries, self._catalog, self._deferrals)
        if plan:
            await self._execute(plan)

    async def _execute(self, plan: SyncPlan) -> None:
        """Execute `plan`: services with their checks first, then the other checks.

        The node entry is part of the first service registration that uses the token of the agent, if there is one. Other tokens
        may lack the permission for the node.
        """
        checks = self._group_checks(plan)
        grouped = {check_id for check_ids in checks.values() for check_id in check_ids}
        with_node = self._choose_service_with_node(plan)
        if with_node:
            await _run_concurrently([self._register_service(with_node, checks[with_node], with_node=True)])
        elif plan.register_node:
            await self._register_node()
        rest = (key for key in plan.register_services if key != with_node)
        await _run_concurrently(self._register_service(key, checks[key], with_node=False) for key in rest)
        await _run_concurrently(self._deregister_service(key) for key in plan.deregister_services)
        await _run_concurrently(self._register_check(key) for key in plan.register_checks if key not in grouped)
        await _run_concurrently(self._deregister_check(key) for key in plan.deregister_checks)

    def _choose_service_with_node(self, plan: SyncPlan) -> str:
        """Return the ID of the service whose registration includes the node entry, or an empty string."""
        entries, token = self._local.service_entries, self._tokens.node_token
        own = (key for key in plan.register_services if key in entries and self._choose_token(entries[key]) == token)
        return next(own, "") if plan.register_node else ""

    def _group_checks(self, plan: SyncPlan) -> dict[str, list[str]]:
        """Return, for each service to register, the checks that use the same token and can be part of the same request."""
        services, checks = self._local.service_entries, self._local.check_entries
        groups: dict[str, list[str]] = {key: [] for key in plan.register_services}
        for check_id in plan.register_checks:
            service_id = checks[check_id].check.service_id
            if service_id in groups and checks[check_id].token == services[service_id].token:
                groups[service_id].append(check_id)
        return groups

    async def _register_service(self, service_id: str, check_ids: Sequence[str], *, with_node: bool) -> None:
        entry = self._local.service_entries.get(service_id)
        if entry is None:
            return
        checks = [self._local.check_entries[key].check for key in check_ids if key in self._local.check_entries]
        request = msgspec.structs.replace(
            self._create_registration(self._choose_token(entry), with_node=with_node),
            service=entry.service,
            check=checks[0] if len(checks) == 1 else None,
            checks=checks if len(checks) > 1 else None,
        )
        self._catalog.services[service_id] = None
        self._catalog.checks |= dict.fromkeys((check.check_id for check in checks), None)
        self._tokens_of_services[service_id] = entry.token
        await self._send(request, "Service", self._metrics.acl_blocked_service_registration, service=service_id)
        self._catalog.services[service_id] = entry.service
        self._record_checks(checks, entry.token)
        if with_node:
            self._record_node()

    async def _register_check(self, check_id: str) -> None:
        entry = self._local.check_entries.get(check_id)
        if entry is None:
            return
        check = entry.check
        self._catalog.checks[check_id] = None
        request = msgspec.structs.replace(self._create_registration(self._choose_token(entry), with_node=False), check=check)
        await self._send(request, "Check", self._metrics.acl_blocked_check_registration, check=check_id)
        self._record_checks([check], entry.token)

    async def _register_node(self) -> None:
        request = self._create_registration(self._tokens.node_token, with_node=True)
        await self._send(request, "Node", self._metrics.acl_blocked_node_registration, node=self._identity.name)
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

    async def _deregister_service(self, service_id: str) -> None:
        token = self._tokens_of_services.get(service_id, "")
        request = self._create_deregistration(token, service_id=service_id)
        denied = self._metrics.acl_blocked_service_deregistration
        await self._send(request, "Service", denied, other_token=token, service=service_id)
        self._catalog.services.pop(service_id)
        self._tokens_of_services.pop(service_id, None)
        for check_id in [key for key, check in self._catalog.checks.items() if check and check.service_id == service_id]:
            self._remove_check(check_id)

    async def _deregister_check(self, check_id: str) -> None:
        token = self._tokens_of_checks.get(check_id, "")
        request = self._create_deregistration(token, check_id=check_id)
        await self._send(request, "Check", self._metrics.acl_blocked_check_deregistration, other_token=token, check=check_id)
        self._remove_check(check_id)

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

    def _record_checks(self, checks: Iterable[HealthCheck], token: str) -> None:
        for check in checks:
            self._catalog.checks[check.check_id] = check
            self._tokens_of_checks[check.check_id] = token
            self._cancel_deferral(check.check_id)

    def _remove_check(self, check_id: str) -> None:
        self._catalog.checks.pop(check_id)
        self._tokens_of_checks.pop(check_id, None)
        self._cancel_deferral(check_id)

    async def _send(
        self,
        request: RegisterRequest | DeregisterRequest,
        subject: str,
        denied: Counter,
        *,
        other_token: str = "",
        **values: str,
    ) -> None:
        """Send an update to the catalog. Raises `DiscoveryError`.

        If the token of the request lacks the permission, try `other_token`. Treat an update that ACLs deny as done, so that only
        the next full sync repeats it.
        """
        is_registration = isinstance(request, RegisterRequest)
        try:
            if isinstance(request, RegisterRequest):
                await self._delegate.call(methods.CATALOG_REGISTER, request)
            else:
                await self._delegate.call(methods.CATALOG_DEREGISTER, request)
        except DiscoveryError as error:
            if is_refusal(error) and other_token not in ("", request.token):
                await self._send(msgspec.structs.replace(request, token=other_token), subject, denied, **values)
                return
            if is_refusal(error):
                denied.inc()
                action = "registration" if is_registration else "deregistration"
                _log.warning(f"{subject} {action} blocked by ACLs", extra=fields(**values, error=error.text))
                return
            if is_registration or not any(text in error.text for text in _NOT_REGISTERED_ERRORS):
                raise
        _log.info(f"{'Synced' if is_registration else 'Deregistered'} {subject.lower()}", extra=fields(**values))


async def _run_concurrently(pushes: Iterable[Awaitable[None]]) -> None:
    """Run `pushes`, several at a time. After a failure, start no more of them. Raises `PushFailed`."""
    remaining = iter(pushes)
    while batch := list(islice(remaining, _MAX_CONCURRENT_PUSHES)):
        for error in await asyncio.gather(*batch, return_exceptions=True):
            if isinstance(error, DiscoveryError):
                raise PushFailed(error.text) from error
            if error is not None:
                raise error
