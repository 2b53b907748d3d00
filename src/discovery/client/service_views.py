"""Views: a client agent's copies of the instances of watched services, which a server keeps current.

A client agent stores no catalog. If it forwarded every blocking query for a service, a server would send all instances again
after each change, once for each different query of each agent. So the agent keeps a copy of the instances, receives only the
changes, and answers `Health.ServiceNodes` itself.

Terms:

- A *view* is the copy of one service's instances, with the index of their last change. It has only the instances that one set of
  permissions may see.
- A *subscription* is the stream from a server that keeps a view current. The server first sends a snapshot of all instances. Then
  it sends only the instances that change, and a heartbeat every 2 s.
- A service is *watched* if it gets a blocking query, or a second stale read within 10 s. The agent then starts a view of the
  service. The view ends after five minutes without reads.

The rule: a view answers only stale reads, and blocking queries in the default consistency mode. A request with `?consistent`
always goes to a server, even if it is a blocking query, and so does one for a cluster peer. A view is *usable* for a request only
if all of these conditions hold:

- The subscription is connected, and has delivered an update or a heartbeat within the last 3 s.
- Unless the read is stale, the server's last message says that it had heard from the leader less than 2 s earlier.
- The view is at least as new as every reply that this agent has returned for the service, so that callers do not see the index
  decrease.
- The caller's token has the permissions for which the server filters the view. Tokens share a view if both this agent and the
  server find that their permissions are equal.

All other reads are forwarded to a server, so callers get the server's own errors. Before a blocking query is forwarded, it waits
for its view to become usable: up to 0.5 s if the view is only too old, and up to `performance.rpc_hold_timeout` (7 s by default)
if one of the first two conditions fails.

An example:

1. A proxy sends a blocking query for `web` with index 40. The agent subscribes, and receives 500 instances at index 40.
2. Nine more proxies send such queries, with tokens that have the same permissions. All ten wait on the same view.
3. One instance fails at index 41. The server sends only that instance, and the agent answers all ten queries from the view.
4. The server fails. The view is no longer usable, and the next queries keep waiting at the agent.
5. After a random delay, the agent subscribes at another server from index 41, and the view is usable again. If that takes longer
   than `performance.rpc_hold_timeout`, the waiting queries are forwarded.

It would be simpler to forward the queries at once in step 4. But then all agents of the failed server would send all their
queries to the remaining servers at the same moment.
"""

import asyncio
import logging
import math
import random
from bisect import bisect_left
from collections import OrderedDict
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import ExitStack, aclosing, suppress
from contextvars import Context
from typing import ClassVar, Final, NamedTuple

from msgspec.structs import replace

from discovery.acl.identity import Identity, is_refusal
from discovery.acl.instances import may_hide_instances
from discovery.acl.permissions import SERVICE, Access
from discovery.acl.resolver import Identities
from discovery.acl.sharing import is_decided_locally
from discovery.base.backoff import Backoff
from discovery.base.bounded_map import BoundedMap
from discovery.base.errors import DiscoveryError, ViewInvalid, is_unknown_method
from discovery.base.identifiers import fold
from discovery.config.options import Options
from discovery.model.query_results import Topic, ask_leader_at_once, draw_wait
from discovery.model.records import CheckServiceNode
from discovery.model.rpc.delegate import LatestContact, WatchedReply
from discovery.model.rpc.methods import HEALTH_SERVICE_NODES
from discovery.model.rpc.requests import IndexedCheckServiceNodes, ServiceSpecificRequest, ServiceUpdate
from discovery.state.lookup import narrow_instances
from discovery.state.watches import Watches
from discovery.tasks import BackgroundTasks, cancel_task, get_scheduler, in_batches, runtime, start_task
from discovery.telemetry import Metrics, fields
from discovery.transport.rpc.subscriptions import HEARTBEAT_SECONDS

_log = logging.getLogger(__name__)

