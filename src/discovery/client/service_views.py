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
- A view is *confirmed* while its subscription has delivered an update or a heartbeat within the last 3 s.

The rule: **a slow server gets no more work than a healthy one.** So the view is the only source for the stale reads and blocking
queries of a watched service. If it cannot answer, the read waits or fails at the agent. A request with `?consistent` always goes
to a server, and so does one for a cluster peer.

- A blocking query in the default mode needs a confirmed view whose server has a leader.
- A stale read also accepts an unconfirmed view, with its true age, but only for 30 s and while some server responds. The view is
  then about to be confirmed, unless the servers are overloaded.
- A read first waits for the view to be as new as every reply that this agent has returned, so that indexes do not decrease.
- The caller's token must have the permissions by which the view is filtered. After a change of permissions or a restore, a new
  view *inherits* the instances of the old one that its token may read, and resumes its subscription if they are still current.

Reads are forwarded if the server refuses the subscription, for example because it is Consul, so that callers get its own errors.

An example:

1. A proxy sends a blocking query for `web` with index 40. The agent subscribes, and receives 500 instances at index 40.
2. Nine more proxies send such queries, with tokens that have the same permissions. All ten wait on the same view.
3. One instance fails at index 41. The server sends only that instance, and the agent answers all ten queries from the view.
4. The server fails. The queries keep waiting, and DNS keeps using the view, while the agent connects to another server.
5. The agent subscribes there from index 41, and receives only the changes that it has missed.

It would be simpler to forward the reads in step 4. But one full read costs a server as much as fifty changes, and it delays the
subscriptions that would end these reads. A large fleet then stays overloaded long after the cause has gone.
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
from copy import copy
from enum import Enum, auto
from itertools import compress
from operator import attrgetter
from typing import ClassVar, Final, NamedTuple

from msgspec.structs import replace

from discovery.acl.check_secrets import list_secret_checks, may_write_check, protect_row
from discovery.acl.identity import Identity, is_refusal
from discovery.acl.instances import may_hide_instances, may_read_instance, reads_all_instances
from discovery.acl.permissions import SERVICE, Access
from discovery.acl.resolver import Identities
from discovery.acl.sharing import is_decided_locally
from discovery.base.backoff import Backoff
from discovery.base.bounded_map import BoundedMap
from discovery.base.error_kinds import ErrorKind
from discovery.base.errors import DiscoveryError, NoLeader, RequestFailed, ViewInvalid, is_unknown_method
from discovery.base.identifiers import fold
from discovery.config.options import Options
from discovery.model.blocking_waits import ask_leader_at_once, draw_wait
from discovery.model.check_secrets import is_masked
from discovery.model.query_results import Topic
from discovery.model.records import CheckServiceNode
from discovery.model.rpc.delegate import LatestContact, WatchedReply
from discovery.model.rpc.methods import HEALTH_SERVICE_NODES
from discovery.model.rpc.requests import IndexedCheckServiceNodes, ServiceSpecificRequest, ServiceUpdate, replace_options
from discovery.state.lookup import narrow_instances
from discovery.state.watches import Watches
from discovery.syntax.duration import Nanoseconds
from discovery.tasks import BackgroundTasks, cancel_task, get_scheduler, in_batches, runtime, start_task
from discovery.telemetry import Metrics, fields
from discovery.transport.rpc.subscriptions import SILENCE_SECONDS, has_leader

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
UNCONFIRMED_SECONDS = 30.0
"""Maximum time without a message from its subscription for which a view answers stale reads, or lets reads wait."""
RETRY_SECONDS = 60.0
"""Pause before the agent tries to subscribe again after one of two failures.

If a server does not support subscriptions, the pause applies to all services. If a view has exceeded `MAX_INSTANCES`, the pause
applies only to that view's service.
"""
SPREAD_SECONDS = 2.0
"""Maximum random delay before a subscription that has failed at once is tried again.

The maximum doubles with each consecutive failure, up to eight times this value.
"""
_CATCH_UP_SECONDS: Final = 0.5
"""Time for which reads wait for newer data that a healthy server would be about to send."""
_MOVE_SECONDS: Final = 3.0
"""Time that the agent gets to subscribe at another server after a refusal."""
_MAX_LAG_SECONDS: Final = 10.0
"""Maximum time for which reads wait for the view to reach an index that this agent has returned."""
_POLL_SECONDS: Final = 0.1
"""Time between two checks of the contact with the servers while a read waits for an unconfirmed view."""
_BLOCKING_POLL_SECONDS: Final = 1.0
_OVERLOAD_KINDS: Final = (
    ErrorKind.SERVER_UNREACHABLE,
    ErrorKind.REQUEST_LIMIT,
    ErrorKind.LEADER_REQUEST_LIMIT,
    ErrorKind.REQUEST_BUDGET,
)
"""Errors of a subscription after which a forwarded read would only add to the servers' work."""

