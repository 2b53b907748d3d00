"""Answers to `Health.ServiceNodes` from a client agent's views.

If the agent forwarded every blocking query for a service, a server would send all instances again after each change, once for
each different query of each agent. So a service gets a view when it is *watched*: by a blocking query, or by a second stale read
within 10 s. From then on the view is the only source for these reads, and `condition.py` says what they get. In addition:

- A read first waits for the view to be as new as every reply that this agent has returned, so that indexes do not decrease.
- The caller's token must have the permissions by which the view is filtered.

Reads are forwarded if the server refuses the subscription, for example because it is Consul, so that callers get its own errors.
"""

import asyncio
import math
import random
from collections.abc import Awaitable, Callable
from contextlib import ExitStack, suppress
from contextvars import Context
from enum import Enum, auto
from typing import Final, NamedTuple

import msgspec
from msgspec.structs import replace

from discovery.acl.identity import Identity, TokenUnknown
from discovery.acl.instances import is_filtered_for
from discovery.acl.permissions import SERVICE, Access
from discovery.base.error_kinds import ErrorKind
from discovery.base.errors import DiscoveryError, NoLeader, RequestFailed
from discovery.model.blocking_waits import ask_leader_at_once, draw_wait
from discovery.model.rpc.delegate import WatchedReply
from discovery.model.rpc.requests import IndexedCheckServiceNodes, ServiceSpecificRequest, replace_options
from discovery.model.selection.narrowing import add_missing_decision, is_narrowed, narrow_reply
from discovery.syntax.duration import Nanoseconds
from discovery.tasks import get_scheduler, runtime, start_task
from discovery.telemetry import Metrics
from discovery.transport.rpc.subscriptions import SILENCE_SECONDS

from . import subscriptions as limits
from .condition import ACTIONS, CATCH_UP_SECONDS, LATE_SECONDS, Action, Condition
from .records import Records
from .subscriptions import Service, Subscriptions
from .view import View, ViewKey

MAX_KEY_LENGTH: Final = 512
"""Maximum total length of a request's service name, datacenter and token. Longer requests never use a view."""
_MAX_LAG_SECONDS: Final = 10.0
"""Maximum time for which reads wait for the view to reach an index that this agent has returned."""
_NOT_CURRENT: Final = ("not current",)
"""Topic that fires soon after DNS has got a reply from a view that is not current, because no event marks the end of that."""
_MIN_CONFIRMED_NS: Final = 10**7
"""Lowest `max_stale` for which a view asks for a confirmation. With less, that would expire before it is used."""
_NO_NODE: Final = {"consul-confirmation": "none"}
"""Metadata that no node has, because the prefix is reserved."""

Forward = Callable[[ServiceSpecificRequest], Awaitable[IndexedCheckServiceNodes]]


class ViewOptions(NamedTuple):
    """The agent's options of the same names."""

    use_streaming_backend: bool
    default_query_time: float
    max_query_time: float
    rpc_hold_timeout: float


class _Step(Enum):
    """What to do with a read after it has waited for a view."""

    ANSWER = auto()
    FORWARD = auto()
    FIND_VIEW = auto()
    """The permissions have changed, or the state was restored."""


class _Read(msgspec.Struct, gc=False):
    """Read that is answered at `deadline` even without a change. `known_index` and `known_at` are from its `Service`."""

    request: ServiceSpecificRequest
    deadline: float
    is_dns: bool
    is_due: bool
    """Whether to answer with any index."""
    known_index: int
    known_at: float


