"""The tokens that this process uses. The agent checks and watches them."""

import asyncio
import itertools
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from discovery.daemon.children.channel import Channel

from ..control import Login, LoginResult, Unwatch
from ..errors import SqlError, State
from ..tables import Instances

_PASSWORD_HINT: Final = "The password is the secret of an ACL token."


class Tokens:
    def __init__(self, channel: Channel, instances: Instances) -> None:
        self._channel = channel
        self._instances = instances
        self._numbers = itertools.count()
        self._logins: dict[int, tuple[str, asyncio.Future[LoginResult]]] = {}
        self._users: Counter[str] = Counter()
        """Number of connections of each token that the agent may be watching."""
        self._operators: set[str] = set()

    @contextmanager
    def use(self, token: str) -> Iterator[None]:
        self._users[token] += 1
        try:
            yield
        finally:
            self._users[token] -= 1

    async def check(self, token: str) -> str:
        """Return the accessor of a token that is in `use`. Raises `SqlError`."""
        # HTTP would take an empty or blank token for the agent's default token.
        if not token or token != token.strip() or not token.isprintable():
            raise SqlError(State.INVALID_PASSWORD, "password authentication failed", _PASSWORD_HINT)
        number = next(self._numbers)
        future: asyncio.Future[LoginResult] = asyncio.get_running_loop().create_future()
        self._logins[number] = token, future
        self._channel.send(Login(number, token))
        try:
            result = await future
        finally:
            del self._logins[number]
        if result.is_unknown:
            raise SqlError(State.INVALID_PASSWORD, "password authentication failed", _PASSWORD_HINT)
        if result.error:
            raise SqlError(State.CANNOT_CONNECT_NOW, result.error)
        return result.accessor

    def finish_check(self, result: LoginResult) -> None:
        token, future = self._logins.get(result.number, ("", None))
        if future is not None and not future.done():
            self.set_operator(token, is_operator=result.is_operator)
            future.set_result(result)

    def set_operator(self, token: str, *, is_operator: bool) -> None:
        if is_operator and token in self._users:
            self._operators.add(token)
        else:
            self._operators.discard(token)

    def is_operator(self, token: str) -> bool:
        """Return whether a token that is in `use` has `operator:write`. Any thread may call this."""
        return token in self._operators

    def drop_unused(self) -> None:
        """Stop watching the tokens that have neither a connection nor tables."""
        for token in [token for token, count in self._users.items() if not count and token not in self._instances]:
            del self._users[token]
            self._operators.discard(token)
            self._channel.send(Unwatch(token))
