"""Anti-entropy: the background task that copies the agent's services and checks to the catalog, and repairs differences.

The agent is the source of truth for its own services, but clients read the catalog on the servers. The catalog must follow each
change quickly, even though calls fail and other applications can write to the catalog too.

Terms:

- The *view* is what the agent believes the catalog has for its node: the last read, plus all updates since (`diff.CatalogView`).
- A *push* compares the local state with the view, and sends the differences. `order.py` decides their order.
- A *full sync* reads the view from the catalog again, and then pushes.

The rule: a local change causes a push at once, and changes in the same loop iteration share one push. A full sync runs at the
start, every one to two minutes (less often in large clusters), and soon after a failure. The view takes over an update only if
the servers accept it, so a failed update remains a difference and is sent again. An update that ACLs reject is repeated only
after the next full sync. If only a check's output changes, its push is deferred by about `check_update_interval`.

Example:

1. A client registers `web`. The view does not have `web`, so a push sends `Catalog.Register`.
2. The call times out. It may have taken effect, so the view marks `web` as unknown.
3. Within about a second, a full sync reads the catalog. `web` is missing, so it is sent again, and accepted.
4. Later, an operator deletes `web` from the catalog. The view still has it, so nothing happens at first.
5. The next periodic full sync finds that `web` is missing, and registers it again.

A queue of changes with retries would not be enough: it would never notice step 4, and it would grow during an outage. Reading the
catalog before every push would work, but would add two reads to every change.

Source: Consul documentation, "anti-entropy". The intervals are Consul's.
"""

import asyncio
import logging
import math
import random
from collections.abc import Callable, Container, Iterable, Sequence
from contextlib import closing, suppress
from typing import Any, Final, cast

import msgspec

from discovery.acl.identity import is_lasting_refusal
from discovery.acl.settings import REGISTRATION_TOKEN, TokenSlots
from discovery.base.backoff import Backoff
from discovery.base.error_kinds import ErrorKind
from discovery.base.errors import DiscoveryError
from discovery.base.identifiers import FoldedDict, fold
from discovery.base.rate_limit import TokenBucket
from discovery.model.authors import name_receiver
from discovery.model.deregister_everywhere import MARKER_LIFETIME_SECONDS, applies_to, build_marker_prefix, parse_marker
from discovery.model.records import (
    CRITICAL,
    NODE_MAINTENANCE,
    SERF_CHECK_ID,
    DirEntry,
)
from discovery.model.rpc import methods
from discovery.model.rpc.delegate import Delegate
from discovery.model.rpc.requests import DeregisterRequest, KeyRequest, KVSRequest, NodeSpecificRequest, RegisterRequest
from discovery.tasks import keep_running, report_failure, runtime, start_task
from discovery.telemetry import Counter, Metrics, fields

from .diff import CatalogView, NodeIdentity, normalize_check, normalize_service
from .entries import FILE, Change
from .order import Batch, Outcome, PushAbandoned, Steps, SyncOrder, Update, Withdrawn, list_checks
from .rejections import CATALOG_READ, Rejections
from .services import OVERRIDE_SWITCH_PREFIX, LocalState

_log = logging.getLogger(__name__)

_FULL_SYNC_SECONDS: Final = 60.0
"""Minimum interval between periodic full syncs. A random delay is added, as it is to the pauses before retries."""
_MAX_RETRY_SECONDS: Final = 15.0
_FIRST_RETRY_SECONDS: Final = 0.5
"""Seconds before a failed sync is first retried. The pause doubles with each further failure.

It starts short because the usual cause, a new cluster that has no leader yet, does not last long.
"""
_LATE_UPDATE_SECONDS: Final = 300.0
"""Seconds after a failed update during which full syncs run at the short interval of retries.

A suspended server or a slow link may still apply the failed update, and so overwrite newer data. Frequent full syncs repair that
quickly.
"""
_JOIN_STAGGER_SECONDS: Final = 3.0
"""Longest delay of the full sync after a server has joined."""
_CONFIRMATION_SECONDS: Final = 5.0
_CONFIRMATION_INTERVAL: Final = 0.5
"""Seconds between the extra full syncs that `Syncer.confirm_registration` runs for `_CONFIRMATION_SECONDS`, in a small pool.

They run after other agents have wrongly considered this agent failed, for example. The servers may then be about to deregister
it, which the agent must undo quickly.
"""
_FIRST_SYNC_SECONDS: Final = 3.0
_MAX_WAIT_SECONDS: Final = 1.0
"""Longest time that a request waits until its change is in the catalog."""
_WAITS_PER_SECOND: Final = 10.0
_WAIT_BURST: Final = 100
"""Maximum number of requests in a burst that wait until their change is in the catalog. Then `_WAITS_PER_SECOND` applies.

Without this limit, each of thousands of registrations in a row would need its own sync, which takes three times as long.
"""
_SCALE_FROM_NODES: Final = 128
_MAX_STALE_NS: Final = 2 * 10**9


