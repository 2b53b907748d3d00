"""Publisher of the health of services. A topic and its task exist only while it has subscribers.

Subscribers have no queues: each has its index in the history of the topic, and gets a snapshot if the history has moved on.
A subscription is a stale read. To bound its age, a server that has lost the leader ends its subscriptions.
"""

import asyncio
import time
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import ExitStack, asynccontextmanager
from contextvars import Context
from functools import partial
from typing import Final

from discovery.acl.permissions import NODE, SERVICE
from discovery.model.errors import DiscoveryError, NoLeader, RequestFailed
from discovery.model.identifiers import fold
from discovery.model.requests import ServiceSpecificRequest
from discovery.server.access.call import Call
from discovery.server.access.catalog_reads import sees_instance, sees_service
from discovery.server.context import ServerContext
from discovery.state.acl import ANONYMOUS_SECRET
from discovery.tasks import cancel_task, get_scheduler, start_task

from .sources import follow_datacenter, follow_store
from .topics import Format, Topic, Update, ViewInvalid, Visibility

CONTACT_SECONDS = 5.0
"""Time between two checks of the contact with the leader, and the age from which the contact counts as lost."""
_MIN_RECHECK_SECONDS: Final = 0.1
_MAX_RECHECK_SECONDS: Final = 300.0
_EVERYTHING: Final = Visibility("everything", lambda _: True)
_NOTHING: Final = Visibility("nothing", lambda _: False)
_CUT_OFF: Final = "this server does not follow a leader, so its data may be old; use another server"

_TopicKey = tuple[str, bool, str, str]
"""Service and `connect`. For another datacenter also its name and the token, because its servers filter the instances."""


class Subscription:
    """Position of one subscriber in a topic."""

    def __init__(self, topic: Topic, visibility: Visibility) -> None:
        self.index = 0
        """Index of the instances that the subscriber has. 0: it has none."""
        self._topic = topic
        self._visibility = visibility
        self._wakeup = asyncio.Event()
        self._error: DiscoveryError | None = None
        topic.subscribers.add(self._wakeup)

    def count_instances(self) -> int:
        """Return the size of the topic, including the instances that the subscriber may not see."""
        return len(self._topic.entries)

    async def receive(self, form: Format) -> tuple[Update, Sequence[bytes]]:
        """Wait for the next update, and return it with its messages. A snapshot replaces all instances of the subscriber.

        Raises `ViewInvalid`, or another `DiscoveryError`, after which the subscriber can resume at its index.
        """
        topic = self._topic
        await self._wait_until(lambda: topic.index != self.index)
        update = topic.history.get(self.index) or topic.take_snapshot()
        messages = await update.encode(form, self._visibility)
        self._raise_if_ended()
        self.index = update.index
        return update, messages

    async def _wait_until(self, condition: Callable[[], bool]) -> None:
        while not (self._error or self._topic.error or condition()):
            self._wakeup.clear()
            await self._wakeup.wait()
        # One change may wake thousands of subscribers.
        if not get_scheduler().has_time():
            await get_scheduler().wait()
        self._raise_if_ended()

    def _raise_if_ended(self) -> None:
        if error := self._error or self._topic.error:
            # The stored error must not get a traceback, which would refer to this object.
            raise _copy_error(error)

    def _invalidate(self) -> None:
        self._error = ViewInvalid("the token has other permissions or is no longer valid, subscribe again")
        self._wakeup.set()


