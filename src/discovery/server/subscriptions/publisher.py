"""Publisher that sends the changes of a service's instances to its subscribers.

Each service with subscribers has a *topic*: its instances, a short history of their changes, and a task that updates both. A
subscriber has no queue, so a slow subscriber does not make the server buffer changes. It only has the index that it has reached.
For example:

1. A client subscribes to `web`, and gets a *snapshot* of all instances at index 10.
2. An instance fails at index 11. The change is added to the history, and the client gets only that change.
3. The client stops reading for minutes. The history no longer reaches back to index 11, so it gets a new snapshot.

A subscription is a stale read, so it continues without a leader. Our agents then move to a server that has one, if there is any.
Consul's agents do not, so their subscriptions end.
"""

import asyncio
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import ExitStack, asynccontextmanager
from contextvars import Context
from functools import lru_cache, partial
from hashlib import blake2b
from typing import Final

from discovery.acl.identity import ANONYMOUS_SECRET
from discovery.acl.instances import may_hide_instances
from discovery.acl.permissions import NODE, SERVICE
from discovery.base.errors import DiscoveryError, InvalidRequest, NoLeader, RequestFailed, ViewInvalid
from discovery.base.identifiers import fold
from discovery.model.rpc.requests import ServiceSpecificRequest
from discovery.replication.condition import Condition
from discovery.server.access.call import Call
from discovery.server.access.catalog_reads import sees_instance, sees_service
from discovery.server.access.emptied_lookups import record_if_emptied
from discovery.server.access.resolver import find_token
from discovery.server.context import ServerContext
from discovery.tasks import OrderedSet, cancel_task, get_scheduler, runtime, start_task

from .sources import find_missed, follow_datacenter, follow_store
from .topics import Format, Topic, Update, Visibility

CONTACT_SECONDS = 5.0
"""Time between two checks of the contact with the leader. Contact that is older than this counts as lost."""
_MIN_RECHECK_SECONDS: Final = 0.1
_START_POLL_SECONDS: Final = 0.5
_MAX_RECHECK_SECONDS: Final = 300.0
_MAX_TEXT_LENGTH: Final = 16 * 1024
"""Maximum length of each text in a request. A subscription keeps several copies of it, and hashes the name for each change."""
_CUT_OFF: Final = "this server does not follow a leader, so its data may be old; use another server"

_TopicKey = tuple[str, bool, str, str, str]
"""Key of a topic: service name, `connect`, datacenter, token and cluster peer.

The datacenter and the token are set only for another datacenter, whose servers filter the instances by the token.
"""


class _Cursors:
    """Creates and checks the cursors with which one subscriber can resume its subscription, even on another server.

    A cursor is a hash of the subscriber's permissions and a hash of the instances. The hashes are keyed with the secret cluster
    ID, so that a subscriber cannot use them to confirm a guess about hidden instances.
    """

    def __init__(self, call: Call[ServiceSpecificRequest], cluster_id: str) -> None:
        self._key = cluster_id.encode()[: blake2b.MAX_KEY_SIZE]
        self._name = fold(call.request.service_name)
        self._sees_service = call.sees_all((NODE,)) and sees_service(call, call.request.service_name)
        self._complete = self._hash("complete")
        self._partial = self._hash(f"permissions {call.identity.authorizer.key}")
        self._with_secrets = self._hash(f"secrets {call.identity.authorizer.key}")

    def create(self, digest: int, *, has_hidden: bool, has_secrets: bool) -> str:
        """Return a cursor. If instances are hidden, or checks have credentials, it is valid only for the same permissions."""
        permissions = self._complete if self._sees_service and not has_hidden else self._partial
        permissions = self._with_secrets if has_secrets else permissions
        return permissions + self._hash(f"{permissions} {digest} {self._name}")

    def is_complete(self, cursor: str) -> bool:
        """Return whether a cursor shows that its subscriber has received all instances, and its token may still see all of them.

        A cursor from another cluster gives False.
        """
        return self._sees_service and cursor.startswith(self._complete)

    def _hash(self, text: str) -> str:
        return _hash_cursor(self._key, text)


