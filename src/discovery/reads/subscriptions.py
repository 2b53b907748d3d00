"""The subscriptions of a client agent. Each keeps a view current, and publishes its instances to the service's records.

If a server fails, a subscription resumes at another one from its index, and receives only the changes that it has missed. After
a change of permissions or a restore, a new view takes over the instances of the old one that its token may read.
"""

import asyncio
import logging
import math
import random
from collections import OrderedDict
from collections.abc import AsyncGenerator, Callable
from contextlib import aclosing, suppress
from contextvars import Context
from functools import partial
from operator import attrgetter
from typing import Final, NamedTuple

import msgspec
from msgspec.structs import replace

from discovery.acl.authorizer import ALLOW_ALL
from discovery.acl.identity import Identity, is_refusal
from discovery.base.backoff import Backoff
from discovery.base.bounded_map import BoundedMap
from discovery.base.error_kinds import ErrorKind
from discovery.base.errors import DiscoveryError, ViewInvalid, is_unknown_method
from discovery.base.identifiers import fold
from discovery.model.query_results import Topic
from discovery.model.rpc.methods import HEALTH_SERVICE_NODES
from discovery.model.rpc.requests import ServiceSpecificRequest, ServiceUpdate
from discovery.state.watches import Watches
from discovery.tasks import BackgroundTasks, cancel_task, runtime, start_task
from discovery.telemetry import Metrics, fields
from discovery.transport.rpc.subscriptions import SILENCE_SECONDS

from .condition import LATE_SECONDS, Condition
from .reconnection import Recovery
from .record import Key
from .records import Records
from .view import View, ViewKey

_log = logging.getLogger(__name__)

MAX_VIEWS = 1024
MAX_INSTANCES = 100_000
"""Maximum number of instances in all views together."""
_MAX_SERVICES: Final = 4096
UNUSED_SECONDS = 300.0
"""Time without reads after which a view ends."""
REPEAT_SECONDS = 10.0
"""Time after a read in which a second stale read starts a view, and in which a view is not ended to make space."""
RETRY_SECONDS = 60.0
"""Pause of all subscriptions if a server does not support them, and of one service's if it has exceeded `MAX_INSTANCES`."""
SPREAD_SECONDS = 2.0
"""Maximum random pause after a subscription has failed at once. It doubles with each failure, up to eight times this value."""
_OVERLOAD_KINDS: Final = (
    ErrorKind.SERVER_UNREACHABLE,
    ErrorKind.REQUEST_LIMIT,
    ErrorKind.LEADER_REQUEST_LIMIT,
    ErrorKind.REQUEST_BUDGET,
)
"""Errors of a subscription after which a forwarded read would only add to the servers' work."""


class Source(NamedTuple):
    """Access to the servers. See `LookupForwarder.subscribe`, `is_responding` and `connection_error`."""

    subscribe: Callable[[ServiceSpecificRequest, str], AsyncGenerator[ServiceUpdate]]
    is_responding: Callable[[], bool]
    get_error: Callable[[], DiscoveryError | None]


class Service(msgspec.Struct, gc=False):
    """What this agent remembers of a service, with or without a view. Times are those of the monotonic clock."""

    topic: Topic
    index: int = 0
    """Highest index of the data that this agent has returned for the service, since `raised_at`."""
    raised_at: float = -math.inf
    watched_until: float = -math.inf
    """Time until which a stale read starts a view."""
    retry_at: float = -math.inf