MAX_VIEWS = 1024
MAX_INSTANCES = 100_000
"""Maximum number of instances in all views together."""
MAX_KEY_LENGTH: Final = 512
"""Maximum total length of a request's service name, datacenter and token. Longer requests never use a view."""
_MAX_SERVICES: Final = 4096
UNUSED_SECONDS = 300.0
"""Time without reads after which a view ends."""
REPEAT_SECONDS = 10.0
"""Time for which a service counts as in use after a read.

A second stale read within this time starts a view. A view that was read within this time is not ended to make space for another
view.
"""
SNAPSHOT_SECONDS = 0.025
"""Maximum time after the start of a view for which stale reads wait for its first instances.

If these reads were forwarded at once, the server would send the same instances twice.
"""
RETRY_SECONDS = 60.0
"""Pause before the agent tries to subscribe again after one of two failures.

If a server does not support subscriptions, the pause applies to all services. If a view has exceeded `MAX_INSTANCES`, the pause
applies only to that view's service.
"""
SPREAD_SECONDS = 2.0
"""Maximum random delay before a lost subscription is resumed.

The maximum doubles with each consecutive failure, up to eight times this value.
"""
SILENCE_SECONDS = 1.5 * HEARTBEAT_SECONDS
"""Time without an update or a heartbeat after which a view is not used."""
MAX_CONTACT_SECONDS: Final = 2.0
"""Maximum time since a server last heard from the leader. Beyond it, the views that this server feeds answer only stale reads."""
_CATCH_UP_SECONDS: Final = 0.5
"""Maximum time for which a read waits for data that is as new as an earlier reply of this agent."""

Forward = Callable[[ServiceSpecificRequest], Awaitable[IndexedCheckServiceNodes]]
Subscribe = Callable[[ServiceSpecificRequest, str], AsyncGenerator[ServiceUpdate, None]]


class ViewReply(IndexedCheckServiceNodes, frozen=True, kw_only=True):
    """Reply from a view."""

    backend: ClassVar[bytes] = b"streaming"


class _Key(NamedTuple):
    """Key of a view. `name` keeps its letter case, because ACL rules distinguish `web` from `Web`."""

    name: str
    connect: bool
    datacenter: str
    sharing_key: str
    token: str
    """Token of the requests, if ACLs are off on this agent or the service is in another datacenter.

    In those cases the agent cannot compare permissions, so each token gets its own view. Otherwise this is empty.
    """


class _Service:
    """What this agent remembers of a service, with or without a view. Times are those of the monotonic clock."""

    __slots__ = ("found_at", "index", "retry_at", "topic")

    def __init__(self, topic: Topic) -> None:
        self.topic = topic
        self.index = 0
        """Highest index of the data that this agent has returned for the service. A view with a lower index must not answer."""
        self.found_at = -math.inf
        """Time of the last stale read for which a server returned instances."""
        self.retry_at = -math.inf


class _View:
    """Local copy of a service's instances at `index`, sorted as servers sort them. `request` is sent to subscribe."""

    def __init__(self, key: _Key, request: ServiceSpecificRequest, topic: Topic) -> None:
        self.key = key
        self.request = request
        self.topic = topic
        self.index = 0
        self.cursor = ""
        self.instances: list[CheckServiceNode] = []
        self._keys: list[tuple[str, str]] = []
        self.status: ServiceUpdate | None = None
        """Last update from the server, without its instances. It is None while the view has no working subscription."""
        self.received_at = self.used_at = runtime.monotonic()
        self.contact = LatestContact(-math.inf)
        self.waiting = 0
        self.is_ended = False
        self.task: asyncio.Task[None] | None = None

    async def apply(self, update: ServiceUpdate) -> bool:
        """Apply an update, and return whether the view now gives different replies. Raises `ViewInvalid`.

        A reply that differs only in its age (`last_contact`) does not count as different. A large update is applied with pauses,
        and reads see the old instances until it is complete. Unchanged instances stay the same objects.
        """
        if update.is_snapshot or update.nodes or update.removed:
            keys, instances = ([], []) if update.is_snapshot else (self._keys.copy(), self.instances.copy())
            async for names in in_batches(update.removed):
                for key in names:
                    position, is_found = _locate(keys, key)
                    if is_found:
                        del keys[position], instances[position]
            async for batch in in_batches(update.nodes):
                for instance in batch:
                    key = (fold(instance.node.node), fold(instance.service.id))
                    position, is_found = _locate(keys, key)
                    keys[position : position + is_found] = [key]
                    instances[position : position + is_found] = [self._reuse(key, instance)]
        else:
            keys = self._keys
            instances = self.instances
        if update.index < self.index or (update.is_snapshot and update.index == self.index and instances != self.instances):
            # The state was restored, or the permissions have changed, while the view had no server.
            raise ViewInvalid("the server cannot continue at the index of the view")
        before = self._describe()
        self._keys = keys
        self.instances = instances
        self.index = update.index
        self.cursor = update.cursor
        self.received_at = runtime.monotonic()
        self.contact.at = self.received_at - update.last_contact / 1e9
        self.status = replace(update, nodes=[], removed=[])
        return self._describe() != before

    def _reuse(self, key: tuple[str, str], instance: CheckServiceNode) -> CheckServiceNode:
        position, is_found = _locate(self._keys, key)
        return self.instances[position] if is_found and self.instances[position] == instance else instance

    @property
    def reply_index(self) -> int:
        """Index that a server would return for the same read.

        It is higher than `index` if the permissions have changed more recently than the instances.
        """
        return max(self.index, self.status.changed_index if self.status else 0)

    def has_leader(self) -> bool:
        status = self.status
        return status is not None and status.known_leader and status.last_contact < MAX_CONTACT_SECONDS * 1e9

    def _describe(self) -> tuple[object, ...]:
        status = self.status
        return self.index, self.reply_index, self.has_leader(), status and (status.known_leader, status.results_filtered_by_acls)

    def count_unused_seconds(self) -> float:
        return 0.0 if self.waiting else runtime.monotonic() - self.used_at


