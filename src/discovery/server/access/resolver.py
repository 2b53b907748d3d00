"""Lookup on a server from the secret in a request to the token and its permissions.

A change of a token or policy takes effect as soon as its log entry is applied. Each result is cached together with the token's
row and the version of the ACL data, so a lookup only has to compare those two. Tokens with the same policies share an authorizer.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Final

import msgspec

from discovery.acl.authorizer import Authorizer
from discovery.acl.authorizer_cache import AuthorizerCache
from discovery.acl.decision_log import DecisionLog, ReportingAuthorizer
from discovery.acl.explain import Source
from discovery.acl.identity import (
    ANONYMOUS_ACCESSOR,
    ANONYMOUS_SECRET,
    EVERYONE,
    UNKNOWN_ACCESSOR,
    Identity,
    TokenUnchecked,
    TokenUnknown,
)
from discovery.acl.settings import AccessOptions
from discovery.base.errors import DiscoveryError, NoLeader
from discovery.model.acl import Permissions, TokenRow
from discovery.replication import condition
from discovery.replication.store_reader import Reader, StoreReader
from discovery.state.acl import POLICIES, ROLES, TOKENS, AccessControl
from discovery.state.catalog_state import CatalogState
from discovery.state.watches import Watch
from discovery.tasks import OrderedSet, runtime
from discovery.telemetry import Sample

from .missing_copies import MissingCopies
from .remote_tokens import RemoteTokens
from .sources import NO_ORIGINALS, list_sources
from .token_use import TokenUseLog

_CAPACITY: Final = 65_536
"""Maximum number of tokens whose permissions are cached."""
_SWEEP_SECONDS: Final = 3.0
_MIN_CAPACITY: Final = 64
_FROZEN_RECHECK_SECONDS: Final = 30.0
_AT_LEADER: Final = ("leader", "leader, or own")
_NEVER: Final = float("inf")


class _Resolved(msgspec.Struct, frozen=True, gc=False):
    """Cached identity, with the token row and ACL version from which it was computed. `expires` is seconds since 1970."""

    token: TokenRow
    version: object
    expires: float
    identity: Identity


def is_expired(token: TokenRow, now: float) -> bool:
    """Return whether a token has expired at `now`, in seconds since 1970."""
    return bool(token.expires) and token.expires <= now * 1e9


def find_token(store: CatalogState, secret: str) -> TokenRow | None:
    return store.acl.find_token(secret)


class ServerIdentityResolver:
    """Finds the token and the permissions for a secret on one server (`acl.identity.IdentityResolver`).

    - `log` records rejected requests, and `uses` records when each token was used. `clock` returns seconds since 1970.
    - `wait_for_state` returns when the store may be read. While a restarted server applies its log, the store does not have valid
      tokens and has revoked ones.
    - `find_source` returns whose state may check tokens (`replication.condition`). If that is the leader's state, `ask_leader`
      returns the permissions of a secret, or raises `NoLeader`.
    - `primary` looks up tokens in the primary datacenter. It is None in that datacenter itself.
    """

    def __init__(
        self,
        reader: StoreReader,
        options: AccessOptions,
        *,
        datacenter: str,
        log: DecisionLog,
        uses: TokenUseLog,
        wait_for_state: Callable[[], Awaitable[None]],
        find_source: Callable[[], condition.Source],
        ask_leader: Callable[[str], Awaitable[Permissions]],
        primary: RemoteTokens | None,
        clock: Callable[[], float] | None = None,
        missing_copies: MissingCopies | None,
        duration: Sample,
    ) -> None:
        self.enabled = options.enabled
        self._duration = duration
        self.own_decisions = None
        self.log = log
        self.missing_copies = missing_copies
        self._clock = clock or runtime.current().clock.time
        self.uses = uses
        self._primary = primary
        self._trusts_copies = options.replicate_tokens and not options.denies_in_outage
        self._find_source = find_source
        self._ask_leader = ask_leader
        self._reader = reader.catalog
        self._options = options
        self._datacenter = datacenter
        self._wait_for_state = wait_for_state
        self._authorizers = AuthorizerCache(allow_by_default=options.allow_by_default)
        self._resolved: dict[str, _Resolved] = {}
        self._found: dict[str, _Resolved] = {}
        """Stored tokens that were used since the last ACL change, so that cached responses are served during a long entry."""
        self._has_replayed = False
        """Whether this server is in the primary datacenter, and has applied the log that it had at its start."""
        self._unstarted: OrderedSet[_PermissionsWatch] = OrderedSet()
        """Watches that were created during the current entry."""
        self._sweep_at = 0.0
        """Monotonic time at which to remove the outdated entries of `_resolved`, or 0 if no ACL object has changed."""
        if self.enabled:
            self._forget_found()
            reader.follow(self._start_watches)

    def _forget_found(self) -> None:
        self._found.clear()
        self._sweep_at = self._sweep_at or runtime.monotonic() + _SWEEP_SECONDS
        self._reader.watches.watch((TOKENS, POLICIES, ROLES)).on_fire(self._forget_found)

    def _start_watches(self, store: CatalogState) -> None:
        while self._unstarted:
            next(iter(self._unstarted)).compare(store)
        if self._sweep_at and runtime.monotonic() >= self._sweep_at:
            # The entries hold deleted tokens and old policies. `on_change` still needs the tokens that the store does not have.
            self._sweep_at = 0.0
            if self._primary is None or self._options.replicate_tokens:
                self._resolved = {secret: each for secret, each in self._resolved.items() if each.version is store.acl.version}

    async def resolve(self, secret: str) -> Identity:
        if not self.enabled:
            return EVERYONE
        secret = secret or ANONYMOUS_SECRET
        if self._has_replayed and self._find_source() == "own" and (used := self._reader.try_read(self._find_used, secret)):
            self._duration.observe(0.0)
            return used
        started = runtime.monotonic()
        try:
            if self._find_source() in _AT_LEADER:
                with suppress(NoLeader):
                    return self._identify_reply(await self._ask_leader(secret))
            if self._primary is None:
                await self._require_state()
                self._has_replayed = True
                return await self._reader.read(self._find_stored, secret)
            return await self._reader.read(self._identify_valid, secret, await self.resolve_token(secret))
        finally:
            self._duration.observe(runtime.monotonic() - started)

    def _identify_reply(self, reply: Permissions) -> Identity:
        if not reply.found:
            return self._identify_unknown(needs_bootstrap=bool(self._reader.try_read(self._needs_bootstrap)))
        authorizer = self.authorize(reply.accessor_id, [policy.rules for policy in reply.policies or ()])
        return Identity(authorizer, reply.accessor_id, reply.description, self.log, reply.changed_index)

    def _identify_unknown(self, *, needs_bootstrap: bool) -> Identity:
        if self._options.report_only:
            # Clients may have sent any token before ACLs were enabled.
            return Identity(self.authorize(UNKNOWN_ACCESSOR, []), UNKNOWN_ACCESSOR, log=self.log)
        raise TokenUnknown(needs_bootstrap=needs_bootstrap)

    async def resolve_token(self, secret: str) -> TokenRow | None:
        """Return the token that has this secret, or None. The token may have expired.

        Raises `DiscoveryError` if the token cannot be checked now.
        """
        await self._require_state()
        stored = await self._reader.read(find_token, secret)
        if self._primary is None:
            return stored
        # The first copies include the anonymous token. Before them, an operator needs a token to set the replication token.
        uses_copy = self._options.replicate_tokens and (
            stored is not None
            or secret == ANONYMOUS_SECRET
            or await self._reader.read(lambda store: ANONYMOUS_ACCESSOR in store.acl.tokens.rows)
        )
        if uses_copy and self._trusts_copies:
            return stored
        # The primary datacenter does not know local tokens, but owns their policies.
        token = await self._primary.find(ANONYMOUS_SECRET if uses_copy and (stored is None or stored.local) else secret)
        await self._require_state()
        if token is not None and uses_copy:
            token = await self._reader.read(find_token, secret)
        if token is not None and self._options.denies_in_outage:
            await self._primary.require_current_copies(token, self._reader)
            await self._require_state()
        return token

    async def _require_state(self) -> None:
        await self._wait_for_state()
        source = self._find_source()
        may_use_store = source == "own" or (source == "leader, or own" and not self._options.denies_in_outage)
        if not (may_use_store or self._options.report_only):
            raise TokenUnchecked(
                "this server has not applied its log, which needs a leader."
                " Until it has, it accepts only its recovery token (acl.tokens.agent_recovery)"
            )

    def find(self, secret: str) -> Identity:
        """Return the identity of a secret from this server's state, without waiting.

        Raises `TokenUnknown` for an unknown secret, and whenever only the leader or the primary datacenter could decide. It may
        also do so while an entry is half applied.
        """
        if not self.enabled:
            return EVERYONE
        secret = secret or ANONYMOUS_SECRET
        self._require_own_decision(secret)
        if (identity := self._find_used(None, secret) or self._reader.try_read(self._find_stored, secret)) is None:
            raise TokenUnknown
        return identity

    def _find_used(self, _store: object, secret: str) -> Identity | None:
        now = self._clock()
        if (known := self._found.get(secret)) is None or now >= known.expires:
            return None
        self.uses.last_uses[known.token.accessor] = now
        return known.identity

    def _require_own_decision(self, secret: str) -> None:
        primary = self._primary
        if self._find_source() in _AT_LEADER:
            raise TokenUnknown
        # Without replication, stored tokens are left over from a time with it.
        if primary and not (self._trusts_copies or (self._options.replicate_tokens and primary.has_current_copies(secret))):
            raise TokenUnknown

    def _find_stored(self, store: CatalogState, secret: str) -> Identity:
        # A permissions watch can run before `_forget_found`, and its callback must not find the old identity.
        self._found.pop(secret, None)
        identity = self._identify_valid(store, secret, store.acl.find_token(secret))
        if secret in self._resolved and len(self._found) < _CAPACITY:
            self._found[secret] = self._resolved[secret]
        return identity

    def _identify_valid(self, store: CatalogState, secret: str, token: TokenRow | None) -> Identity:
        """Return the identity of a stored or fetched token. Raises `TokenUnknown` if it is None or has expired."""
        acl = store.acl
        now = self._clock()
        known = self._resolved.get(secret)
        if known is not None and known.token is token and known.version is acl.version and now < known.expires:
            self.uses.last_uses[known.token.accessor] = now
            return known.identity
        if token is None and secret == ANONYMOUS_SECRET:
            # The leader has not created the token yet.
            token = TokenRow(ANONYMOUS_ACCESSOR, ANONYMOUS_SECRET)
        if token is None or is_expired(token, now):
            self._resolved.pop(secret, None)
            return self._identify_unknown(needs_bootstrap=self._needs_bootstrap(store))
        identity = self.identify(acl, token)
        self.uses.last_uses[token.accessor] = now
        # Entries of deleted tokens remain until they are the oldest, so the limit follows the number of existing tokens.
        if len(self._resolved) >= min(_CAPACITY, _MIN_CAPACITY + 2 * len(acl.tokens.rows)):
            del self._resolved[next(iter(self._resolved))]
        self._resolved[secret] = _Resolved(token, acl.version, token.expires / 1e9 or _NEVER, identity)
        return identity

    def on_change(self, secret: str, callback: Callable[[], None]) -> Callable[[], None]:
        if not self.enabled:
            return lambda: None
        if self._find_source() in _AT_LEADER:
            # A frozen state reports no changes, so the caller has to resolve the token again.
            return asyncio.get_running_loop().call_later(_FROZEN_RECHECK_SECONDS, callback).cancel
        secret = secret or ANONYMOUS_SECRET
        known = self._resolved.get(secret)
        fetched = known.token if known and self._primary and not self._options.replicate_tokens else None
        watch = _PermissionsWatch(self._reader, partial(self._find_key, secret, fetched), secret, callback, self._unstarted)
        if self._reader.try_read(watch.start) is None:
            watch.start_after_entry(None if known is None else known.identity.authorizer.key)
        return watch.cancel

    def _find_key(self, secret: str, fetched: TokenRow | None, store: CatalogState) -> str | None:
        """Return the key of a token's permissions, or None if this server cannot resolve the token."""
        with suppress(DiscoveryError):
            if fetched is not None:
                return self.identify(store.acl, fetched).authorizer.key
            self._require_own_decision(secret)
            return self._find_stored(store, secret).authorizer.key
        return None

    def _needs_bootstrap(self, store: CatalogState) -> bool:
        """Return whether the ACLs still need a bootstrap. A secondary datacenter cannot tell, and returns False."""
        return self._options.primary_datacenter in ("", self._datacenter) and not store.acl.bootstrap_index

    def identify(self, acl: AccessControl, token: TokenRow) -> Identity:
        """Return the identity of a token. Raises `InvalidRules` if one of its policies cannot be read."""
        authorizer = self.authorize(token.accessor, [source.rules for source in self.list_sources(acl, token)])
        return Identity(authorizer, token.accessor, token.description, self.log, acl.find_last_change(token))

    def list_sources(self, acl: AccessControl, token: TokenRow) -> list[Source]:
        """Return all rules that a token has in this datacenter."""
        originals = NO_ORIGINALS if self.missing_copies is None else self.missing_copies.get(token.secret)
        return list(list_sources(acl, token, self._datacenter, originals))

    def authorize(self, accessor: str, rules: list[str]) -> Authorizer:
        """Return the authorizer that decides by `rules`, the texts of all rules of the token with this accessor."""
        authorizer = self._authorizers.get(rules)
        return ReportingAuthorizer(authorizer, accessor, self.log) if self._options.report_only else authorizer


