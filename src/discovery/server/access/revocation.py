"""End of blocking queries whose token is deleted."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from discovery.acl.identity import TokenUnknown
from discovery.model.query import Topic
from discovery.state.acl import token_topic
from discovery.state.store import StateStore


@asynccontextmanager
async def end_when_revoked(store: StateStore, secret: str) -> AsyncIterator[None]:
    """Cancel the work in this context when the token is deleted. It then raises `TokenUnknown`."""
    token = store.acl.find_token(secret)
    if token is None:
        # The anonymous token may not exist yet, and other datacenters have tokens of their own.
        yield
        return
    timeout = asyncio.timeout(None)
    revocation = _RevocationWatch(store, secret, token_topic(token.accessor), timeout)
    try:
        async with timeout:
            revocation.start()
            yield
    except TimeoutError:
        if timeout.expired():
            raise TokenUnknown from None
        raise
    finally:
        revocation.cancel()


class _RevocationWatch:
    """Watch that lets `timeout` expire when the token is deleted. As a closure it would refer to itself."""

    def __init__(self, store: StateStore, secret: str, topic: Topic, timeout: asyncio.Timeout) -> None:
        self._store = store
        self._secret = secret
        self._topics = (topic,)
        self._timeout = timeout
        self._watch = store.watches.watch(self._topics)

    def start(self) -> None:
        self._watch.on_fire(self._check_token)

    def cancel(self) -> None:
        self._watch.cancel()

    def _check_token(self) -> None:
        if self._store.acl.find_token(self._secret) is None:
            self._timeout.reschedule(asyncio.get_running_loop().time())
        else:
            self._watch = self._store.watches.watch(self._topics)
            self.start()
