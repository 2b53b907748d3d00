"""Interface through which the HTTP API finds the permissions of a request."""

from collections.abc import Callable
from typing import Final, Protocol

from discovery.acl.decision_log import DecisionLog
from discovery.acl.identity import EVERYONE, Identity, IdentityResolver


class Identities(IdentityResolver, Protocol):
    """Resolver of this agent, which can also decide at once about tokens that it knows."""

    @property
    def own_decisions(self) -> DecisionLog | None:
        """Decisions that no server records. None: this agent is a server."""

    def find(self, secret: str) -> Identity:
        """Return the identity of a secret without a call to another agent. Raises `TokenUnknown`, also if one is needed."""

    def on_change(self, secret: str, callback: Callable[[], None]) -> Callable[[], None]:
        """Call `callback` once when the permissions of a token change or end. Return a function that cancels this."""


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
"""Resolver of an agent without access control lists."""