Forward = Callable[[ServiceSpecificRequest], Awaitable[IndexedCheckServiceNodes]]


class Source(NamedTuple):
    """Access to the servers. See `Forwarder.subscribe`, `is_responding` and `connection_error`."""

    subscribe: Callable[[ServiceSpecificRequest, str], AsyncGenerator[ServiceUpdate]]
    is_responding: Callable[[], bool]
    get_error: Callable[[], DiscoveryError | None]


class ViewReply(IndexedCheckServiceNodes, frozen=True, kw_only=True):
    """Reply from a view."""

    backend: ClassVar[bytes] = b"streaming"


class _UnconfirmedReply(ViewReply, frozen=True, kw_only=True):
    is_confirmed: ClassVar[bool] = False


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

    __slots__ = ("index", "raised_at", "retry_at", "topic", "watched_until")

    def __init__(self, topic: Topic) -> None:
        self.topic = topic
        self.index = 0
        """Highest index of the data that this agent has returned for the service, since `raised_at`."""
        self.raised_at = -math.inf
        self.watched_until = -math.inf
        """Time until which a stale read starts a view."""
        self.retry_at = -math.inf


class _Step(Enum):
    """What to do with a read after it has waited for a view."""

    ANSWER = auto()
    FORWARD = auto()
    FIND_VIEW = auto()
    """The permissions have changed, or the state was restored."""


