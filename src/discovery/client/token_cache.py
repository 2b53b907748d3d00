"""Permissions of tokens on a client agent, which caches them and lets a server report every change.

A client agent needs a token's permissions for many requests, but only servers store tokens. A cache with a fixed lifetime would
accept a deleted token until its entry expires. So for each token in use, the agent keeps a blocking query open at a server.

A token is *confirmed* by a reply in the default consistency mode. A server that lags behind the leader forwards such a query or
fails it, so the reply is current. An example:

1. The first request with a token arrives. The agent fetches the permissions, stores them, and starts the blocking query.
2. Later requests use the stored permissions without a call.
3. An operator changes a policy or deletes the token. The blocking query returns, and the change applies within a second.
4. If no server confirms the token, the stored permissions remain valid for the cache's TTL. Then `acl.down_policy` decides.
   Unless that is `allow`, the agent never accepts a token that no server has returned before.

The query ends and starts again once per TTL, which confirms the token and moves the query away from a silent server. That costs
the servers too much in a large fleet. So it waits much longer if the server reports every change, and if the permissions outlast
an outage anyway. The agent then only checks once per TTL, without a call, that it still uses the same server.

An unknown token that keeps being used gets such a query too. Its callers then cost the servers nothing, and it works as soon as
an operator creates it.
"""

import asyncio
import logging
import math
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import Final

from discovery.acl.authorizer import Authorizer
from discovery.acl.authorizer_cache import AuthorizerCache
from discovery.acl.decision_log import DecisionLog, ReportingAuthorizer
from discovery.acl.identity import (
    EVERYONE,
    UNKNOWN_ACCESSOR,
    Identity,
    TokenUnchecked,
    TokenUnknown,
    is_refusal,
)
from discovery.acl.settings import AccessOptions
from discovery.base.bounded_map import BoundedMap
from discovery.base.errors import DiscoveryError, RequestFailed
from discovery.model.acl import Permissions, PermissionsRequest
from discovery.model.blocking_waits import MAX_JITTER_FACTOR
from discovery.model.rpc.requests import replace_options
from discovery.syntax.duration import Nanoseconds
from discovery.tasks import BackgroundTasks, OrderedSet, Pacing, cancel_task, follow, interrupted_by, keep_running, runtime
from discovery.tasks.ticks import sleep_until_tick
from discovery.telemetry import Sample, fields
from discovery.telemetry.logs import describe_error

_log = logging.getLogger(__name__)

_CAPACITY: Final = 1024
"""Maximum number of tokens whose permissions are stored."""
_UNUSED_SECONDS: Final = 300.0
"""Time without requests after which the agent stops watching a token for changes.

The last known permissions stay stored, for use during an outage.
"""
_PACING: Final = Pacing(max_retry_seconds=1.0)
"""Pauses between retries of a failed query for permissions.

They are short, so that a token that was deleted during an outage stops working within a second after the outage ends.
"""
_GRACE_SECONDS: Final = 5.0
_MIN_WAIT_SECONDS: Final = 1.0
_LONG_WAIT_SECONDS: Final = 300.0
_EXTENDING_POLICIES: Final = ("extend-cache", "async-cache")
_UNKNOWN_CAPACITY: Final = 64
_UNKNOWN_SECONDS: Final = 5.0
"""Time without uses after which an unknown token is forgotten. It also limits the delay if no server reports its creation."""

ReadPermissions = Callable[[PermissionsRequest], Awaitable[Permissions]]


class _Known:
    """Token that a server has confirmed.

    `confirmed_at` is a time of the monotonic clock, `expires` is seconds since 1970, or 0.
    """

    def __init__(self, identity: Identity, reply: Permissions, now: float) -> None:
        self.update(identity, reply, now)
        self.used_at = now
        self.is_connected = True
        """Whether a server answered the last query for this token. If not, the rules for an outage apply."""
        self.task: asyncio.Task[None] | None = None
        """Task that waits for changes, or None if the token was not used recently."""

    def update(self, identity: Identity, reply: Permissions, now: float) -> None:
        self.identity = identity
        self.index = reply.index
        self.expires = reply.expiration_time / 1e9
        self.is_watchable = reply.is_watchable
        self.confirmed_at = now