@dataclass(eq=False, repr=False)
class _PermissionsWatch:
    """Watch that calls `callback` when a token's permissions change or the token is deleted.

    It is a class because a closure would refer to itself, and so form a reference cycle.
    """

    reader: Reader[CatalogState]
    find_key: Callable[[CatalogState], str | None]
    secret: str
    callback: Callable[[], None]
    unstarted: OrderedSet[_PermissionsWatch]
    _key: str | None = None
    _watch: Watch | None = None

    def cancel(self) -> None:
        self.unstarted.discard(self)
        if self._watch is not None:
            self._watch.cancel()

    def start(self, store: CatalogState) -> Watch:
        self._key = self.find_key(store)
        return self._watch_again(store)

    def _watch_again(self, store: CatalogState) -> Watch:
        self._watch = self.reader.read_on_change(store.acl.permissions_topics(find_token(store, self.secret)), self.compare)
        return self._watch

    def start_after_entry(self, last_key: str | None) -> None:
        self._key = last_key
        self.unstarted.add(self)

    def compare(self, store: CatalogState) -> None:
        self.unstarted.discard(self)
        # A replica that freezes calls this even during an entry. It then finds no key, and the store is not read.
        if self.find_key(store) == self._key:
            self._watch_again(store)
        else:
            self.cancel()
            self.callback()