def scale_factor(nodes: int) -> int:
    """Return the factor for the random delays of syncs in a cluster of `nodes` agents.

    Larger clusters get longer delays, which limits the load on the servers.
    """
    return math.ceil(math.log2(nodes) - math.log2(_SCALE_FROM_NODES)) + 1 if nodes > _SCALE_FROM_NODES else 1


class Syncer:
    """Background task that syncs the local state with the catalog. Not thread-safe.

    `cluster_size` returns the number of agents. `check_update_interval` is the delay, in seconds, for the new output of a check
    whose status has not changed; 0 disables the delay. `wall_clock` returns the time in seconds since the epoch.
    `on_synced` is called after a full sync of current results, with the index at which `serfHealth` became critical, or 0.
    `find_removal_refusal` returns the setting that forbids other agents to deregister a service of this one, or None.
    `when_listening` calls a function once the agent accepts requests. Tools take some log lines for that sign.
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
        on_synced: Callable[[int], None] = lambda index: None,
        find_removal_refusal: Callable[[str], str | None],
        when_listening: Callable[[Callable[[], None]], None] = lambda log: log(),
    ) -> None:
        self._when_listening = when_listening
        self._local = local
        self._find_removal_refusal = find_removal_refusal
        self._delegate = delegate
        self._tokens = tokens
        self._cluster_size = cluster_size
        self._update_interval = check_update_interval
        self._metrics = metrics
        self._rng = rng
        self._wall = wall_clock
        self._on_synced = on_synced
        self._refused: dict[tuple[str, ...], tuple[Update, Outcome]] = {}
        """Updates that the servers have rejected since the last full sync.

        The key identifies the updated record and the token.
        """
        self._rejections = Rejections()
        self._registered: set[str] = set()
        """Folded IDs of the services that this agent had at its start, or has registered since."""
        self._errors: list[DiscoveryError] = []
        """Errors of the running push, except rejections by ACLs."""
        self._deferrals: FoldedDict[asyncio.TimerHandle] = FoldedDict()
        self._order = SyncOrder(identity, local.service_entries, local.check_entries, local.check_ids_of, tokens, self._deferrals)
        self._wake = asyncio.Event()
        self._full_sync_at = 0.0
        self._confirm_until = 0.0
        self._late_updates_until = 0.0
        self._failed_at = 0
        """Raft index at which the servers last marked this node as failed (`serfHealth` critical), as seen by a full sync."""
        self._replaced_id = ""
        """ID of the last other node with this agent's name that a full sync has found."""
        self._pauses = 0
        self._backoff = Backoff(first_seconds=_FIRST_RETRY_SECONDS, max_seconds=_MAX_RETRY_SECONDS)
        self._synced_once = asyncio.Event()
        self._has_logged_node = False
        self._first_sync_deadline = 0.0
        self._next_sync_ended = asyncio.Event()
        """Event that is set when the next sync to start has ended.

        A sync that is already running may have missed the latest changes.
        """
        self._wait_limit = TokenBucket(_WAITS_PER_SECOND, _WAIT_BURST, now=0.0)
        self._is_stalled = False
        """Whether `wait_for_sync` has timed out since the last successful sync. While this is true, requests do not wait."""
        self._task: asyncio.Task[None] | None = None

    # --- Control -----------------------------------------------------------------------------------------------------

    def start(self) -> None:
        """Start with a full sync."""
        loop = asyncio.get_running_loop()
        self._full_sync_at = loop.time()
        self._first_sync_deadline = loop.time() + _FIRST_SYNC_SECONDS
        # An earlier run of the agent may have registered them.
        for key, entry in self._local.service_entries.items():
            if not self._local.is_refused(key):
                self._order.tokens_of_services[key] = self._order.choose_token(entry)
        self._registered = self._list_local_ids()
        self._local.on_change(self._on_change)
        self._task = start_task(keep_running(self._run))
        _log.info("started state syncer", extra=fields(services=len(self._local.service_entries)))

    async def stop(self) -> None:
        """Stop all updates. A leaving agent calls this first, so that it does not register itself again."""
        self._local.on_change(lambda change: None)
        for timer in self._deferrals.values():
            timer.cancel()
        self._deferrals.clear()
        task = self._task
        self._task = None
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
        is_confirming = now < self._confirm_until
        self._confirm_until = now + _CONFIRMATION_SECONDS
        if not is_confirming:
            self.request_full_sync(stagger=False)

    async def wait_for_sync(self) -> None:
        """Wait until the syncer has tried to send the caller's latest change to the catalog, but at most `_MAX_WAIT_SECONDS`.

        The agent must remain usable without servers. So after one timeout, this returns at once until a sync has succeeded.
        """
        if not self._order.is_dirty or self._is_stalled or not self._wait_limit.try_acquire(asyncio.get_running_loop().time()):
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
        self._order.identity = identity

    def has_lasting_rejection(self) -> bool:
        """Return whether the servers keep rejecting the node, a service or a check, for any reason."""
        if self._rejections:
            self._rejections.retain(self._order.plan(), self._order.identity.name)
        return self._rejections.has_lasting()

    # --- Schedule ----------------------------------------------------------------------------------------------------

    def _on_change(self, change: Change) -> None:
        if change.output_only and self._update_interval > 0:
            self._defer_output(change.check_id)
            return
        if change.check_id:
            self._cancel_deferral(change.check_id)
        self._order.is_dirty = True
        self._wake.set()

    def _defer_output(self, check_id: str) -> None:
        if check_id not in self._deferrals:
            delay = self._update_interval / 2 + self._rng.random() * self._update_interval
            self._deferrals[check_id] = asyncio.get_running_loop().call_later(delay, self.push_output, check_id)

    def push_output(self, check_id: str) -> None:
        """Send the current output of a check with the next push, even if it is deferred."""
        self._cancel_deferral(check_id)
        self._order.is_dirty = True
        self._wake.set()

    def _cancel_deferral(self, check_id: str) -> None:
        timer = self._deferrals.pop(check_id, None)
        if timer is not None:
            timer.cancel()

    async def _run(self) -> None:
        while True:
            is_full_sync = await self._wait_until_due()
            started = asyncio.get_running_loop().time()
            ended = self._next_sync_ended
            self._next_sync_ended = asyncio.Event()
            try:
                await (self._full_sync() if is_full_sync else self._push())
            except DiscoveryError as error:
                # One failure is normal while the cluster starts or elects a leader.
                level = logging.WARNING if self._backoff.count else logging.INFO
                # Only reads raise a rejection, and they use the token of the node.
                setting = self._tokens.name_setting(self._tokens.node_token, "agent")
                values = {"setting": setting} if is_lasting_refusal(error) else {}
                _log.log(level, "failed to sync changes", extra=fields(error=error, **values))
                self._schedule_full_sync(self._backoff.advance())
                if self._has_waited_for_first_leader(error, started):
                    self.request_full_sync(stagger=False)
            except Exception as error:
                report_failure("failed to sync changes, will retry", error)
                self._schedule_full_sync(self._backoff.advance())
            else:
                self._backoff.reset()
                self._is_stalled = False
                if is_full_sync:
                    self._log_node_in_sync()
                    if not self._synced_once.is_set():
                        _log.info("first sync with the catalog finished")
                    self._synced_once.set()
                    if not (expects_late_updates := started < self._late_updates_until):
                        self._local.tag_overrides.forget_unconfirmed()
                    self._schedule_full_sync(_MAX_RETRY_SECONDS if expects_late_updates else _FULL_SYNC_SECONDS)
            ended.set()
            if not self._order.is_dirty:
                # A full sync also pushes the changes that were made while it read the catalog.
                self._next_sync_ended.set()
                self._next_sync_ended = asyncio.Event()

    def _has_waited_for_first_leader(self, error: DiscoveryError, started: float) -> bool:
        """Return whether the agent's first sync failed after waiting at a server for a leader to be elected.

        That wait counts as the pause before the retry, so the caller retries at once.
        """
        waited_seconds = asyncio.get_running_loop().time() - started
        return not self._synced_once.is_set() and error.kind is ErrorKind.NO_LEADER and waited_seconds >= _FIRST_RETRY_SECONDS

    def _schedule_full_sync(self, interval: float) -> None:
        """Schedule a full sync in `interval` seconds plus a random part, unless one is scheduled earlier."""
        now = asyncio.get_running_loop().time()
        delay = interval + self._rng.random() * interval * scale_factor(self._cluster_size())
        if now < self._confirm_until:
            delay = min(delay, _CONFIRMATION_INTERVAL * scale_factor(self._cluster_size()))
        self._full_sync_at = min(self._full_sync_at, now + delay)

    async def _wait_until_due(self) -> bool:
        """Wait until a sync is due. Return whether it is a full sync."""
        loop = asyncio.get_running_loop()
        while True:
            if not self._pauses:
                if loop.time() >= self._full_sync_at:
                    return True
                if self._order.is_dirty:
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
        self._registered &= self._list_local_ids()
        try:
            # A server without a first leader rejects a stale read, but holds any other read until the election.
            view, failed_at = await self._read_catalog(allow_stale=self._synced_once.is_set())
            if self._synced_once.is_set() and self._order.plan(view) != self._order.plan():
                # A follower may be missing this agent's last update. Its older status would then seem to need no correction.
                view, failed_at = await self._read_catalog(allow_stale=False)
                self._report_foreign_records(view)
        except DiscoveryError as error:
            self._order.rejected_syncs = 0
            if is_lasting_refusal(error):
                self._rejections.record(CATALOG_READ, error, asyncio.get_running_loop().time())
                # The tokens of the services may still be valid.
                self._order.add_unreadable()
                await self._push()
            raise
        self._rejections.forget(CATALOG_READ)
        # The leader registers a returning member by itself, but only the agent sets tagged addresses.
        may_be_hidden = view.node is None and self._local.is_acl_enabled and not self._tokens.node_token
        is_registered = may_be_hidden or bool(view.services or (view.node and view.node.tagged_addresses))
        is_current = (is_registered and not failed_at) or self._local.renew_results(is_registered=is_registered)
        if failed_at not in (0, self._failed_at):
            # A new leader that has not heard of this node's return deregisters it.
            self._failed_at = failed_at
            self._confirm_until = asyncio.get_running_loop().time() + _CONFIRMATION_SECONDS
        missing = FoldedDict((key, None) for key in self._local.service_entries if key not in view.services)
        found_id = view.node.id if view.node else ""
        self._order.replace_view(view)
        if missing:
            await self._remove_deregistered_everywhere(missing)
        try:
            await self._push()
        finally:
            self._order.rejected_syncs = self._order.rejected_syncs + 1 if self._errors else 0
        self._confirm_replacement(found_id)
        if is_current:
            self._on_synced(failed_at)

    def _confirm_replacement(self, found_id: str) -> None:
        """Sync again soon if the view was read from an older node with this name, which the leader removes with its services.

        If two live agents share a name, this happens only once, because neither replaces the other.
        """
        if found_id.lower() in ("", self._order.identity.id.lower()):
            return
        node = self._order.view.node
        if found_id != self._replaced_id or (node and node.id != found_id):
            self._replaced_id = found_id
            self._confirm_until = asyncio.get_running_loop().time() + _CONFIRMATION_SECONDS

    def _report_foreign_records(self, view: CatalogView) -> None:
        """Warn about services and checks that another application has added to this node in the catalog.

        The next push removes them.
        """
        plan = self._order.plan(view)
        for kind, keys, known in (
            ("service", plan.deregister_services, self._order.view.services),
            ("check", plan.deregister_checks, self._order.view.checks),
        ):
            if foreign := [key for key in keys if key not in known]:
                _log.warning(
                    f"removing a {kind} of this node from the catalog, because this agent does not have it; "
                    f"register it at this agent with /v1/agent/{kind}/register, or give it a node without an agent",
                    extra=fields(**{kind: foreign[0]}, count=len(foreign)),
                )

    async def _remove_deregistered_everywhere(self, missing: Container[str]) -> None:
        """Remove the local services that were "deregistered everywhere", so that the sync does not register them again.

        Such a deregistration removes the service from the catalog, and leaves a marker for this agent in the KV store. A service
        that was registered here after the marker was written stays. `missing` has the IDs of the services that are not in the
        catalog.
        """
        node = self._order.identity.name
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
            scope = {"datacenter": self._order.identity.datacenter, "token": self._tokens.node_token}
            await self._delegate.call(methods.KVS_APPLY, KVSRequest(op="delete", dir_ent=DirEntry(key=entry.key), **scope))

    async def _read_markers(self) -> Sequence[DirEntry]:
        """Return the KV entries (markers) that tell this agent which of its services were deregistered everywhere.

        Read them from the leader, because a follower may lag behind the server that reported the services as missing.
        """
        identity = self._order.identity
        request = KeyRequest(
            datacenter=identity.datacenter, token=self._tokens.node_token, key=build_marker_prefix(identity.name)
        )
        try:
            reply = await self._delegate.call(methods.KVS_LIST, request)
        except DiscoveryError as error:
            if is_lasting_refusal(error):
                _log.debug(
                    "markers of services deregistered everywhere are not readable with this token", extra=fields(error=error)
                )
                return ()
            raise
        return reply.entries or ()

    async def _read_catalog(self, *, allow_stale: bool) -> tuple[CatalogView, int]:
        """Read this node's services and checks from the catalog.

        Also return the Raft index at which the servers marked the node as failed, or 0 if it is not marked as failed.
        """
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
            datacenter=self._order.identity.datacenter,
            token=self._tokens.node_token,
            node=self._order.identity.name,
            allow_stale=allow_stale,
            max_stale_duration=_MAX_STALE_NS,
        )

    async def _adopt_tags(self, service_ids: Iterable[str]) -> bool:
        """Copy tags from the catalog to the local services that have set `enable_tag_override`.

        Otherwise, registering these services would undo the tags that another application has set in the catalog. Do nothing
        unless `service_ids` includes such a service. Return whether the caller must compute its plan again.

        The tags are read from the leader, because the view and the followers may both have outdated tags.
        """
        entries = self._local.service_entries
        overrides = self._local.tag_overrides
        if not any(entries[key].service.enable_tag_override and not overrides.is_pending(key) for key in service_ids):
            return False
        try:
            reply = await self._delegate.call(methods.CATALOG_NODE_SERVICE_LIST, self._create_read(allow_stale=False))
        except DiscoveryError as error:
            if not is_lasting_refusal(error):
                raise
            # The tokens of the services may still be valid.
            return True
        for remote in map(normalize_service, reply.node_services.services or ()):
            if remote.id in entries and entries[remote.id].service.enable_tag_override and overrides.may_adopt(remote):
                self._local.adopt_tags(remote)
                if self._order.view.services.get(remote.id) is not None:
                    self._order.view.services[remote.id] = remote
        return True

    def _record_synced_tags(self) -> None:
        for key, entry in self._local.service_entries.items():
            if entry.service.enable_tag_override and self._order.view.services.get(key) == entry.service:
                registered = entry.as_registered.service
                self._local.tag_overrides.record_synced(registered, registered.tags)

    async def _push(self) -> None:
        """Push all differences to the catalog. Raises the first `DiscoveryError` that is not a rejection."""
        self._errors.clear()
        plan = self._order.begin_push()
        if await self._adopt_tags(plan.register_services):
            plan = self._order.plan()
        with suppress(PushAbandoned):
            plan = await self._run_steps(self._order.release_moved_checks(plan))
            try:
                if plan:
                    await self._run_steps(self._order.execute(plan))
            finally:
                self._record_synced_tags()
        if self._errors:
            raise self._errors[0]
        if not self._order.is_dirty:
            self._local.switches.clear()

    async def _run_steps[T](self, steps: Steps[T]) -> T:
        """Run a generator from `order.py`: send each update that it yields, and pass the outcome back.

        Return its final result.
        """
        reply: Any = None
        with closing(steps):
            while True:
                try:
                    step = steps.send(reply)
                except StopIteration as end:
                    return cast(T, end.value)
                if isinstance(step, Batch) and len(step.members) == 1:
                    # Most pushes have one update. A task for it would cost three more iterations of the event loop.
                    reply = [await self._run_steps(step.members[0])]
                elif isinstance(step, Batch):
                    reply = await asyncio.gather(*map(self._run_steps, step.members), return_exceptions=True)
                    for result in reply:
                        if isinstance(result, BaseException):
                            raise result
                elif isinstance(step, Withdrawn):
                    _log.warning(
                        "service was withdrawn from the catalog, because the servers do not accept its update; "
                        "the previous error says whether it needs a valid token or more memory on the servers",
                        extra=fields(service=step.service_id),
                    )
                else:
                    reply = await self._send(step)

    async def _send(self, update: Update) -> Outcome:
        """Send an update, and record its outcome in the local state and in the view."""
        service = update.service if isinstance(update, RegisterRequest) else None
        defined = self._local.tag_overrides.get_defined(service.id) if service else None
        outcome = await self._call(update)
        if service is not None:
            if outcome is Outcome.UNKNOWN:
                self._local.tag_overrides.record_unconfirmed(service, defined)
            is_rejected = outcome in (Outcome.REFUSED, Outcome.POSTPONED)
            self._local.set_refused(service.id, is_rejected and service.id not in self._order.tokens_of_services)
        for check_id in self._order.record(update, outcome):
            self._cancel_deferral(check_id)
        return outcome

    def _describe(self, update: Update) -> tuple[str, str, Counter]:
        """Return the kind and the ID of the updated record, and the counter of such updates that ACLs have denied."""
        if isinstance(update, DeregisterRequest):
            if update.service_id:
                return "Service", update.service_id, self._metrics.acl_blocked_service_deregistration
            return "Check", update.check_id, self._metrics.acl_blocked_check_deregistration
        if update.service is not None:
            return "Service", update.service.id, self._metrics.acl_blocked_service_registration
        if checks := list_checks(update):
            return "Check", checks[0].check_id, self._metrics.acl_blocked_check_registration
        return "Node", update.node, self._metrics.acl_blocked_node_registration

    def _add_author[Change: (RegisterRequest, DeregisterRequest)](self, request: Change) -> Change:
        """If `request` switches maintenance mode or changes an override, return a copy that names who asked for that.

        Return any other request unchanged.
        """
        if isinstance(request, RegisterRequest):
            begins = True
            check_ids = [check.check_id for check in list_checks(request)]
            check_ids += [OVERRIDE_SWITCH_PREFIX + request.service.id] if request.service else []
        else:
            begins = False
            check_ids = [request.check_id]
        for check_id in check_ids:
            has_begun, switched_by = self._local.switches.get(check_id, (begins, ""))
            if switched_by and has_begun == begins:
                receiver = name_receiver(self._order.identity.name, self._order.identity.datacenter)
                return msgspec.structs.replace(request, received_by=receiver, switched_by=switched_by)
        return request

    async def _call(self, request: Update) -> Outcome:
        """Send an update, unless the servers have rejected the same one since the last full sync."""
        subject, key, denied = self._describe(request)
        is_registration = isinstance(request, RegisterRequest)
        values = {subject.lower(): key}
        action = "registration" if is_registration else "deregistration"
        if (earlier := self._refused.get((action, subject, key, request.token))) and earlier[0] == request:
            return earlier[1]
        try:
            if isinstance(request, RegisterRequest):
                await self._register(self._add_author(request))
            else:
                await self._delegate.call(methods.CATALOG_DEREGISTER, self._add_author(request))
        except DiscoveryError as error:
            self._rejections.record((subject, key), error, asyncio.get_running_loop().time())
            if is_lasting_refusal(error):
                denied.inc()
                self._refused[action, subject, key, request.token] = (request, Outcome.REFUSED)
                setting = self._name_token_setting(request, subject, key)
                _log.warning(f"{subject} {action} blocked by ACLs", extra=fields(**values, setting=setting, error=error.text))
                return Outcome.REFUSED
            if error.kind is ErrorKind.LOW_MEMORY:
                # An unknown outcome would delay the updates of the services that the catalog already has.
                self._refused[action, subject, key, request.token] = (request, Outcome.POSTPONED)
                self._schedule_full_sync(_MAX_RETRY_SECONDS)
                _log.warning(f"{subject} {action} rejected by the servers, will retry", extra=fields(**values, error=error.text))
                return Outcome.POSTPONED
            if is_registration or error.kind is not ErrorKind.NOT_REGISTERED:
                self._errors.append(error)
                self._late_updates_until = asyncio.get_running_loop().time() + _LATE_UPDATE_SECONDS
                return Outcome.UNKNOWN
        self._rejections.forget((subject, key))
        if isinstance(request, RegisterRequest) and not (request.skip_node_update and self._has_logged_node):
            self._log_synced_node()
        if subject != "Node":
            _log.info(f"{'Synced' if is_registration else 'Deregistered'} {subject.lower()}", extra=fields(**values))
        return Outcome.ACCEPTED

    async def _register(self, request: RegisterRequest) -> None:
        """Call `Catalog.Register`. If the servers are short of memory, tell them unless the request has a new service.

        A new check does not count as new data, because an instance is withdrawn if the servers reject its failing check.
        """
        service_ids = {fold(request.service.id)} if request.service is not None else set()
        try:
            await self._delegate.call(methods.CATALOG_REGISTER, request)
        except DiscoveryError as error:
            if error.kind is not ErrorKind.LOW_MEMORY or not service_ids <= self._registered:
                raise
            await self._delegate.call(methods.CATALOG_REGISTER, msgspec.structs.replace(request, is_returning=True))
        self._registered |= service_ids

    def _list_local_ids(self) -> set[str]:
        return {fold(key) for key in self._local.service_entries if not self._local.is_refused(key)}

    def _name_token_setting(self, request: Update, subject: str, key: str) -> str:
        """Return where the token of an update comes from. `subject` and `key` are those of `_describe`."""
        entry = (self._local.service_entries if subject == "Service" else self._local.check_entries).get(key)
        if subject == "Node" or isinstance(request, DeregisterRequest):
            return self._tokens.name_setting(request.token, "agent")
        if entry is not None and request.token != self._order.choose_token(entry):
            # The agent's token is the last resort for checks of the node.
            return self._tokens.name_setting(request.token, "agent")
        if entry is None or entry.token:
            return REGISTRATION_TOKEN
        if key == NODE_MAINTENANCE:
            slot = "agent"
        elif entry.source == FILE:
            slot = "config_file_service_registration"
        else:
            slot = "default"
        return self._tokens.name_setting(request.token, slot)

    def _log_synced_node(self) -> None:
        # Tools that start an agent wait for Consul's words.
        self._when_listening(lambda: _log.info("Synced node info", extra=fields(node=self._order.identity.name)))
        self._has_logged_node = True

    def _log_node_in_sync(self) -> None:
        """Write the lines that tools wait for, if a full sync has left the catalog with the current node."""
        if (self._has_logged_node and not _log.isEnabledFor(logging.DEBUG)) or self._order.plan().register_node:
            return
        if not self._has_logged_node:
            self._log_synced_node()
        # Consul writes this line twice for each full sync, and some tools wait for the second one.
        for _ in range(2):
            self._when_listening(lambda: _log.debug("Node info in sync"))
