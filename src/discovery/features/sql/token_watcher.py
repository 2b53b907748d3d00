"""The agent's checks of the tokens that the SQL process uses."""

import asyncio
from contextlib import suppress
from typing import Final

from discovery.acl.identity import ANONYMOUS_ACCESSOR, Identity, TokenUnknown
from discovery.acl.permissions import OPERATOR, Access
from discovery.acl.resolver import Identities
from discovery.base.errors import DiscoveryError
from discovery.daemon.children.channel import Channel
from discovery.tasks import BackgroundTasks, cancel_task, keep_running

from .control import Changed, Login, LoginResult, Revoked

_POLL_SECONDS: Final = 0.5
"""No event reports that a token has expired, or that `acl.down_policy` rejects it. The check needs no call to a server."""


class TokenWatcher:
    """Watcher of the tokens of one SQL process. It decides as the HTTP API does, even while no server responds."""

    def __init__(self, identities: Identities, channel: Channel) -> None:
        self._identities = identities
        self._channel = channel
        self._tasks = BackgroundTasks()
        self._watches: dict[str, asyncio.Task[None]] = {}

    def check(self, login: Login) -> None:
        self._tasks.spawn(self._check(login))

    def unwatch(self, token: str) -> None:
        cancel_task(self._watches.pop(token, None))

    async def close(self) -> None:
        await self._tasks.cancel_all()

    async def _check(self, login: Login) -> None:
        try:
            identity = await self._identities.resolve(login.token)
            # Everybody knows its secret, and a client that has logged in can disturb the others.
            if identity.accessor_id == ANONYMOUS_ACCESSOR:
                raise TokenUnknown
        except DiscoveryError as error:
            self._channel.send(LoginResult(login.number, error=error.text, is_unknown=isinstance(error, TokenUnknown)))
            return
        if login.token not in self._watches:
            self._watches[login.token] = self._tasks.spawn(keep_running(self._watch, login.token, identity))
        self._channel.send(LoginResult(login.number, identity.accessor_id, is_operator=_is_operator(identity)))

    async def _watch(self, token: str, known: Identity) -> None:
        while True:
            has_changed = asyncio.Event()
            cancel = self._identities.on_change(token, has_changed.set)
            try:
                identity = await self._identities.resolve(token)
                if identity.authorizer.key != known.authorizer.key:
                    self._channel.send(Changed(token, _is_operator(identity)))
                known = identity
                with suppress(TimeoutError):
                    async with asyncio.timeout(_POLL_SECONDS):
                        await has_changed.wait()
            except DiscoveryError as error:
                del self._watches[token]
                self._channel.send(Revoked(token, error.text))
                return
            finally:
                cancel()


def _is_operator(identity: Identity) -> bool:
    # In report mode, the other authorizer allows everything and records each check.
    return identity.authorizer.actual.allows(OPERATOR, Access.WRITE)