class Publisher:
    """Topics of one server."""

    def __init__(self, server: ServerContext) -> None:
        self._server = server
        self._topics: dict[_TopicKey, tuple[Topic, asyncio.Task[None]]] = {}
        self._monitor: asyncio.Task[None] | None = None
        self._is_primary = server.options.access.primary_datacenter in ("", server.options.datacenter)

    def count_subscriptions(self) -> int:
        return sum(len(topic.subscribers) for topic, _ in self._topics.values())

    @asynccontextmanager
    async def subscribe(self, request: ServiceSpecificRequest) -> AsyncIterator[Subscription]:
        """Subscribe to the instances that `Health.ServiceNodes` returns for a datacenter, name, token and `connect`.

        The subscription resumes at `min_query_index` if it can, else its first update is a snapshot.
        Raises `NoLeader`, `TokenUnknown` and the errors of another datacenter.
        """
        with ExitStack() as stack:
            if request.datacenter in ("", self._server.options.datacenter):
                yield await self._subscribe_locally(request, stack)
            else:
                key = (request.service_name, request.connect, request.datacenter, request.token)
                yield self._add(key, request, _EVERYTHING, stack)

    async def _subscribe_locally(self, request: ServiceSpecificRequest, stack: ExitStack) -> Subscription:
        server, index = self._server, request.min_query_index
        await self._require_state(index)
        visibility, permissions = await self._find_visibility(request)
        subscription = self._add((fold(request.service_name), request.connect, "", ""), request, visibility, stack)
        topic, can_resume = subscription._topic, index > 1
        if server.identities.enabled:
            stack.callback(server.identities.on_change(request.token, subscription._invalidate))
            token = server.store.acl.find_token(request.token or ANONYMOUS_SECRET)
            # The subscriber's instances may have been filtered by other permissions.
            can_resume = can_resume and token is not None and server.store.acl.permissions_index(token) <= index
            if not self._is_primary or (token is not None and token.expires):
                stack.callback(cancel_task, start_task(self._recheck_token(request, permissions, subscription)))
        reads = topic.reads
        await subscription._wait_until(lambda: topic.is_current or topic.reads > reads)
        if can_resume and (index == topic.index or index in topic.history):
            subscription.index = index
        return subscription

    async def _require_state(self, index: int) -> None:
        """Wait until the store is not older than what a subscriber has. Raises `NoLeader`."""
        server = self._server
        await server.replica.finish_replay()
        # Without a leader, a subscriber that has no instances still gets those of a stale read.
        if not server.dispatcher.may_read("stale") or (index and self._is_cut_off()):
            raise NoLeader(_CUT_OFF)
        if index > server.store.index and not await server.dispatcher.confirm_consistency():
            raise NoLeader(_CUT_OFF)

    def _is_cut_off(self) -> bool:
        replica = self._server.replica
        return bool(replica.apply_failure) or replica.is_frozen or replica.last_contact() > CONTACT_SECONDS

    # --- Permissions ---

    async def _find_visibility(self, request: ServiceSpecificRequest) -> tuple[Visibility, str]:
        """Return what a token may see, and the key of its permissions. Raises `DiscoveryError`."""
        server = self._server
        identity = await server.identities.resolve(request.token)
        call, key = Call(identity, request, server.store, server.replica.finish_entry), identity.authorizer.key
        if call.sees_all((NODE, SERVICE)):
            return _EVERYTHING, key
        if request.connect and not sees_service(call, request.service_name):
            return _NOTHING, key
        return Visibility(key, partial(sees_instance, call)), key

    async def _recheck_token(self, request: ServiceSpecificRequest, key: str, subscription: Subscription) -> None:
        """End a subscription for what the own store does not report: an expiry, or a change in the primary datacenter."""
        identities = self._server.identities
        try:
            while (await identities.resolve(request.token)).authorizer.key == key:
                token = await identities.resolve_token(request.token or ANONYMOUS_SECRET)
                seconds = _MAX_RECHECK_SECONDS if self._is_primary else self._server.options.access.cache_ttl
                if token is not None and token.expires:
                    seconds = min(seconds, token.expires / 1e9 - time.time())
                await asyncio.sleep(max(_MIN_RECHECK_SECONDS, seconds))
        except DiscoveryError:
            # The next subscription gets the reason.
            pass
        subscription._invalidate()

    # --- Topics ---

    def _add(self, key: _TopicKey, request: ServiceSpecificRequest, visibility: Visibility, stack: ExitStack) -> Subscription:
        if key not in self._topics or self._topics[key][0].error:
            topic = Topic()
            # The task serves all subscribers, so it must not count as the work of the first one.
            self._topics[key] = topic, start_task(self._follow(topic, request, is_local=not key[2]), context=Context())
            self._monitor = self._monitor or start_task(self._monitor_contact(), context=Context())
        topic, task = self._topics[key]
        subscription = Subscription(topic, visibility)
        stack.callback(self._remove, key, subscription, task)
        return subscription

    def _remove(self, key: _TopicKey, subscription: Subscription, task: asyncio.Task[None]) -> None:
        topic = subscription._topic
        topic.subscribers.remove(subscription._wakeup)
        if topic.subscribers:
            return
        cancel_task(task)
        if self._topics.get(key) == (topic, task):
            del self._topics[key]
        if not self._topics:
            cancel_task(self._monitor)
            self._monitor = None

    async def _follow(self, topic: Topic, request: ServiceSpecificRequest, *, is_local: bool) -> None:
        try:
            if is_local:
                await follow_store(self._server, topic, request.service_name, connect=request.connect)
            else:
                await follow_datacenter(self._server, topic, request)
        except DiscoveryError as error:
            topic.fail(_copy_error(error))
        finally:
            topic.fail(RequestFailed("the server no longer follows this service, see its log"))

    async def _monitor_contact(self) -> None:
        """End the subscriptions to the own store if the leader is missing at two checks in a row, unlike in an election."""
        was_cut_off = False
        while True:
            await asyncio.sleep(CONTACT_SECONDS)
            is_cut_off = self._is_cut_off()
            if was_cut_off and is_cut_off:
                for (_, _, datacenter, _), (topic, _) in self._topics.items():
                    if not datacenter:
                        topic.fail(NoLeader(_CUT_OFF))
            was_cut_off = is_cut_off


def _copy_error(error: DiscoveryError) -> DiscoveryError:
    """Return an equal error without a traceback. The constructors of the subclasses have different parameters."""
    result = type(error).__new__(type(error), *error.args)
    vars(result).update(vars(error))
    return result