class Subscriptions:
    """`admit` applies the agent's rate limit to a new subscription."""

    def __init__(
        self,
        source: Source,
        records: Records,
        recovery: Recovery,
        admit: Callable[[], bool],
        metrics: Metrics,
        rng: random.Random,
    ) -> None:
        self.source = source
        self._records = records
        self._recovery = recovery
        self._admit = admit
        self._metrics = metrics
        self._rng = rng
        self.views: OrderedDict[ViewKey, View] = OrderedDict()
        self.watches = Watches()
        self._services: BoundedMap[Topic, Service] = BoundedMap(_MAX_SERVICES)
        self._instance_count = 0
        self._tasks = BackgroundTasks()
        self.retry_at = -math.inf
        views = self.views
        metrics.client_views.read = lambda: float(len(views))

    async def close(self) -> None:
        self.retry_at = math.inf
        for view in list(self.views.values()):
            self._end(view)
        await self._tasks.cancel_all()

    def on_server_changed(self) -> None:
        """End the pause that began when a server did not support subscriptions, because the current server may support them."""
        if self.retry_at < math.inf:
            self.retry_at = -math.inf

    def on_contact_changed(self) -> None:
        """Wake the reads that wait for a server, because an attempt to reach one has ended."""
        for view in list(self.views.values()):
            if view.waiting and view.contact.unconfirmed_since is not None:
                self.notify(view.topic)

    def notify(self, topic: Topic) -> None:
        for _ in self.watches.fire([topic], ()):
            pass

    def find_service(self, request: ServiceSpecificRequest) -> Service:
        # The index of a view of another datacenter depends on the token.
        origin = () if request.datacenter in ("", self._records.datacenter) else (request.datacenter, request.token)
        topic = ("connect" if request.connect else "service", fold(request.service_name), *origin)
        service = self._services.get(topic)
        if service is None:
            service = Service(topic)
            self._services.put(topic, service)
        self._services.touch(topic)
        return service

    def find_condition(self, view: View) -> Condition:
        source = self.source
        is_responding = view.contact.unconfirmed_since is None or source.is_responding()
        has_failed = not is_responding and source.get_error() is not None
        return view.contact.find_condition(runtime.monotonic(), is_responding=is_responding, has_failed=has_failed)

    def _find_condition_by_key(self, key: ViewKey) -> Condition | None:
        view = self.views.get(key)
        return self.find_condition(view) if view else None

    def start(self, key: ViewKey, token: str, identity: Identity, topic: Topic) -> View | None:
        views = self.views.values()
        predecessor = max(
            (each for each in views if each.may_pass_on_to(key, token, identity)), key=attrgetter("current_at"), default=None
        )
        if (key not in self.views and len(views) >= MAX_VIEWS and not self._end_unused()) or not self._admit():
            return None
        if key in self.views:
            self._end(self.views[key])
        if predecessor is not None and predecessor.request.token == token:
            # An edit that changes no rule does not end the subscription, but gives its token another sharing key.
            self._retire(predecessor)
        request = ServiceSpecificRequest(service_name=key.name, connect=key.connect, datacenter=key.datacenter, token=token)
        view = self.views[key] = View(key, request, topic)
        # The task serves all readers, so it must not count as the work of the first one.
        view.task = start_task(self._follow(view, [predecessor] if predecessor else [], identity), context=Context())
        self._tasks.add(view.task)
        self._check_later(view, LATE_SECONDS)
        return view

    def _end_unused(self) -> bool:
        """End the least recently used view, unless all are in use. Return whether one has ended."""
        views = self.views.values()
        view = next((each for each in views if each.is_retired or each.count_unused_seconds() >= REPEAT_SECONDS), None)
        if view is not None:
            self._end(view)
        return view is not None

    def _retire(self, view: View) -> None:
        """End a view's subscription. The next read starts a new view, with its own token."""
        if not view.is_retired:
            view.is_retired = True
            self._suspend(view)
            cancel_task(view.confirmation)
            if view.task is not asyncio.current_task():
                cancel_task(view.task)
            view.task = view.confirmation = None

    def _end(self, view: View) -> None:
        if self.views.get(view.key) is view:
            del self.views[view.key]
            self._instance_count -= len(view.instances)
            self._retire(view)
            if view.timer is not None:
                view.timer.cancel()
                view.timer = None

    def _suspend(self, view: View) -> None:
        """Mark a view as unconfirmed until its next update."""
        if view.contact.unconfirmed_since is None:
            view.contact.unconfirmed_since = runtime.monotonic()
        self._check_later(view, LATE_SECONDS)
        self.notify(view.topic)

    def _check_later(self, view: View, seconds: float) -> None:
        if view.timer is not None:
            view.timer.cancel()
        view.timer = asyncio.get_running_loop().call_later(seconds, self._on_silence, view)

    def _on_silence(self, view: View) -> None:
        if view.is_retired or view.count_unused_seconds() >= UNUSED_SECONDS:
            self._end(view)
        else:
            self._suspend(view)

    async def _follow(self, view: View, predecessors: list[View], identity: Identity) -> None:
        """Keep a view current. `predecessors` has at most one view, and is emptied so that this task does not keep it."""
        stop_listening = self._records.identities.on_change(view.request.token, lambda: self._retire(view))
        try:
            if predecessors:
                await view.take_over(predecessors.pop(), identity)
                self._instance_count += len(view.instances)
            backoff = Backoff(first_seconds=SPREAD_SECONDS, max_seconds=8 * SPREAD_SECONDS)
            while not view.is_retired:
                started = runtime.monotonic()
                try:
                    await self._receive(view, identity)
                except DiscoveryError as error:
                    self._handle_error(view, error, has_received=view.contact.received_at >= started and view.status is not None)
                # After the loss of a server, `subscribe` waits for the next one. Its handshakes spread the agents over time.
                if view.contact.received_at > started + SPREAD_SECONDS:
                    backoff.reset()
                if not view.is_retired and (backoff.count or view.contact.refused_since is not None):
                    await self._pause(view, backoff.seconds)
                backoff.advance()
        finally:
            stop_listening()
            self._retire(view)

    async def _pause(self, view: View, max_seconds: float) -> None:
        """Wait before the next subscription. End early once the server has a leader, because forwarded reads cost it more."""
        view.leader_found.clear()
        seconds = self._rng.uniform(0, max_seconds)
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await asyncio.sleep(seconds * SPREAD_SECONDS / max_seconds)
                await view.leader_found.wait()

    def _handle_error(self, view: View, error: DiscoveryError, *, has_received: bool) -> None:
        """Handle the error that has ended a subscription, and retire the view unless it can subscribe again."""
        _log.debug("subscription ended", extra=fields(service=view.key.name, error=error))
        service = self.find_service(view.request)
        if isinstance(error, ViewInvalid) and has_received:
            # A restore may have lowered the index.
            service.index = 0
            self._records.epoch += 1
            self._retire(view)
            return
        is_refused = error.kind not in _OVERLOAD_KINDS
        view.contact.refused_since = (view.contact.refused_since or runtime.monotonic()) if is_refused else None
        if is_unknown_method(error):
            self.retry_at = max(self.retry_at, runtime.monotonic() + RETRY_SECONDS)
        elif is_refused and (not view.index or isinstance(error, ViewInvalid) or is_refusal(error)):
            service.retry_at = runtime.monotonic() + self._rng.uniform(0, SPREAD_SECONDS)
        else:
            self._suspend(view)
            return
        self._end(view)

    async def _receive(self, view: View, identity: Identity) -> None:
        """Apply the updates of one subscription, or end the view. Raises `DiscoveryError`."""
        request = replace(view.request, min_query_index=view.index)
        key = self._records.find_key(HEALTH_SERVICE_NODES, view.request, identity)
        async with aclosing(self.source.subscribe(request, view.cursor)) as updates:
            async for update in updates:
                await self._apply(view, update)
                # A snapshot must not stay in memory until the next update.
                del update
                if view.is_retired:
                    return
                self._check_later(view, SILENCE_SECONDS)
                await self._publish(view, key, identity)

    async def _publish(self, view: View, key: Key, identity: Identity) -> None:
        status = view.status
        # Heartbeats say nothing about another datacenter. And the token may have permissions that its key does not describe yet.
        if (
            status is None
            or view.key.datacenter
            or (self._records.identities.enabled and status.permissions != identity.authorizer.key)
        ):
            return
        reply = view.create_reply(view.instances, is_stale=True, is_filtered=status.results_filtered_by_acls)
        is_withheld = await self._recovery.is_incomplete(view.request, reply)
        is_public = status.permissions == ALLOW_ALL.key
        await self._records.publish(key, view.request, reply, is_withheld=is_withheld, is_public=is_public)
        if (record := self._records.get(key)) is not None:
            record.find_view_condition = partial(self._find_condition_by_key, view.key)

    async def _apply(self, view: View, update: ServiceUpdate) -> None:
        size = len(view.instances)
        resets = view.resets
        has_changed = await view.apply(update)
        if view.resets != resets:
            self.find_service(view.request).index = 0
            self._records.epoch += 1
        self._instance_count += len(view.instances) - size
        if update.is_snapshot:
            self._metrics.client_view_snapshots.inc()
        unused_seconds = view.count_unused_seconds()
        if unused_seconds >= UNUSED_SECONDS or not self._fits(view):
            self._end(view)
        # Cached responses hide the use of a view, so their readers have to come back before it ends.
        elif has_changed or unused_seconds >= UNUSED_SECONDS / 2:
            self.notify(view.topic)

    def _fits(self, view: View) -> bool:
        """End unused views until all views together have at most `MAX_INSTANCES`.

        Return False if that is not enough. The caller must then end `view`.
        """
        while self._instance_count > MAX_INSTANCES:
            if not self._end_unused():
                _log.warning(
                    "the views of this agent have too many instances, queries for this service go to the servers",
                    extra=fields(service=view.key.name, limit=MAX_INSTANCES),
                )
                self.find_service(view.request).retry_at = runtime.monotonic() + RETRY_SECONDS
                return False
        return True
