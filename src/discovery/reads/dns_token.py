"""The token with which DNS reads, and its permissions.

A new token is resolved in the background, and lookups switch to it when a server has confirmed or rejected it, or when the old
one loses access. Otherwise a rotation during an outage would make every lookup wait for the servers.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Final

from discovery.acl.identity import Identity, is_lasting_refusal
from discovery.acl.resolver import Identities
from discovery.base.errors import DiscoveryError
from discovery.tasks import cancel_task, runtime, start_task

from .condition import CATCH_UP_SECONDS

_WATCH_SECONDS: Final = 300.0
"""Time after the last lookup for which a revocation is applied at once. An idle agent must not keep querying the servers."""
_RETRY_SECONDS: Final = 2.0


class DnsToken:
    """`judge` gets each identity that a server has confirmed, or None for a rejection. `on_changed` follows any change."""

    def __init__(
        self,
        identities: Identities,
        judge: Callable[[Identity | None], Awaitable[None]],
        on_changed: Callable[[], None],
        down_policy: str,
    ) -> None:
        self._identities = identities
        self._judge = judge
        self._on_changed = on_changed
        self._denies_unchecked = down_policy == "deny"
        self.secret = self._wanted = self._sharing_key = ""
        self.identity: Identity | None = None
        """Set if ACLs are enabled and the token is valid."""
        self._is_watched = False
        self._watch_until = self._switch_by = 0.0
        self._watch: asyncio.Task[None] | None = None
        self._switching: asyncio.Task[None] | None = None

    def close(self) -> None:
        cancel_task(self._watch)
        cancel_task(self._switching)

    def configure(self, secret: str, *, is_watched: bool) -> None:
        """With `is_watched`, apply a revocation without a lookup, because a restarted agent would serve its saved answers."""
        self._is_watched = is_watched
        if secret != self._wanted:
            self._wanted = secret
            cancel_task(self._switching)
            if self.identity is None:
                self._switch()
            else:
                self._switch_by = runtime.monotonic() + CATCH_UP_SECONDS
                self._switching = start_task(self._switch_when_judged())

    def _switch(self) -> None:
        self.secret = self._wanted
        self.identity = None
        self._sharing_key = ""
        if self._watch is not None and self._watch is not asyncio.current_task():
            cancel_task(self._watch)
            self._watch = None
        self._on_changed()

    async def _switch_when_judged(self) -> None:
        while self.secret != self._wanted:
            try:
                # An identity without an accessor comes from `acl.down_policy`, and not from a server.
                is_judged = bool((await self._identities.resolve(self._wanted)).accessor_id)
            except DiscoveryError as error:
                is_judged = is_lasting_refusal(error)
            if is_judged:
                self._switch()
                await self._check()
            else:
                await asyncio.sleep(runtime.current().rng.uniform(0.5, 1) * _RETRY_SECONDS)

    def is_replaced(self, secret: str) -> bool:
        """Return whether the operator has configured another token, so that a refusal of `secret` says nothing about DNS."""
        return secret != self._wanted

    async def abandon(self, secret: str) -> None:
        """Stop using a replaced token that has lost access, even if no server has judged the new one yet."""
        if secret == self.secret:
            self._switch()
        await self._check()

    def has_same_permissions(self) -> bool:
        try:
            return self._identities.find(self.secret).sharing_key == self._sharing_key
        except DiscoveryError:
            return False

    async def prepare_lookup(self) -> None:
        """Bring `identity` up to date. The servers, not this method, enforce the permissions."""
        now = runtime.monotonic()
        if self._switching is not None and now < self._switch_by:
            await asyncio.wait([self._switching], timeout=self._switch_by - now)
        self._watch_until = now + _WATCH_SECONDS
        await self._check()

    async def confirm(self) -> Identity | None:
        """Return the current identity, or None if no server has confirmed it. It may have changed since the last lookup."""
        if self.identity is None or self._watch is None or self._watch.done():
            self._watch_until = runtime.monotonic() + _WATCH_SECONDS
            await self._check()
        return self.identity if self.identity and self.identity.accessor_id else None

    async def _check(self) -> None:
        secret = self.secret
        # After a restart, the token is merely unchecked. But the agent forgets a known token when a server rejects it.
        is_rejected = bool(self.identity and self.identity.accessor_id)
        try:
            identity = await self._identities.resolve(secret)
        except DiscoveryError as error:
            identity = None
            is_rejected = is_rejected or is_lasting_refusal(error) or self._denies_unchecked
        is_confirmed = bool(identity and identity.accessor_id)
        sharing_key = identity.sharing_key if identity else ""
        if secret == self.secret != self._wanted and not (is_confirmed and sharing_key == self._sharing_key):
            # The old token has ended or changed, which says nothing about the new one.
            self._switch()
        if secret != self.secret:
            return await self._check()
        self.identity = identity
        if is_confirmed or is_rejected:
            await self._judge(identity if is_confirmed else None)
        if sharing_key != self._sharing_key:
            self._sharing_key = sharing_key
            self._on_changed()
        if self._is_watched and (self._watch is None or self._watch.done()):
            self._watch = start_task(self._watch_changes())
        return None

    async def _watch_changes(self) -> None:
        while (seconds := self._watch_until - runtime.monotonic()) > 0:
            changed = asyncio.Event()
            cancel = self._identities.on_change(self.secret, changed.set)
            try:
                with suppress(TimeoutError):
                    await asyncio.wait_for(changed.wait(), seconds)
            finally:
                cancel()
            if changed.is_set():
                await self._check()
