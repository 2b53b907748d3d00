"""Tokens for tests: the secret of each one is a name, and its rules are those of a policy."""

from collections.abc import Callable
from typing import Final

from discovery.acl.authorizer_cache import AuthorizerCache
from discovery.acl.decision_log import DecisionLog
from discovery.acl.identity import ANONYMOUS_ACCESSOR, EVERYONE, Identity, TokenUnknown
from discovery.acl.resolver import Identities


class FakeIdentities:
    """Resolver of the tokens in `rules`. Requests without a token have the secret ``""``."""

    enabled = True
    own_decisions: DecisionLog | None = None

    def __init__(self, **rules: str) -> None:
        self.rules = {"": "", **rules}
        self._authorizers = AuthorizerCache(allow_by_default=False)

    async def resolve(self, secret: str) -> Identity:
        return self.find(secret)

    def find(self, secret: str) -> Identity:
        if secret not in self.rules:
            raise TokenUnknown
        return Identity(self._authorizers.get([self.rules[secret]]), secret or ANONYMOUS_ACCESSOR)

    def on_change(self, _secret: str, _callback: Callable[[], None]) -> Callable[[], None]:
        """Never report a change, like a client agent that has not yet learned of it."""
        return lambda: None


class _Unrestricted:
    enabled = False
    own_decisions = None

    async def resolve(self, secret: str) -> Identity:
        return self.find(secret)

    def find(self, _secret: str) -> Identity:
        return EVERYONE

    def on_change(self, _secret: str, _callback: Callable[[], None]) -> Callable[[], None]:
        return lambda: None


UNRESTRICTED: Final[Identities] = _Unrestricted()
"""Resolver of an agent without ACLs."""