class _Read:
    """Read that a view can answer. It is answered at `deadline` even without a change, which for a stale read is at once."""

    __slots__ = ("deadline", "is_due", "is_urgent", "known_at", "known_index", "request")

    def __init__(self, request: ServiceSpecificRequest, service: _Service, deadline: float, *, is_urgent: bool) -> None:
        self.request = request
        self.deadline = deadline
        self.is_urgent = is_urgent
        self.is_due = not request.min_query_index
        """Whether to answer with any index."""
        self.known_index = service.index
        self.known_at = service.raised_at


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
        """Last update from the server, without its instances."""
        self.is_confirmed = False
        self.received_at = self.used_at = self.unconfirmed_since = runtime.monotonic()
        self.contact = LatestContact(-math.inf)
        self.refused_since = math.inf
        self.forward_at = -math.inf
        """Earliest time of the next forwarded read, while the servers reject stale reads too."""
        self.leader_found = asyncio.Event()
        """Event that is set when a forwarded read shows that its server has a leader."""
        self.resets = 0
        """Number of times that the instances were replaced without a higher index, as after a restore."""
        self.waiting = 0
        self.is_retired = False
        """Whether the subscription has ended for good. The view may remain for a while, so that others can inherit from it."""
        self.task: asyncio.Task[None] | None = None
        self.timer: asyncio.TimerHandle | None = None

    def may_pass_on_to(self, key: _Key, token: str, identity: Identity) -> bool:
        """Return whether this view has all the instances that a token could see so far, so that its next view may inherit."""
        if not self.instances or self.status is None or key.datacenter or self.key[:3] != key[:3] or self.key.token != key.token:
            return False
        # Replies to the anonymous token never say that they are filtered.
        is_complete = not self.status.results_filtered_by_acls and "anonymous" not in self.key.sharing_key
        # The server may have applied new permissions of this view's token, which other tokens with its key do not have.
        is_shared = self.key == key and self.status.permissions == identity.authorizer.key
        return is_complete or is_shared or self.request.token == token

    async def inherit(self, other: _View, identity: Identity) -> None:
        """Take over the instances of `other` that `identity` may read. Take none if none remains."""
        # The other view may receive updates meanwhile. They replace its attributes, but do not change the objects.
        other = copy(other)
        status = other.status
        assert status is not None
        authorizer = identity.authorizer
        if not reads_all_instances(authorizer):
            readable = [may_read_instance(authorizer, each) async for batch in in_batches(other.instances) for each in batch]
            if not all(readable):
                other._keys = list(compress(other._keys, readable))
                other.instances = list(compress(other.instances, readable))
                status = replace(status, cursor="", results_filtered_by_acls=not identity.is_anonymous)
        # With credentials, the cursor is valid only for the same permissions, so a snapshot replaces these instances.
        if secret := [check async for batch in in_batches(other.instances) for check in list_secret_checks(batch)]:
            is_other_token = other.request.token != self.request.token
            if is_other_token and any(is_masked(check.definition) and may_write_check(authorizer, check) for check in secret):
                return
            other.instances = [protect_row(authorizer, each) async for batch in in_batches(other.instances) for each in batch]
        if other.instances:
            self._keys = other._keys
            self.instances = other.instances
            self.received_at = other.received_at
            self.index = status.index
            self.cursor = status.cursor
            # With the index of the new permissions, a blocking query would miss the instances that the first update adds.
            changed_index = min(status.changed_index, identity.changed_index)
            self.status = replace(status, permissions=authorizer.key, changed_index=changed_index)

    async def apply(self, update: ServiceUpdate) -> bool:
        """Apply an update, and return whether the view now gives different replies.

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
        before = self._describe()
        if update.index < self.index or (update.is_snapshot and update.index == self.index and instances != self.instances):
            # The state was restored, or the permissions have changed, while the view had no server.
            self.resets += 1
        self.is_confirmed = True
        self.refused_since = math.inf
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
    def is_refused(self) -> bool:
        """Whether the server cannot serve the subscription, although it may serve a forwarded read."""
        return self.refused_since < math.inf

    @property
    def reply_index(self) -> int:
        """Index that a server would return for the same read.

        It is higher than `index` if the permissions have changed more recently than the instances.
        """
        return max(self.index, self.status.changed_index if self.status else 0)

    def has_leader(self) -> bool:
        return self.is_confirmed and self.status is not None and has_leader(self.status)

    def measure_age_ns(self) -> int:
        """Return the time since the instances were known to be those of the leader."""
        return (self.status.last_contact if self.status else 0) + int((runtime.monotonic() - self.received_at) * 1e9)

    def _describe(self) -> tuple[object, ...]:
        status = self.status if self.is_confirmed else None
        flags = status and (status.known_leader, status.results_filtered_by_acls)
        return self.index, self.reply_index, self.resets, self.has_leader(), flags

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
        source: Source,
        identities: Identities,
        *,
        admit: Callable[[], bool],
        metrics: Metrics,
        rng: random.Random,
    ) -> None:
        self._options = options
        self._source = source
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

    async def read(
        self, request: ServiceSpecificRequest, forward: Forward, *, is_urgent: bool = False, probe: Forward | None = None
    ) -> WatchedReply[IndexedCheckServiceNodes]:
        """Execute `Health.ServiceNodes` on a view if possible, else through `forward`. Raises `DiscoveryError`.

        With `is_urgent`, the read waits neither for unreachable servers, nor for an index that this agent has returned. `probe`
        is like `forward`, but does not retry.
        """
        length = len(request.service_name) + len(request.datacenter) + len(request.token)
        is_excluded = request.ingress or request.peer_name or length > MAX_KEY_LENGTH
        if is_excluded or not (self._options.use_streaming_backend and request.service_name):
            return WatchedReply(await forward(request))
        service = self._find_service(request)
        if not self._is_suitable(request):
            return await self._forward(request, service, forward)
        read = _Read(request, service, runtime.monotonic(), is_urgent=is_urgent)
        if request.min_query_index:
            options = self._options
            read.deadline += draw_wait(
                request.max_query_time / 1e9, self._rng, default=options.default_query_time, limit=options.max_query_time
            )
        while found := await self._find_view(request, service):
            view, identity = found
            if read.is_due and self._is_permitted(view, request, identity) and self._can_answer(view, read):
                return self._answer(view, request, service, identity)
            step = await self._wait(view, read, identity)
            if step is _Step.ANSWER:
                return self._answer(view, request, service, identity)
            if step is _Step.FORWARD:
                if probe is not None and view.forward_at > -math.inf:
                    # The servers have been rejecting reads. `probe` asks once, whereas the retries of `forward` would overlap.
                    return await self._bypass(view, replace(_reduce_wait(read), min_query_index=0), service, probe)
                return await self._bypass(view, _reduce_wait(read), service, forward)
            # Like a server, reply at once after a restore or with other permissions: the result may differ at the same index.
            read.is_due = True
            read.known_index = min(read.known_index, service.index)
        return await self._forward(_reduce_wait(read) if read.is_due else request, service, forward)

    def _is_remote(self, request: ServiceSpecificRequest) -> bool:
        return not is_decided_locally(HEALTH_SERVICE_NODES, request, self._options.datacenter)

    def _is_suitable(self, request: ServiceSpecificRequest) -> bool:
        if request.require_consistent or request.with_times or request.service_address or request.merge_central_config:
            return False
        # A subscription does not tell whether another datacenter still responds, so it only reports changes there.
        return request.min_query_index > 0 or (request.allow_stale and not self._is_remote(request))

    async def _find_view(self, request: ServiceSpecificRequest, service: _Service) -> tuple[_View, Identity] | None:
        """Return the view for a request, and the identity of its token. Start the view if the service is watched."""
        now = runtime.monotonic()
        is_watched = request.min_query_index > 0 or now < service.watched_until
        # The first read need not have succeeded. Otherwise a slow server would get all reads until one does.
        service.watched_until = max(service.watched_until, now + REPEAT_SECONDS)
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
        view = self._views.get(key)
        if view is None or view.is_retired:
            view = self._start(key, request.token, identity, service.topic) if may_start else None
        if view is None:
            return None
        view.used_at = now
        service.watched_until = now + UNUSED_SECONDS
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

        Return True before the first update, because the permissions are unknown until then.
        """
        if view.status is None or view.status.permissions == identity.authorizer.key:
            return True
        # The token of the view has just changed, or its permissions are those of another datacenter.
        return request.token == view.request.token and not _is_narrowed(request)

    def _can_answer(self, view: _View, read: _Read) -> bool:
        """Return whether the view is recent enough for the consistency mode of a read."""
        request = read.request
        if view.status is None:
            return False
        if not request.allow_stale:
            return view.has_leader() and view.index >= read.known_index
        # A view cannot promise less than that. For such a request, the caller repeats the read on the leader if necessary.
        if SILENCE_SECONDS * 1e9 <= request.max_stale_duration < view.measure_age_ns():
            return False
        # Once the server has heard from the leader again, the view has all that it will get.
        is_lagging = view.index < read.known_index and view.contact.at <= read.known_at
        if is_lagging and not read.is_urgent and runtime.monotonic() < read.known_at + _MAX_LAG_SECONDS:
            return False
        if view.is_confirmed:
            return True
        # A server whose state is frozen refuses subscriptions, but forwards reads. It may be the only one that the agent reaches.
        until = min(view.received_at + UNCONFIRMED_SECONDS, view.refused_since + _MOVE_SECONDS)
        return view.unconfirmed_since + _CATCH_UP_SECONDS <= runtime.monotonic() < until and self._source.is_responding()

    async def _wait(self, view: _View, read: _Read, identity: Identity) -> _Step:
        """Wait until the view has the answer to a read, or cannot give it. Raises `DiscoveryError` if no server can either."""
        request = read.request
        min_index = request.min_query_index
        first_index = view.index
        resets = view.resets
        unusable_since = math.inf
        has_waited = False
        woken = asyncio.Event()
        token_changed = asyncio.Event()

        def on_token_changed() -> None:
            token_changed.set()
            woken.set()

        with ExitStack() as stack:
            stack.callback(self._identities.on_change(request.token, on_token_changed))
            view.waiting += 1
            stack.callback(_stop_waiting, view)
            while not (view.is_retired or token_changed.is_set() or view.resets != resets):
                if not self._is_permitted(view, request, identity):
                    return _Step.FORWARD
                now = runtime.monotonic()
                first_index = first_index or view.index
                if self._can_answer(view, read) and (read.is_due or view.reply_index >= min_index):
                    unusable_since = math.inf
                    if read.is_due or view.reply_index > min_index or (now >= read.deadline and not view.key.datacenter):
                        is_valid = not has_waited or self._is_still_valid(request.token, identity)
                        return _Step.ANSWER if is_valid else _Step.FIND_VIEW
                    until = read.deadline if view.is_confirmed else min(read.deadline, now + _BLOCKING_POLL_SECONDS)
                else:
                    unusable_since = min(unusable_since, now)
                    until = self._find_next_check(view, read, unusable_since, now)
                if now >= until:
                    if first_index < view.index and view.reply_index < min_index and view.has_leader():
                        read.request = ask_leader_at_once(request)
                    return _Step.FORWARD
                await self._wait_for_change(view, woken, until - now)
                has_waited = True
        return _Step.FORWARD if view.is_refused and not (view.index or token_changed.is_set()) else _Step.FIND_VIEW

    def _find_next_check(self, view: _View, read: _Read, unusable_since: float, now: float) -> float:
        """Return when to check again whether the view can answer. A time up to `now` means that the read is forwarded.

        Raises `DiscoveryError` if the read has waited long enough, and a server could not answer it either.
        """
        request = read.request
        lag_limit = read.known_at + _MAX_LAG_SECONDS if view.index < read.known_index else -math.inf
        if request.min_query_index and view.has_leader():
            # Only a server can tell whether a higher index is from before a restore, unless this agent has just returned it.
            patience = max(unusable_since + _CATCH_UP_SECONDS, lag_limit if request.min_query_index <= read.known_index else 0)
            return patience if read.is_due else min(read.deadline, patience)
        is_rejected = view.is_refused and now < view.forward_at
        if is_rejected and (read.is_urgent or now >= unusable_since + self._options.performance.rpc_hold_timeout):
            raise NoLeader
        if view.is_refused and not is_rejected and request.allow_stale and now >= view.unconfirmed_since + _CATCH_UP_SECONDS:
            return now
        error = self._source.get_error()
        limit = max(unusable_since + self._options.performance.rpc_hold_timeout, lag_limit)
        if error is not None and not self._source.is_responding():
            if read.is_urgent or (error.kind is ErrorKind.NO_SERVERS and not request.min_query_index):
                limit = now
        elif not (view.is_confirmed or view.is_refused):
            limit = max(limit, view.received_at + UNCONFIRMED_SECONDS)
        if now < limit:
            return min(limit, now + (_BLOCKING_POLL_SECONDS if request.min_query_index else _POLL_SECONDS))
        if view.is_refused or view.key.datacenter:
            return now
        self._metrics.client_rpc_unavailable.inc()
        if view.is_confirmed:
            raise NoLeader
        if error is not None:
            raise RequestFailed(error.text, kind=error.kind)
        text = f"no server has sent the instances of this service for {now - view.received_at:.0f} s, they may be overloaded"
        raise RequestFailed(text, kind=ErrorKind.SERVER_UNREACHABLE)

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

    def _answer(
        self, view: _View, request: ServiceSpecificRequest, service: _Service, identity: Identity
    ) -> WatchedReply[IndexedCheckServiceNodes]:
        status = view.status
        assert status is not None
        may_hide = may_hide_instances(identity.authorizer, request) if _is_narrowed(request) else None
        is_filtered = status.results_filtered_by_acls if may_hide is None else may_hide and not identity.is_anonymous
        found = narrow_instances(view.instances, request.list_required_tags(), request.node_meta_filters, connect=request.connect)
        self._record_index(service, view.index)
        self._metrics.client_view_reads.inc()
        reply_index = view.reply_index
        reply = (ViewReply if view.is_confirmed else _UnconfirmedReply)(
            index=reply_index,
            data_index=view.index if view.index < reply_index else 0,
            last_contact=view.measure_age_ns() if request.allow_stale else 0,
            known_leader=status.known_leader and view.is_confirmed,
            consistency_level="stale" if request.allow_stale else "leader",
            results_filtered_by_acls=is_filtered,
            # Callers empty long lists (`release_in_steps`).
            nodes=found.copy(),
        )
        return WatchedReply(reply, self._watches.watch([view.topic]), contact=view.contact)

    async def _bypass(
        self, view: _View, request: ServiceSpecificRequest, service: _Service, forward: Forward
    ) -> WatchedReply[IndexedCheckServiceNodes]:
        """Forward a read that a view cannot answer. While the servers reject them, forward only one every few seconds."""
        if view.forward_at > -math.inf:
            view.forward_at = runtime.monotonic() + SPREAD_SECONDS
        try:
            watched = await self._forward(request, service, forward)
        except DiscoveryError as error:
            accepts_view = request.allow_stale and not 0 < request.max_stale_duration < view.measure_age_ns()
            if error.kind is ErrorKind.NO_LEADER and accepts_view:
                view.forward_at = runtime.monotonic() + SPREAD_SECONDS
            raise
        view.forward_at = -math.inf
        if watched.reply.known_leader:
            view.leader_found.set()
        return watched

    async def _forward(
        self, request: ServiceSpecificRequest, service: _Service, forward: Forward
    ) -> WatchedReply[IndexedCheckServiceNodes]:
        returned = service.index
        reply = await forward(request)
        if request.allow_stale and reply.index < returned:
            # This server lags behind an earlier one, or the state was restored. Without a leader, its reply is all there is.
            with suppress(DiscoveryError, TimeoutError):
                async with asyncio.timeout(_CATCH_UP_SECONDS):
                    reply = await forward(replace(request, allow_stale=False, min_query_index=0, max_stale_duration=0))
        if reply.index < returned:
            service.index = 0
        self._record_index(service, reply.data_index or reply.index)
        if not reply.nodes and service.watched_until <= runtime.monotonic() + REPEAT_SECONDS:
            # Resolvers try many names that do not exist.
            service.watched_until = -math.inf
        return WatchedReply(reply)

    def _record_index(self, service: _Service, index: int) -> None:
        if index > service.index:
            service.index = index
            service.raised_at = runtime.monotonic()
            # Cached responses have a lower index.
            self._notify(service.topic)

    def _notify(self, topic: Topic) -> None:
        for _ in self._watches.fire([topic], ()):
            pass

    # --- Subscriptions -----------------------------------------------------------------------------------------------

    def _start(self, key: _Key, token: str, identity: Identity, topic: Topic) -> _View | None:
        views = self._views.values()
        predecessor = max(
            (each for each in views if each.may_pass_on_to(key, token, identity)), key=attrgetter("received_at"), default=None
        )
        if (key not in self._views and len(views) >= MAX_VIEWS and not self._end_unused()) or not self._admit():
            return None
        if key in self._views:
            self._end(self._views[key])
        if predecessor is not None and predecessor.request.token == token:
            # An edit that changes no rule does not end the subscription, but gives its token another sharing key.
            self._retire(predecessor)
        request = ServiceSpecificRequest(service_name=key.name, connect=key.connect, datacenter=key.datacenter, token=token)
        view = self._views[key] = _View(key, request, topic)
        # The task serves all readers, so it must not count as the work of the first one.
        view.task = start_task(self._follow(view, [predecessor] if predecessor else [], identity), context=Context())
        self._tasks.add(view.task)
        self._check_later(view, UNCONFIRMED_SECONDS)
        return view

    def _end_unused(self) -> bool:
        """End the least recently used view, unless all are in use. Return whether one has ended."""
        views = self._views.values()
        view = next((each for each in views if each.is_retired or each.count_unused_seconds() >= REPEAT_SECONDS), None)
        if view is not None:
            self._end(view)
        return view is not None

    def _retire(self, view: _View) -> None:
        """End a view's subscription. The next read starts a new view, with its own token."""
        if not view.is_retired:
            view.is_retired = True
            self._suspend(view)
            if view.task is not asyncio.current_task():
                cancel_task(view.task)
            view.task = None

    def _end(self, view: _View) -> None:
        if self._views.get(view.key) is view:
            del self._views[view.key]
            self._instance_count -= len(view.instances)
            self._retire(view)
            if view.timer is not None:
                view.timer.cancel()
                view.timer = None

    def _suspend(self, view: _View) -> None:
        """Mark a view as unconfirmed until its next update."""
        if view.is_confirmed:
            view.is_confirmed = False
            view.unconfirmed_since = runtime.monotonic()
        self._check_later(view, UNCONFIRMED_SECONDS)
        self._notify(view.topic)

    def _check_later(self, view: _View, seconds: float) -> None:
        if view.timer is not None:
            view.timer.cancel()
        view.timer = asyncio.get_running_loop().call_later(seconds, self._on_silence, view)

    def _on_silence(self, view: _View) -> None:
        if view.is_retired or view.count_unused_seconds() >= UNUSED_SECONDS:
            self._end(view)
        else:
            self._suspend(view)

    async def _follow(self, view: _View, predecessors: list[_View], identity: Identity) -> None:
        """Keep a view current. `predecessors` has at most one view, and is emptied so that this task does not keep it."""
        stop_listening = self._identities.on_change(view.request.token, lambda: self._retire(view))
        try:
            if predecessors:
                await view.inherit(predecessors.pop(), identity)
                self._instance_count += len(view.instances)
            backoff = Backoff(first_seconds=SPREAD_SECONDS, max_seconds=8 * SPREAD_SECONDS)
            while not view.is_retired:
                started = runtime.monotonic()
                try:
                    await self._receive(view)
                except DiscoveryError as error:
                    self._handle_error(view, error, has_received=view.received_at >= started and view.status is not None)
                # After the loss of a server, `subscribe` waits for the next one. Its handshakes spread the agents over time.
                if view.received_at > started + SPREAD_SECONDS:
                    backoff.reset()
                if not view.is_retired and (backoff.count or view.is_refused):
                    await self._pause(view, backoff.seconds)
                backoff.advance()
        finally:
            stop_listening()
            self._retire(view)

    async def _pause(self, view: _View, max_seconds: float) -> None:
        """Wait before the next subscription. End early once the server has a leader, because forwarded reads cost it more."""
        view.leader_found.clear()
        seconds = self._rng.uniform(0, max_seconds)
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await asyncio.sleep(seconds * SPREAD_SECONDS / max_seconds)
                await view.leader_found.wait()

    def _handle_error(self, view: _View, error: DiscoveryError, *, has_received: bool) -> None:
        """Handle the error that has ended a subscription, and retire the view unless it can subscribe again."""
        _log.debug("subscription ended", extra=fields(service=view.key.name, error=error))
        service = self._find_service(view.request)
        if isinstance(error, ViewInvalid) and has_received:
            # A restore may have lowered the index.
            service.index = 0
            self._retire(view)
            return
        view.refused_since = math.inf if error.kind in _OVERLOAD_KINDS else min(view.refused_since, runtime.monotonic())
        if is_unknown_method(error):
            self._retry_at = max(self._retry_at, runtime.monotonic() + RETRY_SECONDS)
        elif view.is_refused and (not view.index or isinstance(error, ViewInvalid) or is_refusal(error)):
            service.retry_at = runtime.monotonic() + self._rng.uniform(0, SPREAD_SECONDS)
        else:
            self._suspend(view)
            return
        self._end(view)

    async def _receive(self, view: _View) -> None:
        """Apply the updates of one subscription, or end the view. Raises `DiscoveryError`."""
        request = replace(view.request, min_query_index=view.index)
        async with aclosing(self._source.subscribe(request, view.cursor)) as updates:
            async for update in updates:
                await self._apply(view, update)
                # A snapshot must not stay in memory until the next update.
                del update
                if view.is_retired:
                    return
                self._check_later(view, SILENCE_SECONDS)

    async def _apply(self, view: _View, update: ServiceUpdate) -> None:
        size = len(view.instances)
        resets = view.resets
        has_changed = await view.apply(update)
        if view.resets != resets:
            self._find_service(view.request).index = 0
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


def _reduce_wait(read: _Read) -> ServiceSpecificRequest:
    """Return the request to forward, with the rest of its wait time."""
    request = read.request
    if not request.min_query_index:
        return request
    seconds = 0 if read.is_due else min(read.deadline - runtime.monotonic(), request.max_query_time / 1e9 or math.inf)
    return replace_options(request, max_query_time=Nanoseconds(max(1, int(seconds * 1e9))))


def _stop_waiting(view: _View) -> None:
    view.waiting -= 1
    view.used_at = runtime.monotonic()