@lru_cache(maxsize=64)
def _hash_cursor(key: bytes, text: str) -> str:
    """Return a keyed hash. It is cached, because the subscribers of a service need the same ones after each other."""
    return blake2b(text.encode(errors="replace"), digest_size=8, key=key, person=b"cursor").hexdigest()


class Subscription:
    """One subscriber's position in the changes of a service.

    `call` has the subscriber's permissions, which decide which instances the subscriber may see. `call` is None if the service is
    in another datacenter, whose servers have already applied the permissions.
    """

    def __init__(self, topic: Topic, call: Call[ServiceSpecificRequest] | None, cluster_id: str) -> None:
        self.index = 0
        """State index up to which the subscriber has received the instances. 0 if it has received nothing yet."""
        self.permissions = "" if call is None else call.identity.authorizer.key
        self.changed_index = 0 if call is None else call.identity.changed_index
        self._topic = topic
        self._visibility = None if call is None else _find_visibility(call)
        self._may_hide = None if call is None else may_hide_instances(call.identity.authorizer, call.request)
        self._is_anonymous = call is not None and call.identity.is_anonymous
        self._cursors = _Cursors(call, cluster_id) if call is not None and cluster_id else None
        self._digest = 0
        self._hidden_count = 0
        self._authorizer = None if call is None else call.identity.authorizer
        self._has_secrets = False
        """Whether an update since the last snapshot had a check with credentials."""
        self._missed: Update | None = None
        """Changes that a resuming subscriber has missed and that the topic's history does not have.

        They are sent as its next update.
        """
        self._wakeup = asyncio.Event()
        self._error: DiscoveryError | None = None
        self._interrupts: OrderedSet[Callable[[], None]] = OrderedSet()
        topic.subscribers.add(self._wakeup)

    @property
    def cursor(self) -> str:
        """Text that identifies the instances that the subscriber has, and with which it can resume later.

        Empty if it cannot resume.
        """
        if self._cursors is None:
            return ""
        return self._cursors.create(self._digest, has_hidden=bool(self._hidden_count), has_secrets=self._has_secrets)

    def is_filtered(self) -> bool:
        """Return the value of `results_filtered_by_acls` that an ordinary read with the subscriber's token would report."""
        is_filtered = bool(self._hidden_count) if self._may_hide is None else self._may_hide
        return self._topic.is_filtered or (is_filtered and not self._is_anonymous)

    def is_behind(self) -> bool:
        return self.index != self._topic.index

    def count_instances(self) -> int:
        """Return the number of instances of the service, including those that the subscriber may not see."""
        return len(self._topic.entries)

    def count_next_instances(self) -> int:
        """Return the number of instances in the subscriber's next update, without building that update."""
        update = self._missed or self._topic.history.get(self.index)
        return self.count_instances() if update is None else update.size

    async def receive(self, form: Format) -> tuple[Update, Sequence[bytes]]:
        """Wait for the next update, and return it with its encoded messages. Raises `DiscoveryError`.

        The messages have the index that an ordinary read with the same token would return.
        """
        await self.wait()
        return await self.read(form, self.changed_index)

    async def wait(self) -> None:
        """Wait until there is an update that the subscriber has not received.

        Raises `ViewInvalid` if the subscriber must drop its instances and start again. After any other `DiscoveryError`, it can
        resume.
        """
        await self._wait_until(self.is_behind)

    async def read(self, form: Format, lowest_index: int = 0) -> tuple[Update, Sequence[bytes]]:
        """Return the next update, which is a change or a full snapshot, with its encoded messages.

        Raises the errors of `wait`.
        """
        update = self._missed or self._topic.history.get(self.index) or self._topic.take_snapshot()
        hidden = await update.find_hidden(self._visibility)
        messages = await update.encode(form, hidden, lowest_index, self._authorizer)
        self.raise_if_ended()
        self._has_secrets = update.has_secrets or (self._has_secrets and not update.is_snapshot)
        self._hidden_count = (0 if update.is_snapshot else self._hidden_count) + update.count_growth(hidden)
        self.index = update.index
        self._digest = update.digest
        self._missed = None
        return update, messages

    def on_invalid(self, callback: Callable[[], None]) -> Callable[[], None]:
        """Call `callback` when the token changes. Return a function that cancels this."""
        self._interrupts.add(callback)
        return partial(self._interrupts.discard, callback)

    async def _resume(self, call: Call[ServiceSpecificRequest], cursor: str) -> None:
        """Resume at the request's index, if `cursor` shows that the subscriber has exactly what it may see at that index.

        Otherwise do nothing, so that the subscriber gets a snapshot.
        """
        request = call.request
        topic = self._topic
        cursors = self._cursors
        index = request.min_query_index
        if cursors is None or index <= 0:
            return
        # This may pause, so it precedes the comparison with the topic.
        has_secrets = bool(await topic.take_snapshot().list_secret_checks())
        create_cursor = partial(cursors.create, has_secrets=has_secrets)
        updates = topic.list_changes(index)
        missed = None
        digest = (updates[0].former_digest or 0) if updates else topic.digest
        if not updates and cursor in (create_cursor(digest, has_hidden=False), create_cursor(digest, has_hidden=True)):
            # The instances are the same, even if a restore has changed their index.
            index = topic.index
        if not updates and index != topic.index:
            if index > topic.index or request.connect or has_secrets or not cursors.is_complete(cursor):
                return
            missed = await call.reader.catalog.read(find_missed, topic, request.service_name, index, partial(sees_service, call))
            if missed is None:
                return
        hidden_count = 0
        if self._visibility is not None:
            snapshot = topic.take_snapshot()
            hidden_count = snapshot.count_growth(await snapshot.find_hidden(self._visibility))
            for update in updates:
                hidden_count -= update.count_growth(await update.find_hidden(self._visibility))
        is_valid = not hidden_count if missed else cursor == create_cursor(digest, has_hidden=bool(hidden_count))
        if is_valid:
            self.index = index
            self._digest = digest
            self._hidden_count = hidden_count
            self._has_secrets = has_secrets
            self._missed = missed
        self.raise_if_ended()

    async def _wait_until(self, condition: Callable[[], bool]) -> None:
        while not (self._error or self._topic.error or condition()):
            self._wakeup.clear()
            await self._wakeup.wait()
        # One change may wake thousands of subscribers.
        if not get_scheduler().has_time():
            await self._topic.wait_for_turn()
        self.raise_if_ended()

    def raise_if_ended(self) -> None:
        """Raise the `DiscoveryError` that has ended the subscription, if any."""
        if error := self._error or self._topic.error:
            # The stored error must not get a traceback, which would refer to this object.
            raise _copy_error(error)

    def _invalidate(self) -> None:
        self._end(ViewInvalid("the token has other permissions or is no longer valid, subscribe again"))

    def _end(self, error: DiscoveryError) -> None:
        self._error = error
        self._wakeup.set()
        for interrupt in self._interrupts:
            interrupt()