class Views:
    """`probe` forwards a read without retries."""

    def __init__(
        self,
        options: ViewOptions,
        subscriptions: Subscriptions,
        records: Records,
        probe: Forward,
        metrics: Metrics,
        rng: random.Random,
    ) -> None:
        self._options = options
        self._subscriptions = subscriptions
        self._identities = records.identities
        self._records = records
        self._probe = probe
        self._metrics = metrics
        self._rng = rng
        self._expires_at = -math.inf

    async def read(
        self, request: ServiceSpecificRequest, forward: Forward, *, is_dns: bool = False
    ) -> WatchedReply[IndexedCheckServiceNodes]:
        """Execute `Health.ServiceNodes` on a view if possible, else through `forward`. Raises `DiscoveryError`."""
        length = len(request.service_name) + len(request.datacenter) + len(request.token)
        # These replies are not those of a view, and neither is their index.
        is_special = request.ingress or request.peer_name or request.service_address or request.merge_central_config
        if is_special or length > MAX_KEY_LENGTH or not (self._options.use_streaming_backend and request.service_name):
            return WatchedReply(await add_missing_decision(await forward(request), request, forward))
        service = self._subscriptions.find_service(request)
        # A subscription does not tell whether another datacenter still responds, so it only reports changes there.
        is_suitable = request.min_query_index > 0 or (request.allow_stale and not self._is_remote(request))
        if request.require_consistent or request.with_times or not is_suitable:
            return await self._forward(request, service, forward)
        read = _Read(request, runtime.monotonic(), is_dns, not request.min_query_index, service.index, service.raised_at)
        if request.min_query_index:
            options = self._options
            read.deadline += draw_wait(
                request.max_query_time / 1e9, self._rng, default=options.default_query_time, limit=options.max_query_time
            )
        while found := await self._find_view(request, service):
            view, identity = found
            if read.is_due and self._is_permitted(view, request, identity) and not self._needs_confirmation(view, request):
                condition = self._subscriptions.find_condition(view)
                if self._decide(view, read, condition) is Action.ANSWER:
                    return self._answer(view, read, service, identity)
            step = await self._wait(view, read, identity)
            if step is _Step.ANSWER:
                return self._answer(view, read, service, identity)
            if step is _Step.FORWARD:
                return await self._bypass(view, _reduce_wait(read), service, forward)
            # Like a server, reply at once after a restore or with other permissions: the result may differ at the same index.
            read.is_due = True
            read.known_index = min(read.known_index, service.index)
        return await self._forward(_reduce_wait(read) if read.is_due else request, service, forward)

    def _is_remote(self, request: ServiceSpecificRequest) -> bool:
        return request.datacenter not in ("", self._records.datacenter)

    async def _find_view(self, request: ServiceSpecificRequest, service: Service) -> tuple[View, Identity] | None:
        """Return the view for a request, and the identity of its token. Start the view if the service is watched."""
        subscriptions = self._subscriptions
        now = runtime.monotonic()
        is_watched = request.min_query_index > 0 or now < service.watched_until
        # The first read need not have succeeded. Otherwise a slow server would get all reads until one does.
        service.watched_until = max(service.watched_until, now + limits.REPEAT_SECONDS)
        may_start = is_watched and now >= max(subscriptions.retry_at, service.retry_at)
        if not (may_start or subscriptions.views):
            return None
        try:
            identity = await self._identities.resolve(request.token)
        except DiscoveryError as error:
            if isinstance(error, TokenUnknown) and request.allow_stale and not self._is_remote(request):
                raise
            return None
        if request.connect and not identity.authorizer.allows(SERVICE, Access.READ, request.service_name):
            # A server rejects this request, but its subscription would be empty.
            return None
        datacenter = request.datacenter if self._is_remote(request) else ""
        token = request.token if datacenter or not self._identities.enabled else ""
        key = ViewKey(request.service_name, request.connect, datacenter, token, identity.sharing_key)
        view = subscriptions.views.get(key)
        if view is None or view.is_retired:
            view = subscriptions.start(key, request.token, identity, service.topic) if may_start else None
        if view is None:
            return None
        view.used_at = now
        service.watched_until = now + limits.UNUSED_SECONDS
        subscriptions.views.move_to_end(key)
        return view, identity

    def _is_permitted(self, view: View, request: ServiceSpecificRequest, identity: Identity) -> bool:
        """Return whether the request's token may see exactly the instances that the server sends to this view.

        Return True before the first update, because the permissions are unknown until then.
        """
        if view.status is None or view.status.permissions == identity.authorizer.key:
            return True
        # The token of the view has just changed, or its permissions are those of another datacenter.
        return request.token == view.request.token and not is_narrowed(request)

    def _decide(self, view: View, read: _Read, condition: Condition) -> Action:
        """Return the action from the table. It is to wait if the view is older than this particular read allows."""
        request = read.request
        actions = ACTIONS[condition]
        http_action = actions.stale if request.allow_stale else actions.blocking
        action = actions.dns if read.is_dns else http_action
        if action is not Action.ANSWER:
            return action
        is_lagging = view.index < read.known_index
        if request.allow_stale:
            # Once the server has heard from the leader again, the view has all that it will get.
            is_lagging = is_lagging and view.current_at <= read.known_at > runtime.monotonic() - _MAX_LAG_SECONDS
            # Waiting for a heartbeat cannot meet a shorter limit. The caller then repeats the read on the leader if necessary.
            is_too_old = SILENCE_SECONDS * 1e9 <= request.max_stale_duration < view.measure_age_ns()
            is_lagging = is_too_old or (is_lagging and not read.is_dns)
        return Action.WAIT if is_lagging or (view.reply_index < request.min_query_index and not read.is_due) else action

    def _needs_confirmation(self, view: View, request: ServiceSpecificRequest) -> bool:
        return _MIN_CONFIRMED_NS <= request.max_stale_duration < view.measure_age_ns() and not request.min_query_index

    async def _confirm(self, view: View) -> None:
        """Ask the leader for the service's index without its instances, which shows whether the view is still current."""
        with suppress(DiscoveryError):
            if (await self._probe(replace(view.request, node_meta_filters=_NO_NODE))).index == view.reply_index:
                view.current_at = runtime.monotonic()

    async def _wait(self, view: View, read: _Read, identity: Identity) -> _Step:
        """Wait until the view has the answer to a read, or cannot give it. Raises `DiscoveryError` if no server can either."""
        request = read.request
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
            if self._needs_confirmation(view, request) and self._subscriptions.find_condition(view) is Condition.CURRENT:
                if view.confirmation is None or view.confirmation.done():
                    view.confirmation = start_task(self._confirm(view), context=Context())
                await asyncio.wait([view.confirmation])
                has_waited = True
            while not (view.is_retired or token_changed.is_set() or view.resets != resets):
                if not self._is_permitted(view, request, identity):
                    return _Step.FORWARD
                now = until = runtime.monotonic()
                first_index = first_index or view.index
                condition = self._subscriptions.find_condition(view)
                action = self._decide(view, read, condition)
                unusable_since = math.inf if action is Action.ANSWER else min(unusable_since, now)
                if action is Action.ANSWER:
                    until = read.deadline
                    if read.is_due or view.reply_index > request.min_query_index or (now >= until and not view.key.datacenter):
                        is_valid = not has_waited or self._is_still_valid(request.token, identity)
                        return _Step.ANSWER if is_valid else _Step.FIND_VIEW
                elif action is Action.WAIT:
                    until = self._find_patience(view, read, condition, unusable_since)
                if now >= until:
                    if action is Action.LAST_KNOWN or (action is Action.WAIT and not _may_forward(view, request, condition)):
                        raise self._describe_failure(view, condition)
                    if condition is Condition.CURRENT and first_index < view.index and view.reply_index < request.min_query_index:
                        read.request = ask_leader_at_once(request)
                    return _Step.FORWARD
                await self._wait_for_change(view, woken, min(until, view.contact.find_next_change(now)) - now)
                has_waited = True
        is_refused = view.contact.refused_since is not None
        return _Step.FORWARD if is_refused and not (view.index or token_changed.is_set()) else _Step.FIND_VIEW

    def _find_patience(self, view: View, read: _Read, condition: Condition, unusable_since: float) -> float:
        """Return until when a read waits for a view that cannot answer it."""
        min_index = read.request.min_query_index
        lag_limit = read.known_at + _MAX_LAG_SECONDS if view.index < read.known_index else -math.inf
        if min_index and condition is Condition.CURRENT:
            # Only a server can tell whether a higher index is from before a restore, unless this agent has just returned it.
            patience = max(unusable_since + CATCH_UP_SECONDS, lag_limit if min_index <= read.known_index else 0)
            return patience if read.is_due else min(read.deadline, patience)
        limit = max(unusable_since + self._options.rpc_hold_timeout, lag_limit)
        if condition is Condition.NO_SERVER:
            error = self._subscriptions.source.get_error()
            return unusable_since if error and error.kind is ErrorKind.NO_SERVERS and not min_index else limit
        is_awaited = view.contact.unconfirmed_since is not None and view.contact.refused_since is None
        return max(limit, view.contact.received_at + LATE_SECONDS) if is_awaited else limit

    def _describe_failure(self, view: View, condition: Condition) -> DiscoveryError:
        self._metrics.client_rpc_unavailable.inc()
        if condition in (Condition.CURRENT, Condition.NO_LEADER, Condition.REJECTED):
            return NoLeader()
        if (error := self._subscriptions.source.get_error()) is not None:
            return RequestFailed(error.text, kind=error.kind)
        seconds = runtime.monotonic() - view.contact.received_at
        text = f"no server has sent the instances of this service for {seconds:.0f} s, they may be overloaded"
        return RequestFailed(text, kind=ErrorKind.SERVER_UNREACHABLE)

    async def _wait_for_change(self, view: View, woken: asyncio.Event, seconds: float) -> None:
        watch = self._subscriptions.watches.watch([view.topic])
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

    def _answer(self, view: View, read: _Read, service: Service, identity: Identity) -> WatchedReply[IndexedCheckServiceNodes]:
        request = read.request
        self._record_index(service, view.index)
        self._metrics.client_view_reads.inc()
        is_filtered = is_filtered_for(identity, request, view.status is not None and view.status.results_filtered_by_acls)
        # Callers empty long lists (`release_in_steps`).
        reply = view.create_reply(view.instances.copy(), is_stale=request.allow_stale, is_filtered=is_filtered)
        topics = [view.topic]
        if read.is_dns and not (reply.is_confirmed and view.contact.has_leader):
            topics.append(_NOT_CURRENT)
            if runtime.monotonic() >= self._expires_at:
                self._expires_at = runtime.monotonic() + CATCH_UP_SECONDS
                asyncio.get_running_loop().call_later(CATCH_UP_SECONDS, self._subscriptions.notify, _NOT_CURRENT)
        return WatchedReply(narrow_reply(reply, request), self._subscriptions.watches.watch(topics))

    async def _bypass(
        self, view: View, request: ServiceSpecificRequest, service: Service, forward: Forward
    ) -> WatchedReply[IndexedCheckServiceNodes]:
        """Forward a read that a view cannot answer. While the servers reject them, forward only one every few seconds."""
        if view.contact.rejected_until is not None:
            view.contact.rejected_until = runtime.monotonic() + limits.SPREAD_SECONDS
            # The retries of `forward` would overlap.
            forward = self._probe
            request = replace(request, min_query_index=0)
        try:
            watched = await self._forward(request, service, forward)
        except DiscoveryError as error:
            accepts_view = request.allow_stale and not 0 < request.max_stale_duration < view.measure_age_ns()
            if error.kind is ErrorKind.NO_LEADER and accepts_view:
                view.contact.rejected_until = runtime.monotonic() + limits.SPREAD_SECONDS
            raise
        view.contact.rejected_until = None
        if watched.reply.known_leader:
            view.leader_found.set()
        return watched

    async def _forward(
        self, request: ServiceSpecificRequest, service: Service, forward: Forward
    ) -> WatchedReply[IndexedCheckServiceNodes]:
        returned = service.index
        reply = await forward(request)
        if request.allow_stale and reply.index < returned:
            # This server lags behind an earlier one, or the state was restored. Without a leader, its reply is all there is.
            with suppress(DiscoveryError, TimeoutError):
                async with asyncio.timeout(CATCH_UP_SECONDS):
                    reply = await forward(replace(request, allow_stale=False, min_query_index=0, max_stale_duration=0))
        if reply.index < returned:
            service.index = 0
            self._records.epoch += reply.known_leader
        self._record_index(service, reply.data_index or reply.index)
        if not reply.nodes and service.watched_until <= runtime.monotonic() + limits.REPEAT_SECONDS:
            # Resolvers try many names that do not exist.
            service.watched_until = -math.inf
        return WatchedReply(await add_missing_decision(reply, request, forward))

    def _record_index(self, service: Service, index: int) -> None:
        if index > service.index:
            service.index = index
            service.raised_at = runtime.monotonic()
            # Cached responses have a lower index.
            self._subscriptions.notify(service.topic)


def _may_forward(view: View, request: ServiceSpecificRequest, condition: Condition) -> bool:
    """Return whether a server may know more than a view for which a read has waited in vain."""
    if condition is Condition.REJECTED:
        return False
    is_ahead = request.min_query_index > 0 and condition is Condition.CURRENT
    return is_ahead or view.contact.refused_since is not None or bool(view.key.datacenter)


def _reduce_wait(read: _Read) -> ServiceSpecificRequest:
    """Return the request to forward, with the rest of its wait time."""
    request = read.request
    if not request.min_query_index:
        return request
    seconds = 0 if read.is_due else min(read.deadline - runtime.monotonic(), request.max_query_time / 1e9 or math.inf)
    return replace_options(request, max_query_time=Nanoseconds(max(1, int(seconds * 1e9))))


def _stop_waiting(view: View) -> None:
    view.waiting -= 1
    view.used_at = runtime.monotonic()