class ClientIdentityResolver:
    """Resolver of tokens on a client agent. It implements `acl.resolver.Identities`.

    `read` fetches permissions from a server, and fails soon if there is none. `wait` sends the same request as a blocking query.
    `get_server` returns the server that a request would go to now. Without it, each token is confirmed once per TTL.
    """

    def __init__(
        self,
        options: AccessOptions,
        *,
        datacenter: str,
        read: ReadPermissions,
        wait: ReadPermissions,
        get_server: Callable[[], str | None] | None = None,
        clock: Callable[[], float] = runtime.monotonic,
        wall_clock: Callable[[], float] = runtime.time,
        duration: Sample | None = None,
    ) -> None:
        self.enabled = options.enabled
        self._duration = duration or Sample()
        self.own_decisions = DecisionLog(wall_clock)
        self._options = options
        self._datacenter = datacenter
        self._read = read
        self._wait = wait
        self._get_server = get_server
        self._down_policy = "allow" if options.report_only else options.down_policy
        self.poll_seconds = max(_MIN_WAIT_SECONDS, options.cache_ttl)
        self._clock = clock
        self._wall_clock = wall_clock
        self._authorizers = AuthorizerCache(allow_by_default=options.allow_by_default)
        self._known: BoundedMap[str, _Known] = BoundedMap(_CAPACITY)
        self._unknown_uses: BoundedMap[str, float] = BoundedMap(_CAPACITY)
        self._awaited: set[str] = set()
        """Unknown tokens for whose creation a query waits."""
        self._listeners: dict[str, OrderedSet[Callable[[], None]]] = {}
        self._lookups: dict[str, asyncio.Task[Identity]] = {}
        self._tasks = BackgroundTasks()
        self._last_error = ""
        """Reason for the last failed query."""

    async def close(self) -> None:
        await self._tasks.cancel_all()

    async def resolve(self, secret: str) -> Identity:
        """Return the identity of a token. Raises `DiscoveryError` if it is unknown, or cannot be checked."""
        if not self.enabled:
            return EVERYONE
        started = runtime.monotonic()
        try:
            known = self._known.get(secret)
            if known is not None and known.task is not None:
                known.used_at = self._clock()
                return self._decide(known)
            if secret in self._awaited:
                self._unknown_uses.put(secret, self._clock())
                raise TokenUnknown
            lookup = self._lookups.get(secret)
            if lookup is None:
                lookup = self._lookups[secret] = self._tasks.spawn(self._look_up(secret), expected=(DiscoveryError,))
                lookup.add_done_callback(lambda ended: self._end_lookup(secret, ended))
            return await asyncio.shield(lookup)
        finally:
            self._duration.observe(runtime.monotonic() - started)

    def find(self, secret: str) -> Identity:
        """Return the identity of a token without waiting. Raises `TokenUnknown` if `resolve` must look it up first."""
        if not self.enabled:
            return EVERYONE
        known = self._known.get(secret)
        if known is None or known.task is None:
            raise TokenUnknown
        known.used_at = self._clock()
        return self._decide(known)

    def on_change(self, secret: str, callback: Callable[[], None]) -> Callable[[], None]:
        listeners = self._listeners.setdefault(secret, OrderedSet())
        listeners.add(callback)

        def cancel() -> None:
            listeners.discard(callback)
            if not listeners and self._listeners.get(secret) is listeners:
                del self._listeners[secret]

        return cancel

    def forget_all(self) -> None:
        """Drop all stored permissions, so that each token is looked up again before its next use."""
        for secret in list(self._known.keys()):
            self._forget(secret)
            self._notify(secret)

    def _notify(self, secret: str) -> None:
        for callback in list(self._listeners.pop(secret, ())):
            callback()

    # --- Decisions ---------------------------------------------------------------------------------------------------

    def _decide(self, known: _Known | None) -> Identity:
        """Return the identity to use for a token. `known` is the token's cache entry, or None if it has none.

        Raises `TokenUnknown` if the token has expired. Raises `TokenUnchecked` if no server responds, and neither the cache's TTL
        nor `acl.down_policy` allows the token.
        """
        if known is not None and 0 < known.expires <= self._wall_clock():
            raise TokenUnknown
        if known is not None and known.is_connected:
            return known.identity
        is_fresh = known is not None and self._clock() - known.confirmed_at < self._options.cache_ttl
        if known is not None and (is_fresh or self._down_policy in _EXTENDING_POLICIES):
            return known.identity
        if self._down_policy == "allow":
            return Identity(Authorizer((), allow_by_default=True, key="acl.down_policy = allow"))
        raise TokenUnchecked(
            f"no server responds ({self._last_error})."
            " Until one does, this agent accepts only its recovery token (acl.tokens.agent_recovery), and the tokens that"
            " acl.down_policy allows"
        )

    # --- Questions to servers ----------------------------------------------------------------------------------------

    def _end_lookup(self, secret: str, lookup: asyncio.Task[Identity]) -> None:
        del self._lookups[secret]
        if not lookup.cancelled():
            # Retrieve the error here: if all callers have given up, asyncio would report it as unhandled.
            lookup.exception()

    async def _look_up(self, secret: str) -> Identity:
        reply = await self._ask(secret, allow_stale=False)
        if reply is None:
            return await self._look_up_without_leader(secret)
        if not reply.found:
            self._forget(secret)
            if self._options.report_only:
                return self._identify(Permissions(accessor_id=UNKNOWN_ACCESSOR))
            if self._is_in_use(secret) and len(self._awaited) < _UNKNOWN_CAPACITY:
                self._awaited.add(secret)
                self._tasks.spawn(self._await_creation(secret, reply))
            self._unknown_uses.put(secret, self._clock())
            raise TokenUnknown
        return self._use(secret, self._store(secret, reply, self._clock()), is_connected=True)

    def _is_in_use(self, unknown: str) -> bool:
        return self._clock() - self._unknown_uses.get(unknown, -math.inf) < _UNKNOWN_SECONDS

    async def _await_creation(self, secret: str, reply: Permissions) -> None:
        """Wait until a token exists, is no longer used, or no server can tell. The next use then asks a server again."""
        request = PermissionsRequest(
            datacenter=self._datacenter, token=secret, max_query_time=Nanoseconds(int(_UNKNOWN_SECONDS * 1e9))
        )

        async def read(index: int) -> int | None:
            async with asyncio.timeout(_UNKNOWN_SECONDS + _GRACE_SECONDS):
                changed = await self._wait(replace_options(request, min_query_index=index))
            return changed.index if self._is_in_use(secret) and not changed.found else None

        try:
            with suppress(DiscoveryError, TimeoutError):
                await follow(read, _PACING, index=max(1, reply.index))
        finally:
            self._awaited.remove(secret)

    async def _look_up_without_leader(self, secret: str) -> Identity:
        """Resolve a token with a stale read, after the normal read has failed.

        Take the newer of that reply and the cached permissions, and let `acl.down_policy` decide whether they may be used.
        """
        reply = await self._ask(secret, allow_stale=True)
        known = self._known.get(secret)
        if reply is not None and (known is None or reply.index >= known.index):
            if not reply.found:
                self._forget(secret)
                return self._decide(None)
            known = self._store(secret, reply, self._clock() - reply.last_contact / 1e9)
        return self._decide(None) if known is None else self._use(secret, known, is_connected=False)

    async def _ask(self, secret: str, *, allow_stale: bool) -> Permissions | None:
        """Return the reply of a server, or None if the call fails. Raises `DiscoveryError` if the server rejects the token."""
        try:
            return await self._read(PermissionsRequest(datacenter=self._datacenter, token=secret, allow_stale=allow_stale))
        except DiscoveryError as error:
            if is_refusal(error):
                self._forget(secret)
                raise
            self._last_error = error.text
            return None

    def _store(self, secret: str, reply: Permissions, confirmed_at: float) -> _Known:
        known = _Known(self._identify(reply), reply, confirmed_at)
        for evicted in self._known.put(secret, known):
            cancel_task(evicted.task)
        return known

    def _use(self, secret: str, known: _Known, *, is_connected: bool) -> Identity:
        """Return the identity of a token, and start watching the token for changes unless a task already does."""
        known.is_connected = is_connected
        known.used_at = self._clock()
        if known.task is None:
            known.task = self._tasks.spawn(keep_running(self._receive_changes, secret, known))
        return self._decide(known)

    def _identify(self, reply: Permissions) -> Identity:
        """Return the identity that `reply` describes. Raises `InvalidRules` if a policy cannot be read."""
        authorizer = self._authorizers.get(policy.rules for policy in reply.policies or ())
        if self._options.report_only:
            authorizer = ReportingAuthorizer(authorizer, reply.accessor_id, self.own_decisions)
        return Identity(authorizer, reply.accessor_id, reply.description, self.own_decisions, reply.changed_index)

    def _forget(self, secret: str) -> None:
        known = self._known.pop(secret)
        if known is not None:
            cancel_task(known.task)

    async def _receive_changes(self, secret: str, known: _Known) -> None:
        """Keep the permissions of a token up to date while it is in use."""
        index = max(1, known.index) if known.is_connected else 0
        read = partial(self._receive_change, secret, known)
        try:
            await follow(read, _PACING, partial(self._on_error, known), index=index, is_fatal=is_refusal)
        except DiscoveryError:
            if self._known.get(secret) is known:
                self._known.pop(secret)
            self._notify(secret)
        known.task = None

    async def _receive_change(self, secret: str, known: _Known, index: int) -> int | None:
        """Run one blocking query for a token's permissions, store the reply, and return its index.

        Return None without a query if the token is no longer in use.
        """
        is_used = secret in self._listeners or self._clock() - known.used_at < _UNUSED_SECONDS
        if not is_used or self._known.get(secret) is not known:
            return None
        reply = None
        if index and known.is_watchable and self._get_server and self._down_policy in _EXTENDING_POLICIES:
            async with interrupted_by(partial(self._on_other_server, self._get_server)):
                reply = await self._query(secret, index, max(_LONG_WAIT_SECONDS, self.poll_seconds))
        # Another server may have other data at the same index, or may not report every change.
        reply = reply or await self._query(secret, index, self.poll_seconds)
        if not reply.found:
            raise TokenUnknown
        identity = self._identify(reply)
        if identity.authorizer.key != known.identity.authorizer.key:
            self._notify(secret)
        known.update(identity, reply, self._clock())
        known.is_connected = True
        return reply.index

    async def _query(self, secret: str, index: int, wait_seconds: float) -> Permissions:
        request = PermissionsRequest(
            datacenter=self._datacenter, token=secret, min_query_index=index, max_query_time=Nanoseconds(int(wait_seconds * 1e9))
        )
        try:
            async with asyncio.timeout(wait_seconds * MAX_JITTER_FACTOR + _GRACE_SECONDS):
                return await self._wait(request)
        except TimeoutError as error:
            raise RequestFailed(describe_error(error)) from None

    def _on_other_server(self, get_server: Callable[[], str | None], callback: Callable[[], None]) -> Callable[[], None]:
        """Call `callback` within a TTL after the agent has turned to another server. Return a function that cancels this."""

        async def watch(server: str | None) -> None:
            while get_server() == server:
                await sleep_until_tick(self.poll_seconds)
            callback()

        return partial(cancel_task, self._tasks.spawn(watch(get_server())))

    def _on_error(self, known: _Known, error: DiscoveryError, _seconds: float) -> None:
        if known.is_connected:
            _log.warning(
                "no server confirms the permissions of a token, acl.down_policy applies until one does",
                extra=fields(accessor=known.identity.accessor_id, down_policy=self._options.down_policy, error=error),
            )
        known.is_connected = False
        self._last_error = describe_error(error)