def _find_visibility(call: Call[ServiceSpecificRequest]) -> Visibility | None:
    """Return the filter that says which instances the token may see, or None if the token may see all of them."""
    if call.sees_all((NODE, SERVICE)):
        return None
    if call.request.connect and not sees_service(call, call.request.service_name):
        return Visibility(lambda _: False, by_service=True)
    return Visibility(partial(sees_instance, call), by_service=call.sees_all((NODE,)))


class Publisher:
    """Manages the subscriptions of one server, with one topic (instances and recent changes) for each watched service."""

    def __init__(self, server: ServerContext) -> None:
        self._server = server
        self._topics: dict[_TopicKey, tuple[Topic, asyncio.Task[None]]] = {}
        self._unable_to_move: OrderedSet[Subscription] = OrderedSet()
        self._monitor: asyncio.Task[None] | None = None
        self._is_primary = server.options.access.primary_datacenter in ("", server.options.datacenter)

    def count_subscriptions(self) -> int:
        return sum(len(topic.subscribers) for topic, _ in self._topics.values())

    @asynccontextmanager
    async def subscribe(
        self, request: ServiceSpecificRequest, cursor: str | None = None, *, can_move: bool = False
    ) -> AsyncIterator[Subscription]:
        """Subscribe to the instances that `Health.ServiceNodes` returns for a datacenter, peer, name, token and `connect`.

        The subscription resumes at `min_query_index` if it can. Otherwise its first update is a snapshot. `cursor` is the cursor
        that the subscriber received with that index, or None if its protocol has no cursors. `SubscribeRequest` explains
        `can_move`. Raises `InvalidRequest`, `NoLeader`, `TokenUnknown` and the errors of another datacenter.
        """
        texts = {"ServiceName": request.service_name, "Token": request.token, "Datacenter": request.datacenter, "Cursor": cursor}
        for field, text in (*texts.items(), ("PeerName", request.peer_name)):
            if text and len(text) > _MAX_TEXT_LENGTH:
                raise InvalidRequest(f"{field} of a subscription has {len(text)} characters, expected at most {_MAX_TEXT_LENGTH}")
        with ExitStack() as stack:
            if request.datacenter in ("", self._server.options.datacenter):
                await self._require_state(request.min_query_index, can_move=can_move)
                subscription = await self._subscribe_locally(request, cursor, stack)
                if not can_move:
                    self._unable_to_move.add(subscription)
                    stack.callback(self._unable_to_move.discard, subscription)
                yield subscription
            else:
                key = (request.service_name, request.connect, request.datacenter, request.token, request.peer_name)
                yield self._add(key, request, None, stack)

    async def _subscribe_locally(self, request: ServiceSpecificRequest, cursor: str | None, stack: ExitStack) -> Subscription:
        server = self._server
        index = request.min_query_index
        identity = await server.identities.resolve(request.token)
        call = Call(identity, request, server.reader, server.access.requires_key_list, server.members.list_all)
        key = (fold(request.service_name), request.connect, "", "", request.peer_name)
        subscription = self._add(key, request, call.for_imports() if request.peer_name else call, stack)
        topic = subscription._topic
        can_resume = index > 1
        if server.identities.enabled:
            stack.callback(server.identities.on_change(request.token, subscription._invalidate))
            await server.reader.catalog.read(record_if_emptied, call)
            token = await server.reader.catalog.read(find_token, request.token or ANONYMOUS_SECRET)
            # The subscriber's instances may have been filtered by other permissions.
            changed_at = await server.reader.catalog.read(lambda store: store.acl.permissions_index(token))
            can_resume = can_resume and token is not None and changed_at <= index
            if not self._is_primary or (token is not None and token.expires):
                stack.callback(cancel_task, start_task(self._recheck_token(request, identity.authorizer.key, subscription)))
        reads = topic.reads
        await subscription._wait_until(lambda: topic.is_current or topic.reads > reads)
        if cursor:
            await subscription._resume(call, cursor)
        elif cursor is None and can_resume and (index == topic.index or index in topic.history):
            subscription.index = index
        return subscription

    def require_contact(self, *, can_move: bool) -> None:
        """Raise `NoLeader` if `is_cut_off`."""
        if self.is_cut_off(can_move=can_move):
            raise NoLeader(_CUT_OFF)

    async def _require_state(self, index: int, *, can_move: bool) -> None:
        """Wait until this server's store has reached `index`, which a subscriber already has. Raises `NoLeader`."""
        # After a restart of all servers, an error would make each subscriber try the next one during the election.
        # The election begins within two heartbeat timeouts, and the third gives it time to finish.
        hold_seconds = max(CONTACT_SECONDS, 3 * self._server.options.raft.timings().heartbeat_timeout)
        deadline = runtime.monotonic() + (hold_seconds if can_move and index else 0)
        while not await self._has_state(index, can_move=can_move):
            if runtime.monotonic() >= deadline or self.is_cut_off(can_move=can_move):
                raise NoLeader(_CUT_OFF)
            await asyncio.sleep(_START_POLL_SECONDS)

    async def _has_state(self, index: int, *, can_move: bool) -> bool:
        server = self._server
        await server.replica.finish_replay()
        # Without a leader, a subscriber that has no instances still gets those of a stale read.
        if not server.dispatcher.may_read("stale") or (index and self.is_cut_off(can_move=can_move)):
            return False
        return (
            await server.reader.catalog.read(lambda store: index <= store.index) or await server.dispatcher.confirm_consistency()
        )

    def is_cut_off(self, *, can_move: bool) -> bool:
        """Return whether a subscriber has to use another server."""
        freshness = self._server.replica.freshness
        is_stuck = freshness.condition.is_frozen or freshness.condition is Condition.STOPPED
        return is_stuck or (not can_move and freshness.last_contact() > CONTACT_SECONDS)

    # --- Permissions ---

    async def _recheck_token(self, request: ServiceSpecificRequest, key: str, subscription: Subscription) -> None:
        """Check a subscriber's token regularly, and end the subscription if the token is invalid or its permissions change.

        This covers the changes that no watch on the local store reports: an expiry, or a change in the primary datacenter.
        """
        identities = self._server.identities
        try:
            while (await identities.resolve(request.token)).authorizer.key == key:
                token = await identities.resolve_token(request.token or ANONYMOUS_SECRET)
                seconds = _MAX_RECHECK_SECONDS if self._is_primary else self._server.options.access.cache_ttl
                if token is not None and token.expires:
                    seconds = min(seconds, token.expires / 1e9 - runtime.time())
                await asyncio.sleep(max(_MIN_RECHECK_SECONDS, seconds))
        except DiscoveryError:
            # The next subscription gets the reason.
            pass
        subscription._invalidate()

    # --- Topics ---

    def _add(
        self, key: _TopicKey, request: ServiceSpecificRequest, call: Call[ServiceSpecificRequest] | None, stack: ExitStack
    ) -> Subscription:
        if key not in self._topics or self._topics[key][0].error:
            topic = Topic()
            # The task serves all subscribers, so it must not count as the work of the first one.
            self._topics[key] = topic, start_task(self._follow(topic, request, is_local=not key[2]), context=Context())
            self._monitor = self._monitor or start_task(self._monitor_topics(), context=Context())
        topic, task = self._topics[key]
        subscription = Subscription(topic, call, self._server.replica.configuration.cluster_id)
        stack.callback(self._remove, key, subscription, task)
        return subscription

    def _remove(self, key: _TopicKey, subscription: Subscription, task: asyncio.Task[None]) -> None:
        topic = subscription._topic
        topic.subscribers.discard(subscription._wakeup)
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
                await follow_store(self._server, topic, request)
            else:
                await follow_datacenter(self._server, topic, request)
        except DiscoveryError as error:
            topic.fail(_copy_error(error))
        finally:
            topic.fail(RequestFailed("the server no longer follows this service, see its log"))

    async def _monitor_topics(self) -> None:
        """Regularly drop old changes, and end the subscriptions for which this server is cut off at two checks in a row.

        A normal election takes less time than that.
        """
        was_cut_off = False
        while True:
            await asyncio.sleep(CONTACT_SECONDS)
            is_cut_off = self.is_cut_off(can_move=False)
            for (_, _, datacenter, _, _), (topic, _) in self._topics.items():
                topic.drop_expired_changes()
                if was_cut_off and not datacenter and self.is_cut_off(can_move=True):
                    topic.fail(NoLeader(_CUT_OFF))
            for subscription in self._unable_to_move if was_cut_off and is_cut_off else ():
                subscription._end(NoLeader(_CUT_OFF))
            was_cut_off = is_cut_off


def _copy_error(error: DiscoveryError) -> DiscoveryError:
    """Return an equal error without a traceback. The constructors of the subclasses have different parameters."""
    result = type(error).__new__(type(error), *error.args)
    vars(result).update(vars(error))
    return result