def _locate(keys: list[tuple[str, str]], key: tuple[str, str]) -> tuple[int, bool]:
    """Return the position at which `key` is or belongs in a sorted list, and whether it is there."""
    position = bisect_left(keys, key)
    return position, position < len(keys) and keys[position] == key


class Views:
    """Views of one client agent. `admit` applies the agent's rate limit to a new subscription."""

    def __init__(
        self,
        options: Options,
        subscribe: Subscribe,
        identities: Identities,
        *,
        admit: Callable[[], bool],
        metrics: Metrics,
        rng: random.Random,
    ) -> None:
        self._options = options
        self._subscribe = subscribe
        self._identities = identities
        self._admit = admit
        self._metrics = metrics
        self._rng = rng
        self._views: OrderedDict[_Key, _View] = OrderedDict()
        self._services: BoundedMap[Topic, _Service] = BoundedMap(_MAX_SERVICES)
        self._instance_count = 0
        self._watches = Watches()
        self._tasks = BackgroundTasks()
        self._retry_at = -math.inf
        views = self._views
        metrics.client_views.read = lambda: float(len(views))

    async def close(self) -> None:
        self._retry_at = math.inf
        for view in list(self._views.values()):
            self._end(view)
        await self._tasks.cancel_all()

    def on_server_changed(self) -> None:
        """End the pause that began when a server did not support subscriptions, because the current server may support them."""
        if self._retry_at < math.inf:
            self._retry_at = -math.inf

    # --- Reads -------------------------------------------------------------------------------------------------------

    async def read(self, request: ServiceSpecificRequest, forward: Forward) -> WatchedReply[IndexedCheckServiceNodes]:
        """Execute `Health.ServiceNodes` on a view if possible, else through `forward`. Raises `DiscoveryError`."""
        length = len(request.service_name) + len(request.datacenter) + len(request.token)
        is_excluded = request.ingress or request.peer_name or length > MAX_KEY_LENGTH
        if is_excluded or not (self._options.use_streaming_backend and request.service_name):
            return WatchedReply(await forward(request))
        if self._is_suitable(request) and (found := await self._find_view(request)):
            view, identity = found
            if request.min_query_index and (rest := await self._wait(view, request, identity)):
                return await self._forward(rest, forward)
            if not (request.min_query_index or view.index or await self._wait_for_snapshot(view, request, identity)):
                return await self._forward(request, forward)
            if self._can_answer(view, request, identity):
                return self._answer(view, request, identity)
        return await self._forward(request, forward)

    def _is_remote(self, request: ServiceSpecificRequest) -> bool:
        return not is_decided_locally(HEALTH_SERVICE_NODES, request, self._options.datacenter)

    def _is_suitable(self, request: ServiceSpecificRequest) -> bool:
        if request.require_consistent or request.with_times or request.service_address or request.merge_central_config:
            return False
        # A subscription does not tell whether another datacenter still responds, so it only reports changes there.
        return request.min_query_index > 0 or (request.allow_stale and not self._is_remote(request))

    async def _find_view(self, request: ServiceSpecificRequest) -> tuple[_View, Identity] | None:
        """Return the view for a request, and the identity of its token. Start the view if the service is watched."""
        service = self._find_service(request)
        now = runtime.monotonic()
        is_watched = request.min_query_index > 0 or now - service.found_at < REPEAT_SECONDS
        may_start = is_watched and now >= max(self._retry_at, service.retry_at)
        if not (may_start or self._views):
            return None
        try:
            identity = await self._identities.resolve(request.token)
        except DiscoveryError:
            return None
        if request.connect and not identity.authorizer.allows(SERVICE, Access.READ, request.service_name):
            # A server rejects this request, but its subscription would be empty.
            return None
        is_remote = self._is_remote(request)
        key = _Key(
            request.service_name,
            request.connect,
            request.datacenter if is_remote else "",
            identity.sharing_key,
            request.token if is_remote or not self._identities.enabled else "",
        )
        view = self._views.get(key) or (self._start(key, request.token, service.topic) if may_start else None)
        if view is None:
            return None
        view.used_at = now
        self._views.move_to_end(key)
        return view, identity

    def _find_service(self, request: ServiceSpecificRequest) -> _Service:
        is_local = is_decided_locally(HEALTH_SERVICE_NODES, request, self._options.datacenter)
        # The index of a view of another datacenter depends on the token.
        origin = () if is_local else (request.datacenter, request.token)
        topic = ("connect" if request.connect else "service", fold(request.service_name), *origin)
        service = self._services.get(topic)
        if service is None:
            service = _Service(topic)
            self._services.put(topic, service)
        self._services.touch(topic)
        return service

    def _is_permitted(self, view: _View, request: ServiceSpecificRequest, identity: Identity) -> bool:
        """Return whether the request's token may see exactly the instances that the server sends to this view.

        Return True while the view has no working subscription, because its permissions are unknown until the next update.
        """
        if view.status is None or view.status.permissions == identity.authorizer.key:
            return True
        # The token of the view has just changed, or its permissions are those of another datacenter.
        return request.token == view.request.token and not _is_narrowed(request)

    def _can_answer(self, view: _View, request: ServiceSpecificRequest, identity: Identity) -> bool:
        return (
            view.status is not None
            and (request.allow_stale or view.has_leader())
            and view.index >= self._find_service(request).index
            and self._is_permitted(view, request, identity)
        )

    async def _wait(self, view: _View, request: ServiceSpecificRequest, identity: Identity) -> ServiceSpecificRequest | None:
        """Wait until the view can answer a blocking query, and return None.

        If the view cannot answer, return the request to forward to a server, with a shortened wait time.
        """
        options = self._options
        min_index = request.min_query_index
        first_index = view.index
        wait = draw_wait(
            request.max_query_time / 1e9, self._rng, default=options.default_query_time, limit=options.max_query_time
        )
        deadline = runtime.monotonic() + wait
        unusable_since = math.inf
        woken = asyncio.Event()
        token_changed = asyncio.Event()

        def on_token_changed() -> None:
            token_changed.set()
            woken.set()

        with ExitStack() as stack:
            stack.callback(self._identities.on_change(request.token, on_token_changed))
            view.waiting += 1
            stack.callback(_stop_waiting, view)
            while not (view.is_ended or token_changed.is_set()) and self._is_permitted(view, request, identity):
                now = runtime.monotonic()
                until = deadline
                first_index = first_index or view.index
                reply_index = view.reply_index
                # Only a server can tell whether a higher index is from before a restore.
                if self._can_answer(view, request, identity) and reply_index >= min_index:
                    unusable_since = math.inf
                    is_over = now >= deadline and reply_index == min_index and not view.key.datacenter
                    if reply_index > min_index or is_over:
                        return None if self._is_still_valid(request.token, identity) else replace(request, max_query_time=1)
                else:
                    # To forward at once would send the queries of all agents of a lost server to the others.
                    unusable_since = min(unusable_since, now)
                    patience = _CATCH_UP_SECONDS if view.has_leader() else options.performance.rpc_hold_timeout
                    until = min(deadline, unusable_since + patience)
                if now >= until:
                    break
                await self._wait_for_change(view, woken, until - now)
        # Like a server, reply at once after a restore or with other permissions: the result may differ at the same index.
        if token_changed.is_set() or (view.is_ended and view.index):
            return replace(request, max_query_time=1)
        if first_index < view.index and view.reply_index < min_index and view.has_leader():
            rest: ServiceSpecificRequest = ask_leader_at_once(request)
            return rest
        seconds = min(deadline - runtime.monotonic(), request.max_query_time / 1e9 or math.inf)
        return replace(request, max_query_time=max(1, int(seconds * 1e9)))

    async def _wait_for_snapshot(self, view: _View, request: ServiceSpecificRequest, identity: Identity) -> bool:
        """Wait briefly for the first update of a new view. Return whether the token still has the same permissions."""
        if (seconds := view.received_at + SNAPSHOT_SECONDS - runtime.monotonic()) > 0:
            await self._wait_for_change(view, asyncio.Event(), seconds)
        return self._is_still_valid(request.token, identity)

    async def _wait_for_change(self, view: _View, woken: asyncio.Event, seconds: float) -> None:
        watch = self._watches.watch([view.topic])
        watch.on_fire(woken.set)
        timer = asyncio.get_running_loop().call_later(seconds, woken.set)
        try:
            await woken.wait()
        finally:
            woken.clear()
            timer.cancel()
            watch.cancel()
        # One change may wake thousands of queries.
        if not get_scheduler().has_time():
            await get_scheduler().wait()

    def _is_still_valid(self, token: str, identity: Identity) -> bool:
        """Return whether a token still has the permissions of `identity`.

        Call this after a wait, because no callback reports that a token has expired or that the servers are unreachable.
        """
        try:
            return self._identities.find(token).sharing_key == identity.sharing_key
        except DiscoveryError:
            return False

    def _answer(self, view: _View, request: ServiceSpecificRequest, identity: Identity) -> WatchedReply[IndexedCheckServiceNodes]:
        status = view.status
        assert status is not None
        may_hide = may_hide_instances(identity.authorizer, request) if _is_narrowed(request) else None
        is_filtered = status.results_filtered_by_acls if may_hide is None else may_hide and not identity.is_anonymous
        found = narrow_instances(view.instances, request.list_required_tags(), request.node_meta_filters, connect=request.connect)
        self._record_index(self._find_service(request), view.index)
        self._metrics.client_view_reads.inc()
        reply_index = view.reply_index
        reply = ViewReply(
            index=reply_index,
            data_index=view.index if view.index < reply_index else 0,
            last_contact=status.last_contact + int((runtime.monotonic() - view.received_at) * 1e9) if request.allow_stale else 0,
            known_leader=status.known_leader,
            consistency_level="stale" if request.allow_stale else "leader",
            results_filtered_by_acls=is_filtered,
            # Callers empty long lists (`release_in_steps`).
            nodes=found.copy(),
        )
        return WatchedReply(reply, self._watches.watch([view.topic]), contact=view.contact)

    async def _forward(self, request: ServiceSpecificRequest, forward: Forward) -> WatchedReply[IndexedCheckServiceNodes]:
        returned = self._find_service(request).index
        reply = await forward(request)
        if request.allow_stale and reply.index < returned:
            # This server lags behind an earlier one, or the state was restored. Without a leader, its reply is all there is.
            with suppress(DiscoveryError, TimeoutError):
                async with asyncio.timeout(_CATCH_UP_SECONDS):
                    reply = await forward(replace(request, allow_stale=False, min_query_index=0, max_stale_duration=0))
        service = self._find_service(request)
        if reply.index < returned:
            service.index = 0
        self._record_index(service, reply.data_index or reply.index)
        if request.allow_stale and reply.nodes:
            service.found_at = runtime.monotonic()
        return WatchedReply(reply)

    def _record_index(self, service: _Service, index: int) -> None:
        if index > service.index:
            service.index = index
            # Cached responses have a lower index.
            self._notify(service.topic)

    def _notify(self, topic: Topic) -> None:
        for _ in self._watches.fire([topic], ()):
            pass

    # --- Subscriptions -----------------------------------------------------------------------------------------------

    def _start(self, key: _Key, token: str, topic: Topic) -> _View | None:
        if (len(self._views) >= MAX_VIEWS and not self._end_unused()) or not self._admit():
            return None
        request = ServiceSpecificRequest(service_name=key.name, connect=key.connect, datacenter=key.datacenter, token=token)
        view = self._views[key] = _View(key, request, topic)
        # The task serves all readers, so it must not count as the work of the first one.
        view.task = start_task(self._follow(view), context=Context())
        self._tasks.add(view.task)
        return view

    def _end_unused(self) -> bool:
        """End the least recently used view, unless all are in use. Return whether one has ended."""
        view = next((each for each in self._views.values() if each.count_unused_seconds() >= REPEAT_SECONDS), None)
        if view is not None:
            self._end(view)
        return view is not None

    def _end(self, view: _View) -> None:
        if view.is_ended:
            return
        del self._views[view.key]
        self._instance_count -= len(view.instances)
        view.is_ended = True
        view.status = None
        self._notify(view.topic)
        if view.task is not asyncio.current_task():
            cancel_task(view.task)
        view.task = None

    async def _follow(self, view: _View) -> None:
        stop_listening = self._identities.on_change(view.request.token, lambda: self._end(view))
        try:
            backoff = Backoff(first_seconds=SPREAD_SECONDS, max_seconds=8 * SPREAD_SECONDS)
            while True:
                started = runtime.monotonic()
                try:
                    await self._receive(view)
                except DiscoveryError as error:
                    if not self._may_resume(view, error):
                        return
                if view.is_ended or view.count_unused_seconds() >= UNUSED_SECONDS:
                    return
                if view.received_at > started:
                    backoff.reset()
                else:
                    backoff.advance()
                self._suspend(view)
                await asyncio.sleep(self._rng.uniform(0, backoff.seconds))
        finally:
            stop_listening()
            self._end(view)

    def _suspend(self, view: _View) -> None:
        """Stop using a view until its next update."""
        view.status = None
        self._notify(view.topic)

    def _may_resume(self, view: _View, error: DiscoveryError) -> bool:
        """Handle the error that has ended a subscription. Return whether to keep the view and subscribe again."""
        _log.debug("subscription ended", extra=fields(service=view.key.name, error=error))
        if is_unknown_method(error):
            self._retry_at = max(self._retry_at, runtime.monotonic() + RETRY_SECONDS)
        elif isinstance(error, ViewInvalid) or is_refusal(error):
            pass
        elif view.index:
            return True
        else:
            self._find_service(view.request).retry_at = runtime.monotonic() + self._rng.uniform(0, SPREAD_SECONDS)
        return False

    async def _receive(self, view: _View) -> None:
        """Apply the updates of one subscription, or end the view. Raises `DiscoveryError`."""
        loop = asyncio.get_running_loop()
        silence = None
        try:
            async with aclosing(self._subscribe(replace(view.request, min_query_index=view.index), view.cursor)) as updates:
                async for update in updates:
                    await self._apply(view, update)
                    # A snapshot must not stay in memory until the next update.
                    del update
                    if view.is_ended:
                        return
                    if silence is not None:
                        silence.cancel()
                    silence = loop.call_later(SILENCE_SECONDS, self._suspend, view)
        finally:
            if silence is not None:
                silence.cancel()

    async def _apply(self, view: _View, update: ServiceUpdate) -> None:
        size = len(view.instances)
        has_changed = await view.apply(update)
        self._instance_count += len(view.instances) - size
        if update.is_snapshot:
            self._metrics.client_view_snapshots.inc()
        unused_seconds = view.count_unused_seconds()
        if unused_seconds >= UNUSED_SECONDS or not self._fits(view):
            self._end(view)
        # Cached responses hide the use of a view, so their readers have to come back before it ends.
        elif has_changed or unused_seconds >= UNUSED_SECONDS / 2:
            self._notify(view.topic)

    def _fits(self, view: _View) -> bool:
        """End unused views until all views together have at most `MAX_INSTANCES`.

        Return False if that is not enough. The caller must then end `view`.
        """
        while self._instance_count > MAX_INSTANCES:
            if not self._end_unused():
                _log.warning(
                    "the views of this agent have too many instances, queries for this service go to the servers",
                    extra=fields(service=view.key.name, limit=MAX_INSTANCES),
                )
                self._find_service(view.request).retry_at = runtime.monotonic() + RETRY_SECONDS
                return False
        return True


def _is_narrowed(request: ServiceSpecificRequest) -> bool:
    return request.tag_filter or bool(request.node_meta_filters)


def _stop_waiting(view: _View) -> None:
    view.waiting -= 1
    view.used_at = runtime.monotonic()
