"""The two forms of the client."""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import AbstractAsyncContextManager, AbstractContextManager
from typing import Any, Final, Self, Unpack
from weakref import WeakSet

from .connection import Connection, Options
from .elections import AsyncElection, Election
from .keys import AsyncKeys, Keys
from .locks import DEFAULT_TTL_SECONDS, Contender, HeldLock, SingleUse
from .runtime import AsyncioRuntime, Blocking, BlockingContext, ThreadRuntime, blocking, run
from .services import AsyncServices, Services


class AsyncClient:
    """Client of an agent for asyncio. It connects at the first request, and event loops can share it.

    `address` is `HOST:PORT`, or a URL with the scheme `http`, `https` or `unix`. `Options` describes the other arguments.
    Raises `ValueError` for an invalid address or timeout, and `OSError` for unusable certificates.
    """

    def __init__(self, address: str | None = None, **options: Unpack[Options]) -> None:
        self._connection = Connection(AsyncioRuntime, address, options)
        self.address: Final = self._connection.address
        self.kv: Final = AsyncKeys(self._connection)
        self.services: Final = AsyncServices(self._connection)
        self.request: Final = self._connection.request
        self._elections: WeakSet[AsyncElection] = WeakSet()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def close(self) -> None:
        """End the elections, watches and waits of this event loop, and close its connections. A later call opens new ones."""
        loop = asyncio.get_running_loop()
        await asyncio.gather(
            *(one.stop(self._connection.timeout) for one in self._elections.copy() if one._task.get_loop() is loop)
        )
        await self._connection.runtime.close()

    def lock(
        self, key: str, *, value: str | bytes = b"", ttl: float = DEFAULT_TTL_SECONDS, timeout: float | None = None
    ) -> AbstractAsyncContextManager[HeldLock]:
        """Hold the lock on `key` during an `async with` block. If it is lost, cancel the block and raise `LockLost`.

        `ttl` is the lifetime of the session in seconds. `timeout` limits the wait for the lock: None waits forever, even for the
        agent, and 0 tries once. Raises `TimeoutError`, `ClientClosed`, `LockConflict`, `ValueError`, and `AgentError` if a retry
        would not help.
        """
        return SingleUse(Contender(self._connection, key, value, ttl).hold(timeout))

    def elect(
        self,
        key: str,
        work: Callable[[HeldLock], Awaitable[object]] | None = None,
        *,
        name: str = "",
        ttl: float = DEFAULT_TTL_SECONDS,
    ) -> AsyncElection:
        """Make this process a candidate, in a task. `work` starts with each term, and is cancelled at its end."""
        self._elections.add(election := AsyncElection(self._connection, key, work, name, ttl))
        return election


class _Requests(Blocking[Connection]):
    request = blocking(Connection.request)


class Client:
    """Synchronous form of `AsyncClient`, with the same arguments. Threads and forked processes can share it."""

    def __init__(self, address: str | None = None, **options: Unpack[Options]) -> None:
        self._connection = Connection(ThreadRuntime, address, options)
        self.address: Final = self._connection.address
        self.kv: Final = Keys(AsyncKeys(self._connection))
        self.services: Final = Services(AsyncServices(self._connection))
        self.request: Final = _Requests(self._connection).request
        self._elections: WeakSet[Election] = WeakSet()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """End the elections, watches and waits of this process, and close its connections. A later call opens new ones."""
        for election in self._elections.copy():
            election.stop()
        run(self._connection.runtime.close())

    def lock(
        self,
        key: str,
        *,
        value: str | bytes = b"",
        ttl: float = DEFAULT_TTL_SECONDS,
        timeout: float | None = None,
        on_lost: Callable[[], object] | None = None,
    ) -> AbstractContextManager[HeldLock]:
        """Hold the lock on `key` during a `with` block. The arguments and exceptions are those of `AsyncClient.lock`.

        A loss cannot interrupt the block. `HeldLock` reports it, another thread calls `on_lost`, and the end of the block raises
        `LockLost`.
        """
        return BlockingContext(SingleUse(Contender(self._connection, key, value, ttl).hold(timeout, on_lost)))

    def elect(
        self, key: str, work: Callable[[HeldLock], object] | None = None, *, name: str = "", ttl: float = DEFAULT_TTL_SECONDS
    ) -> Election:
        """Make this process a candidate, in a thread. `work` starts there with each term, and must return at its end."""
        self._elections.add(election := Election(self._connection, key, work, name, ttl))
        return election


def require_synchronous(client: Any) -> None:
    """Raise `TypeError` unless `client` suits a background thread."""
    if not isinstance(client, Client):
        raise TypeError(f"`client` is {type(client).__name__}: pass a Client, also in an asynchronous application")
